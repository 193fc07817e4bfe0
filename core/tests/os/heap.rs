//! Counts the heap of each simulated process. An allocation has its owner's pid behind its last byte.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use super::{CURRENT, Pid};

const PROCESSES_MAX: usize = 1 << 16;

static USED: [AtomicUsize; PROCESSES_MAX] = [const { AtomicUsize::new(0) }; PROCESSES_MAX];
static PEAK: [AtomicUsize; PROCESSES_MAX] = [const { AtomicUsize::new(0) }; PROCESSES_MAX];

/// The global allocator of an executable that calls [`peak`].
pub struct Counting;

/// The most bytes that a process has had at one time.
pub fn peak(pid: Pid) -> usize {
    PEAK[pid].load(Relaxed)
}

fn with_owner(layout: Layout) -> Layout {
    Layout::from_size_align(layout.size() + size_of::<Pid>(), layout.align()).unwrap()
}

// SAFETY: each block is one of the system's allocator, with the same alignment and some more bytes.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let pid = CURRENT.get().map_or(0, |(_, pid)| pid);
        let used = USED[pid].fetch_add(layout.size(), Relaxed) + layout.size();
        if used > PEAK[pid].load(Relaxed) {
            PEAK[pid].store(used, Relaxed);
        }
        // SAFETY: the block has room for the pid.
        unsafe {
            let block = System.alloc(with_owner(layout));
            if !block.is_null() {
                block.add(layout.size()).cast::<Pid>().write_unaligned(pid);
            }
            block
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: `alloc` has made the block, with this layout.
        unsafe {
            let pid = block.add(layout.size()).cast::<Pid>().read_unaligned();
            USED[pid].fetch_sub(layout.size(), Relaxed);
            System.dealloc(block, with_owner(layout));
        }
    }
}
