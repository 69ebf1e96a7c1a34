//! Turns a snapshot and the later revisions into the objects of a chain.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use indicatif::ProgressBar;
use kv_cmdline::{Failure, Voice, progress};
use kv_interfaces::tables::{self, Batch, Table};
use kv_runtime::blocking::blocking;
use kv_snapshot_files::database::Database;
use kv_state::mvcc::record::Record;
use prost::Message;

use super::bucket::Bucket;
use super::catalog::{self, BASE, Chain, History, MANIFEST, Manifest, Moment};
use super::codec::{self, Key};
use super::feed::Draft;
use super::segment::{self, Mark, Segment};
use super::{Archive, Error, Result};

/// What is known about a chain before its snapshot is taken.
pub(super) struct Plan {
    pub(super) id: String,
    pub(super) cluster_id: u64,
    pub(super) history: History,
    pub(super) key: Option<Key>,
}

/// A base that is ready for the upload. A retry therefore sends the same bytes.
pub(super) struct Base {
    plan: Plan,
    file: PathBuf,
    pub(super) manifest: Manifest,
    /// The size of the snapshot before compression.
    pub(super) bytes: u64,
}

impl Base {
    /// Verifies the snapshot, and replaces it with a packed file. It has no change after `time_ms`. Blocks.
    pub(super) fn pack(plan: Plan, snapshot: &Path, time_ms: i64) -> Result<Base> {
        // The advice for damaged data is about the files of a member, so the cause is dropped.
        let invalid = |why: Failure| {
            Error::Failed(format!(
                "the member has sent an invalid snapshot: {}",
                why.text()
            ))
        };
        let database = Database::open(snapshot, Duration::ZERO).map_err(invalid)?;
        database.check_digest().map_err(invalid)?;
        // Only the file knows its revision: the cluster has changed since any earlier call.
        let mut oldest = None;
        let status = database.read::<Error>(&ProgressBar::hidden(), &mut |batch| {
            oldest = oldest.take().or_else(|| first_change(batch));
            Ok(())
        });
        let status = status.map_err(|error| invalid(error.into()))?;
        let has_times = !matches!(database, Database::Etcd(_));

        let file = snapshot.with_extension("packed");
        let mut out = BufWriter::new(File::create(&file)?);
        let bar = progress::bytes(Voice::Own, "compressing", status.size);
        let base = Moment {
            revision: status.revision,
            time_ms,
        };
        let name = catalog::base_label(&plan.id, plan.cluster_id, plan.history, base);
        codec::pack(
            plan.key.as_ref(),
            &name,
            bar.wrap_read(File::open(snapshot)?),
            &mut out,
        )?;
        out.flush()?;
        bar.finish_and_clear();
        std::fs::remove_file(snapshot)?;

        let manifest = Manifest {
            cluster_id: plan.cluster_id,
            history: plan.history,
            base,
            sha256: codec::sha256(File::open(&file)?)?,
            key_id: plan.key.as_ref().map(Key::id),
            oldest_change_ms: has_times.then(|| oldest.map_or(time_ms, |record| record.time_ms())),
        };
        Ok(Base {
            plan,
            file,
            manifest,
            bytes: status.size,
        })
    }

    /// Stores the base, and then the manifest, with which the chain exists.
    pub(super) async fn upload(&self, bucket: &Bucket) -> Result<Writer> {
        let id = &self.plan.id;
        let bar = progress::bytes(Voice::Own, "uploading", self.file.metadata()?.len());
        bucket
            .upload(&format!("{id}/{BASE}"), &self.file, &bar)
            .await?;
        bar.finish_and_clear();

        let path = format!("{id}/{MANIFEST}");
        let manifest = catalog::to_json(&path, &self.manifest);
        bucket.put(&path, manifest.clone()).await?;

        Ok(Writer {
            id: id.clone(),
            key: self.plan.key.clone(),
            previous: codec::checksum(&path, &manifest),
            end: self.manifest.base,
            segments: 0,
        })
    }
}

/// Returns the first change of a key in a part of a snapshot. A snapshot has them in the order of their revisions.
fn first_change(batch: Batch) -> Option<Record> {
    batch.writes.into_iter().find_map(|write| match write {
        tables::Write::Put {
            table: Table::Revisions,
            key,
            value,
        } => Record::parse(&key, value).ok(),
        _ => None,
    })
}

/// The end of a chain whose base is stored.
pub(super) struct Writer {
    pub(super) id: String,
    pub(super) end: Moment,
    /// The store must have at least this many segments.
    segments: usize,
    key: Option<Key>,
    /// The checksum of the last object.
    previous: String,
}

impl Writer {
    /// Returns a writer that continues `chain`, and the mark at its end.
    pub(super) async fn resume(
        archive: &Archive,
        chain: &Chain,
        key: Option<Key>,
    ) -> Result<(Writer, Mark)> {
        let id = chain.id.clone();
        let end = chain.end;
        let mut previous = chain.checksum.clone();
        let mut mark = None;
        if let Some(name) = chain.segments.iter().max_by_key(|name| name.end) {
            let path = name.path(&id);
            let (last, checksum) =
                segment::open(key.as_ref(), &path, &archive.bucket.get(&path).await?)?;
            previous = checksum;
            mark = last.mark;
        }

        let mark = mark.unwrap_or(Mark::without_digest(end.revision));
        let writer = Writer {
            id,
            end,
            segments: chain.segments.len(),
            key,
            previous,
        };
        Ok((writer, mark))
    }

    /// Fails with [`Error::Damaged`] if the store lacks an object that this chain needs.
    pub(super) async fn check(&self, bucket: &Bucket) -> Result<()> {
        let stored = Chain::read(bucket, &self.id, &bucket.list(&self.id).await?).await?;
        if stored.end.revision < self.end.revision || stored.segments.len() < self.segments {
            return Err(Error::missing(&format!("a segment of {}", self.id)));
        }
        Ok(())
    }

    /// Returns the path and the bytes of the next segment. The caller must store it before any later one.
    pub(super) async fn seal(&mut self, draft: Draft) -> Result<(String, Bytes)> {
        let name = segment::Name {
            first: self.end.revision + 1,
            end: Moment {
                revision: draft.mark.revision,
                time_ms: draft.time_ms,
            },
        };
        assert!(name.end > self.end, "each segment extends its chain");

        let rest = Segment {
            entries: Vec::new(),
            previous: self.previous.clone(),
            mark: Some(draft.mark),
        };
        let key = self.key.clone();
        let path = name.path(&self.id);
        let mut message = draft.entries;
        message.extend(rest.encode_to_vec());
        let (object, checksum) =
            blocking(move || segment::seal(key.as_ref(), &path, &message)).await?;

        self.previous = checksum;
        self.end = self.end.extend(name.end);
        self.segments += 1;
        Ok((name.path(&self.id), object))
    }
}
