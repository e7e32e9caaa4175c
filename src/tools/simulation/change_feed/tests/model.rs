//! Model-checks the change feed: explores every interleaving of writes, deletes and tombstone GC of
//! one item, while its primaries change and a reader is idle.
//!
//! Three real `MemoryStore`s hold the item and the change logs. The protocol's own rules
//! ([`CatchUpPoint`] and the anti-entropy sync points) decide where a reader may resume. A node can
//! join with or without old data, leave, or lose its disk. An anti-entropy comparison takes three
//! steps, which interleave with all other actions. Time advances in steps of about half the change
//! retention period.
//!
//! Invariants:
//! - When the primaries are in sync, a reader that resumes on any of them gets the item's current
//!   state or a "cursor too old" error.
//! - A reader that was idle for less than the retention period can resume on the same node, if that
//!   node is still a primary and has kept its disk.
//!
//! The model assumes that writes reach all primaries within one time step and that no message is
//! older. It does not cover multiple partitions, items or files, siblings, or pagination. The
//! simulated consumer covers those.

mod node;

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::id::NodeId;
use kinfold_causality::siblings::{SiblingSet, StateHash, Version};
use kinfold_protocol::changes::{
    CatchUpPoint, ChangeLogPosition, ChangeLogRead, ChangeLogStart, TOMBSTONE_EXTRA_RETENTION_MS,
};
use stateright::{Checker, HasDiscoveries, Model as _, Property};

use self::node::{
    CHANGE_RETENTION_MS, FeedModelNode, PARTITION, ReplicaRole, TABLE, apply_retention,
    read_changes, record_sync_point,
};
use crate::tests::model::depth_covering;

const NODES: usize = 3;
/// Length of one time step in microseconds. Two steps exceed the change retention period.
const TIME_STEP_US: u64 = (CHANGE_RETENTION_MS / 2 + TOMBSTONE_EXTRA_RETENTION_MS) * 1_000;
/// Start time of the model, in microseconds since the Unix epoch.
const START_US: u64 = 100 * TIME_STEP_US;

/// A planted bug that disables one change feed rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FeedBug {
    NoBug,
    /// Planted bug: tombstones are garbage-collected before the change feed's retention period has
    /// passed.
    GcIgnoresRetention,
    /// Planted bug: a change log that began with items copied from other nodes is treated as
    /// complete, even for readers whose cursor predates the copy.
    IncompleteLogTrusted,
    /// Planted bug: an expired change feed cursor is accepted even though the partition's primaries
    /// have changed.
    LayoutChangeIgnored,
    /// Planted bug: the anti-entropy initiator records its change log position when the response
    /// arrives instead of when the request is sent.
    SyncPointRecordedLate,
}

/// An anti-entropy comparison in progress between two primaries.
#[derive(Clone, PartialEq, Hash, Debug)]
struct AntiEntropyRound {
    initiator: usize,
    responder: usize,
    initiator_hash: StateHash,
    /// The initiating node's change log id and sequence number at the time it sent the anti-entropy
    /// request.
    initiator_position: (u64, u64),
    responder_position: Option<(u64, u64)>,
}

#[derive(Clone, PartialEq, Hash, Debug)]
struct ReaderState {
    node: usize,
    log_id: u64,
    sequence: u64,
    last_poll: (u64, u64),
    /// Hash of the latest item state that the reader received, or `None` if the item was absent.
    mirrored_state: Option<StateHash>,
}

#[derive(Clone, PartialEq, Hash, Debug)]
struct FeedModelState {
    nodes: Vec<FeedModelNode>,
    anti_entropy_round: Option<AntiEntropyRound>,
    /// State of the change feed reader, or `None` once the reader's cursor has been rejected as too
    /// old.
    reader: Option<ReaderState>,
    /// Number of the model's writes performed so far.
    writes_done: usize,
    last_write_us: u64,
    now_us: u64,
    layout_version: u64,
    /// Remaining budget of membership changes.
    membership_changes_left: u32,
    comparisons_left: u32,
}

#[derive(Clone, PartialEq, Debug)]
enum FeedAction {
    Write(usize),
    /// Copies the item from one node to another, as replication, anti-entropy, a rebuild or a
    /// handoff would.
    Replicate(usize, usize),
    Join(usize),
    FinishRebuild(usize),
    Leave(usize),
    LoseDisk(usize),
    /// A non-primary node deletes its copy of the item once all primaries have the same state.
    DropMisplacedRow(usize),
    /// All primaries purge the tombstone.
    CollectTombstone,
    StartComparison(usize, usize),
    RespondToComparison,
    RecordSyncPoint,
    Read(usize),
    AdvanceTime,
}

