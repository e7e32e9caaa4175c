//! The disk and wire encoding of the catalog.
//!
//! Version 3 (kinfold 0.1) has three maps, with table definitions encoded positionally. Nodes
//! running 0.1 compare catalogs by a hash of exactly these bytes.
//!
//! In version 4, each table and access key is an [`CatalogEntry`] with named, individually
//! versioned settings, and the catalog includes the minimum format version.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::definition::Definition3;
use crate::catalog::{
    Catalog, Entry, History, Keys, ReconcilerDefinition, Register, TableEntry, table_spec,
};

type ByName<T> = BTreeMap<Arc<str>, T>;
type Reconcilers = ByName<Register<ReconcilerDefinition>>;
type KnownReconcilers<'a> = BTreeMap<&'a Arc<str>, Register<Cow<'a, ReconcilerDefinition>>>;

/// Returns the reconcilers that the format version being written can represent.
fn known(reconcilers: &Reconcilers) -> KnownReconcilers<'_> {
    let all = reconcilers.iter();
    all.filter_map(|(name, register)| Some((name, register.as_known_to(super::spoken())?)))
        .collect()
}

#[derive(Serialize)]
struct Catalog3<'a> {
    tables: BTreeMap<&'a Arc<str>, Register<Definition3>>,
    reconcilers: &'a KnownReconcilers<'a>,
    histories: &'a ByName<History>,
}

#[derive(Serialize)]
struct Catalog4<'a> {
    oldest: u32,
    tables: BTreeMap<&'a Arc<str>, &'a Entry>,
    reconcilers: &'a KnownReconcilers<'a>,
    histories: &'a ByName<History>,
    keys: &'a Keys,
}

/// The fields common to both catalog versions, generic over the table encoding.
#[derive(Deserialize)]
struct Read<T> {
    tables: ByName<T>,
    reconcilers: Reconcilers,
    histories: ByName<History>,
}

impl<T: Into<TableEntry>> Read<T> {
    fn into_catalog(self, oldest: u32, keys: Keys) -> Catalog {
        let tables = self.tables.into_iter();
        Catalog {
            oldest,
            tables: tables.map(|(name, entry)| (name, entry.into())).collect(),
            reconcilers: self.reconcilers,
            histories: self.histories,
            keys,
        }
    }
}

impl From<&TableEntry> for Register<Definition3> {
    fn from(table: &TableEntry) -> Self {
        Register {
            generation: table.entry().generation,
            version: table.entry().version,
            value: table.definition().map(Definition3::from),
        }
    }
}

impl From<Register<Definition3>> for TableEntry {
    fn from(register: Register<Definition3>) -> Self {
        let definition = register.value.map(Into::into);
        let mut table = TableEntry::new(register.generation, register.version, definition);
        // Release 0.1 did not write the newer settings, so do not record them as set.
        table.keep(|name| table_spec::since(name) == Some(super::FIRST));
        table
    }
}

impl Serialize for Catalog {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (reconcilers, histories) = (&known(&self.reconcilers), &self.histories);
        let tables = self.tables.iter();
        if super::spoken() > super::FIRST {
            return Catalog4 {
                oldest: self.oldest,
                tables: tables.map(|(name, table)| (name, table.entry())).collect(),
                reconcilers,
                histories,
                keys: &self.keys,
            }
            .serialize(serializer);
        }
        if self.oldest > super::FIRST {
            // The catalog needs a newer format. The encoder discards this output, so skip the
            // tables.
            super::lacks(self.oldest);
            return serializer.serialize_unit();
        }
        Catalog3 {
            tables: tables.map(|(name, table)| (name, table.into())).collect(),
            reconcilers,
            histories,
        }
        .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Catalog {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if super::spoken() > super::FIRST {
            let (oldest, read, keys) = <(u32, Read<Entry>, Keys)>::deserialize(deserializer)?;
            return Ok(read.into_catalog(oldest.max(super::FIRST), keys));
        }
        let read = Read::<Register<Definition3>>::deserialize(deserializer)?;
        Ok(read.into_catalog(super::FIRST, Keys::default()))
    }
}
