//! Anti-entropy scheduling: a node compares its Merkle roots with each peer's, and runs sessions to
//! sync the trees that differ.
//!
//! Guarantees: every partition shared with a live peer is compared once per interval, initiated by
//! the node with the smaller id. The number of concurrent sessions is bounded, and sessions for a
//! rebuild run first.

use std::collections::{BTreeMap, VecDeque};

use super::super::cluster::owners;
use super::super::effect::{StoreReply, StoreRequest, Stored};
use super::super::exchange::{
    Action, Answer, Answered, Ask, Asker, Difference, LogReached, Root, RootVerdict, Session,
    agreed,
};
use super::super::id::{NodeId, Partition};
use super::super::io::{Errand, Io, Job};
use super::super::message::MessageId;
use super::super::trees::{Class, Trees};
use super::intake::Bringer;

/// Maximum number of concurrent anti-entropy sessions, including those for a rebuild.
pub const MAX_SESSIONS: usize = 4;
/// Maximum number of trees queued for a session. Trees that do not fit are found again in the next
/// round.
const MAX_WAITING_SESSIONS: usize = 4096;
/// Maximum number of Merkle roots per message: 100 KB at 24 bytes each.
const MAX_ROOTS: usize = 4096;
/// Timeout for a root comparison. The next round retries it.
const ROOTS_TIMEOUT_MS: u64 = 10_000;

/// Node-local id of an anti-entropy session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct SessionId(pub u64);

/// A Merkle root comparison that awaits the peer's response.
struct AskedRoots {
    peer: NodeId,
    roots: Vec<(Partition, Class)>,
    /// The local change log positions that the roots reflect.
    reached: Option<LogReached>,
    due_ms: u64,
    /// Whether a rebuild waits for the result.
    fills: bool,
}

/// An anti-entropy session in progress, with the number of fetched rows that are not stored yet.
struct Running {
    session: Session,
    storing: usize,
    failed: bool,
}

/// Schedules this node's Merkle root comparisons and anti-entropy sessions.
#[derive(Default)]
pub(crate) struct Exchange {
    sessions: BTreeMap<SessionId, Running>,
    /// Differing trees that wait for a session, each with the peer's item count.
    waiting: VecDeque<(Difference, u64)>,
    /// When the next root comparison with each peer is due.
    rounds: BTreeMap<NodeId, u64>,
    roots: BTreeMap<MessageId, AskedRoots>,
}

impl Exchange {
    /// Returns whether no session is running or queued.
    pub fn is_at_rest(&self) -> bool {
        self.sessions.is_empty() && self.waiting.is_empty()
    }

    /// Returns whether a running session for `partition` started at or before `cutoff_ms`.
    pub fn has_since(&self, partition: Partition, begun_by_ms: u64) -> bool {
        let mut sessions = self.sessions.values().map(|running| &running.session);
        sessions.any(|session| {
            session.about.partition == partition && session.begun_ms() <= begun_by_ms
        })
    }

    fn is_running(&self, difference: Difference) -> bool {
        let mut sessions = self.sessions.values();
        sessions.any(|running| running.session.about == difference)
    }

    /// Starts due rounds, times out root comparisons and advances the sessions.
    pub fn tick(&mut self, io: &mut Io<'_>, trees: &Trees) {
        self.begin_rounds(io, trees);
        let now_ms = io.now.monotonic_ms;
        let overdue: Vec<MessageId> = self
            .roots
            .iter()
            .filter(|(_, asked)| now_ms >= asked.due_ms)
            .map(|(id, _)| *id)
            .collect();
        for id in overdue {
            io.take_asked(id);
            self.on_roots_lost(io, id);
        }
        self.run_sessions(io, trees);
    }

    // Merkle root comparison.

    /// Starts a root comparison with every live peer whose round is due.
    fn begin_rounds(&mut self, io: &mut Io<'_>, trees: &Trees) {
        let now_ms = io.now.monotonic_ms;
        let interval_ms = io.upkeep.exchange_interval_ms.max(1);
        let cluster = io.cluster;
        let Some(ring) = cluster.ring() else {
            return;
        };
        // Use binary search: a layout's nodes are sorted, and there may be a thousand.
        let nodes = ring.layout().nodes();
        debug_assert!(nodes.is_sorted());
        let peers = &nodes[nodes.partition_point(|node| *node <= io.me)..];
        self.rounds.retain(|node, _| peers.binary_search(node).is_ok());
        for &peer in peers {
            // Add jitter, so that nodes that started together do not all compare at once.
            let dice = &mut io.dice;
            let due_ms = self.rounds.entry(peer);
            let due_ms = due_ms.or_insert_with(|| now_ms + dice() % interval_ms);
            // The interval may have shrunk: a node uses the default until its configuration is
            // applied.
            *due_ms = (*due_ms).min(now_ms + interval_ms);
            if now_ms < *due_ms || !cluster.is_up(peer) {
                continue;
            }
            *due_ms = now_ms + interval_ms;
            let mut shared = Vec::new();
            for partition in (0..ring.layout().partitions()).map(Partition) {
                for &class in cluster.classes() {
                    let owners = owners(ring, partition, class);
                    if owners.contains(&io.me) && owners.contains(&peer) {
                        shared.push((partition, class));
                    }
                }
            }
            self.ask_roots(io, trees, peer, &shared, false);
        }
    }

