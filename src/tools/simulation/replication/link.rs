//! Drives the server's [`Puller`] and [`Export`] for one table and direction over a faulty link.
//!
//! The link delays, reorders and loses messages, and has outages. After any failure, a new puller
//! starts on a random node from the stored checkpoint, which may be several pages old.

use std::collections::BTreeMap;

use kinfold_base::clock::SeededRng;
use kinfold_protocol::effect::RequestId;
use kinfold_protocol::message::Rejection;
use kinfold_protocol::replication::{
    Checkpoint, Export, ExportStep, PullAction, PullError, Puller, SourceRequest, SourceResponse,
    SourceStatus,
};

use super::site::{Process, SimSite};

/// Maximum one-way delay between sites.
const MAX_DELAY_MS: u64 = 80;
/// One in this many messages is lost until the link is healed.
const LOSS_ONE_IN: u64 = 30;
/// The checkpoint is stored in one of this many steps.
const CHECKPOINT_ONE_IN: u64 = 8;
/// Delay before a failed puller is replaced.
const RETRY_DELAY_MS: u64 = 100;

/// The progress of one [`PullAction`].
enum Call {
    /// The destination is executing item requests.
    Local(Vec<RequestId>),
    /// The request arrives at the source at this time.
    Request(u64, Box<SourceRequest>),
    /// A node of the source is serving the request.
    Serving(Process, Box<Export>, SourceRead),
    /// The response arrives at the destination at this time.
    Response(u64, Box<SourceResponse>),
}

/// The read that an [`Export`] is waiting for.
enum SourceRead {
    Changes(RequestId),
    Scan(RequestId),
    Items(Vec<RequestId>),
}

/// A puller on a node of the destination, with its actions in flight.
struct Worker {
    process: Process,
    puller: Puller,
    calls: Vec<(u64, Call)>,
}

/// The replication of one table from one site to another.
pub(super) struct Link {
    table: &'static str,
    source: usize,
    destination: usize,
    rng: SeededRng,
    now_ms: u64,
    worker: Option<Worker>,
    start_at_ms: u64,
    stored_checkpoint: Option<Checkpoint>,
    is_lossy: bool,
    cut_until_ms: u64,
    last_empty_page_ms: u64,
    /// The time and description of the latest event that an idle link would not have.
    last_activity: (u64, String),
}

fn retry(reason: &str) -> PullError {
    PullError::Retry(reason.to_owned())
}

impl Link {
    pub fn new(
        seed: u64,
        table: &'static str,
        source: usize,
        destination: usize,
        start_at_ms: u64,
    ) -> Self {
        Link {
            table,
            source,
            destination,
            rng: SeededRng::from_seed(seed),
            now_ms: 0,
            worker: None,
            start_at_ms,
            stored_checkpoint: None,
            is_lossy: true,
            cut_until_ms: 0,
            last_empty_page_ms: 0,
            last_activity: (0, "not started".to_owned()),
        }
    }

    /// Drops all messages until the given time.
    pub fn cut_until(&mut self, until_ms: u64) {
        self.cut_until_ms = until_ms;
    }

    /// Ends any outage, and stops losing messages.
    pub fn heal(&mut self) {
        (self.is_lossy, self.cut_until_ms) = (false, 0);
    }

    fn describe(&self, event: &str) -> String {
        format!(
            "replication of {} from site {} to site {}: {event}",
            self.table, self.source, self.destination
        )
    }

    /// Describes the latest activity, or returns `None` if the link has received only empty pages
    /// since `since_ms`.
    pub fn activity_since(&self, since_ms: u64) -> Option<String> {
        let is_idle = self.last_activity.0 < since_ms
            && self.last_empty_page_ms > since_ms
            && self.stored_checkpoint.as_ref().is_some_and(Checkpoint::is_following);
        (!is_idle).then(|| self.describe(&self.last_activity.1))
    }

