//! SQLite storage for strict tables.
//!
//! The `strict` subdirectory of the data directory holds a nested single-file store. Besides items,
//! it stores the Raft logs ([`raft_log`]), the deduplication table ([`dedup`]) and change records
//! ([`change_records`]). It fsyncs every commit regardless of the durability setting. Its
//! incarnation is the store id of the node's Raft group members.
//!
//! Guarantees, in addition to those of the strict storage interface: the subdirectory is created
//! lazily by the first bootstrap request, and nothing is written for strict tables before that.
//! From then on, releases without strict tables reject the data directory.

mod applied_index;
pub mod change_records;
pub mod dedup;
pub mod encoding;
pub mod expiry;
pub mod gc;
pub mod group_commit;
pub mod key_check;
pub mod ordered_reads;
pub mod raft_log;
pub mod salvage;
pub mod unlinked_rows;
pub mod writes;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_protocol::effect::{StoreError, StoreReply, StoreResult};
use kinfold_strict::request::StrictRequestId;
use kinfold_strict::storage::{Commit, StoredNode, StrictStoreReply, StrictStoreRequest};
use rusqlite::Connection;

use self::dedup::DedupTable;
use self::ordered_reads::StrictOrderedRead;
use self::writes::{StrictWrite, StrictWriterState};
use super::files::{file, repair};
use super::queue::Queue;
use super::read_path::reader::{BulkRead, ReadQuery};
use super::scheduling::{Monitor, Thread, block_on, end_step};
use super::write_path::write_op::WriteOp;
use super::write_path::writer::{OrderedRead, WriterJob, WriterRequest};
use super::{Durability, OpenError, Responder, SharedStoreState, SqliteStore, StoreOptions};
use crate::ReplyCallback;
use crate::sqlite::read_path::reader::can_locate_row;
use crate::strict::unknown_group_error;

/// Maximum number of requests queued while the store for strict tables is being created. Few are
/// expected, because no Raft group exists until the store does.
const MAX_PENDING_REQUESTS: usize = 1024;

/// Returns the directory of the nested store for strict tables.
pub fn store_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("strict")
}

/// Handle to the nested store for strict tables, which is created on first use.
pub struct LazyStrictStore(Arc<StrictStoreCell>);

struct StrictStoreCell {
    options: StoreOptions,
    /// The write queue of the main store's first database file, which holds the metadata.
    main_write_queue: Arc<Queue<WriterJob>>,
    store: OnceLock<Arc<SqliteStore>>,
    state: Monitor<StrictStoreState>,
}

enum StrictStoreState {
    /// The node has no strict tables yet.
    NotCreated,
    /// A background thread is creating the strict store. Requests are queued until it finishes.
    Creating {
        pending_requests: Vec<(StrictStoreRequest, Responder)>,
        thread: Option<Thread<()>>,
    },
    Open,
    Closed,
}

/// Performs the strict-table part of opening a store. `first_file` is the store's first database
/// file.
///
/// - For the main store: opens and returns the nested store for strict tables, if one exists.
/// - For the nested store itself: prepares the SQL tables and returns `None`.
pub fn init_strict_storage(
    first_file: &Connection,
    dedup_table: &DedupTable,
    options: &StoreOptions,
    kind: StoreKind,
) -> Result<Option<Arc<SqliteStore>>, OpenError> {
    let path = file::path(&options.data_dir, 0);
    let sqlite_error = |source| OpenError::sqlite_error(&path, source);
    if kind == StoreKind::Strict {
        prepare_strict_file(first_file, dedup_table).map_err(sqlite_error)?;
        return Ok(None);
    }
    let must_exist = file::schema_version(first_file).map_err(sqlite_error)?
        >= file::SCHEMA_VERSION_STRICT_TABLES;
    let store = open_if_present(options, must_exist)?;
    if store.is_some() {
        // Raise the schema version to lock out releases without strict tables. This is repeated at
        // every startup, in case the first database file was replaced.
        file::raise_schema_version(first_file, file::SCHEMA_VERSION_STRICT_TABLES)
            .map_err(sqlite_error)?;
    }
    Ok(store)
}