    /// Sends the roots of the given trees to `peer` for comparison. `for_rebuild` is true if a
    /// rebuild waits for the result.
    pub fn ask_roots(
        &mut self,
        io: &mut Io<'_>,
        trees: &Trees,
        peer: NodeId,
        of: &[(Partition, Class)],
        fills: bool,
    ) {
        let width = trees.width();
        let root = |&(partition, class): &(Partition, Class)| {
            let (sum, _) = trees.root(partition, class)?;
            Some(Root { partition, class, sum })
        };
        let roots: Vec<Root> = of.iter().filter_map(root).collect();
        let due_ms = io.now.monotonic_ms + ROOTS_TIMEOUT_MS;
        for roots in roots.chunks(MAX_ROOTS) {
            io.counters.roots_compared += roots.len() as u64;
            let reached = trees.reached(roots.iter().map(|root| root.partition));
            let asked = AskedRoots {
                peer,
                roots: roots.iter().map(|root| (root.partition, root.class)).collect(),
                reached: reached.clone(),
                due_ms,
                fills,
            };
            let ask = Ask::Roots { width, roots: roots.to_vec(), reached };
            let id = io.question(peer, Asker::Roots, ask);
            self.roots.insert(id, asked);
        }
    }

    /// Handles the response to a root comparison, and queues a session for each tree that differs.
    pub fn on_roots(&mut self, io: &mut Io<'_>, trees: &Trees, id: MessageId, answer: Answered) {
        let (verdicts, reached) = match answer {
            Ok(Answer::Roots(verdicts)) => (verdicts, None),
            Ok(Answer::RootsReached { verdicts, reached }) => (verdicts, Some(reached)),
            _ => return self.on_roots_lost(io, id),
        };
        let Some(asked) = self.roots.remove(&id) else {
            return;
        };
        io.note_compared(&verdicts);
        if let Some((mine, theirs)) = asked.reached.as_ref().zip(reached) {
            let roots = asked.roots.iter().copied();
            let agreed = agreed(roots, &verdicts, mine, &theirs);
            io.errand(Errand::Agreed(theirs.log, agreed));
        }
        for ((partition, class), verdict) in asked.roots.into_iter().zip(verdicts) {
            let difference = Difference::new(asked.peer, partition, class);
            let compared = match verdict {
                RootVerdict::Same => Some(Some(io.now.monotonic_ms)),
                RootVerdict::Unknown => Some(None),
                RootVerdict::Differs { items } => {
                    self.wait(io, difference, items, asked.fills).then_some(None)
                }
            };
            if let Some(begun_ms) = compared.filter(|_| asked.fills) {
                io.errand(Errand::Compared(difference, begun_ms));
            }
        }
        self.run_sessions(io, trees);
    }

    /// Queues a differing tree for a session, at the front if a rebuild needs it. Returns true if
    /// the queue is full.
    fn wait(&mut self, io: &mut Io<'_>, difference: Difference, items: u64, fills: bool) -> bool {
        if self.is_running(difference) {
            return false;
        }
        let waits = |(other, _): &(Difference, u64)| *other == difference;
        match self.waiting.iter().position(waits) {
            Some(place) if fills => {
                self.waiting.remove(place);
            }
            Some(_) => return false,
            None => io.counters.trees_differing += 1,
        }
        if self.waiting.len() >= MAX_WAITING_SESSIONS {
            return true;
        }
        match fills {
            true => self.waiting.push_front((difference, items)),
            false => self.waiting.push_back((difference, items)),
        }
        false
    }

    /// Handles a failed or timed-out root comparison, and notifies the rebuild if it was waiting.
    pub fn on_roots_lost(&mut self, io: &mut Io<'_>, id: MessageId) {
        let Some(asked) = self.roots.remove(&id).filter(|asked| asked.fills) else {
            return;
        };
        for (partition, class) in asked.roots {
            let difference = Difference::new(asked.peer, partition, class);
            io.errand(Errand::Compared(difference, None));
        }
    }

    // Anti-entropy sessions.

