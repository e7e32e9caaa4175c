//! Encodes a node's local metadata records: the membership state, and the table definitions last
//! read from the config file.
//!
//! The membership record starts with its format version, which is the cluster's minimum format
//! version. An older release can therefore open a data directory exactly as long as it could join
//! the cluster, and rejects it with an explanation afterwards.
//!
//! Release 0.1 wrote the config file's tables as an unversioned map of positional definitions. A
//! record that 0.1 cannot represent starts with an empty map (one zero byte), followed by the
//! version and the tables as JSON.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::definition::TableDefinitionV3;
use crate::catalog::TableDefinition;
use crate::catalog::table_spec::TableSpecError;
use crate::membership::MembershipRecord;

/// The pre-0.1 version of the membership record, whose catalog had no reconciler histories.
const VERSION_WITHOUT_HISTORIES: u8 = 2;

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

/// Encodes the membership record in the oldest format version that the cluster allows.
pub fn write_membership(record: &MembershipRecord) -> Vec<u8> {
    let (version, encoded) = super::encode_oldest(record, record.catalog.min_format_version());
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
        _ if version == VERSION_WITHOUT_HISTORIES => {
            // Upgrade the old record by appending an empty map (one zero byte) for the missing last
            // field, the reconciler histories.
            decode_membership(&[body, &[0]].concat(), super::FIRST_VERSION)
        }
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

/// Encodes the record of the config file's table definitions.
pub fn write_config_tables(tables: &ConfigTables) -> Vec<u8> {
    let positional_definitions = || {
        let tables = tables.iter();
        tables
            .map(|(name, definition)| (name.as_str(), TableDefinitionV3::from(definition)))
            .collect::<BTreeMap<_, _>>()
    };
    let legacy_bytes = super::with_version(super::FIRST_VERSION, || {
        postcard::to_vec(&positional_definitions()).expect("tables encode into memory")
    });
    legacy_bytes.unwrap_or_else(|format_error| {
        let version = u8::try_from(format_error.since).expect("format versions fit in a byte");
        let tables_by_name: Map<String, Value> = tables
            .iter()
            .map(|(name, definition)| (name.clone(), definition.to_json().into()))
            .collect();
        let mut bytes = vec![0, version];
        bytes.extend_from_slice(Value::Object(tables_by_name).to_string().as_bytes());
        bytes
    })
}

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