/// Opens the strict store of a data directory. If there is none, returns `None`, or an error if
/// `must_exist` is set.
fn open_if_present(
    options: &StoreOptions,
    must_exist: bool,
) -> Result<Option<Arc<SqliteStore>>, OpenError> {
    let dir = store_dir(&options.data_dir);
    let (path, marker_path) = (file::path(&dir, 0), file::suspect_marker_path(&dir, 0));
    match path.exists() || marker_path.exists() {
        true => open_or_replace(dir, options).map(Some),
        false if must_exist => Err(OpenError::MissingFile { path, mark: marker_path }),
        false => Ok(None),
    }
}

fn open_or_replace(
    data_dir: PathBuf,
    options: &StoreOptions,
) -> Result<Arc<SqliteStore>, OpenError> {
    let mut store = open_strict_store(data_dir.clone(), options)?;
    let mut stored_node = store.load_stored_node();
    if stored_node.is_err() && store.shared.is_suspect(0) {
        // Loading the groups has found a corrupt page. Opening the store again salvages it.
        store.shut_down(false);
        drop(store);
        store = open_strict_store(data_dir.clone(), options)?;
        stored_node = store.load_stored_node();
    }
    let Err(StoreError::Corrupt(corruption)) = stored_node else {
        return Ok(store);
    };
    let path = file::path(&data_dir, 0);
    let sqlite_error = |source| OpenError::sqlite_error(&path, source);
    let reader = Connection::open(&path).map_err(sqlite_error)?;
    let has_peers = raft_log::has_peers(&reader).map_err(sqlite_error)?;
    drop(reader);
    if !has_peers {
        // No other replica has this data, so keep the corrupt store for an operator to handle.
        return Ok(store);
    }
    // Replace the corrupt store. The Raft groups will add this node again and send it snapshots.
    store.shut_down(false);
    drop(store);
    repair::mark_suspect(&data_dir, 0).map_err(|source| OpenError::io(&data_dir, source))?;
    repair::quarantine_file(&data_dir, 0, options.fresh_incarnation, &corruption)?;
    open_strict_store(data_dir, options)
}

fn open_strict_store(
    data_dir: PathBuf,
    options: &StoreOptions,
) -> Result<Arc<SqliteStore>, OpenError> {
    let options = StoreOptions {
        data_dir,
        file_count: Some(1),
        durability: Durability::Commit,
        ..options.clone()
    };
    SqliteStore::open_with_kind(options, StoreKind::Strict)
}

/// Distinguishes the main store from the nested store for strict tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StoreKind {
    Main,
    Strict,
}

/// Creates the strict store's tables if necessary, and loads the in-memory index of the
/// deduplication table.
fn prepare_strict_file(connection: &Connection, dedup_table: &DedupTable) -> rusqlite::Result<()> {
    connection.execute_batch(raft_log::SCHEMA)?;
    connection.execute_batch(expiry::SCHEMA)?;
    connection.execute_batch(change_records::SCHEMA)?;
    connection.execute_batch(unlinked_rows::SCHEMA)?;
    dedup_table.load(connection)?;
    // Corrupt group state is ignored here. It is reported when the Raft groups are loaded.
    if dedup_table.has_corrupt_rows()
        && let Ok(mut writer_state) = StrictWriterState::load(connection)?
    {
        let transaction = connection.unchecked_transaction()?;
        if writer_state.mark_dedup_records_missing(connection)? {
            dedup_table.delete_corrupt_rows(connection)?;
        }
        transaction.commit()?;
    }
    if let Ok(logs) = raft_log::load_groups(connection)? {
        dedup_table.update_cutoffs(logs.dedup_cutoffs());
    }
    Ok(())
}

