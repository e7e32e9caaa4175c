//! Resolves stored siblings to the value that clients see, with the same logic as a node.
//!
//! Nodes send raw siblings, and the backup process runs the table's module itself. A backup
//! therefore adds no merge load to the cluster, and a file can be verified offline.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_api::item_json;
use kinfold_api::siblings::{format_expiry, rfc3339};
use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_cluster::catalog::{ModuleInfo, Table, TableDefinition};
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ModuleTask};
use kinfold_protocol::format::backup_stream;
use kinfold_protocol::message::Response;
use kinfold_protocol::render_with_module;
use kinfold_reconcile::dry_run::{DryRunError, DryRunSandbox};
use kinfold_reconcile::user_cache;
use kinfold_reconcile::wasm::SandboxLimits;
use serde_json::Value;

use crate::BackupError;
use crate::item::{BackupItem, TextOrBytes};

/// A reconciler's WASM module, downloaded from a cluster or loaded from a backup.
#[derive(Clone, Debug)]
pub struct ReconcilerModule {
    pub name: String,
    pub digest: String,
    pub bytes: Vec<u8>,
    /// Whether the module is built into the kinfold binary.
    pub built_in: bool,
    /// Whether the module is a data type, which accepts operations from clients.
    pub is_data_type: bool,
}

/// Compiled modules by digest. Shared between tables, because compiling a module takes longer than
/// scanning a small table.
#[derive(Default)]
pub struct ModuleCache(BTreeMap<String, (Arc<DryRunSandbox>, ModuleInfo)>);

impl ModuleCache {
    fn get_or_compile(
        &mut self,
        module: &ReconcilerModule,
    ) -> Result<(Arc<DryRunSandbox>, ModuleInfo), BackupError> {
        if let Some(compiled_module) = self.0.get(&module.digest) {
            return Ok(compiled_module.clone());
        }
        let compile = || -> Result<_, DryRunError> {
            let mut sandbox = DryRunSandbox::new(SandboxLimits::default(), user_cache::open())?;
            let info = sandbox.prepare(&module.bytes)?;
            let built_in = module.built_in;
            Ok((Arc::new(sandbox), ModuleInfo { built_in, ..info }))
        };
        let compiled_module = compile()
            .map_err(|source| BackupError::Module { digest: module.digest.clone(), source })?;
        self.0.insert(module.digest.clone(), compiled_module.clone());
        Ok(compiled_module)
    }
}

/// Resolves the sibling sets of one table to values, using the table's WASM reconciler module.
pub struct ValueResolver {
    table: Table,
    sandbox: Option<Arc<DryRunSandbox>>,
}

impl ValueResolver {
    /// Creates a resolver for a table, compiling its module if it is not cached.
    pub fn new(
        name: &str,
        definition: TableDefinition,
        module: Option<&ReconcilerModule>,
        module_cache: &mut ModuleCache,
    ) -> Result<Self, BackupError> {
        let prepared_module =
            module.map(|module| module_cache.get_or_compile(module)).transpose()?;
        let (sandbox, module) = prepared_module.unzip();
        Ok(ValueResolver { table: Table { module, ..Table::detached(name, definition) }, sandbox })
    }

    /// Returns whether the table holds JSON documents, which a client can write like plain values.
    pub fn has_documents(&self) -> bool {
        self.table.has_documents()
    }

