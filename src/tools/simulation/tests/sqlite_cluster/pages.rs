//! Finds the stored rows by parsing the database files (<https://sqlite.org/fileformat2.html>).
//!
//! This shows which copies of an item are intact without relying on the store. It also works while a
//! node is down, and does not help the node to detect corruption.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kinfold_simulated_host::Disk;

/// The size of a page in every database.
pub const PAGE_BYTES: usize = 4096;
const WAL_HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;
const INTERIOR_PAGE: u8 = 5;
const LEAF_PAGE: u8 = 13;
/// A larger record continues on overflow pages.
const MAX_LOCAL_BYTES: usize = PAGE_BYTES - 35;
/// The columns of the schema's entry for `items` that precede its root page.
const SCHEMA_ENTRY: &[u8] = b"tableitemsitems";

/// A record of the table `items`.
#[derive(Clone)]
pub struct Record {
    pub path: PathBuf,
    /// Its position in the database file, or `None` if its page is in the WAL.
    pub offset: Option<u64>,
    pub bytes: Vec<u8>,
}

/// Returns the first position of `pattern`, or `None` if it does not occur.
pub fn find(bytes: &[u8], pattern: &[u8]) -> Option<usize> {
    bytes.windows(pattern.len()).position(|window| window == pattern)
}

/// Returns the database files of eventual and strict tables, except those that were set aside.
pub fn database_files(disk: &Disk) -> Vec<PathBuf> {
    let is_live = |path: &PathBuf| {
        path.extension().is_some_and(|extension| extension == "db")
            && path
                .parent()
                .is_some_and(|dir| dir == disk.path() || dir == disk.path().join("strict"))
    };
    disk.files().into_iter().map(|(path, _)| path).filter(is_live).collect()
}

/// Returns the reachable records that fit into a page.
pub fn records(disk: &Disk) -> Vec<Record> {
    database_files(disk).iter().flat_map(|path| records_of_file(disk, path)).collect()
}

fn records_of_file(disk: &Disk, path: &Path) -> Vec<Record> {
    let (database, wal_path) = (disk.read(path), path.with_extension("db-wal"));
    let wal = if wal_path.exists() { disk.read(&wal_path) } else { Vec::new() };
    let wal_pages = committed_pages(&wal);
    let (pages, _) = database.as_chunks::<PAGE_BYTES>();
    let mut pages: BTreeMap<usize, &[u8]> = (1..).zip(pages.iter().map(|page| &page[..])).collect();
    pages.extend(&wal_pages);
    let root =
        pages.values().find_map(|page| Some(page[find(page, SCHEMA_ENTRY)? + SCHEMA_ENTRY.len()]));

    let mut records = Vec::new();
    let mut unvisited: Vec<usize> = root.into_iter().map(usize::from).collect();
    while let Some(number) = unvisited.pop() {
        let Some(page) = pages.remove(&number) else { continue };
        let cells = |header_bytes: usize| {
            page[header_bytes..].chunks(2).take(integer(&page[3..5])).map(integer)
        };
        if page[0] == INTERIOR_PAGE {
            unvisited.extend(cells(12).chain([8]).map(|at| integer(&page[at..at + 4])));
        } else if page[0] == LEAF_PAGE {
            for mut at in cells(8) {
                let (length, _row_id) = (varint(page, &mut at), varint(page, &mut at));
                let offset = ((number - 1) * PAGE_BYTES + at) as u64;
                let offset = (!wal_pages.contains_key(&number)).then_some(offset);
                if length <= MAX_LOCAL_BYTES {
                    records.push(Record {
                        path: path.into(),
                        offset,
                        bytes: page[at..at + length].to_vec(),
                    });
                }
            }
        }
    }
    records
}

/// Returns the latest version of each page that a recovery of the WAL would find.
fn committed_pages(wal: &[u8]) -> BTreeMap<usize, &[u8]> {
    let (mut committed, mut pending) = (BTreeMap::new(), Vec::new());
    let Some((header, frames)) = wal.split_at_checked(WAL_HEADER_BYTES) else {
        return committed;
    };
    let mut sums = checksum([0, 0], &header[..24]);
    for frame in frames.as_chunks::<{ FRAME_HEADER_BYTES + PAGE_BYTES }>().0 {
        let page = &frame[FRAME_HEADER_BYTES..];
        sums = checksum(checksum(sums, &frame[..8]), page);
        if frame[8..16] != header[16..24]
            || frame[16..24] != *sums.map(u32::to_be_bytes).as_flattened()
        {
            break;
        }
        pending.push((integer(&frame[..4]), page));
        if integer(&frame[4..8]) > 0 {
            committed.extend(pending.drain(..));
        }
    }
    committed
}

fn checksum([mut first, mut second]: [u32; 2], mut bytes: &[u8]) -> [u32; 2] {
    while let [a, b, c, d, e, f, g, h, ref rest @ ..] = *bytes {
        first = first.wrapping_add(u32::from_ne_bytes([a, b, c, d])).wrapping_add(second);
        second = second.wrapping_add(u32::from_ne_bytes([e, f, g, h])).wrapping_add(first);
        bytes = rest;
    }
    [first, second]
}

fn integer(big_endian: &[u8]) -> usize {
    big_endian.iter().fold(0, |value, byte| value << 8 | usize::from(*byte))
}

/// Reads a variable-length integer of up to eight bytes, and advances `at`.
fn varint(page: &[u8], at: &mut usize) -> usize {
    let mut value = 0;
    loop {
        let byte = page[*at];
        *at += 1;
        value = value << 7 | usize::from(byte & 0x7f);
        if byte < 0x80 {
            return value;
        }
    }
}
