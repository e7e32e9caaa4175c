//! Applies mutations to one replica's row of an item.
//!
//! Stores call [`apply`] inside the transaction that writes the row, so a dot is minted and stored
//! atomically, and no two writes mint from the same state.
//!
//! Invariants: a dot never identifies two writes, even after data loss. An item's write timestamps
//! never decrease. A rejected mutation leaves the row unchanged.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::context::Context;
use super::dot::{Actor, Dot, Epoch};
use super::expiry::{Expiry, NEVER_US};
use super::id::NodeId;
use super::once::{Once, Recall};
use super::sabotage::{Variant, broken};
use super::siblings::{SiblingSet, StateHash, Version};

/// A node's stored record of an item: the replicated sibling set, and the last dot minted locally,
/// which is not replicated.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Row {
    pub minted: Option<Minted>,
    pub set: SiblingSet,
}

/// The last dot that this node minted for an item. Stored outside the context, because truncation
/// can drop the node's own entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Minted {
    epoch: [u8; 8],
    counter: u64,
    /// The store's incarnation when the dot was minted.
    incarnation: u64,
}

/// The inputs for minting a dot: node id, store incarnation, current time and a random epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Minting {
    pub node: NodeId,
    pub incarnation: u64,
    /// The wall clock, in microseconds since the Unix epoch.
    pub now_us: u64,
    /// The epoch to use if continuing the row's current epoch is unsafe.
    pub fresh_epoch: Epoch,
}

/// Total sibling size above which a write that adds a sibling is rejected; fits two maximum-size
/// values. An item must fit in one peer message, whose limit is higher to allow for concurrent
/// writes by other coordinators.
pub const MAX_SET_BYTES: usize = 40 << 20;

/// A table's per-item limits on siblings and context size.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SiblingLimits {
    /// Sibling count above which a write triggers a merge before it is stored; `None` if the table
    /// has no reconciler.
    pub fold_above: Option<usize>,
    /// Sibling count above which a write is rejected.
    pub max_siblings: usize,
    /// Number of actors that a context is truncated to.
    pub max_actors: usize,
}

/// A client's write that has not been assigned a dot yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Draft {
    /// The client's causal context. The write supersedes exactly the versions that it covers.
    pub client: Context,
    /// The new value, or `None` for a delete.
    pub value: Option<Bytes>,
    pub content_type: Arc<str>,
    /// The idempotency key that deduplicates retries, if the client sent one.
    pub once: Option<Once>,
    /// Expiry time of the value, in microseconds since the Unix epoch.
    pub ends_us: Option<u64>,
    /// Current time on the [cluster clock](super::expiry::ClusterClock). If the item has expired by
    /// then, the write supersedes all its versions.
    pub now_us: u64,
    /// Simulates a field added by the next release, for upgrade tests.
    #[cfg(feature = "next-release")]
    pub next_release: Option<Arc<str>>,
}

/// A change to one row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Mutation {
    /// A client's write, which this node coordinates.
    Write { draft: Draft, minting: Minting, limits: SiblingLimits },
    /// Merges a delta or a full sibling set from a peer.
    Sync { set: SiblingSet, max_actors: usize },
    /// Replaces a corrupt row with a peer's full state. Must not carry a delta, which would be
    /// mistaken for the full state. The last minted dot is lost with the row, so the next write
    /// uses a new epoch.
    Mend { set: SiblingSet, max_actors: usize },
    /// Compare-and-swap: stores `row` if the current state hash equals `expected`.
    Replace { expected: StateHash, row: Row },
    /// Merges `planned` into the current row, keeping concurrent updates from peers. Fails if this
    /// node has minted a dot since `last_minted`, which comes from the row that the plan was based
    /// on.
    Join { minted: Option<Minted>, made: Row, max_actors: usize },
}

/// The result of applying a [`Mutation`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The write was stored, and the delta must be replicated. For a deduplicated retry, the delta
    /// is the full sibling set.
    Written(Written),
    /// Rejected: the idempotency key was already used for a different request.
    KeyReused,
    /// Not stored: the caller must merge this row's siblings first, then submit a `Replace`.
    WantsFold(Row),
    /// Rejected: the item would have this many siblings.
    TooManySiblings(usize),
    /// The peer's state was merged. `changed` is false if it had nothing new.
    Synced { changed: bool },
    /// The `Replace` or `Join` succeeded.
    Replaced,
    /// Not stored: the item was modified concurrently. Holds the current row.
    Conflict(Row),
}

