//! The disk and wire encoding of the catalog.
//!
//! Each table and access key is a [`CatalogEntry`] with named, individually versioned settings.
//! The membership record of kinfold 0.1 (version 3) instead has table definitions encoded by
//! position. That form is only decoded.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::definition::TableDefinitionV3;
use crate::catalog::{
    AccessKeys, Catalog, CatalogEntry, Introduced, ReconcilerDefinition, ReconcilerHistory,
    Register, TableEntry, table_spec,
};

type ByName<T> = BTreeMap<Arc<str>, T>;
type Reconcilers = ByName<Register<ReconcilerDefinition>>;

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

impl From<Register<TableDefinitionV3>> for TableEntry {
    fn from(register: Register<TableDefinitionV3>) -> Self {
        let definition = register.value.map(Into::into);
        let mut table = TableEntry::new(register.generation, register.version, definition);
        // Drop the settings introduced after release 0.1, which a 0.1 node cannot have set.
        table.retain_settings(|name| table_spec::introduction_of(name) == Some(Introduced::First));
        // Decode the settings as later formats do, which clamps out-of-range values.
        table.entry().clone().into()
    }
}

impl Serialize for Catalog {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let tables = BTreeMap::from_iter(self.tables.iter().map(|(name, it)| (name, it.entry())));
        (self.min_format_version, tables, &self.reconcilers, &self.histories, &self.keys)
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
