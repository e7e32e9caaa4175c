//! Starts a node by creating and connecting its components.
//!
//! Only this module and the placeholder node refer to the concrete adapters: SQLite for the store,
//! the WASM sandbox for modules, and HTTP for the transport.
//!
//! Guarantees: no request is served before the node knows its tables.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;

use super::admission::{self, Admission, Entry};
use super::{EXIT_FAILED_SYNC, directory, lookout, rejoin, reload};
use crate::clock::{Clock, Dice};
use crate::config::{Config, Durability};
use crate::format;
use crate::logging;
use crate::metrics::Metrics;
use crate::node::{ModuleError, ModuleFigures, Modules, Node, Ports, names};
use crate::protocol::catalog::{Catalog, Digest, ModuleInfo};
use crate::protocol::effect::{Effect, Input, StoreError, StoreRequest};
use crate::protocol::machine::{MEMBERSHIP_RECORD, Machine};
use crate::protocol::membership::{Pace, Persisted};
use crate::reconcile::Guests;
use crate::reconcile::quarantine::Guarded;
use crate::reconcile::registry::{InspectError, LoadError, Registry};
use crate::reconcile::sharing::Sharing;
use crate::reconcile::stand_ins::StandIns;
use crate::reconcile::trial::Trial;
use crate::reconcile::wasm::{Sandbox, SandboxLimits, Workers};
use crate::store::Store;
use crate::store::sqlite::{self, Options, SqliteStore};
use crate::transport::Deliver;
use crate::transport::http::HttpTransport;

/// Gives the node access to WASM modules through the on-disk registry and the sandbox.
struct ModuleShelf {
    registry: Arc<Registry>,
    dice: std::sync::Mutex<Dice>,
}

fn storage(error: impl std::fmt::Display) -> ModuleError {
    ModuleError::Storage(error.to_string())
}

impl Modules for ModuleShelf {
    fn held(&self) -> Vec<Digest> {
        self.registry.sandbox().figures().into_keys().collect()
    }

    fn bytes(&self, digest: Digest) -> Result<Option<Bytes>, ModuleError> {
        self.registry.bytes(digest).map_err(storage)
    }

    fn keep(&self, digest: Digest, bytes: &Bytes) -> Result<(), ModuleError> {
        self.registry.keep(digest, bytes).map_err(storage)?;
        match self.registry.load(digest) {
            Ok(_) => Ok(()),
            Err(LoadError::Invalid(error)) => Err(ModuleError::Invalid(error.to_string())),
            Err(error) => Err(storage(error)),
        }
    }

    fn unload(&self, digest: Digest) {
        self.registry.sandbox().unload(digest);
    }

    fn counts_once(&self, digest: Digest) -> bool {
        let loaded = self.registry.sandbox().loaded(digest);
        loaded.is_some_and(|loaded| loaded.counts_once())
    }

    fn inspect(&self, bytes: &Bytes, accept_unlawful: bool) -> Result<ModuleInfo, ModuleError> {
        let seed = self.dice.lock().map_err(storage)?.next_u64();
        match self.registry.inspect(bytes, accept_unlawful, seed) {
            Ok(inspection) => Ok(inspection.info),
            Err(InspectError::Invalid(error)) => Err(ModuleError::Invalid(error.to_string())),
            Err(InspectError::Unlawful(counterexample)) => Err(ModuleError::Unlawful {
                text: format!("the module is not lawful; {counterexample}"),
                counterexample: counterexample.to_json(),
            }),
        }
    }

    fn new_trial(&self) -> Result<Trial, ModuleError> {
        let limits = self.registry.sandbox().limits().clone();
        Trial::new(limits).map_err(storage)
    }

    fn health(&self, digest: Digest) -> ModuleFigures {
        let loaded = self.registry.sandbox().loaded(digest);
        loaded.map(|loaded| loaded.figures()).unwrap_or_default()
    }

    fn all_health(&self) -> BTreeMap<Digest, ModuleFigures> {
        self.registry.sandbox().figures()
    }
}