/// The dot of a stored write, and the delta that replicates it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Written {
    pub dot: Dot,
    pub delta: SiblingSet,
}

/// Mints the dot and timestamp for an item's next write.
///
/// Starts a new epoch if this node has never written the row, if the store's incarnation has
/// changed, or if a context has a higher counter for this node than the one it last minted. Reusing
/// a dot would silently lose a write (Riak issue kv679).
fn mint(row: &mut Row, client: &Context, minting: &Minting) -> (Dot, u64) {
    let remembered = row.minted.filter(|minted| {
        let actor = Actor { node: minting.node, epoch: Epoch(u64::from_be_bytes(minted.epoch)) };
        let shown = row.set.context().highest(actor).max(client.highest(actor));
        broken(Variant::EpochReused)
            || (minted.incarnation == minting.incarnation && shown <= minted.counter)
    });
    let (epoch, counter) = match remembered {
        Some(minted) => (Epoch(u64::from_be_bytes(minted.epoch)), minted.counter + 1),
        None if broken(Variant::EpochReused) => (Epoch(1), 1),
        None => (minting.fresh_epoch, 1),
    };
    let dot = Dot { actor: Actor { node: minting.node, epoch }, counter };
    row.minted =
        Some(Minted { epoch: epoch.0.to_be_bytes(), counter, incarnation: minting.incarnation });
    if broken(Variant::WallClockRules) {
        return (dot, minting.now_us);
    }
    let newest_us = row.set.newest_us().max(client.newest_us());
    (dot, minting.now_us.max(newest_us.saturating_add(1)))
}

/// Applies a client's write to the row without checking limits.
///
/// Returns the new row, with the write's dot and the delta to replicate.
pub fn plan_write(mut row: Row, draft: &Draft, minting: &Minting) -> (Row, Written) {
    let (dot, written_at_us) = mint(&mut row, &draft.client, minting);
    let mut client = Cow::Borrowed(&draft.client);
    let mut since_us = row.set.since_us();
    if row.set.has_ended(draft.now_us) {
        for (dot, version) in row.set.siblings() {
            client.to_mut().add(dot, version.written_at_us);
        }
        since_us = draft.now_us;
    } else if row.set.is_absent() && draft.ends_us.is_some() {
        since_us = draft.now_us;
    }
    let once = draft.once.filter(|_| !broken(Variant::KeysForgotten));
    let version = Version {
        stands_for: once.map(Once::dot),
        expires: (draft.ends_us.is_some() || since_us > 0).then(|| Expiry {
            at_us: draft.ends_us.unwrap_or(NEVER_US).max(since_us + 1),
            since_us,
        }),
        #[cfg(feature = "next-release")]
        next_release: draft.next_release.clone(),
        ..Version::new(draft.value.clone(), draft.content_type.clone(), written_at_us)
    };
    let delta = if broken(Variant::DeltaCarriesRow) {
        let mut seen = row.set.context().clone();
        seen.join(&draft.client);
        SiblingSet::delta(&seen, dot, version.clone())
    } else {
        SiblingSet::delta(&client, dot, version.clone())
    };
    row.set.put(&client, dot, version);
    (row, Written { dot, delta })
}

/// Replaces all siblings with their merged `value`. Returns the new row and the new version's dot.
///
/// The version inherits the timestamp and effective dot of its newest input, with ties broken by
/// dot. Taking them from different inputs would describe a write that never existed, and make
/// last-write-wins non-associative.
pub fn plan_fold(
    mut row: Row,
    (value, content_type): (Option<Bytes>, Arc<str>),
    expires: Option<Expiry>,
    minting: &Minting,
    max_actors: usize,
) -> (Row, Dot) {
    let newest = row
        .set
        .siblings()
        .map(|(dot, version)| (version.written_at_us, version.folds_as(dot)))
        .max();
    let (dot, _) = mint(&mut row, &Context::new(), minting);
    let written_at_us = newest.map_or(minting.now_us, |(written_at_us, _)| written_at_us);
    let version = Version {
        stands_for: newest.map(|(_, dot)| dot),
        expires: expires.filter(|_| value.is_some()),
        ..Version::new(value, content_type, written_at_us)
    };
    row.set.supersede_all(dot, version);
    row.set.truncate(max_actors);
    (row, dot)
}

