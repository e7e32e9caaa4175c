//! Translates a table's catalog entry into the secondary indexes and history that its Raft groups
//! maintain.

use std::sync::Arc;

use kinfold_cluster::catalog::{HELD_RETENTION_MS, Table};
use kinfold_strict::derived::history::HistoryDefinition;
use kinfold_strict::derived::index::SecondaryIndex;
use kinfold_strict::derived::{Derivation, KeyPrefix};

/// Returns the table's secondary index and change history configuration, or `None` if the table has
/// never had an index or a history.
pub fn for_table(table: &Table) -> Option<Derivation> {
    let revisions = table.creation_versions.as_ref()?;
    let index_names = revisions.index_versions.keys();
    Some(Derivation {
        table: table.id,
        revision: revisions.entry_version,
        history: recorded_history(table),
        indexes: index_names.filter_map(|name| index_definition(table, name)).collect(),
    })
}

/// Returns the table's history configuration, or `None` if history is disabled.
pub fn history_definition(table: &Table) -> Option<HistoryDefinition> {
    let created_revision = table.creation_versions.as_ref()?.history_version;
    Some(HistoryDefinition {
        key_prefix: KeyPrefix::from_parts(&[
            &table.id.0.to_be_bytes(),
            &created_revision.to_be_bytes(),
        ]),
        retention_us: table.definition.history? * 1_000,
    })
}

/// Returns the history that the Raft groups record: the table's own, or the one that a backup holds.
pub fn recorded_history(table: &Table) -> Option<HistoryDefinition> {
    let own = history_definition(table);
    let Some(hold_version) = table.history_hold else { return own };
    // The last part changes if the table's own history interrupts the held one.
    let held_prefix = KeyPrefix::from_parts(&[
        &table.id.0.to_be_bytes(),
        &hold_version.to_be_bytes(),
        &table.creation_versions.as_ref()?.history_version.to_be_bytes(),
    ]);
    Some(HistoryDefinition {
        key_prefix: own.map_or(held_prefix, |own| own.key_prefix),
        retention_us: own.map_or(0, |own| own.retention_us).max(HELD_RETENTION_MS * 1_000),
    })
}

/// Returns the configuration of the named index, or `None` if it does not exist.
pub fn index_definition(table: &Table, name: &str) -> Option<SecondaryIndex> {
    let (name, definition) = table.definition.indexes.0.get_key_value(name)?;
    let created_revision = *table.creation_versions.as_ref()?.index_versions.get(name)?;
    let sort_field = definition.sort_field.as_deref();
    let key_prefix = KeyPrefix::from_parts(&[
        &table.id.0.to_be_bytes(),
        &created_revision.to_be_bytes(),
        name.as_bytes(),
        definition.lookup_field.as_bytes(),
        sort_field.unwrap_or_default().as_bytes(),
        &[u8::from(definition.is_local), u8::from(sort_field.is_some())],
    ]);
    Some(SecondaryIndex {
        name: Arc::clone(name),
        key_prefix,
        lookup_field: definition.lookup_field.clone(),
        sort_field: definition.sort_field.clone(),
        is_local: definition.is_local,
        created_with_table: created_revision == 0,
    })
}
