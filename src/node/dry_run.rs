//! Dry runs: preview how a module would merge a table's stored items before it is deployed.
//!
//! A dry run scans each partition from one replica, and merges the items with both the candidate
//! and the current module.
//!
//! Guarantees: nothing is written, and an uploaded candidate is not stored. Merges run in a
//! separate thread and sandbox at a 50% duty cycle, so they do not delay requests. Memory use is
//! two pages, the examples and a cost sample per item. The run stops when the client disconnects,
//! at the item limit, or after [`MAX_DURATION`].
//!
//! Not covered: conflicts that were already merged at write time, and items missing from the
//! replicas that were read.

pub mod tally;
mod trial;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};

use self::tally::{Pair, Tally};
use super::{AdminError, Modules, Node};
use crate::clock::Clock;
use crate::protocol::catalog::{Digest, Lawfulness, ModuleInfo, Table};
use crate::protocol::effect::{Page, PageAsk, PageItem, Place};
use crate::protocol::id::{ItemKey, NodeId, Partition};
use crate::protocol::message::{Refusal, Response};
use crate::protocol::siblings::SiblingSet;
use crate::reconcile::patience::{self, MAX_CHECK_TIME};
use std::sync::atomic::Ordering;

/// Default number of items tested by a dry run.
pub const DEFAULT_LIMIT: u64 = 1_000;
/// Maximum number of items tested by a dry run. About 32 bytes of cost samples are kept per item.
pub const MAX_LIMIT: u64 = 100_000;
/// Time limit of a dry run. Throttling takes up half of it.
pub const MAX_DURATION: Duration = Duration::from_secs(600);
/// Maximum number of items per page scanned by a dry run.
const PAGE_ITEMS: u32 = 512;
/// Total number of failed page reads retried per dry run: enough for a restarting node, but bounded
/// if a node stays down.
const MAX_RETRIES: u32 = 20;
/// Delay before a failed page read is retried.
const PAGE_RETRY: Duration = Duration::from_millis(200);
/// Maximum throttling delay between two page reads.
const MAX_PAGE_REST: Duration = Duration::from_millis(100);
/// Work time that accumulates before the merge thread sleeps. Much shorter sleeps are imprecise.
const REST_EVERY: Duration = Duration::from_millis(2);

/// The module that a dry run tests.
#[derive(Clone, Debug)]
pub enum Candidate {
    /// A module that is already in the catalog.
    Known(ModuleInfo),
    /// A module sent in the dry run request.
    Bytes(Bytes),
}

/// The parameters of a dry run.
#[derive(Clone, Debug)]
pub struct DryRunPlan {
    pub table: Arc<Table>,
    pub candidate: Candidate,
    /// Maximum number of items to test, 1..=[`MAX_ITEM_LIMIT`].
    pub limit: u64,
    /// Maximum number of examples per outcome, 1..=[`comparison::MAX_REQUESTED_EXAMPLES`].
    pub examples: usize,
}

/// The progress of a running dry run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    /// Whether the candidate's merge laws are being checked, which happens before any item is
    /// tested.
    pub checking_laws: bool,
    pub partitions_done: u64,
    pub partitions: u64,
    /// Number of items scanned so far.
    pub items: u64,
    /// Number of scanned items that were selected for testing.
    pub found: u64,
    pub tried: u64,
}

/// The reason that a dry run stopped before scanning the entire table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stopped {
    /// The requested number of items has been tested.
    Limit,
    /// The dry run reached its time limit.
    Time,
}

/// The result of a dry run.
#[derive(Clone, Debug)]
pub struct Report {
    pub table: Arc<Table>,
    /// The tested module with the result of its law check, or `None` if the table was tested
    /// without a module.
    pub candidate: Option<ModuleInfo>,
    /// Whether the candidate module was sent in the request rather than taken from the catalog.
    pub is_upload: bool,
    /// Whether this report comes from the automatic check of sampled items before a catalog change.
    pub is_sample: bool,
    pub limit: u64,
    pub partitions: u64,
    pub partitions_read: u64,
    /// Number of partitions for which no replica responded.
    pub partitions_unread: u64,
    /// The numbers of partitions and items read from each replica.
    pub replicas: BTreeMap<NodeId, (u64, u64)>,
    /// Total number of items scanned.
    pub items: u64,
    pub tally: Tally,
    pub stopped: Option<Stopped>,
    pub elapsed_ms: u64,
}

impl Report {
    /// Returns whether the dry run scanned all stored items.
    pub fn is_complete(&self) -> bool {
        self.stopped.is_none() && self.partitions_unread == 0
    }
}

