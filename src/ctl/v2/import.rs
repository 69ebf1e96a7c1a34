//! `import`: copies the keys of an etcd 0.4 or 2 snapshot, which is the old store as JSON.

use futures_util::StreamExt;
use futures_util::TryStreamExt;
use futures_util::stream;
use http::Method;
use jiff::Timestamp;
use serde_json::Value;

use super::SERVER_ERROR;
use super::client::Client;
use super::client::HttpRequest;
use super::client::escape;
use super::fail;
use super::keys;
use super::line::Line;
use kv_cli::failure::Failure;
use kv_cli::say;

/// Minimum TTL of an imported key that has a TTL, in seconds. The client that owns the key cannot refresh it during the
/// migration.
const MIN_TTL_SECONDS: i64 = 300;

/// A key of the snapshot that is not a directory.
struct File {
    key: String,
    value: String,
    ttl: i64,
}

pub async fn run(line: &Line) -> Result<(), Failure> {
    let Some(path) = line.get("snap") else {
        return Err(fail("no snapshot file provided (use --snap)"));
    };
    let unreadable = |_| fail(format!("cannot read snapshot file {path}"));
    let text = std::fs::read(path).map_err(unreadable)?;
    let garbled = |error| fail(format!("{path} is not a valid snapshot: {error}"));
    let store: Value = serde_json::from_slice(&text).map_err(garbled)?;
    let clients = line.get("c").and_then(|count| count.parse().ok());
    let clients: usize = clients.filter(|count| *count > 0).unwrap_or(10);
    let hidden = line.list("hidden");
    let mut files = Vec::new();
    collect(&store["Root"], &hidden, Timestamp::now(), &mut files);
    say(format!(
        "starting to import snapshot {path} with {clients} clients"
    ));
    let client = Client::connect(line).await?;
    let count = files.len();
    let copies = stream::iter(files).map(|file| copy(&client, file));
    copies.buffer_unordered(clients).try_collect::<()>().await?;
    say(format!("finished importing {count} keys"));
    Ok(())
}

async fn copy(client: &Client, file: File) -> Result<(), Failure> {
    let ttl = match file.ttl {
        0 => String::new(),
        ttl => format!("&ttl={}", ttl.max(MIN_TTL_SECONDS)),
    };
    let form = format!("value={}{ttl}", escape(&file.value, ""));
    let ask = HttpRequest::new(Method::PUT, keys::path(&file.key)).form(form);
    let copied = client.ask(ask).await;
    copied.map_err(|error| error.end(SERVER_ERROR)).map(drop)
}

/// Collects the keys below a node. In etcd 2 snapshots, user keys are below `/1`.
fn collect(node: &Value, hidden: &[String], now: Timestamp, files: &mut Vec<File>) {
    let path = node["Path"].as_str().unwrap_or("/");
    let key = path.strip_prefix("/1").unwrap_or(path);
    let name = key.rsplit('/').next().unwrap_or_default();
    let wanted = |it: &String| key.trim_matches('/').starts_with(it.trim_matches('/'));
    if matches!(path, "/0" | "/2") || (name.starts_with('_') && !hidden.iter().any(wanted)) {
        return;
    }
    if let Some(children) = node["Children"].as_object() {
        for child in children.values() {
            collect(child, hidden, now, files);
        }
        return;
    }
    let ends = node["ExpireTime"].as_str().unwrap_or_default();
    let ends = ends.parse::<Timestamp>().ok();
    let ends = ends.filter(|ends| *ends > Timestamp::UNIX_EPOCH);
    files.push(File {
        key: key.to_string(),
        value: node["Value"].as_str().unwrap_or_default().to_string(),
        ttl: ends.map_or(0, |ends| (ends.as_second() - now.as_second()).max(1)),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_keys_are_collected_with_their_remaining_ttl() {
        let store = serde_json::json!({"Path": "/", "Children": {
        "0": {"Path": "/0", "Children": {"m": {"Path": "/0/m", "Value": "x"}}},
        "1": {"Path": "/1", "Children": {
            "a": {"Path": "/1/a", "Value": "1", "ExpireTime": "0001-01-01T00:00:00Z"},
            "d": {"Path": "/1/d", "Children": {
                "t": {"Path": "/1/d/t", "Value": "2", "ExpireTime": "1970-01-01T00:20:00Z"}}},
            "_h": {"Path": "/1/_h", "Children": {"x": {"Path": "/1/_h/x", "Value": "3"}}},
            "_g": {"Path": "/1/_g", "Value": "4"},
        }}}});
        let mut files = Vec::new();
        let now = Timestamp::from_second(1000).expect("a time");
        collect(&store, &["/_h".to_string()], now, &mut files);
        let mut found: Vec<String> = files
            .iter()
            .map(|file| format!("{}={} {}", file.key, file.value, file.ttl))
            .collect();
        found.sort();
        assert_eq!(found, ["/_h/x=3 0", "/a=1 0", "/d/t=2 200"]);
    }
}
