//! Reads and writes the item of a room, and calls its table's module.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kinfold_api::access::StateAccess;
use kinfold_api::problem::{ErrorCode, Problem};
use kinfold_api::query::{DEFAULT_TIMEOUT_MS, MAX_TIMEOUT_MS, QuorumOptions};
use kinfold_api::write_checks;
use kinfold_base::backoff::Backoff;
use kinfold_causality::id::ItemKey;
use kinfold_causality::incarnation::ItemIncarnation;
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::Table;
use kinfold_node::{KeyAccess, Node};
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ModuleTask, SyncCall};
use kinfold_protocol::message::{ItemOperation, ItemRequest, Rejection, Response};
use kinfold_protocol::read_request;

use crate::copies;
use crate::frames::take_number;
use crate::outbox::Close;
use crate::room::{Check, Comparison, Content, Snapshot};

/// The Yjs update that changes nothing.
const EMPTY_UPDATE: Bytes = Bytes::from_static(&[0, 0]);
const EMPTY_STATE_VECTOR: &[u8] = &[0];
/// How long a call waits for a module that is busy, or is being compiled for its first use.
const MODULE_TIMEOUT: Duration = Duration::from_secs(30);
const MODULE_RETRY_DELAYS: Backoff = Backoff::from_millis(5, 250);
/// How many times larger than its input or a stored item a module's output may be.
/// The JSON view needs the most, for escaped XML and repeated format tags.
const MAX_OUTPUT_FACTOR: u64 = 64;
/// The lowest limit on a module's output. Even a small document can have 1 MiB of format tags.
const MIN_OUTPUT_LIMIT_BYTES: u64 = 4 << 20;
/// The slowest rate at which a write merges its document without a timeout.
const MIN_WRITE_BYTES_PER_MS: usize = 100;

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
    fn writable_table(&self) -> Result<Arc<Table>, Problem> {
        let table = self.table()?;
        write_checks::ensure_writable(&table).map(|()| table)
    }

    /// Returns the size limit of the document, or why it accepts no writes.
    pub fn write_limit(&self) -> Result<u64, Close> {
        Ok(self.writable_table()?.definition.max_value_bytes)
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
        let size_bytes = table.definition.max_value_bytes.max(call.input_bytes() as u64);
        let (name, key, task) = (table.name.clone(), self.key.clone(), ModuleTask::Sync(call));
        let request = ModuleRequest {
            max_output_bytes: (MAX_OUTPUT_FACTOR * size_bytes).max(MIN_OUTPUT_LIMIT_BYTES),
            ..ModuleRequest::without_siblings(digest, name, key, task)
        };
        self.run_module(request).await
    }

    async fn run_module(&self, request: ModuleRequest) -> Result<Bytes, Problem> {
        let mut waited = Duration::ZERO;
        for delay in MODULE_RETRY_DELAYS {
            match self.node.modules.call(request.clone()).await {
                ModuleResponse::Done { view: Some(view), .. } => return Ok(view.body),
                ModuleResponse::Done { value: Some(result), .. } => return Ok(result),
                ModuleResponse::BadOperation { reason, .. } => {
                    return Err(Problem::new(ErrorCode::BadOperation, reason));
                }
                ModuleResponse::Missing | ModuleResponse::Overloaded if waited < MODULE_TIMEOUT => {
                    tokio::time::sleep(delay).await;
                    waited += delay;
                }
                ModuleResponse::Failed(reason, _) | ModuleResponse::Rejected(reason) => {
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
        timeout_ms: u64,
    ) -> Result<Response, Problem> {
        let table = self.table()?;
        let quorum = QuorumOptions::from_params(|_| None, timeout_ms, &table.definition)?;
        let response = self.node.requests.execute_item(ItemRequest {
            table: table.id,
            partition: self.node.cluster.partition(&table.name, &self.room),
            key: self.key.clone(),
            operation,
            r: quorum.r,
            w: quorum.w,
            strict_quorum: quorum.strict || needs_primaries,
            timeout_ms: quorum.timeout_ms,
            idempotency: None,
            expires: Default::default(),
        });
        // The editor has no place for a warning, and its update is complete without a read.
        match response.await.split_warnings().0 {
            Response::Rejected(rejection) => Err(without_states(rejection.into())),
            response => Ok(response),
        }
    }

    /// Reads the item at the table's read quorum.
    pub async fn read(&self) -> Result<Snapshot, Problem> {
        let read = async |needs_primaries| match self
            .execute(ItemOperation::GetStoredState, needs_primaries, DEFAULT_TIMEOUT_MS)
            .await?
        {
            Response::Siblings { set, .. } => self.to_snapshot(set),
            _ => Err(unreadable()),
        };
        let snapshot = match read(false).await? {
            // Fallback nodes do not have the item, so only primaries can say that it is absent.
            Snapshot { content: None, .. } => read(true).await?,
            snapshot => snapshot,
        };
        // A later read repeats this if it fails.
        let _ = self.record_editors(&snapshot).await;
        Ok(snapshot)
    }

    /// Records the authors by which [copies] of a document are recognized, unless the item has them.
    async fn record_editors(&self, snapshot: &Snapshot) -> Result<(), Problem> {
        let Some(Content::Siblings(set)) = &snapshot.content else { return Ok(()) };
        let is_recorded =
            !copies::recorded_editors(set, |it| it >= snapshot.incarnation).is_empty();
        if is_recorded || !self.writable_table()?.lifecycle_rules().is_upgraded {
            return Ok(());
        }
        let view = self.merge(Content::Siblings(set.clone())).await?;
        let summary = self.call(SyncCall::Summarize { view }).await?;
        let mut set = set.clone();
        if set.join_past(copies::record(&summary, snapshot.incarnation).as_ref()) {
            self.execute(ItemOperation::Restore { set }, false, DEFAULT_TIMEOUT_MS).await?;
        }
        Ok(())
    }

    /// Stores updates in one write, at the table's write quorum.
    pub async fn write(
        &self,
        mut operations: Vec<Bytes>,
        (incarnation, creates_document): (ItemIncarnation, bool),
        stored_bytes: usize,
    ) -> Result<Snapshot, Problem> {
        let table = self.writable_table()?;
        let operation = match operations.len() {
            1 => operations.remove(0),
            _ => self.call(SyncCall::Combine { operations }).await?,
        };
        self.node.hot_keys.record(table.id, &self.room, KeyAccess::Write);
        let merge_ms = ((stored_bytes + operation.len()) / MIN_WRITE_BYTES_PER_MS) as u64;
        let incarnation = Some(incarnation);
        let write =
            ItemOperation::ApplyOperation { operation, minimal_response: false, incarnation };
        let response =
            self.execute(write, false, MAX_TIMEOUT_MS.min(DEFAULT_TIMEOUT_MS + merge_ms)).await?;
        write_checks::ensure_still_writable(&self.node, &table)?;
        let Response::Value(value) = response else { return Err(unreadable()) };
        if creates_document {
            // Its author may leave with a copy before the room reads again. The write stands if this fails.
            let _ = self.read().await;
        }
        Ok(Snapshot {
            content: Some(Content::Merged(value.value)),
            incarnation: value.context.incarnation(),
            context: value.context,
            expires_in: self.time_until(value.expires_at_us),
            former_editors: None,
        })
    }

    fn time_until(&self, at_us: Option<u64>) -> Option<Duration> {
        Some(Duration::from_micros(at_us?.saturating_sub(self.node.cluster.cluster_time_us())))
    }

    fn to_snapshot(&self, set: SiblingSet) -> Result<Snapshot, Problem> {
        let item = self.table()?.lifecycle(&set, self.node.cluster.agreed_time_us());
        if item.needs_cluster_time() {
            return Err(unreadable());
        }
        let incarnation = item.incarnation();
        Ok(Snapshot {
            context: set.context().clone(),
            incarnation,
            expires_in: self.time_until(item.expires_at_us()),
            former_editors: Some(copies::recorded_editors(&set, |it| it < incarnation)),
            content: item.exists().then_some(Content::Siblings(set)),
        })
    }

    /// Returns the whole document as one update.
    pub async fn merge(&self, content: Content) -> Result<Bytes, Problem> {
        match content {
            Content::Merged(view) => Ok(view),
            Content::Siblings(set) => {
                let table = self.table()?;
                let module = table.module.as_ref().ok_or_else(Problem::no_such_reconciler)?;
                let request = read_request(&table, &self.key, module, &set);
                self.run_module(request).await.map_err(without_states)
            }
        }
    }

    /// Returns what a state vector lacks of `view`. If an update follows the state vector, its deletions
    /// are left out too, unless the module is from before 0.7.
    async fn diff(&self, view: &Bytes, summary: Bytes) -> Result<Bytes, Problem> {
        let diff = |summary| self.call(SyncCall::Diff { view: view.clone(), summary });
        let mut rest = summary.clone();
        let count = take_number(&mut rest).unwrap_or(0);
        let has_update =
            (0..2 * count).all(|_| take_number(&mut rest).is_some()) && !rest.is_empty();
        match diff(summary.clone()).await {
            Err(problem) if has_update && problem.code() == ErrorCode::BadOperation => {
                diff(summary.slice(..summary.len() - rest.len())).await
            }
            result => result,
        }
    }

    /// Computes what each state vector lacks of the content.
    pub async fn compare(
        &self,
        content: Option<Content>,
        state_vectors: BTreeSet<Bytes>,
    ) -> Result<Comparison, Problem> {
        let view = self.merge(content.unwrap_or(Content::Merged(EMPTY_UPDATE))).await?;
        let diff = |summary| self.diff(&view, summary);
        let summary = self.call(SyncCall::Summarize { view: view.clone() }).await?;
        let (deletions, mut missing) = (diff(summary.clone()).await?, BTreeMap::new());
        for state_vector in state_vectors {
            let update = diff(state_vector.clone()).await;
            missing.insert(state_vector, update.map_err(|problem| Close::for_message(&problem)));
        }
        Ok(Comparison { size_bytes: view.len(), summary, deletions, missing })
    }

    /// Validates and combines updates, without the stored deletions. Returns `None` if nothing is left.
    pub async fn check(&self, check: Check) -> Result<Option<Bytes>, Close> {
        let to_close = |problem| Close::for_message(&problem);
        let update =
            self.call(SyncCall::Combine { operations: check.updates }).await.map_err(to_close)?;
        if !check.former_editors.is_empty() {
            let summary =
                self.call(SyncCall::Summarize { view: update.clone() }).await.map_err(to_close)?;
            if copies::has_edits_of(&summary, &check.former_editors) {
                return Err(Close::for_deleted_copy());
            }
        }
        self.without_deletions(update, check.stored_deletions).await.map_err(to_close)
    }

    /// Removes the stored deletions from an update, if they are given. Returns `None` if nothing is left.
    async fn without_deletions(
        &self,
        update: Bytes,
        stored: Option<Bytes>,
    ) -> Result<Option<Bytes>, Problem> {
        let Some(deletions) = stored.filter(|_| update != EMPTY_UPDATE) else {
            return Ok((update != EMPTY_UPDATE).then_some(update));
        };
        // The first byte of an update without insertions is 0.
        let operations = vec![deletions.clone(), update.clone()];
        if update == deletions
            || (update.starts_with(&[0])
                && self.call(SyncCall::Combine { operations }).await? == deletions)
        {
            return Ok(None);
        }
        self.diff(&update, [EMPTY_STATE_VECTOR, &deletions].concat().into()).await.map(Some)
    }
}

fn unreadable() -> Problem {
    Problem::new(ErrorCode::NotReady, "the document cannot be read; try again")
}

/// Removes a failed module's message, which can quote a state, because a room's clients share errors.
fn without_states(problem: Problem) -> Problem {
    problem.for_state_access(StateAccess::Denied)
}