/// Handle to a dry run in progress. Dropping it cancels the run.
pub struct Running {
    pub progress: watch::Receiver<Progress>,
    pub report: oneshot::Receiver<Result<Report, AdminError>>,
}

/// Rows read from one replica, passed to the merge thread.
struct Batch {
    from: NodeId,
    rows: Vec<(ItemKey, SiblingSet)>,
}

/// A dry run whose modules have been compiled.
struct Ready {
    pair: Pair,
    candidate: ModuleInfo,
    seed: Option<u64>,
    /// Held until the dry run ends, so that only one runs at a time.
    permit: tokio::sync::OwnedSemaphorePermit,
}

fn busy() -> AdminError {
    AdminError::Busy("another dry run is under way on this node; wait for it, or ask another node")
}

impl Node {
    /// Starts a dry run. Fails immediately if the module is invalid or another dry run is in
    /// progress.
    pub async fn dry_run(&self, plan: DryRunPlan) -> Result<Running, AdminError> {
        self.readiness().map_err(|why| AdminError::Refused(Refusal::NotReady(why)))?;
        let permit = self.dry_runs.clone().try_acquire_owned();
        let permit = permit.map_err(|_| busy())?;
        let modules = self.ports.modules.clone();
        let DryRunPlan { table, candidate, limit, examples } = plan;
        debug_assert!((1..=MAX_LIMIT).contains(&limit));
        let is_upload = matches!(candidate, Candidate::Bytes(_));
        let for_thread = table.clone();
        let seed = is_upload.then(|| self.ports.clock.now().wall_us);
        let preparing = self.runtime.spawn_blocking(move || {
            let mut ready = prepare(&*modules, for_thread, candidate, seed, permit)?;
            ready.pair.examples = examples;
            Ok::<_, AdminError>(ready)
        });
        let ready = super::admin::joined(preparing.await)??;
        let (progress, shown) = watch::channel(Progress::default());
        let (report, awaited) = oneshot::channel();
        let node = self.arc();
        let looking = Looking {
            node: node.clone(),
            table,
            limit,
            is_upload,
            progress: Arc::new(progress),
            retries_left: MAX_RETRIES,
        };
        self.runtime.spawn(async move {
            let mut report = report;
            // If the client disconnects, the scan is dropped, which closes the merge thread's
            // queue.
            let done = tokio::select! {
                done = looking.run(ready) => done,
                () = report.closed() => return,
            };
            if report.send(done).is_err() {
                tracing::debug!("whoever wanted a dry run has gone");
            }
        });
        Ok(Running { progress: shown, report: awaited })
    }

    /// Returns the number of partitions, or 0 if no layout is known yet.
    pub fn partition_count(&self) -> u32 {
        let machine = self.machine.lock();
        let ring = machine.reading_ring();
        ring.map_or(0, |ring| ring.layout().partitions())
    }
}

/// Loads the bytes of a module from the catalog. Fails if it has not been replicated to this node
/// yet.
fn stored(modules: &dyn Modules, digest: Digest) -> Result<Bytes, AdminError> {
    modules.bytes(digest)?.ok_or_else(|| {
        AdminError::Refused(Refusal::NotReady(format!(
            "the module {digest} has not arrived here yet; ask again, or ask another node"
        )))
    })
}

fn invalid(error: crate::reconcile::trial::TrialError) -> AdminError {
    AdminError::InvalidModule(error.to_string())
}

/// Returns a copy of the table that uses `module` as its reconciler.
fn folded_with(table: &Table, module: ModuleInfo) -> Arc<Table> {
    let mut table = table.clone();
    let named = table.definition.reconciler.take();
    table.definition.reconciler = Some(named.unwrap_or_else(|| "the candidate".into()));
    table.module = Some(module);
    table.is_orphaned = false;
    Arc::new(table)
}