#[derive(Clone, Debug)]
struct ChangeFeedModel {
    /// The writes to perform: `true` for a delete, `false` for a put.
    writes: &'static [bool],
    max_membership_changes: u32,
    max_comparisons: u32,
    max_time_steps: u64,
    planted_bug: FeedBug,
}

impl ChangeFeedModel {
    /// Returns the item's state after the given number of sequential writes.
    fn item_after_writes(&self, writes_done: usize) -> SiblingSet {
        let mut set = SiblingSet::new();
        for (index, is_delete) in self.writes[..writes_done].iter().enumerate() {
            let dot = Dot {
                actor: Actor { node: NodeId(9), epoch: Epoch(1) },
                counter: index as u64 + 1,
            };
            let value = (!is_delete).then(|| Bytes::from_static(b"value"));
            let version = Version::new(value, "".into(), START_US + index as u64);
            let causal_context: Context = set.context().clone();
            set.sync(&SiblingSet::delta(&causal_context, dot, version));
        }
        set
    }

    fn has_bug(&self, bug: FeedBug) -> bool {
        self.planted_bug == bug
    }

    /// Polls the change feed on `node` and returns the new reader state, or `None` if the cursor is
    /// too old.
    fn poll_feed(
        &self,
        state: &FeedModelState,
        reader: &ReaderState,
        node: usize,
    ) -> Option<ReaderState> {
        let now = CatchUpPoint { at_us: state.now_us, layout_version: state.layout_version };
        let last_poll_point =
            CatchUpPoint { at_us: reader.last_poll.0, layout_version: reader.last_poll.1 };
        let is_cursor_recent = match last_poll_point.is_within_retention(now, CHANGE_RETENTION_MS) {
            None if self.has_bug(FeedBug::LayoutChangeIgnored) => false,
            is_cursor_recent => is_cursor_recent?,
        };
        let query = ChangeLogRead {
            table: TABLE,
            partitions: [PARTITION].into_iter().collect(),
            start: ChangeLogStart::After(ChangeLogPosition {
                log_id: reader.log_id,
                last_read_sequences: vec![reader.sequence],
            }),
            subscribed_at_us: START_US,
            is_within_retention: is_cursor_recent || self.has_bug(FeedBug::IncompleteLogTrusted),
            limit: 10,
        };
        let page = read_changes(&state.nodes[node].store(), query)?;
        let mut reader = reader.clone();
        for row in page.rows {
            reader.mirrored_state = (!row.set.is_absent()).then_some(row.state);
        }
        reader.node = node;
        (reader.log_id, reader.sequence) =
            (page.position.log_id, page.position.sequence_for(PARTITION));
        reader.last_poll = (now.at_us, now.layout_version);
        Some(reader)
    }

    /// Returns true if all primaries, and all other nodes that have the item, hold the same state.
    fn replicas_in_sync(&self, state: &FeedModelState) -> bool {
        let primaries = state.primaries();
        let mut primaries = primaries.map(|node| state.nodes[node].store_contents.state_hash());
        let first_state_hash = primaries.next();
        primaries.all(|state| Some(state) == first_state_hash) && {
            let mut nodes = state.nodes.iter();
            nodes.all(|node| {
                node.store_contents.sibling_set.is_none()
                    || Some(node.store_contents.state_hash()) == first_state_hash
            })
        }
    }

    /// Returns true if the conditions for tombstone GC are met.
    fn may_collect_tombstone(&self, state: &FeedModelState) -> bool {
        let min_age_us = if self.has_bug(FeedBug::GcIgnoresRetention) {
            0
        } else {
            (CHANGE_RETENTION_MS + TOMBSTONE_EXTRA_RETENTION_MS) * 1_000
        };
        let has_misplaced_row = |node: &FeedModelNode| {
            node.role != ReplicaRole::Primary && node.store_contents.sibling_set.is_some()
        };
        let is_rebuilding = |node: &FeedModelNode| {
            matches!(node.role, ReplicaRole::Joining | ReplicaRole::Rebuilding)
        };
        let mut primaries = state.primaries();
        primaries.all(|node| {
            let set = state.nodes[node].store_contents.sibling_set.as_ref();
            set.is_some_and(SiblingSet::is_absent)
        }) && self.replicas_in_sync(state)
            && !state.nodes.iter().any(|node| has_misplaced_row(node) || is_rebuilding(node))
            && state.now_us >= state.last_write_us + min_age_us
    }
}

