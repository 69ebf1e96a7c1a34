//! Tests of the v2 store: sequences of requests and their expected responses.

use std::sync::Arc;

use kv_api::kvpb::{V2Action, V2Request};
use kv_interfaces::tables::{Batch, Memory};
use parking_lot::Mutex;

use super::*;

/// A store with its tables, and a clock that the test controls.
struct World {
    tree: Tree,
    engine: Memory,
    now_ms: i64,
}

impl World {
    fn new() -> World {
        World {
            tree: Tree::default(),
            engine: Memory::default(),
            now_ms: 1_000_000_000_000,
        }
    }

    /// Runs `action /path name=value…` and returns the response. A name without a value is a boolean option.
    fn run(&mut self, line: &str) -> String {
        let mut words = line.split(' ');
        let action = words.next().unwrap_or_default();
        let path = format!("{KEYS}{}", words.next().unwrap_or_default());
        let options: Vec<(&str, &str)> = words
            .map(|word| word.split_once('=').unwrap_or((word, "")))
            .collect();
        let find = |name| options.iter().find(|(option, _)| *option == name);
        let on = |name| find(name).is_some();
        let text = |name| find(name).map_or("", |(_, value)| value);
        let number = |name| text(name).parse::<u64>();
        if action == "get" {
            let listing = self.tree.get(&path, on("recursive"), self.now_ms);
            return listing.map_or_else(|refusal| refusal.to_string(), |listing| listing.collect());
        }
        let request = V2Request {
            action: match action {
                "set" => V2Action::Set,
                "create" => V2Action::Create,
                "update" => V2Action::Update,
                "swap" => V2Action::CompareAndSwap,
                "delete" => V2Action::Delete,
                "cad" => V2Action::CompareAndDelete,
                _ => panic!("{line}"),
            } as i32,
            path,
            value: text("value").into(),
            dir: on("dir"),
            recursive: on("recursive"),
            in_order: on("in-order"),
            prev_value: text("if").into(),
            prev_index: number("at").unwrap_or(0),
            ttl: number("ttl").ok(),
            refresh: on("refresh"),
            protects_children: false,
        };
        let mut batch = Batch::default();
        let done = self.tree.apply(&mut batch, &request, self.now_ms);
        assert!(done.is_ok() || batch.is_empty(), "{line} left changes");
        self.engine.commit(&batch);
        done.map_or_else(|refusal| refusal.to_string(), |event| page::event(&event))
    }

    fn expire(&mut self) -> usize {
        let mut batch = Batch::default();
        let expired = self.tree.expire(&mut batch, self.now_ms);
        self.engine.commit(&batch);
        expired
    }

    fn play(&mut self, steps: &[(&str, &str)]) {
        for (line, answer) in steps {
            assert_eq!(self.run(line).trim_end(), *answer, "{line}");
        }
    }

    /// Starts a streaming watch, and collects the events that it receives.
    fn watch(&self, path: &str, recursive: bool, since: u64) -> (Watch, Arc<Mutex<Vec<String>>>) {
        let received = Arc::new(Mutex::new(Vec::new()));
        let watch_options = watchers::WatchOptions {
            node_path: NodePath::new(&format!("{KEYS}{path}")),
            recursive,
            stream: true,
            since,
        };
        let notes = received.clone();
        let sink = move |event: &Arc<kv_api::kvpb::V2Event>| {
            let (action, path) = (page::name(event.action()), shown(&event.path));
            notes.lock().push(format!("{action} {path}"));
            true
        };
        let watch = self.tree.watch(&watch_options, Box::new(sink));
        (watch.expect("a watch"), received)
    }
}

