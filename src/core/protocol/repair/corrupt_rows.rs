//! Replaces each corrupt row with the copies on other nodes, or gives it up if there are none.
//!
//! A corrupt row fails every read, write and scan that reaches it, so it cannot stay. The other
//! primaries are asked first. If none has the item, so are all other live members, which may hold it
//! for a handoff.
//!
//! Guarantees:
//!
//! - A row is given up only after every other primary has responded that it has no intact copy, and
//!   never while the disk has read errors, because the row may then be intact.
//! - Its key is durably recorded as [lost](crate::data_loss) before it is deleted.
//! - One row is repaired at a time, and a row that must wait does not block the others.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::planted_bugs::is_planted;
use kinfold_causality::siblings::SiblingSet;
use kinfold_strict::planted_bugs::PlantedBug;

use crate::anti_entropy::RESPONSE_TIMEOUT_MS;
use crate::cluster::primaries;
use crate::effect::{StoreError, StoreReply, StoreRequest, StoreResult};
use crate::io::{InternalEvent, Io, Job, PendingRpc};
use crate::message::{Message, MessageId, ReadResponse, Rejection};
use crate::replica::Mutation;
use crate::trees::UNKNOWN_REPLICATION_FACTOR;

/// Delay between two passes over the rows that could not be repaired yet.
const RETRY_DELAY_MS: u64 = 1_000;

type RowId = (Partition, ItemKey);

/// The reads of a row's copies on some peers.
#[derive(Default)]
struct Search {
    /// The other primaries, while they are the ones being asked.
    primaries: Option<BTreeSet<NodeId>>,
    pending_reads: BTreeSet<MessageId>,
    deadline_ms: u64,
    copies: Vec<SiblingSet>,
    /// Whether a peer that may have a copy has not responded with one.
    is_inconclusive: bool,
}

enum Stage {
    Searching(Search),
    /// No peer has a copy, and the store checks that the row is still corrupt.
    Verifying,
    /// The record of the loss is not durable yet.
    Recording,
    /// The store is replacing or deleting the row.
    Writing,
}

/// Repairs the rows that the store has reported as corrupt.
#[derive(Default)]
pub(crate) struct CorruptRows {
    /// The rows, and whether each is recorded as lost. These are the keys that the store lists.
    rows: BTreeMap<RowId, bool>,
    /// The latest row of the current pass.
    cursor: Option<RowId>,
    /// The stage of that row, until its attempt ends.
    stage: Option<Stage>,
    not_before_ms: u64,
}

fn is_peer(io: &Io<'_>, node: NodeId) -> bool {
    node != io.me && !io.cluster.membership.is_removed(node)
}

impl CorruptRows {
    /// Returns whether no row is being repaired.
    pub fn is_idle(&self) -> bool {
        self.stage.is_none()
    }

    /// Returns whether a peer's copy of a row in `partition` may be about to be stored.
    pub fn is_repairing(&self, partition: Partition) -> bool {
        self.stage.is_some() && self.cursor.as_ref().is_some_and(|row| row.0 == partition)
    }

    /// Replaces the list of a partition's corrupt rows.
    pub fn on_found(&mut self, partition: Partition, keys: Vec<ItemKey>) {
        let keys: BTreeSet<ItemKey> = keys.into_iter().collect();
        self.rows.retain(|(other, key), _| *other != partition || keys.contains(key));
        for key in keys {
            self.rows.entry((partition, key)).or_default();
        }
    }