/// Compiles the candidate and the current module in a new sandbox. Blocks.
fn prepare(
    modules: &dyn Modules,
    table: Arc<Table>,
    candidate: Candidate,
    seed: Option<u64>,
    permit: tokio::sync::OwnedSemaphorePermit,
) -> Result<Ready, AdminError> {
    let mut trial = modules.new_trial()?;
    let candidate = match candidate {
        Candidate::Bytes(bytes) => trial.prepare(&bytes).map_err(invalid)?,
        Candidate::Known(info) => {
            let bytes = stored(modules, info.digest)?;
            trial.prepare(&bytes).map_err(invalid)?;
            info
        }
    };
    if let Some(why) = candidate.is_useless(&table.definition) {
        let advice = match table.definition.is_strict() {
            true => "a strict table takes data types, whose operations are carried out one by one",
            false => "try it on a strict table",
        };
        return Err(AdminError::InvalidModule(format!(
            "{} cannot use this module, which {why}; {advice}",
            table.name
        )));
    }
    let present = table.module.as_ref().map(|module| module.digest);
    if let Some(digest) = present.filter(|digest| *digest != candidate.digest) {
        let bytes = stored(modules, digest)?;
        trial.prepare(&bytes).map_err(invalid)?;
    }
    Ok(Ready {
        pair: Pair {
            trial,
            candidate: folded_with(&table, candidate.clone()),
            present: table,
            tries_values: false,
            examples: tally::MAX_EXAMPLES,
        },
        candidate,
        seed,
        permit,
    })
}

/// Limits a thread to a 50% duty cycle by sleeping as long as it has worked.
#[derive(Default)]
struct Rest {
    owed: Duration,
}

impl Rest {
    fn after(&mut self, worked: Duration) {
        self.owed += worked;
        if self.owed >= REST_EVERY {
            std::thread::sleep(self.owed);
            self.owed = Duration::ZERO;
        }
    }
}

fn since(clock: &dyn Clock, begun_us: u64) -> Duration {
    Duration::from_micros(clock.now().wall_us.saturating_sub(begun_us))
}

/// Tests batches of items until the queue closes or the deadline passes. Must run on a blocking
/// thread.
fn fold_all(
    ready: Ready,
    clock: &dyn Clock,
    progress: &Arc<watch::Sender<Progress>>,
    mut batches: mpsc::Receiver<Batch>,
    deadline_ms: u64,
) -> (Tally, Lawfulness) {
    let Ready { pair, candidate, seed, permit } = ready;
    let mut rest = Rest::default();
    let mut tally = Tally::default();
    let mut lawfulness = candidate.lawfulness;
    if let Some(seed) = seed {
        let begun_us = clock.now().wall_us;
        progress.send_modify(|progress| progress.checking_laws = true);
        let asker = progress.clone();
        let is_wanted = move || !asker.is_closed();
        lawfulness = patience::while_wanted(MAX_CHECK_TIME, is_wanted, || {
            pair.trial.judge(candidate.digest, seed)
        });
        progress.send_modify(|progress| progress.checking_laws = false);
        rest.after(since(clock, begun_us).min(MAX_PAGE_REST));
    }
    'batches: while let Some(Batch { from, rows }) = batches.blocking_recv() {
        for (key, set) in &rows {
            if progress.is_closed() || clock.now().monotonic_ms >= deadline_ms {
                break 'batches;
            }
            let begun_us = clock.now().wall_us;
            pair.try_item(key, set, from, &mut tally);
            progress.send_modify(|progress| progress.tried = tally.tried());
            rest.after(since(clock, begun_us));
        }
    }
    drop(permit);
    (tally, lawfulness)
}

/// Returns the sibling sets that are worth testing: conflicts, or all items of a data type.
fn sets_of(items: Vec<PageItem>, keeps_states: bool) -> Vec<(ItemKey, SiblingSet)> {
    let sets = items.into_iter().filter_map(|item| match item.response {
        Response::Siblings { set, .. } => Some((item.key, set)),
        _ => None,
    });
    // A single plain value is never passed to the merge module.
    let is_wanted = |(_, set): &(ItemKey, SiblingSet)| keeps_states || set.len() > 1;
    sets.filter(is_wanted).collect()
}

/// Scans the table's partitions for a dry run and feeds the merge thread.
struct Looking {
    node: Arc<Node>,
    table: Arc<Table>,
    limit: u64,
    is_upload: bool,
    progress: Arc<watch::Sender<Progress>>,
    retries_left: u32,
}

