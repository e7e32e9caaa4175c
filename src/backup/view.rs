//! Makes the value of an item that people see, here as a node makes it.
//!
//! A node sends a backup the stored siblings. The table's module folds them in this process, so
//! that a backup costs nodes no folds, and a file can be checked without any node.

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

/// A reconciler's module, as a cluster or a file has it.
#[derive(Clone, Debug)]
pub struct Module {
    pub name: String,
    pub digest: String,
    pub bytes: Vec<u8>,
    /// Whether it was compiled into the nodes.
    pub built_in: bool,
    /// Whether it takes operations from clients.
    pub is_data_type: bool,
}

/// Modules that are ready to run, by digest. Tables share them, since compiling a module takes
/// longer than reading a small table.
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

/// Makes the items of one table.
pub struct View {
    table: Table,
    trial: Option<Arc<Trial>>,
}

impl View {
    /// A view of a table, with the module that folds it.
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

    /// The item with this state.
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
            // At present the module folds the siblings to nothing.
            _ => {}
        }
        item
    }

    /// What clients get of an item with this state, and what the table's data type works on.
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

    /// The value that clients would see after these operations on an item that does not exist, if
    /// the table's data type takes them.
    pub fn made_of(&self, key: &ItemKey, operations: &[Value]) -> Option<Value> {
        let (_, view) = self.operated(key, operations)?;
        serde_json::from_slice(&view).ok()
    }

    /// The state that these operations lead to on an item that does not exist, and what clients would
    /// see of it; none if the table's data type does not take them.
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

    /// Whether the columns contain all that this state has.
    fn says_all(&self, set: &SiblingSet) -> bool {
        let mut versions = set.siblings();
        let Some((_, only)) = versions.next().filter(|_| set.len() == 1) else {
            return false;
        };
        // The columns do not have the version of an item in a strict table.
        let has_more = self.table.is_data_type() || self.table.definition.is_strict();
        !has_more && only.written_at_us == set.newest_us()
    }
}
