//! One replica of one item: how each change alters its row.
//!
//! Every store runs [`apply`] inside the transaction that writes the row, so a dot is minted and
//! stored in one step, and no two writes mint from the same state. Promises: a dot never names two
//! writes, whatever was forgotten; the times of an item's writes never go back; a change that
//! cannot be made leaves the row as it was.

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

/// What a node stores for an item: the replicated state, and the node's own memory of its minting,
/// which it never sends.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Row {
    pub minted: Option<Minted>,
    pub set: SiblingSet,
}

/// The last dot that this node minted for an item. It is kept beside the context, because
/// truncation may forget the node's own entry there.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Minted {
    epoch: [u8; 8],
    counter: u64,
    /// The store's incarnation when the dot was minted.
    incarnation: u64,
}

/// What a node needs to mint: its id, its store's incarnation, the time and a random number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Minting {
    pub node: NodeId,
    pub incarnation: u64,
    /// The wall clock, in microseconds since the Unix epoch.
    pub now_us: u64,
    /// The epoch to use if the node cannot continue the row's own.
    pub fresh_epoch: Epoch,
}

/// How many bytes the siblings of an item may have before another one is refused: two of the
/// largest values. Nodes send each other a whole item in one message, whose limit is higher,
/// because other coordinators may write at the same moment.
pub const MAX_SET_BYTES: usize = 40 << 20;

/// How many siblings and actors a table lets an item have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SiblingLimits {
    /// A write that leaves more siblings than this is folded before it is
    /// stored; none where the table has no reconciler to fold with.
    pub fold_above: Option<usize>,
    /// A write that would leave more siblings than this is refused.
    pub max_siblings: usize,
    /// How many actors a context keeps.
    pub max_actors: usize,
}

/// A client's write, before it has a dot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Draft {
    /// What the client had seen: the write supersedes this and nothing else.
    pub client: Context,
    /// The value; none deletes the item.
    pub value: Option<Bytes>,
    pub content_type: Arc<str>,
    /// The client's key for the write: sent again, it is the same one.
    pub once: Option<Once>,
    /// When the value ends, in microseconds since the Unix epoch.
    pub ends_us: Option<u64>,
    /// The time by the [shared clock](super::expiry::SharedClock). The write replaces what has
    /// ended by then as if the client had seen it.
    pub now_us: u64,
    /// Represents a field of the next release, for tests.
    #[cfg(feature = "next-release")]
    pub next_release: Option<Arc<str>>,
}

/// A change to one row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Mutation {
    /// A client's write, which this node coordinates.
    Write { draft: Draft, minting: Minting, limits: SiblingLimits },
    /// A delta or a whole set from a peer.
    Sync { set: SiblingSet, max_actors: usize },
    /// A peer's whole state, with which a store replaces a row that it cannot read. (A delta must
    /// not do that, because it would count as the whole state.) The node's memory of its minting is
    /// lost with the row, so its next mint uses a new epoch.
    Mend { set: SiblingSet, max_actors: usize },
    /// Stores `row` if the state is still the one from which it was made.
    Replace { expected: StateHash, row: Row },
    /// Stores the changes in `made` together with what peers have sent meanwhile, if this node has
    /// minted nothing since. `minted` is the memory of minting of the row from which it was made.
    Join { minted: Option<Minted>, made: Row, max_actors: usize },
}

/// The result of a change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The write is stored; the delta is what its peers need. If the write was stored before, under
    /// its client's key, the delta is everything that this node has of it.
    Written(Written),
    /// Not stored: the client's key came with another request before.
    KeyReused,
    /// Not stored: the siblings must be folded first. Make a plan from this row, then use
    /// `Replace`.
    WantsFold(Row),
    /// Not stored: the item would have this many siblings.
    TooManySiblings(usize),
    /// The peer's state is joined; `changed` is false when it had nothing new.
    Synced { changed: bool },
    /// The row was replaced or joined.
    Replaced,
    /// Not stored: the item has changed since; this is its present row.
    Conflict(Row),
}

/// A write that was stored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Written {
    pub dot: Dot,
    pub delta: SiblingSet,
}

/// Mints the next dot of an item and its time.
///
/// The node uses a new epoch if it never minted on the row, if the store's incarnation changed
/// since, or if a client shows a counter of this node that the node does not remember (Riak's
/// kv679: if a dot is issued twice, one of the two writes vanishes).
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

/// The row after a client's write, without regard to limits.
///
/// Returns the row, the dot, and the delta that replicates the write.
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

/// The row after all its siblings were folded into `value`.
///
/// The result represents its inputs under a new dot of its own: it carries their latest time, and
/// the greatest dot among the inputs with that time. (The greatest dot of all, together with
/// another input's time, would name a version that never existed, and last-write-wins would depend
/// on the grouping.)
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

/// Mints the dot and time of an operation on this row.
///
/// Returns the row with the memory of this, for [`plan_operation`].
pub fn plan_event(mut row: Row, minting: &Minting) -> (Row, Dot, u64) {
    let (dot, written_at_us) = mint(&mut row, &Context::new(), minting);
    (row, dot, written_at_us)
}

/// The row after an operation has turned its siblings into one state. Unlike a fold this is a write
/// of its own, with its own time and dot, and perhaps a client's key.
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

/// The same for an operation that the module knows by the name of this key.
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

/// Joins a row with what was made of an earlier one, which had this memory of minting.
fn join(row: Row, minted: Option<Minted>, made: &Row, max_actors: usize) -> (Option<Row>, Outcome) {
    // Another mint of this node, or a peer that remembers one that this node forgot, may have taken
    // the planned dot.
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

/// Makes a change: returns the row to store, or none when nothing changes, and the result for the
/// caller.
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
            // A write that leaves no more siblings than it found is always accepted: in this way a
            // client repairs an item that has too many.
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
