//! The records that a node keeps about itself: what it knows by gossip, and what the config file
//! said about tables.
//!
//! The membership record begins with the version in which it is written: the oldest that may still
//! take part in the cluster. So an older release can open a directory for exactly as long as it
//! could join the cluster, and refuses it with an explanation afterwards.
//!
//! 0.1 wrote the config file's tables without a version, as a map by position. A record that 0.1
//! cannot express begins with an empty map, which is one zero, and continues with the version and
//! the tables as JSON.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::definition::Definition3;
use crate::catalog::TableDefinition;
use crate::membership::Persisted;

/// The membership record's version before 0.1, whose catalog ended without histories.
const WITHOUT_HISTORIES: u8 = 2;

/// Why bytes are not a membership record that this build reads.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecordError {
    #[error(
        "it was written by a kinfold from before the first release (version {0}); empty the data \
         directory and let the node join anew"
    )]
    Outdated(u8),
    #[error(
        "its cluster uses what came with a newer kinfold (format version {0}); start that release, \
         nothing is wrong with the data"
    )]
    Newer(u8),
    #[error("it is damaged; restore the data directory, or empty it and let the node join anew")]
    Damaged,
}

/// The bytes of the membership record.
pub fn write_membership(persisted: &Persisted) -> Vec<u8> {
    let (version, encoded) = super::encode_oldest(persisted, persisted.catalog.oldest());
    let mut bytes = vec![u8::try_from(version).expect("there are few versions")];
    bytes.extend_from_slice(&encoded);
    bytes
}

/// Reads a membership record.
///
/// # Errors
/// Says what to do, if the record is not of a release that this one knows.
pub fn read_membership(bytes: &[u8]) -> Result<Persisted, RecordError> {
    let (&version, rest) = bytes.split_first().ok_or(RecordError::Damaged)?;
    match u32::from(version) {
        0 => Err(RecordError::Damaged),
        _ if version == WITHOUT_HISTORIES => {
            // The catalog comes last, and its histories at its end: an empty map is one zero.
            read_persisted(&[rest, &[0]].concat(), super::FIRST)
        }
        known @ super::FIRST..=super::NEWEST => read_persisted(rest, known),
        older if older < super::FIRST => Err(RecordError::Outdated(version)),
        _ => Err(RecordError::Newer(version)),
    }
}

fn read_persisted(bytes: &[u8], version: u32) -> Result<Persisted, RecordError> {
    // Each start adds one to the incarnation. A record that leaves no number for it was never
    // written by a node; accepting it would begin the count again.
    super::decode(bytes, version)
        .ok()
        .filter(|persisted: &Persisted| persisted.incarnation < u64::MAX)
        .ok_or(RecordError::Damaged)
}

/// What a config file says about tables.
pub type ConfigTables = BTreeMap<String, TableDefinition>;

/// The bytes of the record with what the config file said.
pub fn write_config_tables(tables: &ConfigTables) -> Vec<u8> {
    let by_position = || {
        let tables = tables.iter();
        tables
            .map(|(name, definition)| (name.as_str(), Definition3::from(definition)))
            .collect::<BTreeMap<_, _>>()
    };
    let first = super::in_version(super::FIRST, || {
        postcard::to_stdvec(&by_position()).expect("tables encode into memory")
    });
    first.unwrap_or_else(|newer| {
        let version = u8::try_from(newer.since).expect("there are few versions");
        let by_name: Map<String, Value> = tables
            .iter()
            .map(|(name, definition)| (name.clone(), definition.to_json().into()))
            .collect();
        let mut bytes = vec![0, version];
        bytes.extend_from_slice(Value::Object(by_name).to_string().as_bytes());
        bytes
    })
}

/// Reads the record with what the config file said.
///
/// # Errors
/// Says in words what is wrong with it.
pub fn read_config_tables(bytes: &[u8]) -> Result<ConfigTables, String> {
    let [0, version, json @ ..] = bytes else {
        let read: BTreeMap<String, Definition3> =
            super::decode(bytes, super::FIRST).map_err(|error| error.to_string())?;
        let tables = read.into_iter();
        return Ok(tables.map(|(name, definition)| (name, definition.into())).collect());
    };
    if u32::from(*version) > super::NEWEST {
        return Err(format!(
            "a newer kinfold wrote it (format version {version}); start that release"
        ));
    }
    let by_name: BTreeMap<String, Map<String, Value>> =
        serde_json::from_slice(json).map_err(|error| error.to_string())?;
    let read = |(name, spec)| match TableDefinition::from_json(spec) {
        Ok(definition) => Ok((name, definition)),
        Err(error) => Err(format!("{name}: {error}")),
    };
    by_name.into_iter().map(read).collect()
}