impl FeedModelState {
    fn primaries(&self) -> impl Iterator<Item = usize> + '_ {
        let nodes = self.nodes.iter().enumerate();
        let primaries = nodes.filter(|(_, node)| node.role == ReplicaRole::Primary);
        primaries.map(|(node, _)| node)
    }

    /// Returns true if the other primaries together have every write, so that losing `node` loses
    /// no data.
    fn is_redundant(&self, node: usize) -> bool {
        let merged_state_of = |nodes: &mut dyn Iterator<Item = usize>| {
            let mut merged_set = SiblingSet::new();
            for set in nodes.filter_map(|node| self.nodes[node].store_contents.sibling_set.as_ref())
            {
                merged_set.sync(set);
            }
            merged_set
        };
        let mut other_primaries = self.primaries().filter(|primary| *primary != node).peekable();
        other_primaries.peek().is_some()
            && merged_state_of(&mut other_primaries) == merged_state_of(&mut (0..NODES))
    }
}

impl stateright::Model for ChangeFeedModel {
    type State = FeedModelState;
    type Action = FeedAction;

    fn init_states(&self) -> Vec<FeedModelState> {
        let role = |node| {
            if node < 2 { ReplicaRole::Primary } else { ReplicaRole::NonReplica }
        };
        let nodes = (0..NODES).map(|node| FeedModelNode::new(node, 0, START_US, role(node)));
        let nodes: Vec<FeedModelNode> = nodes.collect();
        let (log_id, sequence) = nodes[0].store_contents.log_position();
        vec![FeedModelState {
            nodes,
            anti_entropy_round: None,
            reader: Some(ReaderState {
                node: 0,
                log_id,
                sequence,
                last_poll: (START_US, 1),
                mirrored_state: None,
            }),
            writes_done: 0,
            last_write_us: 0,
            now_us: START_US,
            layout_version: 1,
            membership_changes_left: self.max_membership_changes,
            comparisons_left: self.max_comparisons,
        }]
    }

    fn actions(&self, state: &FeedModelState, actions: &mut Vec<FeedAction>) {
        let primaries: Vec<usize> = state.primaries().collect();
        if state.writes_done < self.writes.len() {
            actions.extend(primaries.iter().copied().map(FeedAction::Write));
        }
        for (from, source) in state.nodes.iter().enumerate() {
            let targets = state.nodes.iter().enumerate();
            for (to, target) in targets.filter(|(_, target)| target.role != ReplicaRole::NonReplica)
            {
                if source.store_contents.sibling_set.is_some()
                    && source.store_contents.state_hash() != target.store_contents.state_hash()
                {
                    actions.push(FeedAction::Replicate(from, to));
                }
            }
            let may_change_membership = state.membership_changes_left > 0;
            match source.role {
                ReplicaRole::NonReplica if may_change_membership => {
                    actions.push(FeedAction::Join(from))
                }
                ReplicaRole::Primary if may_change_membership && state.is_redundant(from) => {
                    actions.extend([FeedAction::Leave(from), FeedAction::LoseDisk(from)]);
                }
                ReplicaRole::Joining | ReplicaRole::Rebuilding => {
                    actions.push(FeedAction::FinishRebuild(from))
                }
                ReplicaRole::NonReplica | ReplicaRole::Primary => {}
            }
            if source.role == ReplicaRole::NonReplica && source.store_contents.sibling_set.is_some()
            {
                actions.push(FeedAction::DropMisplacedRow(from));
            }
        }
        if self.may_collect_tombstone(state) {
            actions.push(FeedAction::CollectTombstone);
        }
        match &state.anti_entropy_round {
            Some(comparison) if comparison.responder_position.is_none() => {
                actions.push(FeedAction::RespondToComparison)
            }
            Some(_) => actions.push(FeedAction::RecordSyncPoint),
            None if state.comparisons_left > 0 => {
                for from in &primaries {
                    let other_primaries = primaries.iter().filter(|to| *to != from);
                    actions
                        .extend(other_primaries.map(|to| FeedAction::StartComparison(*from, *to)));
                }
            }
            None => {}
        }
        if state.reader.is_some() {
            actions.extend(primaries.iter().copied().map(FeedAction::Read));
        }
        let is_quiescent = state.anti_entropy_round.is_none() && self.replicas_in_sync(state);
        if state.now_us < START_US + self.max_time_steps * TIME_STEP_US && is_quiescent {
            actions.push(FeedAction::AdvanceTime);
        }
    }