    /// Times out a search, deletes a row whose loss is recorded, or starts on the next row.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        match &self.stage {
            Some(Stage::Searching(search)) if now_ms >= search.deadline_ms => {
                for id in search.pending_reads.clone() {
                    io.take_pending_rpc(id);
                    self.on_response(io, id, None);
                }
            }
            Some(Stage::Recording) if io.data_loss.is_saved() => self.delete(io),
            None if now_ms >= self.not_before_ms && !self.rows.is_empty() => self.start_next(io),
            _ => {}
        }
    }

    fn current_row(&self) -> RowId {
        self.cursor.clone().expect("a row is being repaired")
    }

    fn start_next(&mut self, io: &mut Io<'_>) {
        let start = self.cursor.take().map_or(Bound::Unbounded, Bound::Excluded);
        self.cursor = self.rows.range((start, Bound::Unbounded)).next().map(|(row, _)| row.clone());
        let Some((partition, key)) = &self.cursor else {
            self.not_before_ms = io.now.monotonic_ms + RETRY_DELAY_MS;
            return;
        };
        let cluster = io.cluster;
        let replication_factor = cluster.replication_factor_of(key.table());
        if cluster.is_dropped(key.table()) {
            self.delete(io);
        } else if replication_factor != UNKNOWN_REPLICATION_FACTOR {
            let rings = cluster.write_rings().iter();
            let nodes = rings.flat_map(|ring| primaries(ring, *partition, replication_factor));
            let peers: BTreeSet<NodeId> =
                nodes.copied().filter(|node| is_peer(io, *node)).collect();
            self.search(io, Some(peers.clone()), peers);
        }
    }

    fn search(
        &mut self,
        io: &mut Io<'_>,
        primaries: Option<BTreeSet<NodeId>>,
        peers: BTreeSet<NodeId>,
    ) {
        let (partition, key) = self.current_row();
        let deadline_ms = io.now.monotonic_ms + RESPONSE_TIMEOUT_MS;
        let mut search = Search { primaries, deadline_ms, ..Search::default() };
        for peer in peers {
            if !io.cluster.is_up(peer) {
                search.is_inconclusive = true;
                continue;
            }
            search.pending_reads.insert(io.send_rpc(peer, PendingRpc::CorruptRow, |id| {
                Message::Read {
                    id,
                    partition,
                    key: key.clone(),
                    hash_only: false,
                    idempotency: None,
                }
            }));
        }
        self.continue_search(io, search);
    }

    /// Handles a peer's response to the read `id`, which is `None` if it was lost.
    pub fn on_response(
        &mut self,
        io: &mut Io<'_>,
        id: MessageId,
        response: Option<Result<ReadResponse, Rejection>>,
    ) {
        let Some(Stage::Searching(mut search)) = self.stage.take() else {
            unreachable!("a search ends only after its last read");
        };
        search.pending_reads.remove(&id);
        match response {
            Some(Ok(ReadResponse::State(set))) if set == SiblingSet::default() => {}
            Some(Ok(ReadResponse::State(set))) => search.copies.push(set),
            Some(Err(Rejection::Storage(StoreError::Corrupt(_)))) => {}
            Some(Err(Rejection::NotReady(_))) if search.primaries.is_none() => {}
            _ => search.is_inconclusive = true,
        }
        self.continue_search(io, search);
    }

    fn continue_search(&mut self, io: &mut Io<'_>, search: Search) {
        let (cluster, (partition, key)) = (io.cluster, self.current_row());
        if !search.pending_reads.is_empty() {
            self.stage = Some(Stage::Searching(search));
        } else if !search.copies.is_empty() {
            if cluster.is_misplaced(partition, cluster.replication_factor_of(key.table())) {
                return self.delete(io);
            }
            let limits = cluster.context_limits(&key);
            let repair = |set| (key.clone(), Mutation::Repair { set, limits });
            let rows = search.copies.into_iter().map(repair).collect();
            self.submit(io, Stage::Writing, StoreRequest::UpdateMany { partition, rows });
        } else if search.is_inconclusive && !is_planted(PlantedBug::RowGivenUpEarly) {
            // The next pass tries again.
        } else if let Some(primaries) = search.primaries {
            let peers = cluster.membership.members().map(|member| member.node);
            let peers = peers.filter(|node| {
                is_peer(io, *node) && cluster.is_up(*node) && !primaries.contains(node)
            });
            self.search(io, None, peers.collect());
        } else if !is_planted(PlantedBug::LostRowKept) {
            self.submit(io, Stage::Verifying, StoreRequest::Read { partition, key });
        }
    }

    fn delete(&mut self, io: &mut Io<'_>) {
        let (partition, key) = self.current_row();
        self.submit(
            io,
            Stage::Writing,
            StoreRequest::DeleteCorruptRows { partition, keys: vec![key] },
        );
    }

    fn submit(&mut self, io: &mut Io<'_>, stage: Stage, request: StoreRequest) {
        self.stage = Some(stage);
        io.store(Job::CorruptRow, request);
    }

    /// Handles the result of the store request in flight.
    pub fn on_store_reply(&mut self, io: &mut Io<'_>, reply: StoreResult) {
        let row = self.current_row();
        match (self.stage.take(), reply) {
            (Some(Stage::Verifying), Err(StoreError::Corrupt(_)))
                if !io.has_read_errors() || is_planted(PlantedBug::UnreadableRowGivenUp) =>
            {
                if self.rows.insert(row.clone(), true) != Some(true) {
                    io.counters.rows_unrecoverable += 1;
                    io.report_lost_item(row.1);
                }
                self.stage = Some(Stage::Recording);
            }
            (Some(Stage::Writing), Ok(StoreReply::UpdatedMany(_, Some(_)))) | (_, Err(_)) => {}
            (stage, Ok(_)) => {
                self.rows.remove(&row);
                // A deletion reports no leaf change, but it changes the item counts.
                if matches!(stage, Some(Stage::Writing)) {
                    io.queue_event(InternalEvent::ReloadTrees(row.0));
                }
            }
        }
        self.tick(io);
    }
}
