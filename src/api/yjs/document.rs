//! Reads and writes the item of a room, and calls its table's module.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kinfold_api::problem::{ErrorCode, Problem};
use kinfold_api::query::{DEFAULT_TIMEOUT_MS, QuorumOptions};
use kinfold_api::write_checks;
use kinfold_base::backoff::Backoff;
use kinfold_causality::context::Context;
use kinfold_causality::id::ItemKey;
use kinfold_cluster::catalog::Table;
use kinfold_node::{KeyAccess, Node};
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ModuleTask, SyncCall};
use kinfold_protocol::message::{ItemOperation, ItemRequest, Rejection, Response};

/// The Yjs update that changes nothing.
pub const EMPTY_UPDATE: Bytes = Bytes::from_static(&[0, 0]);
/// How long a call waits for a module that is busy, or is being compiled for its first use.
const MODULE_TIMEOUT: Duration = Duration::from_secs(30);
const MODULE_RETRY_DELAYS: Backoff = Backoff::from_millis(5, 250);
/// How many times larger than a stored item a module's output may be. JSON needs the most.
const MAX_OUTPUT_FACTOR: u64 = 8;

/// The stored document at one time.
pub struct Snapshot {
    /// The whole document as one update, or `None` if the item is absent.
    pub view: Option<Bytes>,
    pub context: Context,
}

/// The address of a room's item.
#[derive(Clone)]
pub struct Document {
    pub node: Arc<Node>,
    pub key: ItemKey,
    pub table_name: Arc<str>,
    pub room: Arc<[u8]>,
}

/// Fails unless the table's settings allow rooms.
pub fn check_table(table: &Table) -> Result<(), Problem> {
    kinfold_protocol::ensure_reconciler_known(table)?;
    let definition = &table.definition;
    let reason = if !table.is_data_type() {
        "its reconciler is not yjs"
    } else if definition.is_strict() {
        "it is strict"
    } else if definition.sort_keys {
        "it has sort keys"
    } else if definition.json_schema.is_some() || definition.validator.is_some() {
        "its validation rules would run only after an edit has been relayed"
    } else {
        return Ok(());
    };
    Err(unsuitable_table(table, reason))
}

fn unsuitable_table(table: &Table, reason: &str) -> Problem {
    Problem::bad_request(format_args!(
        "the table {} has no Yjs rooms, because {reason}; `kinfold table set NAME --reconciler yjs` \
         creates a table that has",
        table.name
    ))
}

impl Document {
    pub fn new(node: &Arc<Node>, table: &Table, room: &[u8]) -> Self {
        let key = ItemKey::new(table.id, room, None);
        Document { node: node.clone(), key, table_name: table.name.clone(), room: room.into() }
    }

    /// Returns the table's current settings. Fails if it was deleted, or no longer allows rooms.
    pub fn table(&self) -> Result<Arc<Table>, Problem> {
        let table = self.node.tables().get(&self.table_name).cloned();
        let table = table.filter(|table| table.id == self.key.table());
        let table = table.ok_or_else(Problem::no_such_table)?;
        check_table(&table).map(|()| table)
    }

    /// Like [`Document::table`], but also fails if the table accepts no writes.
    pub fn writable_table(&self) -> Result<Arc<Table>, Problem> {
        let table = self.table()?;
        write_checks::ensure_writable(&table).map(|()| table)
    }

    /// Fails unless the table's module handles Yjs updates.
    pub async fn check_module(&self) -> Result<(), Problem> {
        match self.call(SyncCall::Combine { operations: Vec::new() }).await {
            Ok(update) if update == EMPTY_UPDATE => Ok(()),
            Err(problem) if problem.code() != ErrorCode::BadOperation => Err(problem),
            _ => Err(unsuitable_table(&*self.table()?, "its reconciler is not yjs")),
        }
    }