    fn next_state(
        &self,
        previous_state: &FeedModelState,
        action: FeedAction,
    ) -> Option<FeedModelState> {
        let mut state = previous_state.clone();
        match action {
            FeedAction::Write(node) => {
                state.writes_done += 1;
                state.last_write_us = state.now_us;
                state.nodes[node].merge(self.item_after_writes(state.writes_done));
            }
            FeedAction::Replicate(from, to) => {
                let set = state.nodes[from].store_contents.sibling_set.clone()?;
                state.nodes[to].merge(set);
            }
            FeedAction::Join(node) => {
                state.membership_changes_left -= 1;
                state.nodes[node].role = ReplicaRole::Joining;
            }
            FeedAction::FinishRebuild(node) => {
                let rebuilt_contents = state.nodes[node].store_contents.clone();
                let has_same_state = |primary: usize| {
                    state.nodes[primary].store_contents.state_hash()
                        == rebuilt_contents.state_hash()
                };
                if !state.primaries().all(has_same_state) {
                    return None;
                }
                state.layout_version += u64::from(state.nodes[node].role == ReplicaRole::Joining);
                state.nodes[node].role = ReplicaRole::Primary;
            }
            FeedAction::Leave(node) => {
                state.membership_changes_left -= 1;
                state.layout_version += 1;
                state.nodes[node].role = ReplicaRole::NonReplica;
            }
            FeedAction::LoseDisk(node) => {
                state.membership_changes_left -= 1;
                let disk_losses = state.nodes[node].disk_losses + 1;
                state.nodes[node] =
                    FeedModelNode::new(node, disk_losses, state.now_us, ReplicaRole::Rebuilding);
                state.anti_entropy_round.take_if(|comparison| comparison.initiator == node);
            }
            FeedAction::DropMisplacedRow(node) => {
                let local_state = state.nodes[node].store_contents.state_hash();
                if !state
                    .primaries()
                    .all(|primary| state.nodes[primary].store_contents.state_hash() == local_state)
                {
                    return None;
                }
                state.nodes[node].purge_row();
            }
            FeedAction::CollectTombstone => {
                let primaries: Vec<usize> = state.primaries().collect();
                primaries.iter().for_each(|primary| state.nodes[*primary].purge_row());
            }
            FeedAction::StartComparison(from, responder) => {
                let initiator = &state.nodes[from].store_contents;
                state.comparisons_left -= 1;
                state.anti_entropy_round = Some(AntiEntropyRound {
                    initiator: from,
                    responder,
                    initiator_hash: initiator.state_hash(),
                    initiator_position: initiator.log_position(),
                    responder_position: None,
                });
            }
            FeedAction::RespondToComparison => {
                let comparison = state.anti_entropy_round.as_mut()?;
                let node = &mut state.nodes[comparison.responder];
                if node.store_contents.state_hash() == comparison.initiator_hash
                    && node.role == ReplicaRole::Primary
                {
                    let local_position = node.store_contents.log_position();
                    comparison.responder_position = Some(local_position);
                    record_sync_point(node, local_position, comparison.initiator_position);
                } else {
                    state.anti_entropy_round = None;
                }
            }
            FeedAction::RecordSyncPoint => {
                let comparison = state.anti_entropy_round.take()?;
                let node = &mut state.nodes[comparison.initiator];
                let local_position = if self.has_bug(FeedBug::SyncPointRecordedLate) {
                    node.store_contents.log_position()
                } else {
                    comparison.initiator_position
                };
                record_sync_point(node, local_position, comparison.responder_position?);
            }
            FeedAction::Read(node) => {
                state.reader =
                    self.poll_feed(previous_state, previous_state.reader.as_ref()?, node);
            }
            FeedAction::AdvanceTime => {
                state.now_us += TIME_STEP_US;
                let now_us = state.now_us;
                for node in &mut state.nodes {
                    node.modify_store(|store| apply_retention(store, now_us));
                }
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(
                READER_SEES_CURRENT_STATE,
                |model: &ChangeFeedModel, state: &FeedModelState| {
                    let Some(reader) =
                        state.reader.as_ref().filter(|_| model.replicas_in_sync(state))
                    else {
                        return true;
                    };
                    state.primaries().all(|primary| {
                        let set = state.nodes[primary].store_contents.sibling_set.as_ref();
                        let expected = set.filter(|set| !set.is_absent()).map(SiblingSet::hash);
                        let read = model.poll_feed(state, reader, primary);
                        read.is_none_or(|reader| reader.mirrored_state == expected)
                    })
                },
            ),
            Property::always(
                RECENT_CURSOR_IS_VALID,
                |model: &ChangeFeedModel, state: &FeedModelState| {
                    let Some(reader) = &state.reader else {
                        return true;
                    };
                    let node = &state.nodes[reader.node];
                    let has_same_log = node.role == ReplicaRole::Primary
                        && node.store_contents.log.log_id == reader.log_id;
                    let idle_us = state.now_us - reader.last_poll.0;
                    !has_same_log
                        || idle_us > CHANGE_RETENTION_MS * 1_000
                        || model.poll_feed(state, reader, reader.node).is_some()
                },
            ),
            Property::sometimes(
                READER_FAILS_OVER,
                |model: &ChangeFeedModel, state: &FeedModelState| {
                    let reader = state.reader.as_ref();
                    reader.is_some_and(|reader| {
                        let others = state.primaries().filter(|primary| *primary != reader.node);
                        let mut read =
                            others.filter_map(|primary| model.poll_feed(state, reader, primary));
                        state.writes_done == model.writes.len()
                            && read.any(|read| read.mirrored_state.is_some())
                    })
                },
            ),
        ]
    }
}

const READER_SEES_CURRENT_STATE: &str = "a reader that resumes sees the item's current state";
const RECENT_CURSOR_IS_VALID: &str = "a cursor is valid within the retention period";
const READER_FAILS_OVER: &str = "a reader resumes on another primary";

/// Model configuration that checks tombstone GC combined with one membership change.
const DELETION_MODEL: ChangeFeedModel = ChangeFeedModel {
    writes: &[false, true],
    max_membership_changes: 1,
    max_comparisons: 1,
    max_time_steps: 2,
    planted_bug: FeedBug::NoBug,
};

/// Model configuration with two membership changes, so that a change feed reader must resume on a
/// node whose items were all copied from other nodes.
const MEMBERSHIP_MODEL: ChangeFeedModel =
    ChangeFeedModel { max_membership_changes: 2, max_comparisons: 0, ..DELETION_MODEL };

/// Model configuration that checks writes interleaved with anti-entropy comparisons.
const ANTI_ENTROPY_MODEL: ChangeFeedModel = ChangeFeedModel {
    writes: &[false, true, false],
    max_membership_changes: 0,
    max_comparisons: 2,
    max_time_steps: 0,
    planted_bug: FeedBug::NoBug,
};

fn explore_model(model: ChangeFeedModel) -> impl Checker<ChangeFeedModel> {
    let checker = model.checker();
    let checker = checker.finish_when(HasDiscoveries::AnyFailures);
    checker.spawn_bfs().join()
}

fn assert_models_pass(models: &[ChangeFeedModel]) {
    for model in models {
        let checker = explore_model(model.clone());
        println!(
            "{} states, at most {} steps from the beginning",
            checker.unique_state_count(),
            checker.max_depth() - 1
        );
        for (name, path) in checker.discoveries() {
            assert_eq!(name, READER_FAILS_OVER, "{:#?}", path.into_actions());
        }
        assert!(checker.is_done() && checker.discovery(READER_FAILS_OVER).is_some());
    }
}

#[test]
#[ignore = "long tier"]
fn change_feed_resumes_across_layout_change() {
    assert_models_pass(&[DELETION_MODEL, ANTI_ENTROPY_MODEL]);
}

#[test]
#[ignore = "long tier: takes minutes"]
fn change_feed_resumes_across_several_layout_changes_at_length() {
    let longer_model = ChangeFeedModel { max_time_steps: 3, ..MEMBERSHIP_MODEL };
    assert_models_pass(&[MEMBERSHIP_MODEL, longer_model]);
}

#[test]
#[ignore = "planted bug"]
fn model_checker_detects_planted_change_feed_bugs() {
    let bug = [
        (DELETION_MODEL, FeedBug::GcIgnoresRetention),
        (MEMBERSHIP_MODEL, FeedBug::IncompleteLogTrusted),
        (MEMBERSHIP_MODEL, FeedBug::LayoutChangeIgnored),
        (ANTI_ENTROPY_MODEL, FeedBug::SyncPointRecordedLate),
    ];
    for (model, planted_bug) in bug {
        let checker = explore_model(ChangeFeedModel { planted_bug, ..model });
        let counterexample = checker.discovery(READER_SEES_CURRENT_STATE);
        let path = counterexample.unwrap_or_else(|| panic!("{planted_bug:?} was not detected"));
        let action_count = path.into_actions().len();
        println!("{planted_bug:?}: after {action_count} actions");
        let bug_free_checker = model.checker().target_max_depth(depth_covering(action_count));
        let counterexample =
            bug_free_checker.spawn_bfs().join().discovery(READER_SEES_CURRENT_STATE);
        assert!(counterexample.is_none(), "the model fails without {planted_bug:?} too");
    }
}
