//! Opening a directory with foreign or inconsistent files: what is rejected, and the error messages.

use super::*;

fn refusal(kind: Kind, dir: &Path) -> String {
    let message = match super::super::open(kind, dir) {
        Ok(_) => panic!("{kind} opened {}", dir.display()),
        Err(fault) => fault.to_string(),
    };
    assert!(!message.contains('\n'), "{message}");
    message.replace(&*dir.to_string_lossy(), "<dir>")
}

#[test]
fn foreign_files_are_rejected_with_their_origin() {
    let dir = TempDir::new().unwrap();
    drop(super::super::open(Kind::Sled, dir.path()).unwrap());
    assert_eq!(
        refusal(Kind::Redb, dir.path()),
        "<dir>/db was written by the storage engine sled, not redb; start with --storage-engine=sled"
    );
    let held = super::super::open(Kind::Sled, dir.path()).unwrap();
    assert_eq!(
        refusal(Kind::Sled, dir.path()),
        "<dir>/db is in use by another process"
    );
    held.commit(&put(Table::Meta, b"a", b"1")).unwrap();
    held.flush().unwrap();
    drop(held);

    let marker = dir.path().join("db.format");
    let bytes = std::fs::read(&marker).unwrap();
    let formats = [
        (
            2,
            "<dir>/db has format 2, but this version of kv reads only format 3; use the older version that wrote it",
        ),
        (
            4,
            "<dir>/db has format 4, but this version of kv reads only format 3; use a newer version",
        ),
    ];
    for (format, expected) in formats {
        let mut other = bytes.clone();
        other[8] = format;
        let sum = crc32c::crc32c(&other[..16]);
        other[16..20].copy_from_slice(&sum.to_le_bytes());
        std::fs::write(&marker, other).unwrap();
        assert_eq!(refusal(Kind::Sled, dir.path()), expected);
    }
    std::fs::remove_file(&marker).unwrap();
    assert_eq!(
        refusal(Kind::Sled, dir.path()),
        "<dir>/db is a sled directory, but db.format is missing next to it; \
         restore that file, or use another data directory"
    );
    std::fs::write(&marker, bytes).unwrap();
    std::fs::remove_dir_all(dir.path().join("db")).unwrap();
    assert_eq!(
        refusal(Kind::Sled, dir.path()),
        "damaged data in <dir>/db: it does not exist, although <dir>/db.format records a completed flush"
    );

    let dir = TempDir::new().unwrap();
    drop(super::super::open(Kind::Redb, dir.path()).unwrap());
    assert_eq!(
        refusal(Kind::Sled, dir.path()),
        "<dir>/db was written by the storage engine redb, not sled; start with --storage-engine=redb"
    );
    std::fs::remove_file(dir.path().join("db.format")).unwrap();
    assert_eq!(
        refusal(Kind::Redb, dir.path()),
        "<dir>/db is a redb file, but db.format is missing next to it; \
         restore that file, or use another data directory"
    );
}

#[test]
fn a_database_of_etcd_is_refused_by_name() {
    let dir = TempDir::new().unwrap();
    let mut page = vec![0; 4096];
    page[16..20].copy_from_slice(&[0xED, 0xDA, 0x0C, 0xED]);
    std::fs::write(dir.path().join("db"), page).unwrap();
    for kind in Kind::ON_DISK {
        assert_eq!(
            refusal(kind, dir.path()),
            "<dir>/db is an etcd database (bbolt), which kv does not change: import it first, \
             with `kv server` or `kv utl snapshot restore`"
        );
    }
}

#[test]
fn error_names_the_directory_that_is_not_writable() {
    for kind in Kind::ON_DISK {
        let dir = TempDir::new().unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, "x").unwrap();
        let message = refusal(kind, &file.join("snap"));
        assert!(
            message.starts_with("cannot create directory <dir>: "),
            "{message}"
        );
        // Use `/proc/self`, where not even root can create a file.
        let message = refusal(kind, Path::new("/proc/self"));
        assert!(
            message.starts_with("cannot create <dir>/db.format: "),
            "{message}"
        );
    }
}

/// The files of an interrupted creation hold no data, so the engine is created again.
#[test]
fn interrupted_creation_is_restarted() {
    for kind in Kind::ON_DISK {
        let dir = TempDir::new().unwrap();
        drop(super::super::open(kind, dir.path()).unwrap());
        let db = dir.path().join("db");
        match kind {
            Kind::Sled => std::fs::write(db.join("durability_cookie"), "cut").unwrap(),
            _ => std::fs::write(&db, "cut").unwrap(),
        }
        let engine = super::super::open(kind, dir.path()).unwrap();
        engine.commit(&put(Table::Meta, b"a", b"1")).unwrap();
        engine.flush().unwrap();
        drop(engine);
        let engine = super::super::open(kind, dir.path()).unwrap();
        assert_eq!(all(&*engine, Table::Meta), pairs(&[("a", "1")]));
    }
}

/// An older copy of the engine with a newer marker file has lost durable writes.
#[test]
fn engine_older_than_its_marker_is_rejected() {
    for kind in Kind::ON_DISK {
        let (dir, older) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let engine = super::super::open(kind, dir.path()).unwrap();
        for number in 0..3 {
            if number == 2 {
                copy_dir(dir.path(), older.path());
            }
            engine.commit(&put(Table::Meta, b"a", &[number])).unwrap();
            engine.flush().unwrap();
        }
        drop(engine);
        let marker = "db.format";
        std::fs::copy(dir.path().join(marker), older.path().join(marker)).unwrap();
        let expected = match kind {
            // sled's log is shorter than the marker says.
            Kind::Sled => "<dir>/db/metadata/log_0000000000000001: invalid frame at offset ",
            _ => "<dir>/db: its last flush is 2, but flush 3 was completed; later writes are lost",
        };
        let refusal = refusal(kind, older.path());
        assert!(
            refusal.starts_with(&format!("damaged data in {expected}")),
            "{refusal}"
        );
    }
}

#[test]
fn unknown_file_among_sled_slabs_loses_no_data() {
    let dir = TempDir::new().unwrap();
    let key = |number: u32| number.to_be_bytes().to_vec();
    let engine = super::super::open(Kind::Sled, dir.path()).unwrap();
    let mut batch = Batch::default();
    for number in 0..1000 {
        batch.put(Table::Meta, key(number), vec![number as u8; 300]);
    }
    engine.commit(&batch).unwrap();
    engine.flush().unwrap();
    drop(engine);
    std::fs::write(dir.path().join("db/slabs/1"), "not sled's").unwrap();
    let engine = super::super::open(Kind::Sled, dir.path()).unwrap();
    for number in 0..1000 {
        let found = engine.get(Table::Meta, &key(number)).unwrap().unwrap();
        assert_eq!(found, vec![number as u8; 300]);
    }
}