/// Logs the error and exits, because the page cache cannot be trusted after a failed fsync. The
/// write was never acknowledged. After a restart, the node reads its state from disk and gets the
/// rest from its peers.
fn end_after_failed_commit(node: &str, error: &StoreError) {
    logging::say(&format!(
        "kinfold: node {node} ends, because its disk did not keep what was written ({error}); \
         look at the disk, then start the node again"
    ));
    std::process::exit(EXIT_FAILED_SYNC);
}

/// Exits the process if the data directory is deleted or replaced.
async fn end_without_directory(name: String, dir: PathBuf, node: Weak<Node>) {
    if let Some(lost) = directory::watch(dir, node).await {
        logging::say(&format!(
            "kinfold: node {name} ends, because {} was deleted or replaced while it ran: what it \
             stored since is lost; start it again, and its peers bring it what they have",
            lost.display()
        ));
        std::process::exit(EXIT_FAILED_SYNC);
    }
}

/// Builds the module runner: the worker pool, wrapped in the layers between it and the node.
fn guests(workers: Arc<Workers>, clock: &Arc<dyn Clock>) -> Arc<dyn Guests> {
    let guarded = Arc::new(Guarded::new(workers, clock.clone()));
    let with_stand_ins = Arc::new(StandIns::new(guarded, clock.clone()));
    Arc::new(Sharing::new(with_stand_ins, clock.clone()))
}

/// The components of a running node, which are shut down after its connections have closed.
pub(super) struct Parts {
    pub node: Arc<Node>,
    pub store: Arc<SqliteStore>,
    pub transport: Arc<HttpTransport>,
    pub workers: Arc<Workers>,
    pub metrics: Arc<Metrics>,
}

/// Interval between checks of whether the node has finished rebuilding lost data from its peers.
const FILLED_LOOK: Duration = Duration::from_millis(500);

/// Waits until the rebuild from peers has finished, then clears the store's data loss flag.
async fn tell_when_filled(node: Arc<Node>, store: Arc<SqliteStore>) {
    while !node.is_filled() {
        tokio::time::sleep(FILLED_LOOK).await;
    }
    let told = tokio::task::spawn_blocking(move || store.refilled()).await;
    match told {
        Ok(Ok(())) => tracing::info!("this node holds again what it should"),
        Ok(Err(error)) => tracing::error!(%error, "it is filled again at the next start, too"),
        Err(error) => tracing::debug!(%error, "the node was stopping"),
    }
}

/// Writes a node metadata record and blocks until it is durable.
fn put_record(store: &SqliteStore, name: &'static str, bytes: Vec<u8>) -> anyhow::Result<()> {
    let (done, stored) = std::sync::mpsc::sync_channel(1);
    let bytes = bytes.into();
    let answer = Box::new(move |reply| {
        // The send cannot fail, because this function blocks on the receiver.
        let _gone = done.send(reply);
    });
    store.submit(StoreRequest::PutMeta { name, bytes }, answer);
    let reply = stored.recv().context("the store was closed")?;
    match reply {
        Err(StoreError::Full) => anyhow::bail!(
            "it did not start, because there is no room on the disk of its data directory; make \
             room, then start it again"
        ),
        reply => reply.with_context(|| format!("the record {name:?} cannot be stored"))?,
    };
    Ok(())
}

/// Logs a warning if a node whose config defines tables has bootstrapped an empty cluster.
fn tell_of_founding(config: &Config, node: &Node) {
    if node.has_founded() && config.node.tells_founding && !config.tables.is_empty() {
        let data_dir = std::path::absolute(&config.node.data_dir).unwrap_or_default();
        tracing::warn!(
            node = %config.node.name, data_dir = %data_dir.display(),
            "this node founded a new, empty cluster: there was none in its data directory nor at \
             its seeds. If it had one before, stop it and check both"
        );
    }
}

