//! Encodes a node's membership record, and decodes the config record of earlier releases.
//!
//! The membership record starts with its format version, which is the cluster's version. An older
//! release can therefore open a data directory exactly as long as it could join the cluster, and
//! rejects it with an explanation afterwards.
//!
//! Release 0.1 wrote the config file's tables as an unversioned map of positional definitions. A
//! later record starts with an empty map (one zero byte), followed by the version and the tables
//! as JSON.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::definition::TableDefinitionV3;
use crate::catalog::TableDefinition;
use crate::catalog::table_spec::TableSpecError;
use crate::membership::MembershipRecord;

/// An error from decoding a membership record.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecordError {
    #[error(
        "the record was written by a pre-release kinfold (version {0}); empty the data directory \
         and let the node rejoin"
    )]
    VersionTooOld(u8),
    #[error(
        "the cluster uses features of a newer kinfold (format version {0}); start that release, \
         nothing is wrong with the data"
    )]
    VersionTooNew(u8),
    #[error(
        "the record is damaged; restore the data directory, or empty it and let the node rejoin"
    )]
    Corrupt,
}

/// Encodes the membership record in the cluster's format version.
pub fn write_membership(record: &MembershipRecord) -> Vec<u8> {
    let min_version = record.catalog.min_format_version().max(super::OLDEST_PEER);
    let (version, encoded) = super::encode_oldest(record, min_version);
    let mut bytes = vec![u8::try_from(version).expect("format versions fit in a byte")];
    bytes.extend_from_slice(&encoded);
    bytes
}

/// Decodes a membership record.
///
/// # Errors
///
/// Fails if the record is corrupt or its version is unsupported. The message includes the remedy.
pub fn read_membership(bytes: &[u8]) -> Result<MembershipRecord, RecordError> {
    let (&version, body) = bytes.split_first().ok_or(RecordError::Corrupt)?;
    match u32::from(version) {
        0 => Err(RecordError::Corrupt),
        supported_version @ super::FIRST_VERSION..=super::NEWEST => {
            decode_membership(body, supported_version)
        }
        old_version if old_version < super::FIRST_VERSION => {
            Err(RecordError::VersionTooOld(version))
        }
        _ => Err(RecordError::VersionTooNew(version)),
    }
}

fn decode_membership(bytes: &[u8], version: u32) -> Result<MembershipRecord, RecordError> {
    // Treat an incarnation (restart counter) of `u64::MAX` as corruption: the increment at startup
    // would overflow.
    super::decode(bytes, version)
        .ok()
        .filter(|record: &MembershipRecord| record.incarnation < u64::MAX)
        .ok_or(RecordError::Corrupt)
}

/// The table definitions in a config file, by name.
pub type ConfigTables = BTreeMap<String, TableDefinition>;

/// An error from decoding the record of the config file's tables.
#[derive(Debug, thiserror::Error)]
pub enum ConfigTablesError {
    #[error("a newer kinfold wrote it (format version {version}); start that release")]
    NewerFormat { version: u8 },
    #[error("{name}: {error}")]
    InvalidTable { name: String, error: TableSpecError },
    #[error(transparent)]
    Postcard(#[from] kinfold_causality::format::DecodeError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Decodes the record of the config file's table definitions.
///
/// # Errors
///
/// Returns an error if the record is malformed or from a newer release.
pub fn read_config_tables(bytes: &[u8]) -> Result<ConfigTables, ConfigTablesError> {
    let [0, version, json @ ..] = bytes else {
        let parsed: BTreeMap<String, TableDefinitionV3> =
            super::decode(bytes, super::FIRST_VERSION)?;
        let tables = parsed.into_iter();
        return Ok(tables.map(|(name, definition)| (name, definition.into())).collect());
    };
    if u32::from(*version) > super::NEWEST {
        return Err(ConfigTablesError::NewerFormat { version: *version });
    }
    let tables_by_name: BTreeMap<String, Map<String, Value>> = serde_json::from_slice(json)?;
    let parsed = |(name, spec)| match TableDefinition::from_json(spec) {
        Ok(definition) => Ok((name, definition)),
        Err(error) => Err(ConfigTablesError::InvalidTable { name, error }),
    };
    tables_by_name.into_iter().map(parsed).collect()
}