    /// Builds the backup row for an item's sibling set.
    pub fn backup_item(
        &self,
        key: &ItemKey,
        state_hash: StateHash,
        sibling_set: SiblingSet,
    ) -> BackupItem {
        let written_us = sibling_set.newest_us();
        let encoded_siblings = (!self.columns_are_lossless(&sibling_set))
            .then(|| backup_stream::encode_row(key, sibling_set.clone(), state_hash));
        let siblings = u32::try_from(sibling_set.len()).unwrap_or(u32::MAX);
        let (_, partition_key, sort_key) = key.parts();
        let mut item = BackupItem {
            table: self.table.name.to_string(),
            partition_key: TextOrBytes::new(partition_key),
            sort_key: sort_key.map(TextOrBytes::new),
            written_at: rfc3339(written_us),
            expires_at: sibling_set.expires_at_us().and_then(format_expiry),
            siblings,
            encoded_siblings,
            ..BackupItem::default()
        };
        let response = render_with_module(&self.table, key, sibling_set, |request| {
            let sandbox = self.sandbox.as_ref();
            sandbox.map_or(ModuleResponse::Missing, |sandbox| sandbox.run(request).0)
        });
        match response {
            Response::Value(value) => {
                item.value = Some(TextOrBytes::new(value.value.to_vec()));
                let content_type = kinfold_api::headers::content_type_text(&value.content_type);
                item.content_type = Some(content_type.to_owned());
                item.expires_at = value.expires_at_us.and_then(format_expiry);
            }
            Response::Siblings { set: sibling_set, .. } => {
                item.conflict = Some(item_json::siblings_json_string(&sibling_set))
            }
            // Store no value: the reconciler's merge result is that the item does not exist.
            _ => {}
        }
        item
    }

    /// Returns the response that a client would get for this sibling set, and the merged state if
    /// the module ran.
    pub fn resolve_siblings(
        &self,
        key: &ItemKey,
        sibling_set: SiblingSet,
        now_us: u64,
    ) -> (Response, Option<Bytes>) {
        // The Raft leader expires DynamoDB items: their stored expiry times may predate a TTL change.
        if self.table.definition.schema.is_none()
            && self.table.lifecycle(&sibling_set, now_us).has_expired()
        {
            return (Response::Absent { context: None }, None);
        }
        let mut merged_state = None;
        let response = render_with_module(&self.table, key, sibling_set, |request| {
            let sandbox = self.sandbox.as_ref();
            let reply = sandbox.map_or(ModuleResponse::Missing, |sandbox| sandbox.run(request).0);
            if let ModuleResponse::Done { value, .. } = &reply {
                merged_state.clone_from(value);
            }
            reply
        });
        (response, merged_state)
    }

    /// Applies operations to an empty item and returns the resulting JSON value, or `None` if the
    /// data type rejects them.
    pub fn value_after_operations(&self, key: &ItemKey, operations: &[Value]) -> Option<Value> {
        let bodies = operations.iter().map(|operation| operation.to_string().into());
        let (_, rendered_value) = self.apply_operations(key, bodies)?;
        serde_json::from_slice(&rendered_value).ok()
    }

    /// Applies operations to an empty item and returns the resulting state and rendered value, or
    /// `None` if the data type rejects them.
    pub fn apply_operations(
        &self,
        key: &ItemKey,
        operations: impl IntoIterator<Item = Bytes>,
    ) -> Option<(Bytes, Bytes)> {
        let (sandbox, module) = (self.sandbox.as_ref()?, self.table.module.as_ref()?);
        let request = ModuleRequest {
            digest: module.digest,
            table: self.table.name.clone(),
            options: self.table.definition.reconciler_options.clone(),
            key: key.clone(),
            siblings: Vec::new(),
            operation: None,
            task: ModuleTask::Merge,
            render: true,
            max_output_bytes: self.table.definition.max_value_bytes,
            fallback_digests: Arc::default(),
            is_fallback_module: false,
            is_associative: false,
        };
        match sandbox.apply_operations(&request, operations.into_iter()) {
            ModuleResponse::Done { value: Some(state), view: Some(view), .. } => {
                Some((state, view.body))
            }
            _ => None,
        }
    }

    /// Returns true if the sibling set can be rebuilt from the backup row's value and metadata
    /// columns, so that no encoded copy of the siblings is needed.
    fn columns_are_lossless(&self, set: &SiblingSet) -> bool {
        let mut versions = set.siblings();
        let Some((_, version)) = versions.next().filter(|_| set.len() == 1) else {
            return false;
        };
        // Always store the encoded sibling set for CRDT tables and strict tables: the other columns
        // hold neither CRDT state nor a strict item's version.
        let needs_raw_state = self.table.is_data_type() || self.table.definition.is_strict();
        !needs_raw_state && version.written_at_us == set.newest_us()
    }
}
