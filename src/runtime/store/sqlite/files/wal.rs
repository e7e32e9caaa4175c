//! Detects WAL corruption that would make SQLite silently discard committed transactions.
//!
//! SQLite treats the first frame with a bad checksum as the end of the WAL, which tolerates a
//! commit torn by power loss. But acknowledged commits also stay in the WAL until the next
//! checkpoint, so a flipped bit in the middle drops all later commits.
//!
//! Guarantees: detects a corrupt header, and valid frames that follow a transaction with a corrupt
//! frame. Power loss cannot cause the latter as long as each commit is fsynced before the next
//! begins. Corruption in the last transaction, and some in the frame before it, is
//! indistinguishable from a torn write and is not detected.
//!
//! File format: <https://www.sqlite.org/fileformat2.html#walformat>.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use super::file::PAGE_BYTES;

const HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;
/// The smallest unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
/// Magic number of a WAL file. Its lowest bit selects the byte order used for checksums.
const WAL_MAGIC: u32 = 0x377f_0682;
const WAL_FORMAT_VERSION: u32 = 3_007_000;

/// The two 32-bit accumulators of the WAL's cumulative checksum.
type Checksum = (u32, u32);

fn read_u32(bytes: &[u8], offset: usize) -> u32 {
    u32::from_be_bytes([bytes[offset], bytes[offset + 1], bytes[offset + 2], bytes[offset + 3]])
}

/// Extends a checksum over `bytes`, processed as pairs of 32-bit words.
fn update_checksum(mut checksum: Checksum, bytes: &[u8], big_endian: bool) -> Checksum {
    for pair in bytes.as_chunks::<8>().0 {
        let (first_word, second_word) = (read_u32(pair, 0), read_u32(pair, 4));
        let (first_word, second_word) = if big_endian {
            (first_word, second_word)
        } else {
            (first_word.swap_bytes(), second_word.swap_bytes())
        };
        checksum.0 = checksum.0.wrapping_add(first_word).wrapping_add(checksum.1);
        checksum.1 = checksum.1.wrapping_add(second_word).wrapping_add(checksum.0);
    }
    checksum
}

fn read_checksum(bytes: &[u8], offset: usize) -> Checksum {
    (read_u32(bytes, offset), read_u32(bytes, offset + 4))
}