impl LazyStrictStore {
    /// Creates the handle. `store` is the strict store if it already exists.
    pub fn new(
        options: &StoreOptions,
        main_write_queue: Arc<Queue<WriterJob>>,
        store: Option<Arc<SqliteStore>>,
    ) -> Self {
        let state = match store {
            Some(_) => StrictStoreState::Open,
            None => StrictStoreState::NotCreated,
        };
        LazyStrictStore(Arc::new(StrictStoreCell {
            options: options.clone(),
            main_write_queue,
            store: store.map(OnceLock::from).unwrap_or_default(),
            state: Monitor::new(state),
        }))
    }

    /// Returns the strict store, or `None` if it has not been created yet.
    pub fn get(&self) -> Option<&Arc<SqliteStore>> {
        self.0.store.get()
    }

    /// Returns the strict store, blocking while it is being created. Returns `None` if there is
    /// none.
    pub fn wait_until_created(&self) -> Option<&Arc<SqliteStore>> {
        drop(block_on(
            self.0
                .state
                .lock_when(None, |state| !matches!(state, StrictStoreState::Creating { .. })),
        ));
        self.get()
    }

    /// Submits a request to the strict store. The first bootstrap request creates the store.
    pub fn submit(&self, request: StrictStoreRequest, callback: ReplyCallback) {
        if let Some(store) = self.get() {
            return store.dispatch_strict(request, Responder(Some(callback)));
        }
        let responder = Responder(Some(callback));
        let mut state = self.0.state.lock();
        let error = match &mut *state {
            StrictStoreState::NotCreated => match request {
                StrictStoreRequest::SaveBootstrap { .. } => {
                    match self.0.clone().spawn_store_creation() {
                        Ok(thread) => {
                            *state = StrictStoreState::Creating {
                                pending_requests: vec![(request, responder)],
                                thread: Some(thread),
                            };
                            return;
                        }
                        Err(error) => StoreError::Io(error.to_string()),
                    }
                }
                StrictStoreRequest::Commit(Commit { group, .. })
                | StrictStoreRequest::Read { group, .. }
                | StrictStoreRequest::ReadEntries { group, .. }
                | StrictStoreRequest::ReadSnapshotPage { group, .. }
                | StrictStoreRequest::Scan { group, .. }
                | StrictStoreRequest::ReadChanges { group, .. }
                | StrictStoreRequest::FindCorruptRows { group, .. }
                | StrictStoreRequest::EstimateSize { group, .. }
                | StrictStoreRequest::ListKeys { group, .. } => unknown_group_error(group),
                StrictStoreRequest::LoadNode => {
                    drop(state);
                    let stored_node =
                        StrictStoreReply::StoredNode(Box::new(self.0.empty_stored_node()));
                    return responder.send(Ok(StoreReply::Strict(stored_node)));
                }
                StrictStoreRequest::CollectGarbage => {
                    drop(state);
                    return responder.send(Ok(StoreReply::Strict(StrictStoreReply::Done)));
                }
                StrictStoreRequest::NextExpiries { .. } => {
                    drop(state);
                    let empty_reply = StoreReply::Strict(StrictStoreReply::Expiries(Vec::new()));
                    return responder.send(Ok(empty_reply));
                }
            },
            StrictStoreState::Creating { pending_requests, .. }
                if pending_requests.len() < MAX_PENDING_REQUESTS =>
            {
                pending_requests.push((request, responder));
                return;
            }
            StrictStoreState::Creating { .. } => StoreError::Overloaded,
            StrictStoreState::Open => {
                drop(state);
                let store = self.get().expect("the store is set in state Open");
                return store.dispatch_strict(request, responder);
            }
            StrictStoreState::Closed => StoreError::Closed,
        };
        drop(state);
        responder.send(Err(error));
    }

    /// Loads the store id, bootstrap record and Raft groups for node startup. Blocks.
    pub fn stored_node(&self) -> Result<StoredNode, StoreError> {
        let Some(store) = self.wait_until_created() else {
            return Ok(self.0.empty_stored_node());
        };
        store.load_stored_node()
    }

