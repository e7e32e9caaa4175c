//! Collects the writes of one transaction's WAL frames, in whatever order SQLite makes them. Up to
//! 3.54 it writes a frame's header first, and since 3.55 its page.
//!
//! Guarantees: bytes are kept only while the transaction must still write more, because its commit frame
//! is incomplete. Every other write goes to the file at once, after what was kept.

use std::ffi::c_int;

use crate::sqlite::files::file::PAGE_BYTES;

const WAL_HEADER_BYTES: i64 = 32;
/// Size of a WAL frame header. Its `COMMIT_SIZE_FIELD` holds the database size in a commit frame,
/// and zero in all other frames.
const FRAME_HEADER_BYTES: usize = 24;
const COMMIT_SIZE_FIELD: std::ops::Range<usize> = 4..8;
const FRAME_BYTES: usize = FRAME_HEADER_BYTES + PAGE_BYTES as usize;

/// Capacity of the buffer. A larger transaction is written in chunks of this size.
const MAX_BUFFER_BYTES: usize = 31 * FRAME_BYTES;
/// SQLite's default VFS cannot write more than 0x1ffff bytes in one call.
const _: () = assert!(MAX_BUFFER_BYTES <= 0x1_ffff);

/// Writes bytes at an offset of the file. An error is a result code of SQLite.
pub type WriteFn<'a> = &'a mut dyn FnMut(&[u8], i64) -> Result<(), c_int>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum FramePart {
    Header,
    Page,
}

/// WAL frames that have not been written to the file yet.
#[derive(Default)]
pub struct FrameBuffer {
    /// The file offset of `frames`.
    offset: i64,
    /// Consecutive, complete frames.
    frames: Vec<u8>,
    /// Which part of the next frame has arrived, if any, and its bytes.
    first_part: Option<FramePart>,
    first_part_bytes: Vec<u8>,
    /// A write before this offset may be the last of its transaction, because the commit frame or the
    /// rest of its own frame is already written.
    unbuffered_until: i64,
}

impl FrameBuffer {
    /// Keeps a write, or passes it to `write`.
    pub fn write(&mut self, bytes: &[u8], offset: i64, write: WriteFn<'_>) -> Result<(), c_int> {
        let offset_in_frame = (offset - WAL_HEADER_BYTES).rem_euclid(FRAME_BYTES as i64);
        let frame_offset = offset - offset_in_frame;
        let part = match (offset_in_frame as usize, bytes.len()) {
            _ if offset < WAL_HEADER_BYTES => None,
            (0, FRAME_HEADER_BYTES) => Some(FramePart::Header),
            (FRAME_HEADER_BYTES, length) if length as u64 == PAGE_BYTES => Some(FramePart::Page),
            _ => None,
        };
        let is_next_frame = frame_offset == self.offset + self.frames.len() as i64;
        if is_next_frame && part.is_some() && self.first_part.is_some() && self.first_part != part {
            return self.complete_frame(bytes, write);
        }
        if !is_next_frame || part.is_none() || self.first_part.is_some() {
            self.flush(write)?;
        }

        let may_keep = part.is_some() && frame_offset >= self.unbuffered_until;
        match part {
            Some(FramePart::Header) if is_commit(bytes) => {
                self.unbuffered_until = frame_offset + FRAME_BYTES as i64;
            }
            Some(_) => {}
            // A new WAL header starts the log again.
            None if offset == 0 && bytes.len() as i64 == WAL_HEADER_BYTES => {
                self.unbuffered_until = 0;
            }
            // A write of an unknown shape may contain a commit.
            None => self.unbuffered_until = i64::MAX,
        }
        if !may_keep {
            return self.flush(write).and_then(|()| write(bytes, offset));
        }
        if self.frames.is_empty() {
            self.offset = frame_offset;
        }
        self.first_part = part;
        bytes.clone_into(&mut self.first_part_bytes);
        Ok(())
    }

    fn complete_frame(&mut self, second_part: &[u8], write: WriteFn<'_>) -> Result<(), c_int> {
        let (header, page) = match self.first_part.take() {
            Some(FramePart::Header) => (&self.first_part_bytes[..], second_part),
            _ => (second_part, &self.first_part_bytes[..]),
        };
        self.frames.extend_from_slice(header);
        self.frames.extend_from_slice(page);
        if is_commit(header) {
            self.unbuffered_until = self.offset + self.frames.len() as i64;
        } else if self.frames.len() < MAX_BUFFER_BYTES {
            return Ok(());
        }
        self.flush(write)
    }