/// Fills the buffer from `reader`. Returns false if the input ends first.
fn try_read_exact(reader: &mut impl Read, buffer: &mut [u8]) -> io::Result<bool> {
    match reader.read_exact(buffer) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns a description of any corruption in the WAL, or `None` if the WAL is intact or missing.
/// The WAL must not be in use.
pub fn find_corruption(path: &Path) -> io::Result<Option<&'static str>> {
    match File::open(path) {
        Ok(wal) => find_corruption_in(BufReader::new(wal)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Makes a WAL's content and size durable.
pub fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn find_corruption_in(mut wal: impl Read) -> io::Result<Option<&'static str>> {
    let mut header = [0; HEADER_BYTES];
    if !try_read_exact(&mut wal, &mut header)? {
        return Ok(None);
    }
    let big_endian = read_u32(&header, 0) & 1 == 1;
    let page_bytes = read_u32(&header, 8) as usize;
    let checksum_matches =
        update_checksum((0, 0), &header[..24], big_endian) == read_checksum(&header, 24);
    let is_known_format =
        read_u32(&header, 0) & !1 == WAL_MAGIC && read_u32(&header, 4) == WAL_FORMAT_VERSION;
    let is_valid_page_size = page_bytes.is_power_of_two() && (512..=65_536).contains(&page_bytes);
    if !(is_known_format && is_valid_page_size && checksum_matches) {
        // SQLite fsyncs a new header before it writes a frame, so a crash can tear only a lone header.
        let has_frame =
            try_read_exact(&mut wal, &mut [0; FRAME_HEADER_BYTES + PAGE_BYTES as usize])?;
        return Ok(has_frame.then_some("corrupt WAL header"));
    }
    let mut frame = vec![0; FRAME_HEADER_BYTES + page_bytes];
    // Each frame's checksum is seeded with the checksum stored in the previous frame.
    let mut stored_checksum = read_checksum(&header, 24);
    let (mut has_corrupt_frame, mut offset) = (false, HEADER_BYTES);
    // The computed checksum of the previous frame, if that ended a transaction after a corrupt frame.
    let mut commit_checksum = None;
    while try_read_exact(&mut wal, &mut frame)? {
        let (frame_header, page) = frame.split_at(FRAME_HEADER_BYTES);
        let checksum_after = |previous| {
            update_checksum(
                update_checksum(previous, &frame_header[..8], big_endian),
                page,
                big_endian,
            )
        };
        let checksum = checksum_after(stored_checksum);
        stored_checksum = read_checksum(frame_header, 16);
        let salt_matches = frame_header[8..16] == header[16..24];
        let is_valid = salt_matches && checksum == stored_checksum;
        // Only a frame that continues a commit's checksum was written after that commit. Other valid
        // frames may remain from a longer transaction that failed.
        if let Some(previous) = commit_checksum
            && (is_valid || salt_matches && checksum_after(previous) == stored_checksum)
        {
            return Ok(Some("committed transactions follow a corrupt WAL frame"));
        }
        has_corrupt_frame |= !is_valid;
        // A torn header can have the commit field of the frame that it was to replace.
        let may_be_torn = !is_valid && offset % SECTOR_BYTES + FRAME_HEADER_BYTES > SECTOR_BYTES;
        let is_commit_frame = salt_matches && read_u32(frame_header, 4) != 0 && !may_be_torn;
        commit_checksum = (has_corrupt_frame && is_commit_frame).then_some(checksum);
        offset += frame.len();
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;

    const PAGE_BYTES: usize = 4096;
    const FRAME_BYTES: usize = FRAME_HEADER_BYTES + PAGE_BYTES;

    /// Returns a WAL written by SQLite: four transactions followed by stale frames.
    fn sample_wal() -> (tempfile::TempDir, Vec<u8>) {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("a.db");
        let connection = Connection::open(&path).expect("opens");
        connection
            .execute_batch(
                "PRAGMA page_size = 4096; PRAGMA journal_mode = WAL;
                 PRAGMA wal_autocheckpoint = 0; CREATE TABLE t(a);",
            )
            .expect("create table");
        // Fill and restart the WAL first, so that stale frames follow the current ones.
        let insert_rows = |count| {
            for _ in 0..count {
                connection.execute("INSERT INTO t VALUES(zeroblob(5000))", []).expect("inserts");
            }
        };
        insert_rows(20);
        let busy_flag =
            connection.query_row("PRAGMA wal_checkpoint(RESTART)", [], |row| row.get::<_, i64>(0));
        assert_eq!(busy_flag, Ok(0));
        insert_rows(4);
        let wal = std::fs::read(dir.path().join("a.db-wal")).expect("reads");
        (dir, wal)
    }

    fn corruption_in(wal: &[u8]) -> Option<&'static str> {
        find_corruption_in(wal).expect("reads")
    }

    /// Counts the frames written since the last WAL restart, identified by their salt.
    fn current_frame_count(wal: &[u8]) -> usize {
        let frames = wal[HEADER_BYTES..].as_chunks::<FRAME_BYTES>().0.iter();
        frames.take_while(|frame| frame[8..16] == wal[16..24]).count()
    }

    #[test]
    fn truncated_wal_is_not_corrupt() {
        let (_dir, wal) = sample_wal();
        assert!(
            current_frame_count(&wal) > 6
                && wal.len() > HEADER_BYTES + (current_frame_count(&wal) + 6) * FRAME_BYTES
        );
        assert_eq!(corruption_in(&wal), None);
        for length in (0..wal.len()).step_by(997) {
            assert_eq!(corruption_in(&wal[..length]), None, "{length} bytes");
        }
    }

    #[test]
    fn bit_flip_before_last_transaction_is_detected() {
        let (_dir, wal) = sample_wal();
        let commit_frame_indexes: Vec<usize> = (0..current_frame_count(&wal))
            .filter(|frame| read_u32(&wal, HEADER_BYTES + frame * FRAME_BYTES + 4) != 0)
            .collect();
        assert_eq!(commit_frame_indexes.len(), 4);
        let check_with_bit_flip = |offset: usize| {
            let mut wal = wal.clone();
            wal[offset] ^= 1;
            corruption_in(&wal)
        };
        for offset in 0..HEADER_BYTES {
            assert_eq!(check_with_bit_flip(offset), Some("corrupt WAL header"), "byte {offset}");
        }
        for frame in 0..current_frame_count(&wal) {
            // These offsets hit the frame's page number, salts, checksums and page data.
            for offset in [3, 9, 14, 17, 22, 24, 3000] {
                // A frame with a corrupt salt is not recognized as a commit frame.
                let is_detectable =
                    frame < commit_frame_indexes[2] + usize::from(!(8..16).contains(&offset));
                let offset = HEADER_BYTES + frame * FRAME_BYTES + offset;
                assert_eq!(
                    check_with_bit_flip(offset).is_some(),
                    is_detectable,
                    "frame {frame}, byte {offset}"
                );
            }
        }
    }

    #[test]
    fn torn_header_of_a_new_wal_is_not_corruption() {
        assert_eq!(corruption_in(&[0; 2 * HEADER_BYTES]), None);
    }

    #[test]
    fn remains_of_a_failed_transaction_are_not_corruption() {
        let (_dir, wal) = sample_wal();
        let (frames, _) = wal[HEADER_BYTES..].as_chunks::<FRAME_BYTES>();
        // The commit frame of a torn transaction, then two frames of an unrelated one.
        let commit_frame = &frames[current_frame_count(&wal) - 1];
        assert_eq!(
            corruption_in(&[&wal[..HEADER_BYTES], commit_frame, &frames[0], &frames[1]].concat()),
            None
        );
    }

    #[test]
    fn torn_last_transaction_is_not_corruption() {
        let (_dir, wal) = sample_wal();
        let last_frame = current_frame_count(&wal) - 1;
        for frame in last_frame - 1..=last_frame {
            let mut wal = wal.clone();
            let offset = HEADER_BYTES + frame * FRAME_BYTES;
            wal[offset..offset + FRAME_BYTES].fill(0);
            assert_eq!(corruption_in(&wal), None);
        }
        assert!(corruption_in(&[7; 9000]).is_some());
        assert!(corruption_in(&[0; 9000]).is_some());
    }
}
