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

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::definition::TableDefinitionV3;
use crate::catalog::{
    AccessKeys, Catalog, CatalogEntry, ReconcilerDefinition, ReconcilerHistory, Register,
    TableEntry, table_spec,
};

type ByName<T> = BTreeMap<Arc<str>, T>;
type Reconcilers = ByName<Register<ReconcilerDefinition>>;
type SupportedReconcilers<'a> = BTreeMap<&'a Arc<str>, Register<Cow<'a, ReconcilerDefinition>>>;

/// Returns the reconcilers that the format version being written can represent.
fn supported_reconcilers(reconcilers: &Reconcilers) -> SupportedReconcilers<'_> {
    let registers = reconcilers.iter();
    registers
        .filter_map(|(name, register)| {
            Some((name, register.for_format_version(super::active_version())?))
        })
        .collect()
}

#[derive(Serialize)]
struct CatalogV3<'a> {
    tables: BTreeMap<&'a Arc<str>, Register<TableDefinitionV3>>,
    reconcilers: &'a SupportedReconcilers<'a>,
    histories: &'a ByName<ReconcilerHistory>,
}

#[derive(Serialize)]
struct CatalogV4<'a> {
    min_format_version: u32,
    tables: BTreeMap<&'a Arc<str>, &'a CatalogEntry>,
    reconcilers: &'a SupportedReconcilers<'a>,
    histories: &'a ByName<ReconcilerHistory>,
    keys: &'a AccessKeys,
}

/// The fields common to both catalog versions, generic over the table encoding.
#[derive(Deserialize)]
struct DecodedCatalog<T> {
    tables: ByName<T>,
    reconcilers: Reconcilers,
    histories: ByName<ReconcilerHistory>,
}

impl<T: Into<TableEntry>> DecodedCatalog<T> {
    fn into_catalog(self, min_format_version: u32, keys: AccessKeys) -> Catalog {
        let tables = self.tables.into_iter();
        Catalog {
            min_format_version,
            tables: tables.map(|(name, entry)| (name, entry.into())).collect(),
            reconcilers: self.reconcilers,
            histories: self.histories,
            keys,
        }
    }
}

impl From<&TableEntry> for Register<TableDefinitionV3> {
    fn from(table: &TableEntry) -> Self {
        Register {
            generation: table.entry().generation,
            version: table.entry().version,
            value: table.definition().map(TableDefinitionV3::from),
        }
    }
}

impl From<Register<TableDefinitionV3>> for TableEntry {
    fn from(register: Register<TableDefinitionV3>) -> Self {
        let definition = register.value.map(Into::into);
        let mut table = TableEntry::new(register.generation, register.version, definition);
        // Drop the settings introduced after release 0.1, which a 0.1 node cannot have set.
        table.retain_settings(|name| {
            table_spec::setting_format_version(name) == Some(super::FIRST_VERSION)
        });
        // Decode the settings as later formats do, which clamps out-of-range values.
        table.entry().clone().into()
    }
}

impl Serialize for Catalog {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (reconcilers, histories) = (&supported_reconcilers(&self.reconcilers), &self.histories);
        let tables = self.tables.iter();
        if super::active_version() > super::FIRST_VERSION {
            return CatalogV4 {
                min_format_version: self.min_format_version,
                tables: tables.map(|(name, table)| (name, table.entry())).collect(),
                reconcilers,
                histories,
                keys: &self.keys,
            }
            .serialize(serializer);
        }
        if self.min_format_version > super::FIRST_VERSION {
            // Report that the catalog needs a later format version than the one being written. Emit
            // only a placeholder, since the encoder discards this output.
            super::require_version(self.min_format_version);
            return serializer.serialize_unit();
        }
        CatalogV3 {
            tables: tables.map(|(name, table)| (name, table.into())).collect(),
            reconcilers,
            histories,
        }
        .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Catalog {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if super::active_version() > super::FIRST_VERSION {
            let (min_format_version, decoded, keys) =
                <(u32, DecodedCatalog<CatalogEntry>, AccessKeys)>::deserialize(deserializer)?;
            // The membership record stores this version in one byte.
            if u8::try_from(min_format_version).is_err() {
                return Err(D::Error::custom("the minimum format version is out of range"));
            }
            return Ok(decoded.into_catalog(min_format_version.max(super::FIRST_VERSION), keys));
        }
        let decoded = DecodedCatalog::<Register<TableDefinitionV3>>::deserialize(deserializer)?;
        Ok(decoded.into_catalog(super::FIRST_VERSION, AccessKeys::default()))
    }
}
