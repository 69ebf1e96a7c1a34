//! A start that is killed after any of its syncs and renames can be repeated.

use std::cell::OnceCell;
use std::fs;
use std::path::Path;
use std::time::Duration;

use super::join::with_one_configuration;
use crate::harness::cluster::{count, put, save};
use crate::harness::etcd_files::{Fixture, ctl};
use crate::harness::fuse_disk::LossyDisk;
use crate::harness::shell::{run, text};
use crate::harness::{Server, TempDir, block_on, eventually, inject_delay, wait_until};

/// One attempt, in which the disk of one member freezes after some steps.
struct Attempt {
    disk: LossyDisk,
    steps: u64,
}

impl Attempt {
    /// Runs `work` while the disk counts. Returns true if it was interrupted.
    fn interrupt(&self, work: impl FnOnce()) -> bool {
        self.disk.freeze_after(self.steps);
        work();
        let is_interrupted = !self.disk.has_power();
        self.disk.freeze_after(u64::MAX);
        is_interrupted
    }

    fn until_frozen_or_ready(&self, server: &Server) {
        wait_until("the disk freezes, or the member serves", || {
            !self.disk.has_power() || server.log().contains("ready to serve")
        });
    }

    /// Interrupts a command that exits, and repeats it. Its only permitted error is the advice to start without it.
    fn repeat(&self, server: &Server, flag: &str) -> bool {
        let is_interrupted = self.interrupt(|| drop(server.run_with(flag)));
        let again = server.run_with(flag);
        let is_done = again.status.success() || text(&again).contains("start it without --");
        assert!(is_done, "{}", text(&again));
        is_interrupted
    }
}

/// Gives member `victim` one more step each time, until `scenario` returns that it was not interrupted.
fn at_each_step(
    servers: &mut [Server],
    victim: usize,
    scenario: impl Fn(&Attempt, &mut [Server]) -> bool,
) {
    for steps in 1.. {
        println!("killed after {steps} steps");
        for server in &*servers {
            fs::remove_dir_all(server.data_dir()).ok();
        }
        let disk = LossyDisk::mount(&servers[victim].data_dir());
        disk.hide_size();

        let attempt = Attempt { disk, steps };
        let is_interrupted = scenario(&attempt, servers);
        servers.iter_mut().for_each(Server::kill);
        if !is_interrupted {
            return assert!(steps > 1, "nothing was interrupted");
        }
    }
}

/// Asserts that the member has this many keys, and writes another one. Returns its revision.
fn assert_works(server: &Server, keys: i64) -> i64 {
    block_on(async {
        assert_eq!(
            eventually("a count", async || count(server).await).await,
            keys
        );
        eventually("a put", async || put(server, &keys.to_string()).await).await
    })
}

fn found_with_a_key(server: &mut Server) {
    assert!(server.init().status.success());
    server.restart();
    assert_works(server, 0);
}

#[test]
#[ignore = "full set: needs FUSE"]
fn killed_init_can_be_repeated() {
    let dir = TempDir::new("killed-init");
    let mut servers = with_one_configuration(&dir, 1);
    at_each_step(&mut servers, 0, |attempt, servers| {
        let is_interrupted = attempt.repeat(&servers[0], "--init");
        servers[0].restart();
        assert_works(&servers[0], 0);
        is_interrupted
    });
}

#[test]
#[ignore = "full set: needs FUSE"]
fn killed_recovery_from_a_snapshot_can_be_repeated() {
    let dir = TempDir::new("killed-restore");
    let mut servers = with_one_configuration(&dir, 1);
    let file = format!("{}/saved.db", dir.path().display());
    servers[0].add_flag("--snapshot-format=kv".into());
    found_with_a_key(&mut servers[0]);
    save(&servers[0], &file);
    servers[0].kill();

    at_each_step(&mut servers, 0, |attempt, servers| {
        let is_interrupted = attempt.repeat(&servers[0], &format!("--recover-from={file}"));
        servers[0].restart();
        assert_works(&servers[0], 1);
        is_interrupted
    });
}

#[test]
#[ignore = "full set: needs FUSE"]
fn first_join_survives_a_kill_of_either_member() {
    let dir = TempDir::new("killed-join");
    let mut servers = with_one_configuration(&dir, 2);
    // After its restart, only the founder's log lists the joiner.
    servers[0].add_flag("--backend-batch-interval=1h".into());

    for victim in 0..2 {
        at_each_step(&mut servers, victim, |attempt, servers| {
            found_with_a_key(&mut servers[0]);
            let is_interrupted = attempt.interrupt(|| {
                servers[1].spawn();
                attempt.until_frozen_or_ready(&servers[1]);
                servers[victim].kill();
            });

            servers[victim].restart();
            assert_works(&servers[1], 1);
            assert_works(&servers[0], 2);
            is_interrupted
        });
    }
}

#[test]
#[ignore = "full set: needs FUSE"]
fn killed_force_new_cluster_can_be_repeated() {
    let dir = TempDir::new("killed-force");
    let mut servers = Server::start_cluster(dir.path(), 2, &[]);
    let before = assert_works(&servers[0], 0);
    servers.iter_mut().for_each(Server::kill);

    let data = servers[0].data_dir();
    let saved = dir.path().join("saved");
    fs::remove_file(data.join("member/.reserve")).expect("a file");
    fs::rename(&data, &saved).expect("a directory");
    let copy = format!("cp -r {}/member {}", saved.display(), data.display());
    servers[0].add_flag("--force-new-cluster".into());
    servers[0].add_flag("--raise-revision".into());

    at_each_step(&mut servers, 0, |attempt, servers| {
        assert!(run(&copy, false).status.success());
        let is_interrupted = attempt.interrupt(|| {
            servers[0].spawn();
            attempt.until_frozen_or_ready(&servers[0]);
            servers[0].kill();
        });

        servers[0].restart();
        assert!(assert_works(&servers[0], 1) > before + 1_000_000);
        is_interrupted
    });
}

