//! The positional encoding of table definitions used by kinfold 0.1.
//!
//! Since format version 4, settings are encoded by name; see
//! [`CatalogEntry`](crate::catalog::CatalogEntry). Clusters that may still include 0.1 nodes store
//! and compare definitions in this older encoding.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::catalog::{Digest, QuorumSize, TableDefinition};

/// A table definition in format version 3.
#[derive(Clone, Serialize, Deserialize)]
pub struct TableDefinitionV3 {
    n: u32,
    r: QuorumSize,
    w: QuorumSize,
    reconciler: Option<Arc<str>>,
    reconciler_digest: Option<Digest>,
    max_value_bytes: u64,
    fold_above: Option<u32>,
    max_siblings: u32,
    max_actors: u32,
    strict: bool,
    sort_keys: bool,
}

impl From<&TableDefinition> for TableDefinitionV3 {
    /// Converts to format version 3. If the definition uses a setting that version 3 lacks, calls
    /// [`super::require_version`], so that the encoder chooses a later format version.
    fn from(definition: &TableDefinition) -> Self {
        let v3_definition = TableDefinitionV3 {
            n: definition.n,
            r: definition.r,
            w: definition.w,
            reconciler: definition.reconciler.clone(),
            reconciler_digest: definition.reconciler_digest,
            max_value_bytes: definition.max_value_bytes,
            fold_above: definition.fold_above,
            max_siblings: definition.max_siblings,
            max_actors: definition.max_actors,
            strict: definition.strict,
            sort_keys: definition.sort_keys,
        };
        if TableDefinition::from(v3_definition.clone()) != *definition {
            super::require_version(definition.min_format_version());
        }
        v3_definition
    }
}

impl From<TableDefinitionV3> for TableDefinition {
    fn from(definition: TableDefinitionV3) -> Self {
        TableDefinition {
            n: definition.n,
            r: definition.r,
            w: definition.w,
            reconciler: definition.reconciler,
            reconciler_digest: definition.reconciler_digest,
            max_value_bytes: definition.max_value_bytes,
            fold_above: definition.fold_above,
            max_siblings: definition.max_siblings,
            max_actors: definition.max_actors,
            strict: definition.strict,
            sort_keys: definition.sort_keys,
            ..TableDefinition::default()
        }
    }
}
