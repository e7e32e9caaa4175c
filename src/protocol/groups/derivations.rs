//! Translates a table's catalog entry into the secondary indexes and history that its Raft groups
//! maintain.

use std::sync::Arc;

use super::super::catalog::Table;
use super::super::strict::derived::history::History;
use super::super::strict::derived::index::Index;
use super::super::strict::derived::{Derivation, Shelf};

/// Returns the table's index and history configuration, or `None` if it has never had either.
pub fn all(table: &Table) -> Option<Derivation> {
    let births = table.births.as_ref()?;
    let names = births.indexes.keys();
    Some(Derivation {
        table: table.id,
        revision: births.revision,
        history: history(table),
        indexes: names.filter_map(|name| index(table, name)).collect(),
    })
}

/// Returns the table's history configuration, or `None` if history is disabled.
pub fn history(table: &Table) -> Option<History> {
    let born = table.births.as_ref()?.history;
    Some(History {
        shelf: Shelf::of(&[&table.id.0.to_be_bytes(), &born.to_be_bytes()]),
        for_us: table.definition.history? * 1_000,
    })
}

/// Returns the configuration of the named index, or `None` if it does not exist.
pub fn index(table: &Table, name: &str) -> Option<Index> {
    let (name, definition) = table.definition.indexes.0.get_key_value(name)?;
    let born = *table.births.as_ref()?.indexes.get(name)?;
    let second = definition.second.as_deref();
    let shelf = Shelf::of(&[
        &table.id.0.to_be_bytes(),
        &born.to_be_bytes(),
        name.as_bytes(),
        definition.first.as_bytes(),
        second.unwrap_or_default().as_bytes(),
        &[u8::from(definition.within), u8::from(second.is_some())],
    ]);
    Some(Index {
        name: Arc::clone(name),
        shelf,
        first: definition.first.clone(),
        second: definition.second.clone(),
        is_within: definition.within,
        is_born_with_table: born == 0,
    })
}
