//! An allocator for instances that serve one call.
//!
//! The default allocator starts without memory, so every call pays for a `memory.grow`, which makes
//! the host change page protections twice. The arena is part of the module's initial memory, and
//! hands out consecutive addresses, so a small call touches one or two of its pages.
//!
//! Freed blocks are reused if they are small or last. Whatever does not fit goes to the default
//! allocator, so a module needs at most [`CAPACITY`] bytes more than without the arena.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::{Cell, UnsafeCell};
use std::ptr;

/// The size of the arena: enough to merge three sets of 10,000 short strings.
const CAPACITY: usize = 960 << 10;
/// The alignment of all blocks, and the granularity of their sizes.
const ALIGN: usize = 16;
/// The number of block sizes with a free list. They cover short strings and B-tree nodes.
const SIZE_CLASSES: usize = 64;

/// Makes this crate's module allocate from its initial memory, so that most calls need no
/// `memory.grow`. Does nothing in a native build.
#[macro_export]
macro_rules! use_arena_allocator {
    () => {
        #[cfg(target_arch = "wasm32")]
        const _: () = {
            #[global_allocator]
            static ARENA: $crate::arena::Arena = $crate::arena::Arena::empty();
        };
    };
}

/// A bump allocator with free lists. It starts as all zeros, and so takes no space in the binary.
#[repr(C)]
pub struct Arena {
    used: Cell<usize>,
    /// The first free block of each size, or null. A free block starts with a pointer to the next.
    free_lists: [Cell<*mut u8>; SIZE_CLASSES],
    memory: Memory,
}

#[repr(align(16))]
struct Memory(UnsafeCell<[u8; CAPACITY]>);

// SAFETY: WebAssembly without atomics has only one thread.
#[cfg(all(target_arch = "wasm32", not(target_feature = "atomics")))]
unsafe impl Sync for Arena {}

impl Arena {
    /// Creates an arena, which must not move after its first allocation.
    pub const fn empty() -> Self {
        Arena {
            used: Cell::new(0),
            free_lists: [const { Cell::new(ptr::null_mut()) }; SIZE_CLASSES],
            memory: Memory(UnsafeCell::new([0; CAPACITY])),
        }
    }

    fn base(&self) -> *mut u8 {
        self.memory.0.get().cast()
    }

    /// Returns the offset of `block`, or `None` if it belongs to the default allocator.
    fn offset_of(&self, block: *mut u8) -> Option<usize> {
        let offset = block.addr().wrapping_sub(self.base().addr());
        (offset < CAPACITY).then_some(offset)
    }
}

fn block_size(size: usize) -> usize {
    (size + ALIGN - 1) & !(ALIGN - 1)
}

// SAFETY: live blocks and those on the free lists are disjoint, aligned ranges below `used`.
unsafe impl GlobalAlloc for Arena {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let size = block_size(layout.size());
        if layout.align() <= ALIGN {
            if let Some(list) = self.free_lists.get(size / ALIGN)
                && !list.get().is_null()
            {
                // SAFETY: `dealloc` wrote the pointer.
                return list.replace(unsafe { list.get().cast::<*mut u8>().read() });
            }
            if size <= CAPACITY - self.used.get() {
                return self.base().wrapping_add(self.used.replace(self.used.get() + size));
            }
        }
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let Some(offset) = self.offset_of(block) else {
            // SAFETY: the default allocator returned this block.
            return unsafe { System.dealloc(block, layout) };
        };
        let size = block_size(layout.size());
        if offset + size == self.used.get() {
            self.used.set(offset);
        } else if let Some(list) = self.free_lists.get(size / ALIGN) {
            let block = self.base().wrapping_add(offset);
            // SAFETY: the block is unused, aligned, and at least `ALIGN` bytes long.
            unsafe { block.cast::<*mut u8>().write(list.replace(block)) };
        }
    }

    #[inline(never)]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        let Some(offset) = self.offset_of(block) else {
            // SAFETY: the default allocator returned this block.
            return unsafe { System.realloc(block, layout, new_size) };
        };
        let (end, new_end) = (offset + block_size(layout.size()), offset + block_size(new_size));
        if end == self.used.get() && new_end <= CAPACITY {
            self.used.set(new_end);
        } else if new_end > end {
            // SAFETY: the caller guarantees a valid new layout, and the new block is larger.
            unsafe {
                let moved = self.alloc(Layout::from_size_align_unchecked(new_size, layout.align()));
                if !moved.is_null() {
                    ptr::copy_nonoverlapping(block, moved, layout.size());
                    self.dealloc(block, layout);
                }
                return moved;
            }
        }
        self.base().wrapping_add(offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SampleRng;

    #[test]
    fn blocks_keep_their_contents_past_the_capacity() {
        let (arena, mut rng) = (const { Arena::empty() }, SampleRng::new(1));
        let mut blocks: Vec<(*mut u8, Layout, u8)> = Vec::new();
        let mut has_overflowed = false;
        for step in 0..5000 {
            let max_size = rng.pick(&[40, 2 * ALIGN * SIZE_CLASSES, CAPACITY / 50]);
            let size = 1 + rng.below(max_size as u64) as usize;
            let mut layout = Layout::from_size_align(size, rng.pick(&[1, 8, 16, 64])).unwrap();
            // SAFETY: each block is used with its layout, and only while it is allocated.
            unsafe {
                let block = if blocks.is_empty() || rng.below(3) == 0 {
                    arena.alloc(layout)
                } else {
                    let (block, old, fill) = blocks.remove(rng.below(blocks.len() as u64) as usize);
                    let is_intact =
                        |block, size| std::slice::from_raw_parts(block, size) == vec![fill; size];
                    assert!(is_intact(block, old.size()), "step {step}");
                    if rng.below(2) == 0 {
                        arena.dealloc(block, old);
                        continue;
                    }
                    layout = Layout::from_size_align(size, old.align()).unwrap();
                    let block = arena.realloc(block, old, size);
                    assert!(is_intact(block, size.min(old.size())), "step {step}");
                    block
                };
                assert_eq!(block.addr() % layout.align(), 0);
                has_overflowed |= layout.align() <= ALIGN && arena.offset_of(block).is_none();
                block.write_bytes(step as u8, size);
                blocks.push((block, layout, step as u8));
            }
        }
        assert!(has_overflowed);
    }
}
