//! The objects of an archive, in a directory or in S3. An object appears only when it is complete and durable.

use std::fmt;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures_util::TryStreamExt;
use indicatif::ProgressBar;
use kv_interfaces::Reason;
use object_store::local::LocalFileSystem;
use object_store::prefix::PrefixStore;
use object_store::{MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt};
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{Error, Result, s3};

/// A base is transferred in parts of this size. S3 needs at least 5 MiB, and allows 10,000 parts.
const PART_BYTES: u64 = 8 << 20;

pub(super) struct Bucket {
    url: String,
    store: Box<dyn ObjectStore>,
    /// `None` for S3.
    dir: Option<PathBuf>,
}

/// An entry in the listing of a folder.
pub(super) struct Object {
    /// The name, without the folder.
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) modified_ms: i64,
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl Bucket {
    /// Creates the directory of a new archive. Does nothing for a URL, even a mistyped one.
    pub(super) fn create(url: &str) -> Result<()> {
        if url.contains("://") || url.starts_with("s3:") {
            return Ok(());
        }
        let created = DirBuilder::new().recursive(true).mode(0o700).create(url);
        Ok(created.map_err(|error| Reason::os(&error).context(format!("cannot create {url}")))?)
    }

    pub(super) fn open(url: &str) -> Result<Bucket> {
        let failed = |error| Error::Failed(format!("cannot open {url}: {error}"));
        let (store, dir): (Box<dyn ObjectStore>, _) = match url.split_once("://") {
            Some(("s3", rest)) => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let store = s3::open(bucket).map_err(failed)?;
                (Box::new(PrefixStore::new(store, prefix)), None)
            }
            None if kv_storage::disk::is_dir(Path::new(url))? => {
                let store = LocalFileSystem::new_with_prefix(url).map_err(failed)?;
                (Box::new(store.with_fsync(true)), Some(url.into()))
            }
            _ => {
                return Err(Error::Failed(format!(
                    "there is no archive at {url}: give a directory, or s3://bucket/path"
                )));
            }
        };
        let url = url.into();
        Ok(Bucket { url, store, dir })
    }

    /// Returns the names of the folders at the top.
    pub(super) async fn folders(&self) -> Result<Vec<String>> {
        let listed = self.store.list_with_delimiter(None).await;
        let folders = listed.map_err(self.failed("list", ""))?.common_prefixes;
        Ok(folders.iter().map(ToString::to_string).collect())
    }

    /// Returns the objects of `folder`, sorted by name.
    pub(super) async fn list(&self, folder: &str) -> Result<Vec<Object>> {
        let object = |meta: ObjectMeta| Object {
            name: meta.location.filename().unwrap_or_default().into(),
            bytes: meta.size,
            modified_ms: meta.last_modified.timestamp_millis(),
        };
        let listed = self.store.list(Some(&folder.into())).map_ok(object);
        let mut objects: Vec<Object> = listed
            .try_collect()
            .await
            .map_err(self.failed("list", folder))?;
        objects.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(objects)
    }

    pub(super) async fn get(&self, name: &str) -> Result<Bytes> {
        match async { self.store.get(&name.into()).await?.bytes().await }.await {
            Err(object_store::Error::NotFound { .. }) => Err(Error::missing(name)),
            read => read.map_err(self.failed("read", name)),
        }
    }

    pub(super) async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        let put = self.store.put(&name.into(), bytes.into()).await;
        put.map(drop).map_err(self.failed("write", name))
    }

    /// Copies an object of `size` bytes to a file.
    pub(super) async fn download(
        &self,
        name: &str,
        size: u64,
        path: &Path,
        bar: &ProgressBar,
    ) -> Result<()> {
        let mut file = File::create(path).await?;
        for start in (0..size).step_by(PART_BYTES as usize) {
            let part = self
                .store
                .get_range(&name.into(), start..size.min(start + PART_BYTES))
                .await;
            let part = part.map_err(self.failed("read", name))?;
            file.write_all(&part).await?;
            bar.inc(part.len() as u64);
        }
        Ok(file.flush().await?)
    }

    /// Copies a file to an object.
    pub(super) async fn upload(&self, name: &str, path: &Path, bar: &ProgressBar) -> Result<()> {
        let file = File::open(path).await?;
        let upload = self.store.put_multipart(&name.into()).await;
        let mut upload = upload.map_err(self.failed("write", name))?;

        let sent = self.send_parts(name, file, &mut *upload, bar).await;
        if sent.is_err() {
            // Free the parts if the store can be reached, and report the first error.
            upload.abort().await.ok();
        }
        sent
    }

    async fn send_parts(
        &self,
        name: &str,
        mut file: File,
        upload: &mut dyn MultipartUpload,
        bar: &ProgressBar,
    ) -> Result<()> {
        bar.set_position(0);
        loop {
            let mut part = Vec::with_capacity(PART_BYTES as usize);
            let bytes = (&mut file).take(PART_BYTES).read_to_end(&mut part).await?;
            if bytes == 0 {
                return upload
                    .complete()
                    .await
                    .map(drop)
                    .map_err(self.failed("write", name));
            }
            upload
                .put_part(part.into())
                .await
                .map_err(self.failed("write", name))?;
            bar.inc(bytes as u64);
        }
    }

    /// Deletes a folder. The objects in `first` are deleted before the others, in this order.
    pub(super) async fn delete(&self, folder: &str, first: &[&str]) -> Result<()> {
        let objects = self.list(folder).await?;
        let rest = objects.iter().map(|object| &object.name[..]);
        for name in first.iter().copied().chain(rest) {
            let name = format!("{folder}/{name}");
            match self.store.delete(&name.as_str().into()).await {
                Err(object_store::Error::NotFound { .. }) => {}
                deleted => deleted.map_err(self.failed("delete", &name))?,
            }
        }

        if let Some(dir) = &self.dir {
            // A listing omits the files of interrupted uploads.
            tokio::fs::remove_dir_all(dir.join(folder)).await.ok();
        }
        Ok(())
    }

    fn failed(&self, action: &str, name: &str) -> impl FnOnce(object_store::Error) -> Error {
        let advice = match self.dir {
            Some(_) => "check the permissions and the free space",
            None => "check the bucket, its permissions and the AWS_ variables",
        };
        move |error| Error::Failed(format!("cannot {action} {self}/{name}: {error}; {advice}"))
    }
}
