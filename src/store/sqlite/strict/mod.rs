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

pub mod answers;
mod applied;
pub mod bytes;
pub mod changes;
pub mod cleaning;
pub mod company;
pub mod ends;
pub mod logs;
pub mod looks;
pub mod notes;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, mpsc};
use std::thread::{self, JoinHandle};

use rusqlite::Connection;

use self::answers::Answers;
use self::changes::{Groups, StrictChange};
use self::looks::StrictLook;
use super::files::{file, repair};
use super::queue::Queue;
use super::reading::reader::{Query, Survey};
use super::writing::change::Change;
use super::writing::writer::{Job, Look, Work};
use super::{Answer, Durability, OpenError, Options, Shared, SqliteStore, closed};
use crate::Done;
use crate::protocol::effect::{StoreError, StoreReply, Stored};
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::strict::request::Name;
use crate::protocol::strict::storage::{Commit, Kept, StrictReply, StrictRequest};
use crate::strict::unknown;

/// Maximum number of requests queued while the strict store is being created. Few are expected,
/// because the first of them bootstraps the Raft groups.
const MAX_WAITING: usize = 1024;

/// Returns the directory of the nested store for strict tables.
pub fn folder(data_dir: &Path) -> PathBuf {
    data_dir.join("strict")
}

/// Handle to the nested store for strict tables, which is created on first use.
pub struct Strict(Arc<Slot>);

struct Slot {
    options: Options,
    /// The write queue of the main store's file 0.
    first: Arc<Queue<Job>>,
    open: OnceLock<Arc<SqliteStore>>,
    state: Mutex<State>,
    /// Signaled when creation of the strict store succeeds or fails.
    made: Condvar,
}

enum State {
    /// The node has no strict tables yet.
    Nothing,
    /// A background thread is creating the strict store. Requests are queued until it finishes.
    Making {
        waiting: Vec<(StrictRequest, Answer)>,
        thread: Option<JoinHandle<()>>,
    },
    Open,
    Closed,
}

/// For the main store, opens its nested strict store, or returns `None` if there is none. For the
/// strict store itself, prepares its tables. `first_file` is file 0 of the store being opened.
pub fn beside(
    first: &Connection,
    answers: &Answers,
    options: &Options,
    kind: Kind,
) -> Result<Option<Arc<SqliteStore>>, OpenError> {
    let path = file::path(&options.data_dir, 0);
    let sqlite = |source| OpenError::sqlite(&path, source);
    if kind == Kind::Strict {
        prepare(first, answers).map_err(sqlite)?;
        return Ok(None);
    }
    let is_noted = file::schema(first).map_err(sqlite)? >= file::WITH_STRICT_TABLES;
    let store = open(options, is_noted)?;
    if store.is_some() {
        // Raise the schema version again, in case file 0 was replaced after the strict store was
        // created.
        file::raise_schema(first, file::WITH_STRICT_TABLES).map_err(sqlite)?;
    }
    Ok(store)
}

/// Opens the strict store of a data directory. If there is none, returns `None`, or an error if
/// `must_exist` is set.
fn open(options: &Options, is_noted: bool) -> Result<Option<Arc<SqliteStore>>, OpenError> {
    let dir = folder(&options.data_dir);
    let (path, mark) = (file::path(&dir, 0), file::mark_path(&dir, 0));
    match path.exists() || mark.exists() {
        true => open_in(dir, options).map(Some),
        false if is_noted => Err(OpenError::Missing { path, mark }),
        false => Ok(None),
    }
}

