//! The v2 commands for keys and directories, such as `get`, `set` and `ls`.

use std::io::Read;

use http::Method;
use kv_cmdline::Failure;
use kv_text::go;
use serde::{Deserialize, Serialize};

use super::client::{Client, Error, HttpRequest, Reply, escape};
use super::line::Line;
use super::{SERVER_ERROR, bad_args, fail};

/// A node in the JSON form that etcdctl v2 prints.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Node {
    pub(crate) key: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) dir: bool,
    pub(crate) value: String,
    pub(crate) nodes: Option<Vec<Node>>,
    pub(crate) created_index: u64,
    pub(crate) modified_index: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expiration: Option<String>,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) ttl: i64,
}

fn is_zero(number: &i64) -> bool {
    *number == 0
}

/// A response of the v2 keys API.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Answer {
    pub(crate) action: String,
    pub(crate) node: Node,
    pub(crate) prev_node: Option<Node>,
    #[serde(skip)]
    pub(crate) index: u64,
}

impl Answer {
    pub(crate) fn of(reply: &Reply) -> serde_json::Result<Answer> {
        let index = reply.index;
        serde_json::from_slice(&reply.body).map(|answer| Answer { index, ..answer })
    }

    /// Prints the answer in the format of `--output`.
    pub(crate) fn print(&self, format: &str) -> Result<(), Failure> {
        let previous = self.prev_node.as_ref().map(|node| node.value.as_str());
        let deleted = self.action == "delete";

        let text = match format {
            "simple" if deleted => format!("PrevNode.Value: {}\n", previous.unwrap_or_default()),
            "simple" => format!("{}\n", self.node.value),
            "json" => print_json(self),
            "extended" => {
                let previous =
                    previous.map_or(String::new(), |value| format!("PrevNode.Value: {value}\n"));
                let value = if deleted {
                    String::new()
                } else {
                    format!("\n{}\n", self.node.value)
                };
                let Node {
                    key,
                    created_index,
                    modified_index,
                    ttl,
                    ..
                } = &self.node;
                format!(
                    "Key: {key}\nCreated-Index: {created_index}\nModified-Index: {modified_index}\n{previous}TTL: {ttl}\nIndex: {}\n{value}",
                    self.index
                )
            }
            other => {
                kv_cmdline::remark(format_args!("Unsupported output format: {other}"));
                return Ok(());
            }
        };
        kv_cmdline::write(text.as_bytes())
    }
}

/// Formats JSON like Go, which escapes the HTML characters `<`, `>` and `&`.
fn print_json(answer: &Answer) -> String {
    let text = serde_json::to_string(answer).unwrap_or_default();
    let text = text.replace('<', "\\u003c").replace('>', "\\u003e");
    text.replace('&', "\\u0026") + "\n"
}

pub(crate) fn format(line: &Line) -> &str {
    line.get("output").unwrap_or("simple")
}

/// Returns the URL path of a key.
pub(crate) fn path(key: &str) -> String {
    format!("/v2/keys/{}", escape(key.trim_start_matches('/'), "/"))
}

/// Returns the first argument, which is the key for most commands.
pub(crate) fn key(line: &Line) -> Result<&str, Failure> {
    let key = line.args.first().map(String::as_str);
    key.ok_or_else(|| bad_args("key required"))
}

#[expect(clippy::disallowed_methods, reason = "the v2 commands have no context")]
fn value(line: &Line) -> Result<String, Failure> {
    if let Some(value) = line.args.get(1) {
        return Ok(value.clone());
    }
    let mut text = Vec::new();
    match std::io::stdin().read_to_end(&mut text) {
        Ok(length) if length > 0 => Ok(String::from_utf8_lossy(&text).into_owned()),
        _ => Err(bad_args("value required")),
    }
}

async fn ask(client: &Client, ask: HttpRequest) -> Result<Answer, Failure> {
    let reply = client.ask(ask).await;
    let reply = reply.map_err(|error| error.end(SERVER_ERROR))?;
    Answer::of(&reply).map_err(|error| Error::Refused(error.to_string()).end(SERVER_ERROR))
}

pub(crate) async fn run(line: &Line) -> Result<(), Failure> {
    let client = Client::connect(line).await?;
    match line.command {
        "get" => get(line, &client).await,
        "ls" => list(line, &client).await,
        "rm" | "rmdir" => remove(line, &client).await,
        "mkdir" | "setdir" | "updatedir" => make_directory(line, &client).await,
        _ => write(line, &client).await,
    }
}

