//! Reads a bbolt file from the first to the last key of each bucket, with one page per level in memory.
//!
//! Pages have no checksums, so everything else is checked: their IDs and types, the order of the keys, and that the
//! elements of a page follow each other without gaps. A changed byte inside a key or a value goes unnoticed here.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use kv_interfaces::Fault;
use kv_interfaces::tables::{Pair, Result};
use kv_runtime::os;

use super::{
    BRANCH_PAGE, BUCKET_ELEMENT, BUCKET_HEADER_BYTES, ELEMENT_BYTES, LEAF_PAGE, MAGIC, META_BYTES,
    PAGE_HEADER_BYTES, VERSION,
};

/// Maximum depth of a B+ tree. A deeper tree must contain a cycle, because each branch page has at least two children.
const MAX_DEPTH: usize = 64;

/// An open bbolt file.
pub(crate) struct Bolt {
    path: PathBuf,
    file: File,
    meta: Meta,
    /// True if one of the two meta pages is invalid. It may have described a later state than the valid one.
    pub(crate) has_damaged_meta: bool,
}

#[derive(Clone, Copy)]
struct Meta {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl Meta {
    fn read(file: &File, offset: u64) -> Option<Meta> {
        let mut page = [0; PAGE_HEADER_BYTES + META_BYTES + 8];
        file.read_exact_at(&mut page, offset).ok()?;

        let mut fields = &page[PAGE_HEADER_BYTES..];
        let checksum = super::checksum(&fields[..META_BYTES]);
        let is_known = fields.get_u32_le() == MAGIC && fields.get_u32_le() == VERSION;

        let mut fields = &page[PAGE_HEADER_BYTES + 8..];
        let page_bytes = u64::from(fields.get_u32_le());
        let _flags = fields.get_u32_le();
        let [root, _sequence, _freelist, pages, transaction, stored] =
            [(); 6].map(|()| fields.get_u64_le());

        let is_valid =
            is_known && stored == checksum && page_sizes().any(|size| size == page_bytes);
        is_valid.then_some(Meta {
            page_bytes,
            root,
            pages,
            transaction,
        })
    }
}

/// Returns the possible page sizes, from 1 KiB to 16 MiB. bbolt uses the page size of the machine that created the
/// file.
fn page_sizes() -> impl Iterator<Item = u64> {
    (10..=24).map(|bits| 1 << bits)
}

impl Bolt {
    /// Reads the meta pages of `file`, and uses the valid one with the later transaction.
    pub(crate) fn open(path: &Path, file: File) -> Result<Arc<Bolt>> {
        let damaged = |reason: String| Fault::damaged(path.display().to_string(), reason);
        let first = Meta::read(&file, 0);
        let second = match first {
            Some(first) => Meta::read(&file, first.page_bytes),
            None => page_sizes().find_map(|size| Meta::read(&file, size)),
        };

        let newest = first.into_iter().chain(second);
        let meta = newest.max_by_key(|meta| meta.transaction);
        let meta = meta.ok_or_else(|| damaged("both meta pages are invalid".into()))?;

        let found = file.metadata();
        let length = found.map_err(|error| Fault::io("read", path, error))?.len();
        let size = meta.pages.saturating_mul(meta.page_bytes);
        if length < size {
            let reason = format!("its end is missing: it has {length} of {size} bytes");
            return Err(damaged(reason));
        }

        Ok(Arc::new(Bolt {
            path: path.into(),
            file,
            meta,
            has_damaged_meta: first.is_none() || second.is_none(),
        }))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The bytes of all pages, including the free ones. The file may be longer.
    pub(crate) fn size(&self) -> u64 {
        self.meta.pages * self.meta.page_bytes
    }

    pub(crate) fn damaged(&self, reason: impl Into<String>) -> Fault {
        Fault::damaged(self.path.display().to_string(), reason)
    }

    /// Returns the name of each bucket in order, and a cursor at its start.
    pub(crate) fn buckets(self: &Arc<Bolt>) -> Result<Vec<(Bytes, Cursor)>> {
        let root = Cursor::new(self, self.page(self.meta.root)?, BUCKET_ELEMENT);
        root.map(|pair| {
            let (name, value) = pair?;
            let page = self.bucket_page(value)?;
            Ok((name, Cursor::new(self, page, 0)))
        })
        .collect()
    }

    fn bucket_page(&self, value: Bytes) -> Result<Page> {
        let invalid = || self.damaged("a bucket is invalid");
        let mut header = value.get(..BUCKET_HEADER_BYTES).ok_or_else(invalid)?;
        let inline = value.slice(BUCKET_HEADER_BYTES..);
        match header.get_u64_le() {
            0 if page_length(&inline) == Some(inline.len() as u64) => Ok(Page::new(inline)),
            root if inline.is_empty() => self.page(root),
            _ => Err(invalid()),
        }
    }

    /// Reads a branch page or a leaf page. Validates the page's length before it allocates memory for the whole page.
    fn page(&self, id: u64) -> Result<Page> {
        let invalid = || self.damaged(format!("page {id} is invalid"));
        let Meta {
            page_bytes, pages, ..
        } = self.meta;
        if !(2..pages).contains(&id) {
            return Err(self.damaged(format!("it refers to page {id}, which does not exist")));
        }

        let mut bytes = Vec::new();
        self.extend(&mut bytes, id, page_bytes)?;
        let mut header = &bytes[..];
        let stored = header.get_u64_le();
        let _flags = header.get_u16_le();
        let count = header.get_u16_le();
        let span = u64::from(header.get_u32_le()) + 1;
        let elements = (PAGE_HEADER_BYTES + usize::from(count) * ELEMENT_BYTES) as u64;
        let fits = id + span <= pages && elements <= span * page_bytes;
        if stored != id || !fits {
            return Err(invalid());
        }

        self.extend(&mut bytes, id, elements)?;
        let length = page_length(&bytes).filter(|length| *length <= span * page_bytes);
        self.extend(&mut bytes, id, length.ok_or_else(invalid)?)?;
        let page = Page::new(bytes.into());

        // Prefetch the child pages. They are scattered over the file, and the disk can read them in parallel.
        for child in page.children().filter(|child| *child < pages) {
            os::prefetch(&self.file, child * page_bytes, page_bytes);
        }
        Ok(page)
    }

    /// Continues to read page `id` from the file, until at least `length` bytes of it are in memory.
    fn extend(&self, bytes: &mut Vec<u8>, id: u64, length: u64) -> Result<()> {
        let known = bytes.len();
        bytes.resize(known.max(length as usize), 0);
        let offset = id * self.meta.page_bytes + known as u64;
        let read = self.file.read_exact_at(&mut bytes[known..], offset);
        read.map_err(|error| Fault::io("read", &self.path, error))
    }
}

/// An element of a page. `start` is the offset of its key in the page.
struct Element {
    flags: u32,
    start: usize,
    key_bytes: usize,
    value_bytes: usize,
    child: u64,
}

impl Element {
    fn read(page: &[u8], is_leaf: bool, number: usize) -> Option<Element> {
        let offset = PAGE_HEADER_BYTES + number * ELEMENT_BYTES;
        let mut fields = page.get(offset..offset + ELEMENT_BYTES)?;
        let flags = if is_leaf { fields.get_u32_le() } else { 0 };
        let start = offset + fields.get_u32_le() as usize;
        let key_bytes = fields.get_u32_le() as usize;
        let (value_bytes, child) = if is_leaf {
            (fields.get_u32_le() as usize, 0)
        } else {
            (0, fields.get_u64_le())
        };
        Some(Element {
            flags,
            start,
            key_bytes,
            value_bytes,
            child,
        })
    }
}

/// Returns the type of a page and its number of elements.
fn page_header(page: &[u8]) -> Option<(u16, usize)> {
    let mut fields = page.get(8..PAGE_HEADER_BYTES)?;
    Some((fields.get_u16_le(), fields.get_u16_le().into()))
}

/// Returns the used length of a page, given at least its header and elements. `None` if they are inconsistent.
fn page_length(page: &[u8]) -> Option<u64> {
    let (flags, count) = page_header(page)?;
    let mut end = PAGE_HEADER_BYTES + count * ELEMENT_BYTES;
    for number in 0..count {
        let element = Element::read(page, flags == LEAF_PAGE, number)?;
        if element.start != end || element.key_bytes == 0 {
            return None;
        }
        end += element.key_bytes + element.value_bytes;
    }

    let is_branch = flags == BRANCH_PAGE && count > 0;
    (flags == LEAF_PAGE || is_branch).then_some(end as u64)
}

/// A page that [`page_length`] has validated, and the index of its next element.
#[derive(Clone)]
struct Page {
    bytes: Bytes,
    is_leaf: bool,
    count: usize,
    next: usize,
}

impl Page {
    fn new(bytes: Bytes) -> Page {
        let (flags, count) = page_header(&bytes).expect("the page was checked");
        Page {
            bytes,
            is_leaf: flags == LEAF_PAGE,
            count,
            next: 0,
        }
    }

