//! A double-ended queue that grows in chunks. Doubling a `VecDeque` briefly takes three times its
//! memory, which the sandbox does not have for a large state.

use std::collections::VecDeque;

/// The capacity of a chunk: small enough to reuse the memory that a diff has freed.
const CHUNK_LEN: usize = 256;

/// A double-ended queue of non-empty chunks.
pub struct ChunkedDeque<T> {
    chunks: VecDeque<VecDeque<T>>,
    len: usize,
}

impl<T> ChunkedDeque<T> {
    pub fn new() -> Self {
        ChunkedDeque { chunks: VecDeque::new(), len: 0 }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn push_back(&mut self, item: T) {
        if self.chunks.back().is_none_or(|chunk| chunk.len() == CHUNK_LEN) {
            self.chunks.push_back(VecDeque::with_capacity(CHUNK_LEN));
        }
        let last = self.chunks.len() - 1;
        self.chunks[last].push_back(item);
        self.len += 1;
    }

    pub fn push_front(&mut self, item: T) {
        if self.chunks.front().is_none_or(|chunk| chunk.len() == CHUNK_LEN) {
            self.chunks.push_front(VecDeque::with_capacity(CHUNK_LEN));
        }
        self.chunks[0].push_front(item);
        self.len += 1;
    }

    pub fn pop_back(&mut self) -> Option<T> {
        let item = self.chunks.back_mut()?.pop_back();
        self.chunks.pop_back_if(|chunk| chunk.is_empty());
        self.len -= 1;
        item
    }

    pub fn pop_front(&mut self) -> Option<T> {
        let item = self.chunks.front_mut()?.pop_front();
        self.chunks.pop_front_if(|chunk| chunk.is_empty());
        self.len -= 1;
        item
    }

    pub fn front(&self) -> Option<&T> {
        self.chunks.front()?.front()
    }

    pub fn back(&self) -> Option<&T> {
        self.chunks.back()?.back()
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.chunks.iter().flatten()
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.chunks.iter_mut().flatten()
    }

    /// Consumes the queue, freeing each chunk after its last item.
    pub fn into_items(self) -> impl Iterator<Item = T> {
        self.chunks.into_iter().flatten()
    }

    /// Moves all items of `front` before those of this queue.
    pub fn prepend(&mut self, front: &mut Self) {
        front.chunks.drain(..).rev().for_each(|chunk| self.chunks.push_front(chunk));
        self.len += std::mem::take(&mut front.len);
    }
}