fn open_in(data_dir: PathBuf, options: &Options) -> Result<Arc<SqliteStore>, OpenError> {
    let store = open_at(data_dir.clone(), options)?;
    let Err(StoreError::Corrupt(damage)) = store.kept_groups() else {
        return Ok(store);
    };
    let first = file::path(&data_dir, 0);
    let sqlite = |source| OpenError::sqlite(&first, source);
    let reader = Connection::open(&first).map_err(sqlite)?;
    let has_peers = logs::has_peers(&reader).map_err(sqlite)?;
    drop(reader);
    if !has_peers {
        // No other replica has this data, so keep the corrupt store for an operator to handle.
        return Ok(store);
    }
    // Replace the corrupt store. The Raft groups will add this node again and send it snapshots.
    store.end(false);
    drop(store);
    repair::mark(&data_dir, 0).map_err(|source| OpenError::io(&data_dir, source))?;
    repair::set_aside(&data_dir, 0, options.fresh_incarnation, &damage)?;
    open_at(data_dir, options)
}

fn open_at(data_dir: PathBuf, options: &Options) -> Result<Arc<SqliteStore>, OpenError> {
    let store = SqliteStore::open_one(
        Options { data_dir, files: Some(1), durability: Durability::Commit, ..options.clone() },
        Kind::Strict,
    )?;
    // No rebuild is needed: a replaced store has a new store id, so the Raft groups restore its
    // data.
    if store.was_replaced()
        && let Err(error) = store.refilled()
    {
        tracing::error!(%error, "the strict store counts as replaced again at the next start");
    }
    Ok(store)
}

/// Distinguishes the main store from the nested store for strict tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Usual,
    Strict,
}

/// Creates the strict store's tables if necessary, and loads the in-memory index of the
/// deduplication table.
fn prepare(connection: &Connection, answers: &Answers) -> rusqlite::Result<()> {
    connection.execute_batch(logs::SCHEMA)?;
    connection.execute_batch(ends::SCHEMA)?;
    connection.execute_batch(notes::SCHEMA)?;
    answers.load(connection)?;
    // Corrupt group state is ignored here. It is reported when the Raft groups are loaded.
    if let Ok(mut groups) = Groups::load(connection)? {
        let change = connection.unchecked_transaction()?;
        if answers.are_damaged() && groups.lack_answers(connection)? {
            answers.let_go_of_damaged(connection)?;
        }
        change.commit()?;
        answers.remember_since(groups.remember_since());
    }
    Ok(())
}

impl Strict {
    /// Creates the handle. `store` is the strict store if it already exists.
    pub fn new(options: &Options, first: Arc<Queue<Job>>, open: Option<Arc<SqliteStore>>) -> Self {
        let state = match open {
            Some(_) => State::Open,
            None => State::Nothing,
        };
        Strict(Arc::new(Slot {
            options: options.clone(),
            first,
            open: open.map(OnceLock::from).unwrap_or_default(),
            state: Mutex::new(state),
            made: Condvar::new(),
        }))
    }

    /// Returns the strict store, or `None` if it has not been created yet.
    pub fn get(&self) -> Option<&Arc<SqliteStore>> {
        self.0.open.get()
    }

    /// Returns the strict store, blocking while it is being created. Returns `None` if there is
    /// none.
    pub fn awaited(&self) -> Option<&Arc<SqliteStore>> {
        let state = self.0.state();
        let is_being_made = |state: &mut State| matches!(state, State::Making { .. });
        drop(self.0.made.wait_while(state, is_being_made));
        self.get()
    }

