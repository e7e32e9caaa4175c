//! Resolves stored siblings to the value that clients see, with the same logic as a node.
//!
//! Nodes send raw siblings, and the backup process runs the table's module itself. A backup
//! therefore adds no merge load to the cluster, and a file can be verified offline.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_api::in_json;
use kinfold_api::siblings::{end, rfc3339};
use serde_json::Value;

use crate::BackupError;
use crate::item::{Field, Item};
use crate::protocol::catalog::{ModuleInfo, Table, TableDefinition};
use crate::protocol::effect::{GuestReply, GuestRequest};
use crate::protocol::format::copies;
use crate::protocol::id::{ItemKey, TableId};
use crate::protocol::message::Response;
use crate::protocol::siblings::{SiblingSet, StateHash};
use crate::protocol::told;
use crate::reconcile::trial::{Trial, TrialError};
use crate::reconcile::wasm::SandboxLimits;

/// A reconciler's WASM module, downloaded from a cluster or loaded from a backup.
#[derive(Clone, Debug)]
pub struct Module {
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
pub struct Ready(BTreeMap<String, (Arc<Trial>, ModuleInfo)>);

impl Ready {
    fn get(&mut self, module: &Module) -> Result<(Arc<Trial>, ModuleInfo), BackupError> {
        if let Some(ready) = self.0.get(&module.digest) {
            return Ok(ready.clone());
        }
        let prepare = || -> Result<_, TrialError> {
            let mut trial = Trial::new(SandboxLimits::default())?;
            let info = trial.prepare(&module.bytes)?;
            let built_in = module.built_in;
            Ok((Arc::new(trial), ModuleInfo { built_in, ..info }))
        };
        let ready = prepare()
            .map_err(|source| BackupError::Module { digest: module.digest.clone(), source })?;
        self.0.insert(module.digest.clone(), ready.clone());
        Ok(ready)
    }
}

/// Resolves the sibling sets of one table to values, using the table's module.
pub struct View {
    table: Table,
    trial: Option<Arc<Trial>>,
}

impl View {
    /// Creates a resolver for a table, compiling its module if it is not cached.
    pub fn new(
        name: &str,
        definition: TableDefinition,
        module: Option<&Module>,
        ready: &mut Ready,
    ) -> Result<Self, BackupError> {
        let prepared = module.map(|module| ready.get(module)).transpose()?;
        let (trial, module) = prepared.unzip();
        Ok(View {
            table: Table {
                id: TableId(0),
                name: Arc::from(name),
                definition,
                module,
                other_modules: Arc::default(),
                is_orphaned: false,
                births: None,
            },
            trial,
        })
    }

    /// Builds the backup row for an item's sibling set.
    pub fn item(&self, key: &ItemKey, state: StateHash, set: SiblingSet) -> Item {
        let written_us = set.newest_us();
        let stored = (!self.says_all(&set)).then(|| copies::row_bytes(key, set.clone(), state));
        let siblings = u32::try_from(set.len()).unwrap_or(u32::MAX);
        let (_, partition_key, sort_key) = key.parts();
        let mut item = Item {
            table: self.table.name.to_string(),
            partition_key: Field::new(partition_key),
            sort_key: sort_key.map(Field::new),
            written_at: rfc3339(written_us),
            expires: set.ends_us().and_then(end),
            siblings,
            stored,
            ..Item::default()
        };
        let response = told(&self.table, key, set, |request| {
            let trial = self.trial.as_ref();
            trial.map_or(GuestReply::Missing, |trial| trial.run(request).0)
        });
        match response {
            Response::Value(value) => {
                item.value = Some(Field::new(value.value.to_vec()));
                let content_type = kinfold_api::headers::content_type_text(&value.content_type);
                item.content_type = Some(content_type.to_owned());
                item.expires = value.ends_us.and_then(end);
            }
            Response::Siblings { set, .. } => item.conflict = Some(in_json::conflict_text(&set)),
            // The module merged the siblings to "absent", so there is no value to store.
            _ => {}
        }
        item
    }

    /// Returns the response that a client would get for this sibling set, and the merged state if
    /// the module ran.
    pub fn shown(&self, key: &ItemKey, set: SiblingSet, now_us: u64) -> (Response, Option<Bytes>) {
        if self.table.has_ended(&set, now_us) {
            return (Response::Absent { context: None }, None);
        }
        let mut state = None;
        let response = told(&self.table, key, set, |request| {
            let trial = self.trial.as_ref();
            let reply = trial.map_or(GuestReply::Missing, |trial| trial.run(request).0);
            if let GuestReply::Done { value, .. } = &reply {
                state.clone_from(value);
            }
            reply
        });
        (response, state)
    }

    /// Applies operations to an empty item and returns the resulting JSON value, or `None` if the
    /// data type rejects them.
    pub fn made_of(&self, key: &ItemKey, operations: &[Value]) -> Option<Value> {
        let (_, view) = self.operated(key, operations)?;
        serde_json::from_slice(&view).ok()
    }

    /// Applies operations to an empty item and returns the resulting state and rendered value, or
    /// `None` if the data type rejects them.
    pub fn operated(&self, key: &ItemKey, operations: &[Value]) -> Option<(Bytes, Bytes)> {
        let (trial, module) = (self.trial.as_ref()?, self.table.module.as_ref()?);
        let request = GuestRequest {
            digest: module.digest,
            table: self.table.name.clone(),
            key: key.clone(),
            siblings: Vec::new(),
            operation: None,
            check: false,
            render: true,
            max_output_bytes: self.table.definition.max_value_bytes,
            others: Arc::default(),
            is_stand_in: false,
        };
        let bodies = operations.iter().map(Value::to_string);
        match trial.operate(&request, bodies.map(Bytes::from)) {
            GuestReply::Done { value: Some(state), view: Some(view) } => Some((state, view.body)),
            _ => None,
        }
    }

    /// Returns true if the sibling set can be rebuilt from the plain columns, so that it need not
    /// be stored separately.
    fn says_all(&self, set: &SiblingSet) -> bool {
        let mut versions = set.siblings();
        let Some((_, only)) = versions.next().filter(|_| set.len() == 1) else {
            return false;
        };
        // The columns hold neither CRDT state nor the item version of a strict table.
        let has_more = self.table.is_data_type() || self.table.definition.is_strict();
        !has_more && only.written_at_us == set.newest_us()
    }
}