    /// Writes what was kept. That is discarded on failure, because SQLite then rolls back the transaction.
    pub fn flush(&mut self, write: WriteFn<'_>) -> Result<(), c_int> {
        let end_offset = self.offset + self.frames.len() as i64;
        let result = if self.frames.is_empty() { Ok(()) } else { write(&self.frames, self.offset) };
        self.frames.clear();
        let part_offset = match self.first_part.take() {
            None => return result,
            Some(FramePart::Header) => end_offset,
            Some(FramePart::Page) => end_offset + FRAME_HEADER_BYTES as i64,
        };
        self.unbuffered_until = self.unbuffered_until.max(end_offset + FRAME_BYTES as i64);
        result.and_then(|()| write(&self.first_part_bytes, part_offset))
    }
}

fn is_commit(header: &[u8]) -> bool {
    header[COMMIT_SIZE_FIELD] != [0; 4]
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use proptest::prelude::*;

    use super::*;

    /// Writes these ranges of a transaction at the start of a WAL. Returns the number of writes to the file.
    fn commit(buffer: &mut FrameBuffer, frame_count: usize, ranges: &[Range<usize>]) -> usize {
        let mut frames =
            Vec::from_iter((0..frame_count * FRAME_BYTES).map(|at| (at % 251 + 1) as u8));
        for frame in frames.chunks_mut(FRAME_BYTES).take(frame_count - 1) {
            frame[COMMIT_SIZE_FIELD].fill(0);
        }
        let (mut file, mut write_count) = (vec![0; frames.len()], 0);
        let mut write = |bytes: &[u8], offset: i64| {
            file[(offset - WAL_HEADER_BYTES) as usize..][..bytes.len()].copy_from_slice(bytes);
            write_count += 1;
            Ok(())
        };
        buffer.write(&[0; WAL_HEADER_BYTES as usize], 0, &mut |_, _| Ok(())).expect("written");
        for range in ranges {
            let offset = WAL_HEADER_BYTES + range.start as i64;
            buffer.write(&frames[range.clone()], offset, &mut write).expect("written");
        }
        assert!(file == frames, "the file lacks a part of the commit");
        write_count
    }

    /// Returns the two writes of a frame that is split at this offset.
    fn parts(frame: usize, split: usize) -> [Range<usize>; 2] {
        let start = frame * FRAME_BYTES;
        [start..start + split, start + split..start + FRAME_BYTES]
    }

    #[test]
    fn commit_takes_one_write_for_each_full_buffer_in_both_orders() {
        let mut buffer = FrameBuffer::default();
        for (frame_count, write_count) in [(1, 1), (31, 1), (32, 2), (70, 3)] {
            let frames = (0..frame_count).map(|frame| parts(frame, FRAME_HEADER_BYTES));
            let header_first = Vec::from_iter(frames.clone().flatten());
            let page_first = Vec::from_iter(frames.flat_map(|[header, page]| [page, header]));
            for ranges in [header_first, page_first] {
                assert_eq!(commit(&mut buffer, frame_count, &ranges), write_count);
            }
        }
    }

    fn any_writes() -> impl Strategy<Value = Vec<Range<usize>>> {
        let split = prop_oneof![8 => Just(FRAME_HEADER_BYTES), 1 => Just(0), 1 => 1..FRAME_BYTES];
        let writes = prop::collection::vec(split, 1..5).prop_map(|splits| {
            let ranges =
                splits.into_iter().enumerate().flat_map(|(frame, split)| parts(frame, split));
            Vec::from_iter(ranges.filter(|range| !range.is_empty()))
        });
        writes.prop_shuffle()
    }

    proptest! {
        #[test]
        fn last_write_of_a_commit_leaves_nothing_in_the_buffer(ranges in any_writes()) {
            let end = ranges.iter().map(|range| range.end).max().expect("a write");
            commit(&mut FrameBuffer::default(), end / FRAME_BYTES, &ranges);
        }
    }
}