#[test]
#[ignore = "full set: needs FUSE"]
fn killed_import_loses_no_key_and_ends_in_the_usual_layout() {
    let fixture = Fixture::new("3.6");
    let dir = TempDir::new("killed-import");
    let mut servers = [Server::prepare(dir.path(), &[])];
    let data = servers[0].data_dir();
    let copy = format!(
        "cp -r early/member {0}; mv {0}/member/wal {0}/log",
        data.display()
    );
    servers[0].add_flag(format!("--wal-dir={}/log", data.display()));

    let expected = OnceCell::new();
    at_each_step(&mut servers, 0, |attempt, servers| {
        fixture.sh(&copy);
        let is_interrupted = attempt.interrupt(|| {
            servers[0].spawn();
            attempt.until_frozen_or_ready(&servers[0]);
            servers[0].kill();
        });

        servers[0].restart();
        let keys = ctl(&servers[0], &["get", "", "--prefix"]);
        assert!(!keys.is_empty() && *expected.get_or_init(|| keys.clone()) == keys);
        assert!(data.join("member/snap/db").is_dir() && data.join("member.etcd/snap/db").is_file());
        is_interrupted
    });
}

/// A start applies old logins again. Their tokens may have expired long before.
#[test]
fn start_after_a_kill_revives_no_token() {
    let dir = TempDir::new("killed-token");
    let flags = ["--backend-batch-interval=1h", "--bcrypt-cost=4"];
    let mut server = Server::start(dir.path(), &flags);
    let url = server.client_url();
    for words in ["user add root:pw", "auth enable"] {
        let output = run(&format!("kv {words} --endpoints={url}"), false);
        assert!(output.status.success(), "{}", text(&output));
    }

    let post = |words: &str| {
        text(&run(
            &format!("curl -s --noproxy '*' {url}/v3/{words}"),
            false,
        ))
    };
    let login = post(r#"auth/authenticate -d '{"name":"root","password":"pw"}'"#);
    let login: serde_json::Value = serde_json::from_str(&login).expect("JSON");
    let token = login["token"].as_str().expect("a token");
    let write = format!(r#"kv/put -H 'Authorization: {token}' -d '{{"key":"YQ=="}}'"#);
    let answer = post(&write);
    assert!(answer.contains("revision"), "{answer}");

    server.kill();
    server.restart();
    let answer = post(&write);
    assert!(answer.contains("invalid auth token"), "{answer}");
}

/// No later entry records that the login is committed.
#[test]
#[ignore = "full set: slow"]
fn start_after_a_kill_revives_no_token_of_the_last_entry() {
    let dir = TempDir::new("killed-last-token");
    let mut server = Server::start(dir.path(), &["--auth-token-ttl=2", "--bcrypt-cost=4"]);
    let url = server.client_url();
    for words in ["user add root:pw", "auth enable"] {
        let output = run(&format!("kv {words} --endpoints={url}"), false);
        assert!(output.status.success(), "{}", text(&output));
    }
    server.stop();
    server.restart();

    // A use would renew the token, so its expiry cannot be polled.
    let idle = || inject_delay(Duration::from_secs(4));
    let post = |words: &str| {
        text(&run(
            &format!("curl -s --noproxy '*' {url}/v3/{words}"),
            false,
        ))
    };
    idle();
    let login = post(r#"auth/authenticate -d '{"name":"root","password":"pw"}'"#);
    let login: serde_json::Value = serde_json::from_str(&login).expect("JSON");
    let token = login["token"].as_str().expect("a token");
    let read = format!(r#"kv/range -H 'Authorization: {token}' -d '{{"key":"YQ=="}}'"#);
    idle();
    assert!(post(&read).contains("invalid auth token"));

    server.kill();
    server.restart();
    let answer = post(&read);
    assert!(answer.contains("invalid auth token"), "{answer}");
}

#[test]
#[ignore = "full set: slow"]
fn killed_member_has_its_last_old_write_without_a_quorum() {
    let dir = TempDir::new("killed-last-write");
    // Without a flush, only the log can show that the write is committed.
    let mut servers = Server::start_cluster(dir.path(), 3, &["--backend-batch-interval=1h"]);
    let put = format!(
        "kv put k acknowledged --endpoints={}",
        servers[0].client_url()
    );
    assert!(run(&put, false).status.success());

    let member = servers[0].data_dir().join("member");
    let has_the_write = |member: &Path| {
        let command = format!(
            "kv utl snapshot status {}/snap/db -w fields",
            member.display()
        );
        let status = text(&run(&command, false));
        let is_complete =
            !status.contains("may have changes") && !status.contains("may be missing");
        if status.contains(r#""Keys" : 1"#) && is_complete {
            Ok(())
        } else {
            Err(status)
        }
    };

    // The running member locks its directory, so the test reads a copy.
    wait_until("the files of the quiet member have the write", || {
        let copy = TempDir::new("killed-last-write-copy");
        run(
            &format!("cp -r {} {}", member.display(), copy.path().display()),
            false,
        );
        has_the_write(&copy.path().join("member"))
    });

    servers.iter().for_each(|server| server.signal("-STOP"));
    servers.iter_mut().for_each(Server::kill);
    assert_eq!(has_the_write(&member), Ok(()));
}
