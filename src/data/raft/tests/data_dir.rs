//! Data directories that a member rejects, and the permissions of its own directories.

use super::*;

#[tokio::test]
async fn a_directory_in_use_is_refused() {
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    let second = Node::start(scratch.options(), environment().0).await;
    let reason = refusal(second);
    assert!(reason.contains("in use by another process"), "{reason}");
    assert!(
        reason.contains(&*scratch.path.to_string_lossy()),
        "{reason}"
    );
    put_at(&node, "k", "v").await;
    node.shutdown().await;
    drop(node);
    start(scratch.options()).await.shutdown().await;
}

#[tokio::test]
async fn a_directory_of_etcd_is_refused_and_left_as_it_was() {
    let scratch = Scratch::new();
    let snap = scratch.path.join("member/snap");
    std::fs::create_dir_all(&snap).expect("a directory");
    let mut page = vec![0; 64];
    page[16..20].copy_from_slice(&0xED0C_DAED_u32.to_le_bytes());
    std::fs::write(snap.join("db"), &page).expect("a file");
    let reason = refusal(Node::start(scratch.options(), environment().0).await);
    assert!(reason.contains("there is no log"), "{reason}");
    assert_eq!(std::fs::read(snap.join("db")).expect("the file"), page);
}

#[tokio::test]
async fn a_log_of_etcd_is_refused_by_name() {
    let scratch = Scratch::new();
    let wal = scratch.path.join("member/wal");
    std::fs::create_dir_all(&wal).expect("a directory");
    let file = wal.join("0000000000000000-0000000000000000.wal");
    let theirs = [4, 0, 0, 0, 0, 0, 0, 0x84, 8, 4, 16, 0].repeat(100);
    std::fs::write(&file, &theirs).expect("a file");
    let reason = refusal(Node::start(scratch.options(), environment().0).await);
    assert!(
        reason.contains("0000000000000000-0000000000000000.wal"),
        "{reason}"
    );
    assert_eq!(std::fs::read(&file).expect("the file"), theirs);
}

#[tokio::test]
async fn missing_engine_or_log_fails_the_start() {
    let scratch = Scratch::new();
    let mut options = scratch.options();
    options.snapshot_count = 10;
    options.snapshot_catchup_entries = 10;
    let node = start(options.clone()).await;
    for number in 0..600 {
        put_at(&node, "k", &number.to_string()).await;
    }
    until("purged", || node.log_bounds().1.is_some()).await;
    node.shutdown().await;
    drop(node);

    let (wal, moved) = (scratch.path.join("member/wal"), scratch.path.join("moved"));
    let refused = async || {
        let started = Node::start(options.clone(), environment().0).await;
        started.err().expect("a refusal")
    };
    // A disk that is not mounted yet must not be reported as damage.
    for dir in [&scratch.path.join("member/snap"), &wal] {
        std::fs::rename(dir, &moved).expect("a directory");
        let fault = refused().await;
        assert!(
            !fault.is_damage() && fault.to_string().contains("is its disk mounted?"),
            "{fault}"
        );
        std::fs::remove_dir_all(dir).expect("a directory");
        std::fs::rename(&moved, dir).expect("a directory");
        start(options.clone()).await.shutdown().await;
    }

    for file in std::fs::read_dir(&wal).expect("a directory") {
        let path = file.expect("a file").path();
        if path.extension().is_some_and(|extension| extension == "wal") {
            std::fs::remove_file(path).expect("a segment");
        }
    }
    let fault = refused().await;
    assert!(fault.is_damage(), "{fault}");
    let reason = fault.to_string();
    assert!(reason.contains("the log is lost"), "{reason}");
}

#[tokio::test]
async fn directories_are_private() {
    use std::os::unix::fs::PermissionsExt;
    let scratch = Scratch::new();
    let node = start(scratch.options()).await;
    for dir in ["", "member", "member/wal", "member/snap"] {
        let mode = std::fs::metadata(scratch.path.join(dir))
            .expect(dir)
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o700, "{dir}");
    }
    node.shutdown().await;
}
