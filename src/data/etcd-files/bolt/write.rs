//! Writes a bbolt file in one pass, from sorted pairs.
//!
//! Each bucket is built from its leaves upwards, so only one node per level is in memory. The two meta pages are at
//! the start of the file, but are known only at its end.

use std::mem;

use bytes::BufMut;
use kv_interfaces::Fault;

use super::{
    BRANCH_PAGE, BUCKET_ELEMENT, ELEMENT_BYTES, LEAF_PAGE, MAGIC, META_PAGE, NO_FREELIST,
    PAGE_HEADER_BYTES, VERSION, checksum,
};

/// The page size of the bbolt files that kv writes. bbolt reads it from the file, so it also works on machines with
/// larger pages.
const PAGE_BYTES: usize = 4096;

/// The longest key that bbolt can update.
const MAX_KEY_BYTES: usize = 32_768;

/// Limits the unused bytes at the end of a B+ tree node to an eighth of its used bytes. A node that would waste more
/// takes further elements and grows by whole pages.
///
/// If each node had only one page, a value of 2.1 KiB would occupy 4 KiB. The file would be twice as large as its data,
/// and could exceed etcd's storage quota.
const PADDING_DIVISOR: usize = 8;

/// The writer of one file. Call [`Writer::put`] for the pairs of a bucket, and then [`Writer::end_bucket`].
pub(crate) struct Writer {
    /// The bytes that [`Writer::take`] has not returned yet.
    out: Vec<u8>,
    /// The number of pages so far, which is also the ID of the next page.
    pages: u64,
    /// The unwritten nodes of the current bucket: the leaf, then the branch of each level.
    levels: Vec<Node>,
    /// The names of the finished buckets, and their root pages.
    buckets: Vec<(Vec<u8>, u64)>,
}

/// The keys of a node, each with its value or with the ID of its child page.
#[derive(Default)]
struct Node {
    elements: Vec<(Vec<u8>, Vec<u8>)>,
    /// The size of the node's elements in bytes, including their keys and values.
    bytes: usize,
}

impl Node {
    fn push(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.bytes += ELEMENT_BYTES + key.len() + value.len();
        self.elements.push((key, value));
    }

    /// Returns true if an element with `more` bytes of key and value should start a new node.
    fn is_full(&self, more: usize) -> bool {
        let size = PAGE_HEADER_BYTES + self.bytes;
        let padding = size.next_multiple_of(PAGE_BYTES) - size;
        ELEMENT_BYTES + more > padding && padding * PADDING_DIVISOR <= size
    }
}

impl Writer {
    /// Starts a file with `meta_pages`, which an earlier writer returned for the same pairs. Zeros replace missing ones.
    pub(crate) fn new(mut meta_pages: Vec<u8>) -> Writer {
        meta_pages.resize(2 * PAGE_BYTES, 0);
        Writer {
            out: meta_pages,
            pages: 2,
            levels: vec![Node::default()],
            buckets: Vec::new(),
        }
    }

    /// Returns the bytes of the file that were written since the last call.
    pub(crate) fn take(&mut self) -> Vec<u8> {
        mem::take(&mut self.out)
    }

    /// Adds a pair to the current bucket. Its key must be greater than the previous one.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Fault> {
        if key.is_empty() || key.len() > MAX_KEY_BYTES {
            return Err(Fault::Unsupported(format!(
                "etcd cannot store a name of {} bytes; the limit is {MAX_KEY_BYTES}",
                key.len()
            )));
        }
        let last = self.levels[0].elements.last();
        assert!(
            last.is_none_or(|(last, _)| last[..] < *key),
            "unsorted keys"
        );

