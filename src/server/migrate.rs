//! Converts the node-local records of earlier releases, once, before the node reads them.
//!
//! Guarantees: the previous release reads every converted record, and a crash between two writes only
//! repeats a step. The membership record needs no step, because every start decodes and rewrites it.
//!
//! Replicated data is never converted here: a peer, a linked site or a backup would bring the old
//! bytes back. Its decoders read every format instead.

use anyhow::Context as _;
use kinfold_cluster::catalog::Digest;
use kinfold_cluster::config_file::{
    APPLIED_FILE_RECORD, AppliedFile, NO_DEFINITIONS, SectionsRecord, TableSections,
};
use kinfold_protocol::data_loss::{DATA_LOSS_RECORD, DataLoss};
use kinfold_protocol::effect::StoreError;
use kinfold_protocol::format::{self, record};
use kinfold_protocol::machine::{CURSORS_RECORD, is_cursors_record};

/// The complete definition of each table in the last applied config file, up to release 0.8.
const DEFINITIONS_RECORD: &str = "config-tables";

/// A record's name and its new content.
type RecordWrite = (&'static str, Vec<u8>);

/// Returns the writes that convert the records, in the order in which they must become durable.
/// `tables` are those of the current config file.
///
/// # Errors
///
/// Fails if a record cannot be read, or the last applied config file cannot be decoded.
pub fn plan(
    read: impl Fn(&str) -> Result<Option<Vec<u8>>, StoreError>,
    tables: &TableSections,
) -> anyhow::Result<Vec<RecordWrite>> {
    let is_data_loss =
        |record: &[u8]| format::decode::<DataLoss>(record, format::OLDEST_PEER).is_ok();
    let mut writes = applied_file(read(DEFINITIONS_RECORD)?, read(APPLIED_FILE_RECORD)?, tables)?;
    writes.extend(add_last_field(DATA_LOSS_RECORD, read(DATA_LOSS_RECORD)?, is_data_loss));
    // The cursors only save time, so an unreadable record must not prevent the start.
    let cursors = read(CURSORS_RECORD).ok().flatten();
    writes.extend(add_last_field(CURSORS_RECORD, cursors, is_cursors_record));
    Ok(writes)
}

/// Converts a record that lacks only its last field, a list, which is one zero byte if it is empty.
fn add_last_field(
    name: &'static str,
    record: Option<Vec<u8>>,
    is_current: fn(&[u8]) -> bool,
) -> Option<RecordWrite> {
    let mut record = record.filter(|record| !is_current(record))?;
    record.push(0);
    is_current(&record).then_some((name, record))
}

/// Leaves the last applied config file in its sections record alone.
///
/// Releases 0.6 to 0.8 write both records, and earlier ones only the definitions. The sections are
/// therefore current only if they have the digest of the definitions, or if this release wrote them.
fn applied_file(
    definitions: Option<Vec<u8>>,
    sections: Option<Vec<u8>>,
    tables: &TableSections,
) -> anyhow::Result<Vec<RecordWrite>> {
    let Some(definitions) = definitions else { return Ok(Vec::new()) };
    let digests = [&definitions[..], NO_DEFINITIONS].map(|it| Digest::of(it).to_string());
    let sections = sections
        .and_then(|record| serde_json::from_slice::<SectionsRecord>(&record).ok())
        .filter(|record| digests.contains(&record.definitions_digest));
    let applied = match sections {
        Some(_) if definitions == NO_DEFINITIONS => return Ok(Vec::new()),
        Some(record) => record.tables,
        None => {
            let definitions = record::read_config_tables(&definitions)
                .context("the record of the config file's tables cannot be used")?;
            AppliedFile::from_definitions(&definitions, tables)
        }
    };
    Ok(vec![(APPLIED_FILE_RECORD, applied.encode()), (DEFINITIONS_RECORD, NO_DEFINITIONS.to_vec())])
}

#[cfg(test)]
mod tests;
