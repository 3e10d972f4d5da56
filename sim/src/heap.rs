//! Counting allocator: tells how much of the heap the shards of each node hold.
//!
//! Each block has one more byte at its end, which names the [`Account`] that was current when the block was
//! allocated. So a block is given back to its account whoever frees it. A run has a thread of its own, and
//! with it its own accounts.
#![allow(unsafe_code, reason = "it wraps the allocator of the system")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// The account of everything that is not a shard.
const OTHERS: u8 = 0;

thread_local! {
    static CURRENT: Cell<u8> = const { Cell::new(OTHERS) };
    static LAST_OPENED: Cell<u8> = const { Cell::new(OTHERS) };
    static BYTES: [Cell<isize>; 256] = const { [const { Cell::new(0) }; 256] };
}

/// Counts the blocks that are allocated within [`Account::count`] until they are freed.
#[derive(Clone, Copy, Debug)]
pub struct Account(u8);

impl Account {
    /// Opens an account on this thread. It takes the place of the one that was opened 255 calls earlier.
    #[must_use]
    pub fn open() -> Self {
        let number = LAST_OPENED.get() % u8::MAX + 1;
        LAST_OPENED.set(number);
        BYTES.with(|bytes| bytes[usize::from(number)].set(0));
        Self(number)
    }

    pub fn count<T>(self, work: impl FnOnce() -> T) -> T {
        let outer = CURRENT.replace(self.0);
        let result = work();
        CURRENT.set(outer);
        result
    }

    /// The sizes that were requested, without the overhead of the allocator.
    #[must_use]
    pub fn bytes(self) -> u64 {
        BYTES.with(|bytes| bytes[usize::from(self.0)].get()).max(0) as u64
    }
}

/// Runs code of the simulator that a shard calls, without counting its blocks.
pub(crate) fn uncounted<T>(work: impl FnOnce() -> T) -> T {
    Account(OTHERS).count(work)
}

fn add(account: u8, change: isize) {
    BYTES.with(|bytes| bytes[usize::from(account)].update(|bytes| bytes.wrapping_add(change)));
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// The layout with the byte for the account; `None` if no such block can exist.
fn extended(size: usize, align: usize) -> Option<Layout> {
    Layout::from_size_align(size + 1, align).ok()
}

/// Adds a block to the current account, unless it is null.
///
/// # Safety
/// `block` is null, or valid for writes of `size + 1` bytes.
unsafe fn enter(block: *mut u8, size: usize) -> *mut u8 {
    if !block.is_null() {
        let account = CURRENT.get();
        // SAFETY: the caller guarantees it.
        unsafe { block.add(size).write(account) };
        add(account, size.cast_signed());
    }
    block
}

// SAFETY: each block comes from `System`, and goes back to it with the same extended layout. Its user has all
// but the last byte.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some(extended) = extended(layout.size(), layout.align()) else { return std::ptr::null_mut() };
        // SAFETY: the extended layout is not empty, and has the additional byte.
        unsafe { enter(System.alloc(extended), layout.size()) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let Some(extended) = extended(layout.size(), layout.align()) else { return std::ptr::null_mut() };
        // SAFETY: as in `alloc`.
        unsafe { enter(System.alloc_zeroed(extended), layout.size()) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the block was allocated with this extended layout, and `enter` has written its last byte.
        unsafe {
            add(block.add(layout.size()).read(), -layout.size().cast_signed());
            System.dealloc(block, Layout::from_size_align_unchecked(layout.size() + 1, layout.align()));
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let Some(new) = extended(size, layout.align()) else { return std::ptr::null_mut() };
        // SAFETY: as in `dealloc` for the old block, and as in `alloc` for the new one.
        unsafe {
            let account = block.add(layout.size()).read();
            let old = Layout::from_size_align_unchecked(layout.size() + 1, layout.align());
            let moved = System.realloc(block, old, new.size());
            if !moved.is_null() {
                add(account, -layout.size().cast_signed());
            }
            enter(moved, size)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::hint::black_box;

    #[test]
    fn block_counts_for_its_account_until_anybody_frees_it() {
        let first = Account::open();
        let second = Account::open();
        let mut block = first.count(|| black_box(Vec::<u8>::with_capacity(100)));
        let _other = first.count(|| uncounted(|| black_box(vec![0_u8; 50])));
        assert_eq!((first.bytes(), second.bytes()), (100, 0));
        second.count(|| block.reserve_exact(300));
        assert_eq!((first.bytes(), second.bytes()), (0, 300));
        drop(black_box(block));
        assert_eq!((first.bytes(), second.bytes()), (0, 0));
    }
}