        if self.levels[0].is_full(key.len() + value.len()) {
            self.close(0);
        }
        self.levels[0].push(key.to_vec(), value.to_vec());
        Ok(())
    }

    /// Finishes the bucket `name`, which gets all pairs that were put since the previous bucket. Buckets may come in
    /// any order.
    pub(crate) fn end_bucket(&mut self, name: &[u8]) {
        let mut level = 0;
        while level + 1 < self.levels.len() {
            self.close(level);
            level += 1;
        }

        let top = mem::replace(&mut self.levels, vec![Node::default()]).remove(level);
        let root = self.write_node(&top, (level == 0).then_some(0));
        self.buckets.push((name.to_vec(), root));
    }

    /// Writes the list of buckets, and returns the meta pages.
    pub(crate) fn finish(&mut self) -> Vec<u8> {
        self.buckets.sort();
        let mut list = Node::default();
        for (name, root) in mem::take(&mut self.buckets) {
            list.push(name, [root.to_le_bytes(), [0; 8]].concat());
        }
        let root = self.write_node(&list, Some(BUCKET_ELEMENT));

        let mut meta_pages = Vec::new();
        for id in [0, 1] {
            let mut page = header(id, META_PAGE, 0);
            for number in [MAGIC, VERSION, PAGE_BYTES as u32, 0] {
                page.put_u32_le(number);
            }
            // The transaction ID equals the meta page's ID, because bbolt stores transaction n in page n % 2.
            for number in [root, 0, NO_FREELIST, self.pages, id] {
                page.put_u64_le(number);
            }
            page.put_u64_le(checksum(&page[PAGE_HEADER_BYTES..]));
            page.resize(PAGE_BYTES, 0);
            meta_pages.extend(page);
        }
        meta_pages
    }

    /// Writes the pending node at tree level `level` to the file, and adds it to its parent. The node must not be
    /// empty.
    fn close(&mut self, level: usize) {
        let mut node = mem::take(&mut self.levels[level]);
        let page = self.write_node(&node, (level == 0).then_some(0));
        let (key, _) = node.elements.swap_remove(0);

        let above = level + 1;
        if above == self.levels.len() {
            self.levels.push(Node::default());
        }

        // bbolt panics when it rebalances below a branch with one child. So a full branch passes its last child on to
        // the next branch, and keeps at least two.
        let parent = &mut self.levels[above];
        if parent.is_full(key.len() + size_of::<u64>())
            && parent.elements.len() > 2
            && let Some((last_key, last_page)) = parent.elements.pop()
        {
            self.close(above);
            self.levels[above].push(last_key, last_page);
        }
        self.levels[above].push(key, page.to_le_bytes().to_vec());
    }

    /// Appends a node to the file: a leaf if `leaf_flags` is given, otherwise a branch. Returns its page ID.
    fn write_node(&mut self, node: &Node, leaf_flags: Option<u32>) -> u64 {
        let id = self.pages;
        let count = node.elements.len();
        let mut page = header(id, leaf_flags.map_or(BRANCH_PAGE, |_| LEAF_PAGE), count);

        let mut data = Vec::with_capacity(node.bytes);
        for (at, (key, value)) in node.elements.iter().enumerate() {
            let position = (count - at) * ELEMENT_BYTES + data.len();
            if let Some(flags) = leaf_flags {
                page.put_u32_le(flags);
            }
            page.put_u32_le(position as u32);
            page.put_u32_le(key.len() as u32);
            data.put_slice(key);
            match leaf_flags {
                Some(_) => {
                    page.put_u32_le(value.len() as u32);
                    data.put_slice(value);
                }
                None => page.put_slice(value),
            }
        }
        page.put_slice(&data);

        let pages = page.len().div_ceil(PAGE_BYTES);
        page[12..PAGE_HEADER_BYTES].copy_from_slice(&(pages as u32 - 1).to_le_bytes());
        page.resize(pages * PAGE_BYTES, 0);

        self.out.extend(page);
        self.pages += pages as u64;
        id
    }
}

/// Returns a page header without overflow pages.
fn header(id: u64, flags: u16, count: usize) -> Vec<u8> {
    let mut page = Vec::with_capacity(PAGE_BYTES);
    page.put_u64_le(id);
    page.put_u16_le(flags);
    page.put_u16_le(count as u16);
    page.put_u32_le(0);
    page
}

#[cfg(test)]
mod tests {
    use bytes::Buf;

    use super::*;

    /// Writes one bucket, and returns the flags and the element count of each node, and the size of the file.
    fn nodes(pairs: u32, key_bytes: usize, value_bytes: usize) -> (Vec<(u16, u16)>, usize) {
        let mut writer = Writer::new(Vec::new());
        for number in 0..pairs {
            let key = [vec![0; key_bytes - 4], number.to_be_bytes().to_vec()].concat();
            writer
                .put(&key, &vec![1; value_bytes])
                .expect("a valid key");
        }
        writer.end_bucket(b"key");
        writer.finish();
        let file = writer.take();
        let (mut nodes, mut id) = (Vec::new(), 2);
        while id * PAGE_BYTES < file.len() {
            let mut page = &file[id * PAGE_BYTES..];
            assert_eq!(page.get_u64_le(), id as u64);
            nodes.push((page.get_u16_le(), page.get_u16_le()));
            id += 1 + page.get_u32_le() as usize;
        }
        (nodes, file.len())
    }

    #[test]
    fn every_branch_has_at_least_two_children() {
        for (pairs, key_bytes) in (0..150).flat_map(|pairs| [(pairs, 900), (pairs, 4000)]) {
            let (nodes, _) = nodes(pairs, key_bytes, 0);
            let counts = |kind| {
                nodes
                    .iter()
                    .filter(move |node| node.0 == kind)
                    .map(|node| node.1)
            };
            assert!(counts(BRANCH_PAGE).all(|count| count >= 2), "{nodes:?}");
            // The list of buckets adds one leaf element. Every node has a parent, except that list and the bucket's
            // root.
            assert_eq!(u32::from(counts(LEAF_PAGE).sum::<u16>()), pairs + 1);
            assert_eq!(
                usize::from(counts(BRANCH_PAGE).sum::<u16>()),
                nodes.len() - 2
            );
        }
    }

    #[test]
    fn padding_is_small_for_any_value_size() {
        for value_bytes in [300, 1400, 2100, 4100, 9000] {
            let (_, size) = nodes(1000, 17, value_bytes);
            let data = 1000 * (ELEMENT_BYTES + 17 + value_bytes);
            assert!(size < data * 6 / 5, "{size} bytes for {data}");
        }
    }
}