/// Loads the persisted membership state, or `None` for a new node. Marks the node for a rebuild if
/// its store lost items or is stale.
fn remembered(store: &SqliteStore, entry: &Entry, dir: &Path) -> anyhow::Result<Option<Persisted>> {
    let record = store.meta(MEMBERSHIP_RECORD).context("the membership record cannot be read")?;
    let mut persisted = match &record {
        _ if entry.memory.is_some() => entry.memory.clone(),
        None => None,
        Some(bytes) => Some(Machine::read_record(bytes).with_context(|| {
            format!("the membership record in {} cannot be used", dir.display())
        })?),
    };
    if let Some(persisted) = &mut persisted {
        if store.was_replaced() {
            tracing::warn!("this node's store lost items; the other owners fill it again");
        }
        if store.was_replaced() || entry.behind {
            persisted.lost_items();
        }
    }
    Ok(persisted)
}

async fn open_store(config: &Config, dice: &mut Dice) -> anyhow::Result<Arc<SqliteStore>> {
    let durability = match config.node.durability {
        Durability::Commit => sqlite::Durability::Commit,
        Durability::Os => sqlite::Durability::Os,
    };
    let name = config.node.name.clone();
    let options = Options {
        durability,
        on_failed_commit: Some(Arc::new(move |error| end_after_failed_commit(&name, error))),
        ..Options::new(config.node.data_dir.clone(), dice.next_u64())
    };
    Ok(tokio::task::spawn_blocking(move || SqliteStore::open(options)).await??)
}