    /// Submits a request to the strict store. The first bootstrap request creates the store.
    pub fn submit(&self, request: StrictRequest, done: Done) {
        if let Some(store) = self.get() {
            return store.take_strict(request, Answer(Some(done)));
        }
        let answer = Answer(Some(done));
        let mut state = self.0.state();
        let error = match &mut *state {
            State::Nothing => match request {
                StrictRequest::Note { .. } => match self.0.clone().make() {
                    Ok(thread) => {
                        *state = State::Making {
                            waiting: vec![(request, answer)],
                            thread: Some(thread),
                        };
                        return;
                    }
                    Err(error) => StoreError::Io(error.to_string()),
                },
                StrictRequest::Commit(Commit { group, .. })
                | StrictRequest::Read { group, .. }
                | StrictRequest::Entries { group, .. }
                | StrictRequest::Page { group, .. }
                | StrictRequest::List { group, .. }
                | StrictRequest::Changes { group, .. }
                | StrictRequest::Damaged { group, .. }
                | StrictRequest::Keys { group, .. } => unknown(group),
                StrictRequest::Kept => {
                    drop(state);
                    let kept = StrictReply::Kept(Box::new(self.0.nothing()));
                    return answer.give(Ok(StoreReply::Strict(kept)));
                }
                StrictRequest::Clean => {
                    drop(state);
                    return answer.give(Ok(StoreReply::Strict(StrictReply::Done)));
                }
                StrictRequest::Ends { .. } => {
                    drop(state);
                    let nothing = StoreReply::Strict(StrictReply::Ends(Vec::new()));
                    return answer.give(Ok(nothing));
                }
            },
            State::Making { waiting, .. } if waiting.len() < MAX_WAITING => {
                waiting.push((request, answer));
                return;
            }
            State::Making { .. } => StoreError::Overloaded,
            State::Open => {
                drop(state);
                let store = self.get().expect("it is open");
                return store.take_strict(request, answer);
            }
            State::Closed => closed(),
        };
        drop(state);
        answer.give(Err(error));
    }

    /// Loads the store id, bootstrap record and Raft groups for node startup. Blocks.
    pub fn kept(&self) -> Result<Kept, StoreError> {
        let Some(store) = self.awaited() else {
            return Ok(self.0.nothing());
        };
        store.kept_groups()
    }

    /// Shuts down the strict store. The main store keeps running.
    pub fn end(&self, clean: bool) {
        let before = std::mem::replace(&mut *self.0.state(), State::Closed);
        self.0.made.notify_all();
        if let State::Making { waiting, thread } = before {
            drop(waiting);
            let thread = thread.filter(|thread| thread.thread().id() != thread::current().id());
            if thread.is_some_and(|thread| thread.join().is_err()) {
                tracing::error!("the thread that made the strict store had panicked");
            }
        }
        if let Some(store) = self.get() {
            store.end(clean);
        }
    }
}

impl Slot {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the startup state of a node that has never had strict tables.
    fn nothing(&self) -> Kept {
        Kept { life: self.options.fresh_incarnation, ..Kept::default() }
    }

    /// Creates the strict store on a background thread, then forwards the pending requests to it.
    fn make(self: Arc<Self>) -> std::io::Result<JoinHandle<()>> {
        let thread = thread::Builder::new().name("store-strict".into());
        thread.spawn(move || match self.made() {
            Ok(store) => self.begin(store),
            Err(error) => {
                tracing::error!(%error, "the store for strict tables could not be made");
                let state = std::mem::replace(&mut *self.state(), State::Nothing);
                self.made.notify_all();
                let waiting = match state {
                    State::Making { waiting, .. } => waiting,
                    State::Closed => {
                        *self.state() = State::Closed;
                        return;
                    }
                    State::Nothing | State::Open => return,
                };
                for (_, answer) in waiting {
                    answer.give(Err(error.clone()));
                }
            }
        })
    }

    fn made(&self) -> Result<Arc<SqliteStore>, StoreError> {
        let dir = folder(&self.options.data_dir);
        let store = open_in(dir, &self.options).map_err(|error| match &error {
            OpenError::Sqlite { source, .. } => file::meaning(source),
            _ => StoreError::Io(error.to_string()),
        })?;
        // Record the strict store in the main store only after it exists, and before any data is
        // written to it.
        let (answer, answered) = mpsc::sync_channel(1);
        let done: Done = Box::new(move |reply| drop(answer.send(reply)));
        let job = Job { work: Work::Change(Change::NoteStrictTables), answer: Answer(Some(done)) };
        if self.first.push(job, 0).is_err() {
            return Err(StoreError::Overloaded);
        }
        let noted: Stored = answered.recv().unwrap_or_else(|_| Err(closed()));
        noted.map(|_| store)
    }