    /// Shuts down the strict store. The main store keeps running.
    pub fn shut_down(&self, clean: bool) {
        let previous_state = std::mem::replace(&mut *self.0.state.lock(), StrictStoreState::Closed);
        self.0.state.notify_all();
        if let StrictStoreState::Creating { pending_requests, thread } = previous_state {
            drop(pending_requests);
            if let Some(thread) = thread.filter(|thread| !thread.is_current()) {
                thread.join();
            }
        }
        if let Some(store) = self.get() {
            store.shut_down(clean);
        }
    }
}

impl StrictStoreCell {
    /// Returns the startup state of a node that has never had strict tables.
    fn empty_stored_node(&self) -> StoredNode {
        StoredNode { store_id: self.options.fresh_incarnation, ..StoredNode::default() }
    }

    /// Creates the strict store on a background thread, then forwards the pending requests to it.
    fn spawn_store_creation(self: Arc<Self>) -> std::io::Result<Thread<()>> {
        Thread::spawn("store-strict".into(), || async move {
            match self.create_store().await {
                Ok(store) => self.forward_pending_requests(store),
                Err(error) => self.fail_pending_requests(&error),
            }
        })
    }

    fn fail_pending_requests(&self, error: &StoreError) {
        tracing::error!(%error, "failed to create the store for strict tables");
        let mut state = self.state.lock();
        let StrictStoreState::Creating { pending_requests, .. } = &mut *state else {
            return;
        };
        let pending_requests = std::mem::take(pending_requests);
        *state = StrictStoreState::NotCreated;
        drop(state);
        self.state.notify_all();
        for (_, responder) in pending_requests {
            responder.send(Err(error.clone()));
        }
    }

    async fn create_store(&self) -> Result<Arc<SqliteStore>, StoreError> {
        let dir = store_dir(&self.options.data_dir);
        let store = open_or_replace(dir, &self.options).map_err(|error| match &error {
            OpenError::Sqlite { source, .. } => file::to_store_error(source),
            _ => StoreError::Io(error.to_string()),
        })?;
        end_step().await;
        // Mark the main store as having strict tables. This must happen after the strict store is
        // created and before the strict store receives any data.
        let (responder, reply) = Responder::channel();
        let job =
            WriterJob { request: WriterRequest::Write(WriteOp::EnableStrictTables), responder };
        if self.main_write_queue.push(job, 0).is_err() {
            return Err(StoreError::Overloaded);
        }
        reply.await.map(|_| store)
    }

    /// Forwards pending requests in order until none remain, then marks the store as open.
    fn forward_pending_requests(&self, store: Arc<SqliteStore>) {
        loop {
            let mut state = self.state.lock();
            let pending_requests = match &mut *state {
                StrictStoreState::Creating { pending_requests, .. } => {
                    std::mem::take(pending_requests)
                }
                _ => {
                    drop(state);
                    return store.shut_down(true);
                }
            };
            if pending_requests.is_empty() {
                self.store.get_or_init(|| store);
                *state = StrictStoreState::Open;
                return self.state.notify_all();
            }
            drop(state);
            for (request, responder) in pending_requests {
                store.dispatch_strict(request, responder);
            }
        }
    }
}

/// Converts a multi-row read request to a bulk read. Returns any other request unchanged as `Err`.
fn into_bulk_read(
    request: StrictStoreRequest,
) -> Result<(Partition, BulkRead), StrictStoreRequest> {
    Ok(match request {
        StrictStoreRequest::ReadSnapshotPage { group, from, max_bytes } => {
            (group, BulkRead::SnapshotPage { from, max_bytes })
        }
        StrictStoreRequest::ListKeys { group, limit } => (group, BulkRead::Keys { limit }),
        StrictStoreRequest::EstimateSize { group, max_bytes } => {
            (group, BulkRead::Size { max_bytes })
        }
        StrictStoreRequest::FindCorruptRows { group, after } => {
            (group, BulkRead::CorruptKeys { after })
        }
        StrictStoreRequest::Scan { group, scan } => (group, BulkRead::StrictScan(scan)),
        StrictStoreRequest::ReadChanges { group, table, after, limit, max_bytes } => {
            let changes = BulkRead::Changes { table, after, limit, max_bytes };
            (group, changes)
        }
        other => return Err(other),
    })
}

