//! The positional encoding of table definitions used by kinfold 0.1.
//!
//! Since format version 4, settings are encoded by name; see
//! [`CatalogEntry`](crate::catalog::CatalogEntry). This older encoding is only decoded.

use std::sync::Arc;

use serde::Deserialize;

use crate::catalog::{Digest, QuorumSize, TableDefinition};

/// A table definition in format version 3.
#[derive(Deserialize)]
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