    /// Forwards pending requests in order until none remain, then marks the store as open.
    fn begin(&self, store: Arc<SqliteStore>) {
        loop {
            let mut state = self.state();
            let waiting = match &mut *state {
                State::Making { waiting, .. } => std::mem::take(waiting),
                _ => {
                    drop(state);
                    return store.end(true);
                }
            };
            if waiting.is_empty() {
                self.open.get_or_init(|| store);
                *state = State::Open;
                return self.made.notify_all();
            }
            drop(state);
            for (request, answer) in waiting {
                store.take_strict(request, answer);
            }
        }
    }
}

/// Converts a multi-row read request to a bulk read. Returns any other request unchanged as `Err`.
fn survey(request: StrictRequest) -> Result<(Partition, Survey), StrictRequest> {
    Ok(match request {
        StrictRequest::Page { group, from, max_bytes } => (group, Survey::Page { from, max_bytes }),
        StrictRequest::Keys { group, limit } => (group, Survey::Keys { limit }),
        StrictRequest::Damaged { group, after } => (group, Survey::Damaged { after }),
        StrictRequest::List { group, listing } => (group, Survey::List(listing)),
        StrictRequest::Changes { group, table, after, limit, max_bytes } => {
            let changes = Survey::Changes { table, after, limit, max_bytes };
            (group, changes)
        }
        other => return Err(other),
    })
}

impl SqliteStore {
    /// Loads the store id, bootstrap record and Raft groups through the writer thread. Blocks.
    fn kept_groups(&self) -> Result<Kept, StoreError> {
        let (answer, answered) = mpsc::sync_channel(1);
        let done: Done = Box::new(move |reply| drop(answer.send(reply)));
        let look = Look::Strict(StrictLook::Kept);
        self.work(0, Work::Look(look), Answer(Some(done)));
        match answered.recv().unwrap_or_else(|_| Err(closed()))? {
            StoreReply::Strict(StrictReply::Kept(kept)) => Ok(*kept),
            other => unreachable!("the writer does not answer that with {other:?}"),
        }
    }

    /// Queues a strict-table request for the thread that executes it.
    fn take_strict(&self, request: StrictRequest, answer: Answer) {
        let request = match survey(request) {
            Ok((partition, survey)) => {
                return self.ask(Query::Survey { partition, survey, answer });
            }
            Err(other) => other,
        };
        let work = match request {
            StrictRequest::Read { group, key, name } => {
                return self.ask(Query::Strict { group, key, name, answer });
            }
            StrictRequest::Note { founding, groups, offset } => {
                Work::Change(Change::Strict(StrictChange::Note { founding, groups, offset }))
            }
            StrictRequest::Commit(commit) => {
                Work::Change(Change::Strict(StrictChange::commit(commit)))
            }
            StrictRequest::Entries { group, from, max_bytes } => {
                Work::Look(Look::Strict(StrictLook::Entries { group, from, max_bytes }))
            }
            StrictRequest::Kept => Work::Look(Look::Strict(StrictLook::Kept)),
            StrictRequest::Clean => Work::Change(Change::Strict(StrictChange::Clean)),
            StrictRequest::Ends { from_us, limit } => {
                Work::Look(Look::Strict(StrictLook::Ends { from_us, limit }))
            }
            other => unreachable!("{other:?} is a survey"),
        };
        self.work(0, work, answer);
    }
}

impl Shared {
    /// Reads a strict-table item, and the stored response for `request_id` if the request was
    /// already applied. See [`SharedState::read`] for the row id.
    pub fn read_strict(
        &self,
        connection: &Connection,
        item: (Partition, &ItemKey, Option<i64>),
        name: Option<Name>,
    ) -> Stored {
        let group = item.0;
        if !self.answers.knows(group) {
            return Err(unknown(group));
        }
        let item = self.read_row(connection, item, bytes::decode_item)?;
        // Read the deduplication table after the item, so that it is at least as recent as the
        // item.
        let answer = match name.map(|name| self.answers.find(connection, group, name)) {
            None => None,
            Some(found) => found.map_err(|error| self.meaning(0, &error))??,
        };
        Ok(StoreReply::Strict(StrictReply::Item { item, answer }))
    }
}