impl SqliteStore {
    /// Loads the store id, bootstrap record and Raft groups through the writer thread. Blocks.
    fn load_stored_node(&self) -> Result<StoredNode, StoreError> {
        let (responder, reply) = Responder::channel();
        let ordered_read = OrderedRead::Strict(StrictOrderedRead::StoredNode);
        self.enqueue_writer_job(0, WriterRequest::OrderedRead(ordered_read), responder);
        match block_on(reply)? {
            StoreReply::Strict(StrictStoreReply::StoredNode(stored_node)) => Ok(*stored_node),
            other => unreachable!("unexpected reply from the writer: {other:?}"),
        }
    }

    /// Queues a strict-table request for the thread that executes it.
    fn dispatch_strict(&self, request: StrictStoreRequest, responder: Responder) {
        let request = match into_bulk_read(request) {
            Ok((partition, bulk_read)) => {
                return self.enqueue_read(ReadQuery::BulkRead { partition, bulk_read, responder });
            }
            Err(other) => other,
        };
        let writer_request =
            match request {
                StrictStoreRequest::Read { group, key, request_id } => {
                    return self.enqueue_read(ReadQuery::StrictRead {
                        group,
                        key,
                        request_id,
                        responder,
                    });
                }
                StrictStoreRequest::SaveBootstrap { bootstrap_record, groups, version_offset } => {
                    WriterRequest::Write(WriteOp::Strict(StrictWrite::Bootstrap {
                        bootstrap_record,
                        groups,
                        version_offset,
                    }))
                }
                StrictStoreRequest::Commit(commit) => {
                    WriterRequest::Write(WriteOp::Strict(StrictWrite::commit(commit)))
                }
                StrictStoreRequest::ReadEntries { group, from, max_bytes } => {
                    WriterRequest::OrderedRead(OrderedRead::Strict(StrictOrderedRead::LogEntries {
                        group,
                        from,
                        max_bytes,
                    }))
                }
                StrictStoreRequest::LoadNode => {
                    WriterRequest::OrderedRead(OrderedRead::Strict(StrictOrderedRead::StoredNode))
                }
                StrictStoreRequest::CollectGarbage => {
                    WriterRequest::Write(WriteOp::Strict(StrictWrite::CollectGarbage))
                }
                StrictStoreRequest::NextExpiries { from_us, limit } => WriterRequest::OrderedRead(
                    OrderedRead::Strict(StrictOrderedRead::Expirations { from_us, limit }),
                ),
                other => unreachable!("{other:?} is a bulk read"),
            };
        self.enqueue_writer_job(0, writer_request, responder);
    }
}

impl SharedStoreState {
    /// Reads a strict-table item, and the stored response for `request_id` if that request was
    /// already applied. `item` locates the row as in [`SharedStoreState::read`].
    pub fn read_strict(
        &self,
        connection: &Connection,
        item: (Partition, &ItemKey, Option<i64>),
        request_id: Option<StrictRequestId>,
    ) -> StoreResult {
        let group = item.0;
        if !self.dedup_table.has_group(group) {
            return Err(unknown_group_error(group));
        }
        let item = match self.read_row(connection, item, encoding::decode_item) {
            Err(error @ StoreError::Corrupt(_)) if !can_locate_row(connection, item) => {
                return Ok(StoreReply::Strict(StrictStoreReply::Unreachable(error.to_string())));
            }
            result => result?,
        };
        // Read the deduplication table after the item, so that any write visible in the item is
        // also found in the table.
        let dedup_record = match request_id
            .map(|request_id| self.dedup_table.find(connection, group, request_id))
        {
            None => None,
            Some(result) => result.map_err(|error| self.handle_sqlite_error(0, &error))??,
        };
        Ok(StoreReply::Strict(StrictStoreReply::Item { item, dedup_record }))
    }
}