    /// Advances the link to `now_ms`. Fails if the puller reports a gap, since no simulated outage
    /// is as long as the change retention.
    pub fn step(&mut self, sites: &mut [SimSite], now_ms: u64) -> Result<(), String> {
        self.now_ms = now_ms;
        let Some(mut worker) = self.worker.take().or_else(|| self.start_worker(sites)) else {
            return Ok(());
        };
        match self.step_worker(sites, &mut worker) {
            Ok(()) => self.worker = Some(worker),
            Err(PullError::Retry(reason)) => {
                self.start_at_ms = now_ms + RETRY_DELAY_MS;
                self.last_activity = (now_ms, reason);
            }
            Err(PullError::Gap(reason)) => return Err(self.describe(&reason)),
            Err(PullError::ItemTooLarge { .. }) => {
                return Err(self.describe("an item is too large"));
            }
        }
        Ok(())
    }

    fn start_worker(&mut self, sites: &[SimSite]) -> Option<Worker> {
        if self.now_ms < self.start_at_ms {
            return None;
        }
        let destination = &sites[self.destination];
        let (process, site) = destination.pick_process(self.table, &mut self.rng)?;
        let initial = Checkpoint::new(destination.time_us(process)?);
        let checkpoint = self.stored_checkpoint.clone().unwrap_or(initial);
        Some(Worker { process, puller: Puller::new(site, checkpoint), calls: Vec::new() })
    }

    fn step_worker(&mut self, sites: &mut [SimSite], worker: &mut Worker) -> Result<(), PullError> {
        let now_us = sites[self.destination].time_us(worker.process);
        let now_us = now_us.ok_or_else(|| retry("the destination node crashed"))?;
        if sites[self.destination].is_paused(worker.process) {
            return Ok(());
        }
        for (id, call) in std::mem::take(&mut worker.calls) {
            let unfinished = self.step_call(sites, &mut worker.puller, id, call)?;
            worker.calls.extend(unfinished.map(|call| (id, call)));
        }
        for (id, action) in worker.puller.poll(now_us)? {
            let call = match action {
                PullAction::Send(request) => Call::Request(self.transmit()?, Box::new(request)),
                PullAction::Execute(items) => {
                    Call::Local(sites[self.destination].execute(worker.process, items))
                }
            };
            worker.calls.push((id, call));
        }
        if !self.is_lossy || self.rng.next_u64().is_multiple_of(CHECKPOINT_ONE_IN) {
            self.stored_checkpoint = Some(worker.puller.checkpoint().clone());
        }
        Ok(())
    }

    /// Returns the arrival time of a message that is sent now, or fails if it is lost.
    fn transmit(&mut self) -> Result<u64, PullError> {
        let is_lost = self.is_lossy && self.rng.next_u64().is_multiple_of(LOSS_ONE_IN);
        if is_lost || self.now_ms < self.cut_until_ms {
            return Err(retry("a message was lost"));
        }
        Ok(self.now_ms + self.rng.next_u64() % MAX_DELAY_MS)
    }

    /// Advances a call. Returns `None` once the puller has its response.
    fn step_call(
        &mut self,
        sites: &mut [SimSite],
        puller: &mut Puller,
        id: u64,
        call: Call,
    ) -> Result<Option<Call>, PullError> {
        if matches!(call, Call::Local(_) | Call::Serving(_, _, SourceRead::Items(_))) {
            self.last_activity = (self.now_ms, "items are being compared or copied".to_owned());
        }
        match call {
            Call::Request(at_ms, _) | Call::Response(at_ms, _) if self.now_ms < at_ms => {
                Ok(Some(call))
            }
            Call::Local(ids) => match sites[self.destination].take_responses(&ids) {
                Some(responses) => puller.on_item_responses(id, responses).map(|()| None),
                None => Ok(Some(Call::Local(ids))),
            },
            Call::Request(at_ms, request) => {
                let source = &mut sites[self.source];
                // Like the HTTP client, try other nodes until one accepts the request.
                let picked = (0..source.run.sim.len())
                    .find_map(|_| source.pick_process(self.table, &mut self.rng));
                let Some((process, site)) = picked else {
                    return Ok(Some(Call::Request(at_ms, request)));
                };
                let now_us = source.time_us(process).expect("the node is running");
                let (export, step) = Export::start(site, *request, now_us);
                self.execute_export_step(source, process, Box::new(export), step).map(Some)
            }
            Call::Serving(process, mut export, read) => {
                let source = &mut sites[self.source];
                source.time_us(process).ok_or_else(|| retry("the source node crashed"))?;
                match read.complete(source, process, &mut export) {
                    Some(step) => self.execute_export_step(source, process, export, step).map(Some),
                    None => Ok(Some(Call::Serving(process, export, read))),
                }
            }
            Call::Response(_, response) => {
                if matches!(&*response, SourceResponse::Page { items, .. } if items.is_empty()) {
                    self.last_empty_page_ms = self.now_ms;
                } else {
                    self.last_activity = (self.now_ms, "the source sent items".to_owned());
                }
                puller.on_source_response(id, *response).map(|()| None)
            }
        }
    }