    /// Calls the module. Fails with `BadOperation` if the input is malformed.
    pub async fn call(&self, call: SyncCall) -> Result<Bytes, Problem> {
        let table = self.table()?;
        let digest = table.module.as_ref().ok_or_else(Problem::no_such_reconciler)?.digest;
        let (name, key, task) = (table.name.clone(), self.key.clone(), ModuleTask::Sync(call));
        let request = ModuleRequest {
            max_output_bytes: MAX_OUTPUT_FACTOR * table.definition.max_value_bytes,
            ..ModuleRequest::without_siblings(digest, name, key, task)
        };
        let mut waited = Duration::ZERO;
        for delay in MODULE_RETRY_DELAYS {
            match self.node.call_module(request.clone()).await {
                ModuleResponse::Done { value: Some(result), .. } => return Ok(result),
                ModuleResponse::BadOperation { reason, .. } => {
                    return Err(Problem::new(ErrorCode::BadOperation, reason));
                }
                ModuleResponse::Missing | ModuleResponse::Overloaded if waited < MODULE_TIMEOUT => {
                    tokio::time::sleep(delay).await;
                    waited += delay;
                }
                ModuleResponse::Failed(reason, _) => {
                    return Err(Rejection::ReconcileFailed(reason).into());
                }
                _ => break,
            }
        }
        Err(Rejection::Overloaded.into())
    }

    async fn execute(
        &self,
        operation: ItemOperation,
        needs_primaries: bool,
    ) -> Result<Response, Problem> {
        let table = self.table()?;
        let quorum = QuorumOptions::from_params(|_| None, DEFAULT_TIMEOUT_MS, &table.definition)?;
        let response = self.node.execute_item(ItemRequest {
            table: table.id,
            partition: self.node.partition(&table.name, &self.room),
            key: self.key.clone(),
            operation,
            r: quorum.r,
            w: quorum.w,
            strict_quorum: quorum.strict || needs_primaries,
            timeout_ms: quorum.timeout_ms,
            idempotency: None,
            expires_at_us: None,
        });
        match response.await {
            Response::Rejected(rejection) => Err(rejection.into()),
            response => Ok(response),
        }
    }

    /// Reads the document at the table's read quorum.
    pub async fn read(&self) -> Result<Snapshot, Problem> {
        let get = || ItemOperation::Get { raw: false };
        match self.execute(get(), false).await? {
            // Fallback nodes do not have the item, so only primaries can say that it is absent.
            Response::Absent { .. } => to_snapshot(self.execute(get(), true).await?),
            response => to_snapshot(response),
        }
    }

    /// Returns the causal context of the item, which costs no module call.
    pub async fn read_context(&self) -> Result<Context, Problem> {
        Ok(match self.execute(ItemOperation::Get { raw: true }, false).await? {
            Response::Siblings { set, .. } => set.context().clone(),
            response => to_snapshot(response)?.context,
        })
    }

    /// Stores updates in one write, at the table's write quorum.
    pub async fn write(&self, mut operations: Vec<Bytes>) -> Result<Snapshot, Problem> {
        let table = self.writable_table()?;
        let operation = match operations.len() {
            1 => operations.remove(0),
            _ => self.call(SyncCall::Combine { operations }).await?,
        };
        self.node.record_key_access(table.id, &self.room, KeyAccess::Write);
        let response = self
            .execute(ItemOperation::ApplyOperation { operation, minimal_response: false }, false)
            .await?;
        write_checks::ensure_still_writable(&self.node, &table)?;
        to_snapshot(response)
    }
}

fn to_snapshot(response: Response) -> Result<Snapshot, Problem> {
    match response {
        Response::Value(value) => Ok(Snapshot { view: Some(value.value), context: value.context }),
        Response::Absent { context } => {
            Ok(Snapshot { view: None, context: context.unwrap_or_default() })
        }
        Response::Siblings { reason: Some(reason), .. } => Err(Problem::new(
            ErrorCode::NotReady,
            format_args!("the document cannot be merged: {reason}"),
        )),
        _ => Err(Problem::new(ErrorCode::NotReady, "the document cannot be read; try again")),
    }
}