    fn element(&self, number: usize) -> Element {
        Element::read(&self.bytes, self.is_leaf, number).expect("the page was checked")
    }

    fn children(&self) -> impl Iterator<Item = u64> {
        let count = if self.is_leaf { 0 } else { self.count };
        (0..count).map(|number| self.element(number).child)
    }
}

/// Iterates over the keys and values of a bucket. Ends after the first error.
#[derive(Clone)]
pub(crate) struct Cursor {
    bolt: Arc<Bolt>,
    /// The flags that every leaf element must have: only the root bucket contains buckets.
    flags: u32,
    path: Vec<Page>,
    last_key: Bytes,
}

impl Cursor {
    fn new(bolt: &Arc<Bolt>, root: Page, flags: u32) -> Cursor {
        Cursor {
            bolt: bolt.clone(),
            flags,
            path: vec![root],
            last_key: Bytes::new(),
        }
    }

    /// Estimates the share of the bucket that was read, from 0 to 1.
    pub(crate) fn progress(&self) -> f64 {
        self.path.iter().rev().fold(1.0, |below, page| {
            (page.next as f64 - 1.0 + below) / page.count.max(1) as f64
        })
    }

    fn advance(&mut self) -> Result<Option<Pair>> {
        while let Some(page) = self.path.last_mut() {
            if page.next == page.count {
                self.path.pop();
                continue;
            }

            let element = page.element(page.next);
            page.next += 1;
            if page.is_leaf {
                let middle = element.start + element.key_bytes;
                let key = page.bytes.slice(element.start..middle);
                let value = page.bytes.slice(middle..middle + element.value_bytes);
                if element.flags != self.flags || key <= self.last_key {
                    return Err(self.bolt.damaged("a key is invalid or out of order"));
                }
                self.last_key = key.clone();
                return Ok(Some((key, value)));
            }

            // Reject empty pages. A page that is reached twice then repeats a key, which the check of the key order
            // detects.
            let child = self.bolt.page(element.child)?;
            if child.count == 0 || self.path.len() == MAX_DEPTH {
                let reason = format!("page {} is empty or part of a cycle", element.child);
                return Err(self.bolt.damaged(reason));
            }
            self.path.push(child);
        }
        Ok(None)
    }
}

impl Iterator for Cursor {
    type Item = Result<Pair>;

    fn next(&mut self) -> Option<Result<Pair>> {
        let next = self.advance().inspect_err(|_| self.path.clear());
        next.transpose()
    }
}
