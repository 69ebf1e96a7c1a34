//! The v2 commands `member` and `cluster-health`.

use std::time::Duration;

use http::Method;
use kv_cmdline::{Exit, Failure, say};
use kv_text::go;
use serde_json::{Value, json};

use super::client::{Client, Error, HttpRequest, Member};
use super::line::Line;
use super::{SERVER_ERROR, UNHEALTHY, fail};

/// Interval between checks with `--forever`. etcdctl's output states this value.
const INTERVAL: Duration = Duration::from_secs(10);

pub(crate) async fn run(line: &Line) -> Result<(), Failure> {
    let args: Vec<&str> = line.args.iter().map(String::as_str).collect();
    match (line.command, &args[..]) {
        ("cluster-health", _) => health(line).await,
        ("member list", []) => list(&Client::connect(line).await?).await,
        ("member list", _) => Err(fail("No arguments accepted")),
        ("member add", [name, url]) => add(&Client::connect(line).await?, name, url).await,
        ("member add", _) => Err(fail("Provide a name and a single member peerURL")),
        ("member remove", [id]) => remove(&Client::connect(line).await?, id).await,
        ("member remove", _) => Err(fail("Provide a single member ID")),
        (_, [id, urls]) => update(&Client::connect(line).await?, id, urls).await,
        _ => Err(fail(
            "Provide an ID and a list of comma separated peerURL (0xabcd http://example.com,http://example1.com)",
        )),
    }
}

async fn list(client: &Client) -> Result<(), Failure> {
    let members = client.members().await.map_err(Error::report)?;
    let leader = client.ask_json::<Member>(HttpRequest::get("/v2/members/leader"));
    let leader = leader.await.map_err(Error::report)?;

    for member in members {
        let id = &member.id;
        let peers = member.peer_urls.join(",");
        if member.name.is_empty() {
            say(format!("{id}[unstarted]: peerURLs={peers}"));
            continue;
        }

        let name = &member.name;
        let clients = member.client_urls.join(",");
        let leads = *id == leader.id;
        say(format!(
            "{id}: name={name} peerURLs={peers} clientURLs={clients} isLeader={leads}"
        ));
    }
    Ok(())
}

async fn add(client: &Client, name: &str, url: &str) -> Result<(), Failure> {
    let ask = HttpRequest::new(Method::POST, "/v2/members").json(&json!({ "peerURLs": [url] }));
    let added = client
        .ask_json::<Member>(ask)
        .await
        .map_err(Error::report)?;
    let id = &added.id;
    say(format!(
        "Added member named {name} with ID {id} to cluster\n"
    ));

    let members = client.members().await.map_err(Error::report)?;
    let cluster: Vec<String> = members
        .iter()
        .flat_map(|member| {
            let name = if member.id == *id { name } else { &member.name };
            let urls = member.peer_urls.iter();
            urls.map(move |url| format!("{name}={url}"))
        })
        .collect();

    say(format!("ETCD_NAME={}", go::quote_text(name)));
    say(format!(
        "ETCD_INITIAL_CLUSTER={}",
        go::quote_text(&cluster.join(","))
    ));
    say("ETCD_INITIAL_CLUSTER_STATE=\"existing\"");
    Ok(())
}

async fn remove(client: &Client, id: &str) -> Result<(), Failure> {
    let members = client.members().await.map_err(Error::report)?;
    if !members.iter().any(|member| member.id == id) {
        if let Some(member) = members.iter().find(|member| member.name == id) {
            kv_cmdline::remark(format_args!(
                "Found a member named {id}; if this is correct, please use its ID, eg:\n\tetcdctl member remove {}",
                member.id
            ));
        }
        let text = format!("Couldn't find a member in the cluster with an ID of {id}.");
        return Err(fail(text));
    }

    let ask = HttpRequest::new(Method::DELETE, format!("/v2/members/{id}"));
    client.ask(ask).await.map_err(Error::report)?;
    say(format!("Removed member {id} from cluster"));
    Ok(())
}

async fn update(client: &Client, id: &str, urls: &str) -> Result<(), Failure> {
    let urls: Vec<&str> = urls.split(',').collect();
    let ask = HttpRequest::new(Method::PUT, format!("/v2/members/{id}"));
    let ask = ask.json(&json!({ "peerURLs": urls }));
    client.ask(ask).await.map_err(Error::report)?;
    say(format!("Updated member with ID {id} in cluster"));
    Ok(())
}

async fn health(line: &Line) -> Result<(), Failure> {
    let client = Client::new(line).await?;
    let members = match client.members().await {
        Ok(members) => members,
        Err(error) => {
            kv_cmdline::write(b"cluster may be unhealthy: failed to list members\n")?;
            return Err(error.end(SERVER_ERROR));
        }
    };

    loop {
        let mut healthy = 0;
        for member in &members {
            healthy += usize::from(is_healthy(&client, member).await);
        }

        let state = match healthy {
            0 => "unavailable",
            count if count == members.len() => "healthy",
            _ => "degraded",
        };
        say(format!("cluster is {state}"));

        if !line.is_on("forever") {
            return match state {
                "healthy" => Ok(()),
                _ => Err(Failure::reported(Exit::Child(UNHEALTHY))),
            };
        }
        say("\nnext check after 10 second...\n");
        kv_runtime::signals::ignore_interrupts()?;
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            _ = tokio::signal::ctrl_c() => return Ok(()),
        }
    }
}

async fn is_healthy(client: &Client, member: &Member) -> bool {
    let id = &member.id;
    if member.client_urls.is_empty() {
        say(format!(
            "member {id} is unreachable: no available published client urls"
        ));
        return false;
    }

    for url in &member.client_urls {
        let page = client.page(url, "/health").await;
        let page = page.and_then(|page| {
            let page = serde_json::from_slice::<Value>(&page);
            page.map_err(|error| error.to_string().into())
        });
        match page {
            Ok(page) => {
                let health = &page["health"];
                let healthy = health == "true" || *health == true;
                let word = if healthy { "healthy" } else { "unhealthy" };
                say(format!(
                    "member {id} is {word}: got {word} result from {url}"
                ));
                return healthy;
            }
            Err(reason) => say(format!(
                "failed to check the health of member {id} on {url}: {}",
                reason.text()
            )),
        }
    }

    let urls = member.client_urls.join(" ");
    say(format!(
        "member {id} is unreachable: [{urls}] are all unreachable"
    ));
    false
}