    fn execute_export_step(
        &mut self,
        source: &mut SimSite,
        process: Process,
        export: Box<Export>,
        step: ExportStep,
    ) -> Result<Call, PullError> {
        let sim = &mut source.run.sim;
        let read = match step {
            ExportStep::ReadChanges(request) => {
                SourceRead::Changes(sim.request_changes(process.node, request))
            }
            ExportStep::Scan(request) => SourceRead::Scan(sim.request_page(process.node, request)),
            ExportStep::ReadItems(items) => SourceRead::Items(source.execute(process, items)),
            ExportStep::Respond(Ok(response)) => {
                return Ok(Call::Response(self.transmit()?, Box::new(response)));
            }
            ExportStep::Respond(Err(rejection @ Rejection::CursorExpired)) => {
                return Err(PullError::Gap(rejection.to_string()));
            }
            ExportStep::Respond(Err(rejection)) => {
                return Err(PullError::Retry(rejection.to_string()));
            }
        };
        Ok(Call::Serving(process, export, read))
    }
}

impl SourceRead {
    /// Passes the result to `export`. Returns `None` if there is none yet, or the node is paused.
    fn complete(
        &self,
        source: &mut SimSite,
        process: Process,
        export: &mut Export,
    ) -> Option<ExportStep> {
        if source.is_paused(process) {
            return None;
        }
        let sim = &mut source.run.sim;
        Some(match self {
            SourceRead::Changes(id) => export.on_changes(sim.change_feed_responses.remove(id)?),
            SourceRead::Scan(id) => export.on_scan(sim.scan_responses.remove(id)?),
            SourceRead::Items(ids) => export.on_items(source.take_responses(ids)?),
        })
    }
}

/// Reports the progress of the reverse direction to each puller, and updates every node's tombstone
/// holds from the stored checkpoints.
pub(super) fn exchange_status(links: &mut [Link], sites: &mut [SimSite], now_ms: u64) {
    let progress = links.iter().map(|link| {
        let following = link.stored_checkpoint.as_ref().filter(|stored| stored.is_following());
        (
            (link.table, link.source, link.destination),
            following.map_or(0, |stored| stored.applied_until_us),
        )
    });
    let applied_until_us: BTreeMap<_, _> = progress.collect();
    let mut holds = vec![BTreeMap::new(); sites.len()];
    for link in links {
        let destination = &sites[link.destination];
        if let Some(table) = destination.run.sim.table_id(link.table) {
            let purge_before_us =
                link.stored_checkpoint.as_ref().map_or(0, |stored| stored.purge_before_us);
            let hold = holds[link.destination].entry(table).or_insert(u64::MAX);
            *hold = purge_before_us.min(*hold);
        }
        if now_ms >= link.cut_until_ms
            && let Some(worker) = &mut link.worker
            && let Some(now_us) = destination.time_us(worker.process)
            && let Some((_, source)) = sites[link.source].pick_process(link.table, &mut link.rng)
            && let Some(retention_ms) = source.table.definition.changes
        {
            let reverse_applied_until_us =
                Some(applied_until_us[&(link.table, link.destination, link.source)]);
            worker
                .puller
                .on_source_status(SourceStatus { retention_ms, reverse_applied_until_us }, now_us);
        }
    }
    for (site, holds) in sites.iter_mut().zip(holds) {
        for machine in site.run.sim.nodes.iter_mut().filter_map(|node| node.machine.as_mut()) {
            machine.set_tombstone_holds(holds.clone());
        }
    }
}