/// Builds a query string with `name=true` for each enabled option.
fn query(options: &[(&str, bool)]) -> String {
    let on = options.iter().filter(|(_, on)| *on);
    let on: Vec<String> = on.map(|(name, _)| format!("{name}=true")).collect();
    on.join("&")
}

async fn read(key: &str, line: &Line, client: &Client) -> Result<Answer, Failure> {
    let query = query(&[
        ("quorum", line.is_on("quorum")),
        ("recursive", line.is_on("recursive")),
        ("sorted", line.is_on("sort")),
    ]);
    ask(client, HttpRequest::get(format!("{}?{query}", path(key)))).await
}

async fn get(line: &Line, client: &Client) -> Result<(), Failure> {
    let answer = read(key(line)?, line, client).await?;
    if answer.node.dir {
        return Err(fail(format!("{}: is a directory", answer.node.key)));
    }
    answer.print(format(line))
}

async fn list(line: &Line, client: &Client) -> Result<(), Failure> {
    let key = line.args.first().map_or("/", String::as_str);
    let answer = read(key, line, client).await?;
    if format(line) == "json" {
        return answer.print("json");
    }

    let mut out = String::new();
    if !answer.node.dir {
        out = format!("{}\n", answer.node.key);
    }
    add_names(&mut out, &answer.node, line.is_on("p"));
    kv_cmdline::write(out.as_bytes())
}

fn add_names(out: &mut String, node: &Node, slash: bool) {
    for node in node.nodes.iter().flatten() {
        out.push_str(&node.key);
        out.push_str(if node.dir && slash { "/\n" } else { "\n" });
        add_names(out, node, slash);
    }
}

async fn remove(line: &Line, client: &Client) -> Result<(), Failure> {
    let dir = line.is_on("dir") || line.command == "rmdir";
    let mut query = query(&[("dir", dir), ("recursive", line.is_on("recursive"))]);
    add_condition(&mut query, "prevValue", line.get("with-value"));
    add_condition(&mut query, "prevIndex", line.get("with-index"));

    let path = format!("{}?{query}", path(key(line)?));
    let answer = ask(client, HttpRequest::new(Method::DELETE, path)).await?;
    if answer.node.dir {
        Ok(())
    } else {
        answer.print(format(line))
    }
}

fn add_condition(query: &mut String, name: &str, value: Option<&str>) {
    if let Some(value) = value.filter(|value| !value.is_empty()) {
        query.push_str(&format!("&{name}={}", escape(value, "")));
    }
}

/// Returns the `&ttl=` form field, or an empty string without a positive `--ttl`.
fn ttl(line: &Line) -> Result<String, Failure> {
    let Some(ttl) = line.get("ttl") else {
        return Ok(String::new());
    };
    match ttl.parse::<i64>() {
        Ok(ttl) if ttl > 0 => Ok(format!("&ttl={ttl}")),
        Ok(_) => Ok(String::new()),
        Err(_) => Err(fail(format!(
            "invalid value {} for flag -ttl",
            go::quote_text(ttl)
        ))),
    }
}

async fn make_directory(line: &Line, client: &Client) -> Result<(), Failure> {
    let exists = match line.command {
        "mkdir" => "&prevExist=false",
        "updatedir" => "&prevExist=true",
        _ => "",
    };
    let path = format!("{}?dir=true{exists}", path(key(line)?));
    let ask_for = HttpRequest::new(Method::PUT, path).form(ttl(line)?);
    let answer = ask(client, ask_for).await?;
    match format(line) {
        "json" => answer.print("json"),
        _ => Ok(()),
    }
}

/// Runs `set`, `mk` or `update`.
async fn write(line: &Line, client: &Client) -> Result<(), Failure> {
    let path = path(key(line)?);
    let form = format!("value={}{}", escape(&value(line)?, ""), ttl(line)?);

    let mut query = match line.command {
        "mk" if !line.is_on("in-order") => "prevExist=false".to_string(),
        "update" => "prevExist=true".to_string(),
        _ => String::new(),
    };
    add_condition(&mut query, "prevValue", line.get("swap-with-value"));
    add_condition(&mut query, "prevIndex", line.get("swap-with-index"));

    let method = if line.is_on("in-order") {
        Method::POST
    } else {
        Method::PUT
    };
    let asked = HttpRequest::new(method, format!("{path}?{query}")).form(form);
    ask(client, asked).await?.print(format(line))
}