    fn run_sessions(&mut self, io: &mut Io<'_>, trees: &Trees) {
        let now_ms = io.now.monotonic_ms;
        let ids: Vec<SessionId> = self.sessions.keys().copied().collect();
        if io.cluster.membership.is_removed(io.me) {
            // Abort all sessions: a stalled one could resume after this node was removed, and fetch
            // rows again.
            self.waiting.clear();
            for id in ids {
                self.end_session(io, id, false);
            }
            return;
        }
        for id in ids {
            self.with_session(io, id, |running| running.session.on_tick(trees, now_ms));
        }
        while self.sessions.len() < MAX_SESSIONS {
            let Some((difference, items)) = self.waiting.pop_front() else {
                break;
            };
            if !io.cluster.is_up(difference.peer) {
                io.errand(Errand::Compared(difference, None));
                continue;
            }
            let id = SessionId(io.next_id());
            let session = Session::new(difference, trees, items, now_ms);
            let running = Running { session, storing: 0, failed: false };
            self.sessions.insert(id, running);
            io.counters.sessions_begun += 1;
            self.with_session(io, id, |running| running.session.on_tick(trees, now_ms));
        }
    }

    /// Runs `step` on a session and executes the action that it returns.
    fn with_session(
        &mut self,
        io: &mut Io<'_>,
        id: SessionId,
        step: impl FnOnce(&mut Running) -> Option<Action>,
    ) {
        let Some(running) = self.sessions.get_mut(&id) else {
            return;
        };
        let Some(action) = step(running) else {
            return;
        };
        let Difference { peer, partition, .. } = running.session.about;
        match action {
            Action::Rest => {}
            Action::Ask(ask) => {
                io.question(peer, Asker::Session(id), ask);
            }
            Action::Store(mut request) => {
                if let StoreRequest::ReadMany { max_bytes, .. } = &mut request {
                    *max_bytes = io.budget.batch_bytes();
                }
                io.store(Job::Session(id), request);
            }
            Action::Apply(rows) => {
                running.storing = rows.len();
                io.errand(Errand::TakeIn(Bringer::Session(id), partition, rows));
            }
            Action::End { complete } => self.end_session(io, id, complete),
        }
    }

    fn end_session(&mut self, io: &mut Io<'_>, id: SessionId, complete: bool) {
        let Some(Running { session, .. }) = self.sessions.remove(&id) else {
            return;
        };
        io.errand(Errand::ForgetBrought(Bringer::Session(id)));
        io.counters.rows_given += session.given;
        io.counters.exchange_bytes += session.bytes;
        io.counters.sessions_failed += u64::from(!complete);
        let begun_ms = complete.then(|| session.begun_ms());
        io.errand(Errand::Compared(session.about, begun_ms));
    }

    /// Handles the result of storing one row that a session fetched.
    pub fn on_taken_in(&mut self, io: &mut Io<'_>, trees: &Trees, id: SessionId, stored: bool) {
        let now_ms = io.now.monotonic_ms;
        self.with_session(io, id, |running| {
            running.failed |= !stored;
            running.storing = running.storing.saturating_sub(1);
            // Extend the session's deadline while its rows are queued for the local store.
            running.session.extend(now_ms);
            match running.failed {
                _ if running.storing > 0 => None,
                true => Some(running.session.fail()),
                false => running.session.on_stored(trees, now_ms),
            }
        });
    }

    /// Passes the result of a store read to the session that requested it.
    pub fn on_stored(&mut self, io: &mut Io<'_>, trees: &Trees, id: SessionId, reply: Stored) {
        let now_ms = io.now.monotonic_ms;
        let cluster = io.cluster;
        self.with_session(io, id, |Running { session, .. }| match reply {
            Ok(StoreReply::Leaves { mut leaves, done }) => {
                leaves.retain(|leaf| cluster.class_of(leaf.key.table()) == session.about.class);
                session.on_leaves(leaves, done, now_ms)
            }
            Ok(StoreReply::Rows { rows, done }) => session.on_rows(rows, done, trees, now_ms),
            Ok(other) => unreachable!("leaves or rows were asked for, not {other:?}"),
            Err(_) => Some(session.fail()),
        });
    }

    /// Passes a peer's response to its session. A rejection fails the session.
    pub fn on_answer(&mut self, io: &mut Io<'_>, trees: &Trees, id: SessionId, answer: Answered) {
        let now_ms = io.now.monotonic_ms;
        self.with_session(io, id, |Running { session, .. }| match answer {
            Ok(answer) => session.on_answer(answer, trees, now_ms),
            Err(_) => Some(session.fail()),
        });
    }

    /// Fails a session whose request or response was lost.
    pub fn on_lost(&mut self, io: &mut Io<'_>, id: SessionId) {
        self.with_session(io, id, |running| Some(running.session.fail()));
    }
}
