//! mimalloc, except that large zeroed tables take no memory until they are written.
//!
//! sled allocates over 25 MiB of zeroed page tables and histograms, and uses a few bytes of them. mimalloc would write
//! the zeros itself, which doubles the size of an idle member.

use std::alloc::{GlobalAlloc, Layout};

use kv_runtime::os;
use mimalloc::MiMalloc;

/// Zeroed allocations of at least this size get their zeros from the kernel.
const LARGE_BYTES: usize = 512 << 10;

/// A multiple of every page size of this architecture.
const PAGE_BYTES: usize = if cfg!(target_arch = "x86_64") {
    4 << 10
} else {
    64 << 10
};

pub(crate) struct Allocator;

// SAFETY: all memory comes from mimalloc and returns to it, with the caller's layout. `alloc_zeroed` changes only the
// bytes of its new allocation. mimalloc maps private, anonymous pages, and they are only discarded on a system
// where they then read as zeros.
#[expect(unsafe_code, reason = "an allocator has no safe interface")]
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn dealloc(&self, start: *mut u8, layout: Layout) {
        unsafe { MiMalloc.dealloc(start, layout) }
    }

    unsafe fn realloc(&self, start: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        unsafe { MiMalloc.realloc(start, layout, size) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // A buffer of bytes is about to be filled, so it would gain only page faults.
        let is_large_table = layout.size() >= LARGE_BYTES && layout.align() > 1;
        if !is_large_table || !os::ZEROES_DISCARDED_PAGES {
            return unsafe { MiMalloc.alloc_zeroed(layout) };
        }

        let start = unsafe { MiMalloc.alloc(layout) };
        if !start.is_null() {
            let head = start.align_offset(PAGE_BYTES);
            let pages = (layout.size() - head) / PAGE_BYTES * PAGE_BYTES;
            unsafe {
                // This fails for locked memory.
                let failed = libc::madvise(start.add(head).cast(), pages, libc::MADV_DONTNEED) != 0;
                let tail = if failed { head } else { head + pages };
                start.write_bytes(0, head);
                start.add(tail).write_bytes(0, layout.size() - tail);
            }
        }
        start
    }
}