impl Looking {
    async fn run(mut self, ready: Ready) -> Result<Report, AdminError> {
        let begun_ms = self.node.ports.clock.now().monotonic_ms;
        let deadline_ms = begun_ms + MAX_DURATION.as_millis() as u64;
        let mut candidate = ready.candidate.clone();
        let keeps_states = candidate.kind.takes_operations() || self.table.is_data_type();
        // Buffer one batch while another is being merged.
        let (give, batches) = mpsc::channel(1);
        let (clock, progress) = (self.node.ports.clock.clone(), self.progress.clone());
        let folding = self
            .node
            .runtime
            .spawn_blocking(move || fold_all(ready, &*clock, &progress, batches, deadline_ms));
        let partitions = self.node.partition_count();
        let mut report = Report {
            table: self.table.clone(),
            candidate: None,
            is_upload: self.is_upload,
            is_sample: false,
            limit: self.limit,
            partitions: u64::from(partitions),
            partitions_read: 0,
            partitions_unread: 0,
            replicas: BTreeMap::new(),
            items: 0,
            tally: Tally::default(),
            stopped: None,
            elapsed_ms: 0,
        };
        self.tell(&report, 0);
        let mut found = 0;
        for partition in (0..partitions).map(Partition) {
            if report.stopped.is_none() {
                self.look(partition, keeps_states, &mut report, &mut found, &give, deadline_ms)
                    .await?;
            }
        }
        drop(give);
        let (tally, lawfulness) = super::admin::joined(folding.await)?;
        if tally.tried() < found {
            report.stopped = Some(Stopped::Time);
        }
        candidate.lawfulness = lawfulness;
        report.candidate = Some(candidate);
        report.tally = tally;
        let now_ms = self.node.ports.clock.now().monotonic_ms;
        report.elapsed_ms = now_ms.saturating_sub(begun_ms);
        Ok(report)
    }

    fn tell(&self, report: &Report, found: u64) {
        self.progress.send_modify(|progress| {
            progress.partitions = report.partitions;
            progress.partitions_done = report.partitions_read + report.partitions_unread;
            progress.items = report.items;
            progress.found = found;
        });
    }

    /// Scans one partition page by page and sends its items to the merge thread.
    async fn look(
        &mut self,
        partition: Partition,
        keeps_states: bool,
        report: &mut Report,
        found: &mut u64,
        give: &mpsc::Sender<Batch>,
        deadline_ms: u64,
    ) -> Result<(), AdminError> {
        let clock = self.node.ports.clock.clone();
        let mut place = Place { partition, after: None };
        let mut last_from = None;
        loop {
            if clock.now().monotonic_ms >= deadline_ms {
                report.stopped = Some(Stopped::Time);
                return Ok(());
            }
            if *found >= self.limit {
                // Report the limit as reached, although there may be no further items.
                report.stopped = Some(Stopped::Limit);
                return Ok(());
            }
            let begun_us = clock.now().wall_us;
            let Some(page) = self.page(&place, partition).await? else {
                report.partitions_unread += 1;
                self.tell(report, *found);
                return Ok(());
            };
            let (scanned, from) = (page.items.len() as u64, page.from.unwrap_or(NodeId::NOBODY));
            let mut rows = sets_of(page.items, keeps_states);
            let (partitions, items) = report.replicas.entry(from).or_default();
            *items += scanned;
            if last_from != Some(from) {
                *partitions += 1;
                last_from = Some(from);
            }
            report.items += scanned;
            let room = usize::try_from(self.limit - *found).unwrap_or(usize::MAX);
            let is_cut = rows.len() > room;
            rows.truncate(room);
            *found += rows.len() as u64;
            if !rows.is_empty() && give.send(Batch { from, rows }).await.is_err() {
                // The merge thread has exited because it reached the deadline.
                report.stopped = Some(Stopped::Time);
                return Ok(());
            }
            if is_cut {
                report.stopped = Some(Stopped::Limit);
                return Ok(());
            }
            // Throttle the scan too, to leave disk and network capacity for clients.
            tokio::time::sleep(since(&*clock, begun_us).min(MAX_PAGE_REST)).await;
            let Some(next) = page.next else {
                report.partitions_read += 1;
                self.tell(report, *found);
                return Ok(());
            };
            place = next;
            self.tell(report, *found);
        }
    }

    /// Reads one page, retrying on failure. Returns `None` once the retry budget is exhausted.
    async fn page(
        &mut self,
        place: &Place,
        partition: Partition,
    ) -> Result<Option<Page>, AdminError> {
        loop {
            if self.node.draining.load(Ordering::Relaxed) {
                let refusal = Refusal::NotReady("it is shutting down".to_owned());
                return Err(AdminError::Refused(refusal));
            }
            let only = Some(partition);
            let ask = self.node.raw_page(self.table.id, place.clone(), only, PAGE_ITEMS);
            let ask = PageAsk { deleted: true, ..ask };
            match self.node.page(ask).await {
                Ok(page) => return Ok(Some(page)),
                Err(Refusal::NoSuchTable) => return Err(AdminError::NoSuchTable),
                Err(error) => {
                    tracing::debug!(partition = partition.0, %error, "no page of a table");
                    let Some(left) = self.retries_left.checked_sub(1) else {
                        return Ok(None);
                    };
                    self.retries_left = left;
                    tokio::time::sleep(PAGE_RETRY).await;
                }
            }
        }
    }
}