/// The module registry, the worker pool and the built-in modules.
type Prepared = (Arc<Registry>, Arc<Workers>, Vec<(&'static str, ModuleInfo)>);

/// Opens the WASM sandbox and the module registry, and compiles the built-in modules.
async fn open_sandbox(config: &Config) -> anyhow::Result<Prepared> {
    let limits = SandboxLimits {
        fuel: config.sandbox.fuel,
        memory_bytes: config.sandbox.memory_bytes as usize,
        deadline_ms: config.sandbox.deadline.as_millis() as u64,
        workers: config.sandbox.workers as usize,
        queue: config.sandbox.queue as usize,
    };
    let modules_dir = config.node.data_dir.join("modules");
    let compiled_dir = config.node.data_dir.join("compiled");
    let has_built_ins = config.node.has_built_ins;
    let prepared = tokio::task::spawn_blocking(move || {
        let sandbox = Arc::new(Sandbox::new(limits, Some(compiled_dir))?);
        let registry = Arc::new(Registry::open(modules_dir, sandbox.clone())?);
        let modules = has_built_ins.then(|| registry.load_built_ins()).transpose();
        let modules = modules.context("a built-in reconciler")?.unwrap_or_default();
        let workers = Arc::new(Workers::start(sandbox)?);
        anyhow::Ok((registry, workers, modules))
    });
    prepared.await?
}

/// Persists the metadata that the next startup's admission check needs.
///
/// This must happen before any peer learns of this incarnation. Otherwise peers could know of a
/// start that the data directory does not, and would consider the directory stale.
async fn note_start(
    store: Arc<SqliteStore>,
    membership: Vec<u8>,
    entry: &Entry,
    is_new: bool,
) -> anyhow::Result<()> {
    let mut records = vec![
        (MEMBERSHIP_RECORD, membership),
        (admission::PLACE_RECORD, entry.place.clone().into_bytes()),
        (admission::YIELDS_RECORD, entry.yields().as_bytes().to_vec()),
    ];
    if let Some(apart) = &entry.apart {
        records.push((admission::APART_RECORD, serde_json::to_vec(apart)?));
    }
    if is_new {
        records.push((admission::BORN_RECORD, format::NEWEST.to_string().into_bytes()));
    }
    let stored = tokio::task::spawn_blocking(move || {
        let mut records = records.into_iter();
        records.try_for_each(|(name, bytes)| put_record(&store, name, bytes))
    });
    stored.await?
}

/// Precompiles the tables' modules so that the first request does not wait for compilation. The
/// compiled code cache usually makes this fast.
async fn load_modules(registry: Arc<Registry>, wanted: Vec<Digest>) -> anyhow::Result<()> {
    let loading = tokio::task::spawn_blocking(move || {
        for digest in wanted {
            match registry.load(digest) {
                Ok(_) | Err(LoadError::Absent(_)) => {}
                Err(error) => tracing::warn!(%digest, %error, "a module does not load"),
            }
        }
    });
    Ok(loading.await?)
}

/// Opens the store, loads the modules, and starts the node.
pub(super) async fn start(
    config: &Config,
    admission: &Admission,
    entry: &Entry,
    clock: &Arc<dyn Clock>,
) -> anyhow::Result<Parts> {
    let mut dice = Dice::from_system();
    let metrics = Arc::new(Metrics::new());
    let data_dir = config.node.data_dir.clone();
    let store = open_store(config, &mut dice).await?;
    let (registry, workers, built_in) = open_sandbox(config).await?;
    let persisted = remembered(&store, entry, &data_dir)?;
    let is_new = persisted.is_none();
    let catalog = persisted.as_ref().map(|persisted| &persisted.catalog);
    let wanted = catalog.map(Catalog::digests).unwrap_or_default();
    let seed = dice.next_u64();
    let identity = admission.identity(&entry.seeds);
    let address = identity.address.clone();
    let (mut machine, mut first) = Machine::new(
        identity,
        Pace::new(config.cluster.gossip_interval.as_millis() as u64),
        persisted,
        store.incarnation(),
        clock.now(),
        Box::new(move || dice.next_u64()),
    );
    machine.set_upkeep(reload::upkeep(config));
    let kept = store.strict().context("what the store keeps for strict tables")?;
    first.extend(machine.keep_strict(kept));
    note_start(store.clone(), machine.record(), entry, is_new).await?;
    load_modules(registry.clone(), wanted).await?;
    let ports = Ports {
        clock: clock.clone(),
        store: store.clone(),
        guests: guests(workers.clone(), clock),
        modules: Arc::new(ModuleShelf {
            registry,
            dice: std::sync::Mutex::new(Dice::from_seed(seed)),
        }),
        metrics: metrics.clone(),
    };
    let node = Node::new(config.node.name.clone(), machine, ports);
    node.set_posture(admission.secrets().posture());
    let transport = connect(config, admission, &node, &address, first);
    node.propose_built_ins(built_in).await?;
    node.apply_config_tables(reload::tables(config)).await.context("the config file's tables")?;
    if store.was_replaced() {
        tokio::spawn(tell_when_filled(node.clone(), store.clone()));
    }
    let (name, weak) = (config.node.name.to_string(), Arc::downgrade(&node));
    tokio::spawn(end_without_directory(name, data_dir.clone(), weak));
    tokio::spawn(lookout::watch(Arc::downgrade(&node), config.clone()));
    tokio::spawn(rejoin::all(node.clone(), data_dir));
    tokio::spawn(names::tend(Arc::downgrade(&node)));
    Ok(Parts { node, store, transport, workers, metrics })
}

/// Creates the peer transport and starts the node with its initial effects.
fn connect(
    config: &Config,
    admission: &Admission,
    node: &Arc<Node>,
    address: &str,
    first: Vec<Effect>,
) -> Arc<HttpTransport> {
    let receiver = Arc::downgrade(node);
    let deliver: Deliver = Arc::new(move |inputs: &mut Vec<Input>| match receiver.upgrade() {
        Some(node) => node.step_with_waiting(inputs),
        None => inputs.clear(),
    });
    let identity = admission.secrets().identity(&config.node.name, address);
    let transport = Arc::new(HttpTransport::new(identity.clone(), deliver));
    let (told, founder) = (config.clone(), Arc::downgrade(node));
    node.start(transport.clone(), first, move |cluster| {
        identity.join_cluster(cluster);
        if let Some(node) = founder.upgrade() {
            tell_of_founding(&told, &node);
        }
    });
    transport
}