#[test]
fn the_first_change_has_the_index_of_a_new_etcd() {
    World::new().play(&[
        ("get /", r#"{"action":"get","node":{"dir":true}}"#),
        (
            "set /a value=1",
            r#"{"action":"set","node":{"key":"/a","value":"1","modifiedIndex":4,"createdIndex":4}}"#,
        ),
    ]);
}

#[test]
fn failed_request_reports_its_cause_and_changes_nothing() {
    let mut world = World::new();
    for line in ["set /f value=1", "set /d/k value=1", "set /e dir"] {
        world.run(line);
    }
    let cases = [
        ("get /no/where", 100, "Key not found", "/no"),
        ("update /no value=1", 100, "Key not found", "/no"),
        ("delete /no", 100, "Key not found", "/no"),
        ("set /no ttl=5 refresh", 100, "Key not found", "/no"),
        ("swap /f if=2 value=3", 101, "Compare failed", "[2 != 1]"),
        ("swap /f at=9 value=3", 101, "Compare failed", "[9 != 4]"),
        (
            "cad /f if=2 at=9",
            101,
            "Compare failed",
            "[2 != 1] [9 != 4]",
        ),
        ("set /d value=1", 102, "Not a file", "/d"),
        ("set /d dir", 102, "Not a file", "/d"),
        ("update /d value=1", 102, "Not a file", "/d"),
        ("swap /d if=1", 102, "Not a file", "/d"),
        ("delete /d", 102, "Not a file", "/d"),
        ("get /f/x/y", 104, "Not a directory", "/f"),
        ("set /f/x/y value=1", 104, "Not a directory", "/f"),
        ("create /f value=1", 105, "Key already exists", "/f"),
        ("create /d dir", 105, "Key already exists", "/d"),
        ("set / value=1", 107, "Root is read only", "/"),
        ("delete / recursive", 107, "Root is read only", "/"),
        ("delete /d dir", 108, "Directory not empty", "/d"),
    ];
    for (line, code, message, cause) in cases {
        let answer =
            format!(r#"{{"errorCode":{code},"message":"{message}","cause":"{cause}","index":6}}"#);
        assert_eq!(world.run(line), answer, "{line}");
    }
}

#[test]
fn a_path_that_is_too_deep_is_refused() {
    let mut world = World::new();
    let path = |levels| format!("set {}", "/x".repeat(levels));
    assert!(world.run(&path(200)).contains("at most 100 levels"));
    assert!(world.run(&path(99)).contains(r#""action":"set""#));
}

#[test]
fn listings_are_sorted_and_omit_hidden_nodes() {
    let mut world = World::new();
    for path in ["/a/z", "/a-b", "/a/b/c", "/a/_h/x", "/_top", "/a/b!"] {
        world.run(&format!("set {path}"));
    }
    let keys = |world: &mut World, line: &str| -> Vec<String> {
        let page = world.run(line);
        let parts = page.split(r#""key":""#).skip(1);
        parts
            .map(|part| part.split('"').next().unwrap_or_default().to_string())
            .collect()
    };
    let cases: [(&str, &[&str]); 5] = [
        ("get /", &["/a", "/a-b"]),
        (
            "get / recursive",
            &["/a", "/a/b", "/a/b/c", "/a/b!", "/a/z", "/a-b"],
        ),
        ("get /a", &["/a", "/a/b", "/a/b!", "/a/z"]),
        ("get /a/_h", &["/a/_h", "/a/_h/x"]),
        ("get /a/z", &["/a/z"]),
    ];
    for (line, expected) in cases {
        assert_eq!(keys(&mut world, line), expected, "{line}");
    }
}

#[test]
fn chunks_of_a_long_listing_form_valid_json() {
    let mut world = World::new();
    for number in 0..2000 {
        world.run(&format!(
            "set /d{}/k{number} value={}",
            number % 7,
            "v".repeat(50)
        ));
    }
    let path = format!("{KEYS}/");
    let listing = world.tree.get(&path, true, 0).expect("a listing");
    let pieces: Vec<String> = listing.collect();
    assert!(pieces.len() > 1);
    let page: serde_json::Value = serde_json::from_str(&pieces.concat()).expect("JSON");
    let nodes = page["node"]["nodes"].as_array().expect("directories");
    let files = nodes
        .iter()
        .map(|node| node["nodes"].as_array().map_or(0, Vec::len));
    assert_eq!((nodes.len(), files.sum::<usize>()), (7, 2000));
}

#[test]
fn nodes_expire_in_order_with_their_children() {
    let mut world = World::new();
    for line in [
        "set /d dir ttl=10",
        "set /d/x",
        "set /b ttl=5",
        "set /a ttl=5",
        "set /c ttl=5",
    ] {
        world.run(line);
    }
    world.run("set /c");
    let (_watch, received) = world.watch("/", true, 0);
    for (ms, expired) in [(4999, 0), (5000, 2), (5000, 0), (10_000, 1)] {
        world.now_ms = 1_000_000_000_000 + ms;
        assert_eq!(world.expire(), expired, "{ms}");
    }
    assert_eq!(*received.lock(), ["expire /a", "expire /b", "expire /d"]);
    assert!(world.run("get /d/x").contains("100"));
    assert!(!world.tree.has_expired(i64::MAX), "/c stays");
}

#[test]
fn ttl_refresh_does_not_notify_watchers() {
    let mut world = World::new();
    world.run("set /a value=1 ttl=5");
    let (_watch, received) = world.watch("/a", false, 0);
    let answer = world.run("update /a ttl=50 refresh");
    assert!(
        answer.contains(r#""value":"1""#) && answer.contains(r#""ttl":50"#),
        "{answer}"
    );
    world.run("set /a value=2");
    assert_eq!(*received.lock(), ["set /a"]);
    let (watch, _) = world.watch("/a", false, 5);
    assert_eq!(
        watch.past.len(),
        1,
        "the refresh is not in the watch's history either"
    );
}

#[test]
fn watcher_receives_only_events_for_its_path() {
    let cases: [(&str, bool, &[&str]); 8] = [
        (
            "/",
            true,
            &["set /a/b", "set /a/c/x", "set /x", "delete /a"],
        ),
        ("/", false, &[]),
        ("/a", false, &["delete /a"]),
        ("/a", true, &["set /a/b", "set /a/c/x", "delete /a"]),
        ("/a/b", false, &["set /a/b", "delete /a"]),
        ("/a/nothing", false, &[]),
        ("/a/_h", true, &["set /a/_h/x", "delete /a"]),
        ("/ax", true, &[]),
    ];
    let mut world = World::new();
    let watches = cases.map(|(path, recursive, _)| world.watch(path, recursive, 0));
    for line in [
        "set /a/b",
        "set /a/c/x",
        "set /a/_h/x",
        "set /x",
        "delete /a recursive",
    ] {
        world.run(line);
    }
    for ((path, recursive, expected), (_, received)) in cases.iter().zip(&watches) {
        assert_eq!(*received.lock(), *expected, "{path} {recursive}");
    }
    drop(watches);
    assert!(world.tree.stats().ends_with(r#""watchers":0}"#));
}

#[test]
fn watch_replays_history_until_it_is_evicted() {
    let mut world = World::new();
    for number in 0..1002 {
        world.run(&format!("set /k{}", number % 2));
    }
    // Events 4 and 5 have been evicted.
    let (watch, _) = world.watch("/k1", false, 6);
    assert_eq!((watch.index, watch.past.len()), (1005, 500));
    let (watch, received) = world.watch("/k1", false, 2000);
    assert!(watch.past.is_empty());
    world.run("set /k1");
    assert!(
        received.lock().is_empty(),
        "the watcher waits for a later index"
    );
    let watch_options = watchers::WatchOptions {
        node_path: NodePath::new(KEYS),
        recursive: true,
        stream: false,
        since: 5,
    };
    let refused = world
        .tree
        .watch(&watch_options, Box::new(|_| true))
        .err()
        .expect("refused");
    assert_eq!(
        refused.cause,
        "the requested history has been cleared [7/5]"
    );
    assert_eq!(refused.index, 1006);
}

#[test]
fn nodes_history_and_ttls_survive_a_restart() {
    let mut world = World::new();
    let lines = [
        "set /a value=1",
        "set /d/b value=2 ttl=100",
        "create /q in-order value=x",
        "delete /a",
        "update /d/b value=3",
        "set /d/c ttl=7",
    ];
    for line in lines {
        world.run(line);
    }
    let before = [world.run("get / recursive"), world.run("get /d")];
    world.tree = Tree::restore(&world.engine).expect("read back");
    assert_eq!([world.run("get / recursive"), world.run("get /d")], before);
    assert_eq!(world.tree.index(), 9);
    let (watch, _) = world.watch("/", true, 1);
    assert_eq!(watch.past.len(), 6);
    world.now_ms += 7000;
    assert_eq!(world.expire(), 1);
}

/// Installing a snapshot replaces the store. The response of a watch ends when its sink is dropped.
#[test]
fn watches_end_when_the_store_is_replaced() {
    let mut world = World::new();
    let (_watch, received) = world.watch("/a", false, 0);
    assert_eq!(Arc::strong_count(&received), 2);
    world.tree = Tree::restore(&world.engine).expect("read back");
    assert_eq!(Arc::strong_count(&received), 1);
}

/// Only writes are stored, so an empty table means that the v2 store was never used.
#[test]
fn unused_store_writes_nothing() {
    let mut world = World::new();
    assert_eq!(world.expire(), 0);
    world.run("delete /a");
    world.run("get /");
    let table = kv_interfaces::tables::whole_table(&world.engine, kv_interfaces::tables::Table::V2);
    assert!(table.expect("readable").is_empty());
}

/// Starts a watch of `/a`.
fn watch_from(world: &World) -> Result<Watch, V2Error> {
    let watch_options = watchers::WatchOptions {
        node_path: NodePath::new("/1/a"),
        recursive: false,
        stream: false,
        since: 0,
    };
    world.tree.watch(&watch_options, Box::new(|_| true))
}

#[test]
fn many_watchers_of_one_path_are_added_and_removed_quickly() {
    let world = World::new();
    let watch = |_| watch_from(&world).expect("a watch");
    let mut waiting: Vec<Watch> = (0..150_000).map(watch).collect();
    // Remove the newest first, which is the worst case for a linear search.
    while waiting.pop().is_some() {}
    assert!(world.tree.stats().ends_with(r#""watchers":0}"#));
}

/// A listing is serialized while it is sent, but shows the state at the time of the request.
#[test]
fn chunked_listing_ignores_later_writes() {
    let mut world = World::new();
    for number in 0..5000 {
        world.run(&format!("set /wide/{number:04} value={}", "v".repeat(50)));
    }
    let whole = world.run("get /wide");
    let mut listing = world
        .tree
        .get("/1/wide", false, world.now_ms)
        .expect("a directory");
    let mut pieces: Vec<String> = listing.next().into_iter().collect();
    world.run("delete /wide recursive");
    pieces.extend(listing);
    assert!(pieces.len() > 5 && pieces.iter().all(|piece| piece.len() < 70_000));
    assert_eq!(pieces.concat(), whole);
}

/// Compares with a `BTreeMap`, and checks that clones do not see later writes.
#[test]
fn nodes_stay_ordered_and_clones_are_isolated() {
    let mut rng = fastrand::Rng::with_seed(7);
    let (mut nodes, mut model) = (nodes::Nodes::default(), std::collections::BTreeMap::new());
    let mut copies = Vec::new();
    for round in 0..20_000_u64 {
        let node_path = NodePath::new(&format!("/{}/{}", rng.u8(..7), rng.u16(..2000)));
        // Mostly inserts at first, mostly removals at the end.
        if rng.u64(..20_000) > round {
            let node = kv_api::kvpb::V2Node {
                created_index: round,
                ..Default::default()
            };
            nodes.insert(node_path.clone(), node);
            model.insert(node_path, round);
        } else {
            nodes.remove(&node_path);
            model.remove(&node_path);
        }
        if round % 2500 == 0 {
            copies.push((nodes.clone(), model.clone()));
        }
    }
    copies.push((nodes, model));
    for (nodes, model) in &copies {
        let from = NodePath::new("/3");
        let all = nodes
            .from(&from)
            .map(|(node_path, node)| (node_path, &node.created_index));
        assert!(all.eq(model.range(from.clone()..)));
        let (node_path, index) = model.iter().nth(model.len() / 2).expect("some are left");
        let found = nodes.get(node_path).map(|node| node.created_index);
        assert_eq!(found, Some(*index));
    }
}

#[test]
fn watchers_of_one_path_receive_events_from_their_own_index() {
    let mut world = World::new();
    let options = [(false, 0), (true, u64::MAX), (true, 0)];
    let watches = options.map(|(recursive, since)| world.watch("/", recursive, since));
    world.run("set /a");
    let received = watches.each_ref().map(|(_, events)| events.lock().len());
    assert_eq!(received, [0, 0, 1]);
}

#[test]
fn listings_skip_hidden_nodes_but_not_their_neighbours() {
    let mut world = World::new();
    for name in ["^", "_", "_0 dir", "_ü/x", "`", "a/_b", "a/c"] {
        world.run(&format!("set /d/{name}"));
    }
    let page = world.run("get /d recursive");
    let keys = page.split('"').filter(|part| part.starts_with('/'));
    assert!(keys.eq(["/d", "/d/^", "/d/`", "/d/a", "/d/a/c"]), "{page}");
}