/// Mints the dot and timestamp for an operation. Also returns the updated row, to pass to
/// [`plan_operation`].
pub fn plan_event(mut row: Row, minting: &Minting) -> (Row, Dot, u64) {
    let (dot, written_at_us) = mint(&mut row, &Context::new(), minting);
    (row, dot, written_at_us)
}

/// Replaces all siblings with the state that an operation produced. Unlike a merge, this is a new
/// write with its own timestamp, dot and optional idempotency key.
pub fn plan_operation(
    mut row: Row,
    event: (Dot, u64),
    (state, content_type): (Bytes, Arc<str>),
    expires: Option<Expiry>,
    once: Option<Once>,
    max_actors: usize,
) -> Row {
    let (dot, written_at_us) = event;
    if let Some(once) = once {
        row.set.remember(once, written_at_us);
    }
    let version = Version {
        stands_for: once.map(|_| dot),
        expires,
        ..Version::new(Some(state), content_type, written_at_us)
    };
    row.set.supersede_all(dot, version);
    row.set.truncate(max_actors);
    row
}

/// Applies [`plan_operation`] for a module that deduplicates operations itself, and tags the
/// version with the idempotency key's marker dot.
pub fn plan_named_operation(
    mut row: Row,
    event: (Dot, u64),
    state: (Bytes, Arc<str>),
    expires: Option<Expiry>,
    once: Once,
    max_actors: usize,
) -> Row {
    row.set.remember(once, event.1);
    let mut row = plan_operation(row, event, state, expires, None, max_actors);
    row.set.mark(event.0, once);
    row
}

/// Merges `planned` into the current row. Reports a conflict if the planned dot may already be in
/// use.
fn join(row: Row, minted: Option<Minted>, made: &Row, max_actors: usize) -> (Option<Row>, Outcome) {
    // The planned dot may have been used by another local write, or by a lost local write that a
    // peer sent back.
    let taken = |(dot, _)| row.set.context().covers(dot);
    if row.minted != minted || made.set.siblings().any(taken) {
        return (None, Outcome::Conflict(row));
    }
    let mut after = row;
    after.set.sync(&made.set);
    after.set.truncate(max_actors);
    after.minted = made.minted;
    (Some(after), Outcome::Replaced)
}

/// Applies a mutation. Returns the row to store (`None` if unchanged) and the outcome.
pub fn apply(row: Option<Row>, mutation: Mutation) -> (Option<Row>, Outcome) {
    let row = row.unwrap_or_default();
    match mutation {
        Mutation::Write { draft, minting, limits } => {
            match draft.once.map(|once| (once, once.recall(row.set.context()))) {
                None | Some((_, Recall::New)) => {}
                Some((_, Recall::Reused)) => return (None, Outcome::KeyReused),
                Some((once, Recall::Done)) => {
                    let key = once.dot();
                    let dot = row.set.written_as(key).unwrap_or(key);
                    let delta = row.set;
                    return (None, Outcome::Written(Written { dot, delta }));
                }
            }
            let before = row.clone();
            let (mut after, written) = plan_write(row, &draft, &minting);
            let siblings = after.set.len();
            if siblings > 1 && limits.fold_above.is_some_and(|most| siblings > most) {
                return (None, Outcome::WantsFold(before));
            }
            // Always accept a write that does not add siblings, so that clients can resolve an item
            // that is over the limit.
            let is_large = || siblings > 1 && after.set.room_bytes() > MAX_SET_BYTES;
            if siblings > before.set.len() && (siblings > limits.max_siblings || is_large()) {
                return (None, Outcome::TooManySiblings(siblings));
            }
            if !broken(Variant::TruncatedOnOnePath) {
                after.set.truncate(limits.max_actors);
            }
            (Some(after), Outcome::Written(written))
        }
        Mutation::Sync { set, max_actors } | Mutation::Mend { set, max_actors } => {
            let mut after = row.clone();
            after.set.sync(&set);
            after.set.truncate(max_actors);
            let changed = after != row;
            (changed.then_some(after), Outcome::Synced { changed })
        }
        Mutation::Replace { expected, row: after } => {
            if row.set.hash() == expected || broken(Variant::SwapWithoutCompare) {
                (Some(after), Outcome::Replaced)
            } else {
                (None, Outcome::Conflict(row))
            }
        }
        Mutation::Join { minted, made, max_actors } => join(row, minted, &made, max_actors),
    }
}
