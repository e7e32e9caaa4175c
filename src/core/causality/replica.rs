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

use crate::context::{Context, ContextLimits};
use crate::dot::{Actor, Dot, Epoch};
use crate::expiry::{Expiry, NEVER_EXPIRES_US};
use crate::id::NodeId;
use crate::idempotency::{IdempotencyRecord, IdempotencyStatus};
use crate::lifecycle::{Lifecycle, LifecycleRules};
use crate::lineage::Lineage;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::siblings::{SiblingSet, StateHash, Version};
use crate::version::VersionOrigin;

/// A node's stored record of an item: the replicated sibling set, plus the last dot (write id) that
/// this node issued for the item. That dot is not replicated.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Row {
    pub last_minted: Option<LastMintedDot>,
    pub set: SiblingSet,
}

/// The last dot (write id) that this node issued for an item. Stored outside the causal context,
/// because context truncation can drop the node's own entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LastMintedDot {
    epoch: [u8; 8],
    counter: u64,
    /// The store's incarnation number when this dot (write id) was issued. If the incarnation has
    /// changed since, the row may be stale, so the node starts a new write counter.
    incarnation: u64,
}

impl LastMintedDot {
    /// Returns the dot, given the node that issued it.
    pub fn dot(self, node: NodeId) -> Dot {
        let actor = Actor { node, epoch: Epoch(u64::from_be_bytes(self.epoch)) };
        Dot { actor, counter: self.counter }
    }
}

/// The inputs for generating a dot (write id): node id, store incarnation, current time and a
/// random actor epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MintParams {
    pub node: NodeId,
    pub incarnation: u64,
    /// The cluster's time, in microseconds since the Unix epoch.
    pub now_us: u64,
    /// A random actor epoch, used if the node cannot safely continue its write counter for this
    /// item.
    pub fresh_epoch: Epoch,
}

/// Maximum total size of an item's siblings; enough for two maximum-size values. A write that adds
/// a sibling beyond this size is rejected, so that the item still fits in one peer message even
/// after concurrent writes by other coordinators.
pub const MAX_SIBLING_SET_BYTES: usize = 40 << 20;

/// Number of writes after which a node abandons an actor whose entry was truncated from the item's
/// context. The entry has lost its lower counters, so each further write adds a dot to its cloud.
/// Abandoning it at once would add an actor per write to an item with more writers than `max_actors`.
const MAX_WRITES_AFTER_TRUNCATION: usize = 8;

/// A table's per-item limits on siblings and context size.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SiblingLimits {
    /// Sibling count above which a write triggers a merge before it is stored; `None` if the table
    /// has no reconciler.
    pub merge_threshold: Option<usize>,
    /// Sibling count above which a write is rejected.
    pub max_siblings: usize,
    /// The size that an item's causal context is truncated to.
    pub context: ContextLimits,
}

/// A client's write that has not been assigned a dot (write id) yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientWrite {
    /// The client's causal context. The write supersedes exactly the siblings that this context
    /// covers.
    pub client_context: Context,
    /// The new value, or `None` for a delete.
    pub value: Option<Bytes>,
    pub content_type: Arc<str>,
    /// The idempotency key that deduplicates retries, if the client sent one.
    pub idempotency: Option<IdempotencyRecord>,
    /// Expiry time of the value, in microseconds since the Unix epoch.
    pub expires_at_us: Option<u64>,
    /// The lineage of a put that keeps the expiry.
    pub kept: Option<Arc<Lineage>>,
    /// The rules of the table.
    pub rules: LifecycleRules,
    /// Current time on the [cluster clock](crate::cluster_clock::ClusterClock). If the item has expired by
    /// then, the write supersedes all its versions.
    pub now_us: u64,
}

impl ClientWrite {
    /// Creates a write without an idempotency key or a TTL, at cluster time 0.
    pub fn new(client_context: Context, value: Option<Bytes>, content_type: Arc<str>) -> Self {
        ClientWrite {
            client_context,
            value,
            content_type,
            idempotency: None,
            expires_at_us: None,
            kept: None,
            rules: LifecycleRules::default(),
            now_us: 0,
        }
    }
}

/// A change to one row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Mutation {
    /// A client's write, which this node coordinates.
    Write { write: ClientWrite, mint_params: MintParams, limits: SiblingLimits },
    /// Merges a delta or a full sibling set from a peer.
    Sync { set: SiblingSet, limits: ContextLimits },
    /// Like `Sync`, for a coordinator's proposal. Fails with [`MutationOutcome::KeyReused`] if the
    /// replica has one of the proposal's new keys already, from any attempt.
    Accept { set: SiblingSet, new_key_hashes: Vec<u64>, limits: ContextLimits },
    /// Replaces a corrupt row with a peer's full sibling set, which must not be a delta. The local
    /// write counter is lost with the row, so the next write starts a new actor epoch.
    Repair { set: SiblingSet, limits: ContextLimits },
    /// Compare-and-swap: stores `row` if the current state hash equals `expected`.
    Replace { expected: StateHash, row: Row },
    /// Merges the precomputed row `planned` into the current row, keeping concurrent updates from
    /// peers. Fails if this node has written the item since `planned` was computed, which is
    /// detected by comparing `last_minted`.
    Join { last_minted: Option<LastMintedDot>, planned: Row, limits: ContextLimits },
}

impl Mutation {
    /// Returns the siblings that the mutation stores, unless it is a client's write.
    pub fn incoming_set(&self) -> Option<&SiblingSet> {
        match self {
            Mutation::Write { .. } => None,
            Mutation::Sync { set, .. }
            | Mutation::Accept { set, .. }
            | Mutation::Repair { set, .. }
            | Mutation::Replace { row: Row { set, .. }, .. }
            | Mutation::Join { planned: Row { set, .. }, .. } => Some(set),
        }
    }
}

/// The result of applying a [`Mutation`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MutationOutcome {
    /// The write was stored, and the delta must be replicated. For a deduplicated retry, the delta
    /// is the full sibling set.
    Written(AppliedWrite),
    /// Rejected: the idempotency key was already used for a different request or proposal.
    KeyReused,
    /// Not stored: the caller must merge this row's siblings first, then submit a `Replace`.
    NeedsMerge(Row),
    /// The write was rejected because the item's siblings would exceed the count or size limit.
    /// Holds the resulting sibling count.
    TooManySiblings(usize),
    /// The peer's state was merged. `changed` is false if the local row stayed the same.
    Synced { changed: bool },
    /// A [`Mutation::Replace`] or [`Mutation::Join`] was stored without a conflict.
    Replaced,
    /// Not stored: the item was modified concurrently. Holds the current row.
    Conflict(Row),
}

impl MutationOutcome {
    /// Returns whether the row has the mutation now.
    pub fn is_stored(&self) -> bool {
        matches!(self, Self::Written(_) | Self::Synced { .. } | Self::Replaced)
    }
}

/// A stored write's dot (write id), and the delta to send to the other replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AppliedWrite {
    pub dot: Dot,
    pub delta: SiblingSet,
}

impl AppliedWrite {
    /// Describes the write with this key, which `set` has seen already.
    pub fn of_retry(set: SiblingSet, key: IdempotencyRecord) -> Self {
        AppliedWrite {
            dot: set.find_by_idempotency_dot(key.dot()).unwrap_or(key.dot()),
            delta: set,
        }
    }
}

/// Mints the dot and timestamp for an item's next write.
///
/// Starts a new epoch if this node has never written the row, if the store's incarnation has
/// changed, or if a context has a higher counter for this node than the one it last minted. Reusing
/// a dot would silently lose a write (Riak issue kv679). Also does so after
/// [`MAX_WRITES_AFTER_TRUNCATION`].
fn mint_dot(row: &mut Row, client_context: &Context, mint_params: &MintParams) -> (Dot, u64) {
    let resumable_dot = row.last_minted.filter(|last_minted| {
        let actor = last_minted.dot(mint_params.node).actor;
        let max_seen_counter =
            row.set.context().max_counter(actor).max(client_context.max_counter(actor));
        is_planted(PlantedBug::EpochReused)
            || (last_minted.incarnation == mint_params.incarnation
                && max_seen_counter <= last_minted.counter
                && row.set.context().cloud_len(actor) < MAX_WRITES_AFTER_TRUNCATION)
    });
    let (epoch, counter) = match resumable_dot {
        Some(last_minted) => {
            (Epoch(u64::from_be_bytes(last_minted.epoch)), last_minted.counter + 1)
        }
        None if is_planted(PlantedBug::EpochReused) => (Epoch(1), 1),
        None => (mint_params.fresh_epoch, 1),
    };
    let dot = Dot { actor: Actor { node: mint_params.node, epoch }, counter };
    row.last_minted = Some(LastMintedDot {
        epoch: epoch.0.to_be_bytes(),
        counter,
        incarnation: mint_params.incarnation,
    });
    if is_planted(PlantedBug::TimestampIgnoresCausality) {
        return (dot, mint_params.now_us);
    }
    let newest_us = row.set.newest_us().max(client_context.newest_us());
    (dot, mint_params.now_us.max(newest_us.saturating_add(1)))
}

/// Applies a client's write to the row without checking limits.
///
/// Returns the new row, with the write's dot and the delta to replicate.
pub fn plan_write(
    mut row: Row,
    write: &ClientWrite,
    mint_params: &MintParams,
) -> (Row, AppliedWrite) {
    let (dot, written_at_us) = mint_dot(&mut row, &write.client_context, mint_params);
    let mut client_context = Cow::Borrowed(&write.client_context);
    let mut created_at_us = row.set.created_at_us();
    let item = Lifecycle::new(write.rules, &row.set, write.now_us);
    let past = item.has_expired().then(|| item.past_after_expiry()).flatten();
    let lineage = write.value.as_ref().and_then(|_| {
        let expires_at_us = write.expires_at_us.unwrap_or(NEVER_EXPIRES_US);
        let changed = || item.lineage_of_put(expires_at_us, (written_at_us, &write.client_context));
        write.kept.clone().or_else(changed)
    });
    let needs_creation_time =
        write.value.is_some() && (write.expires_at_us.is_some() || created_at_us > 0);
    if item.has_expired() {
        for (dot, version) in row.set.siblings() {
            client_context.to_mut().add(dot, version.written_at_us);
        }
        created_at_us = write.now_us;
    } else if !item.exists() && needs_creation_time {
        // A tombstone that remains as a sibling may be from a clock that was ahead.
        let remaining = row.set.siblings().filter(|(dot, _)| !client_context.covers(*dot));
        let expiries = remaining.filter_map(|(_, version)| version.expires);
        created_at_us = expiries.map(|expiry| expiry.created_at_us).fold(write.now_us, u64::max);
    } else if write.expires_at_us.is_some() {
        created_at_us = item.created_at_us();
    }
    let idempotency = write.idempotency.filter(|_| !is_planted(PlantedBug::IdempotencyKeysIgnored));
    // The metadata of a tombstone shows a later write with `expires=keep` that the item had a TTL.
    let deletes_expiring_item = write.value.is_none() && row.set.expires_at_us().is_some();
    let origin = idempotency.map_or(VersionOrigin::UnkeyedWrite, VersionOrigin::KeyedWrite);
    let version = Version {
        expires: (write.expires_at_us.is_some() || created_at_us > 0 || deletes_expiring_item)
            .then(|| Expiry::new(write.expires_at_us, created_at_us)),
        lineage,
        ..Version::new(write.value.clone(), write.content_type.clone(), written_at_us)
    }
    .with_origin(dot, origin);
    let mut delta = if is_planted(PlantedBug::DeltaCarriesRow) {
        let mut row_context = row.set.context().clone();
        row_context.join(&write.client_context);
        SiblingSet::delta(&row_context, dot, version.clone())
    } else {
        SiblingSet::delta(&client_context, dot, version.clone())
    };
    delta.join_past(past.as_ref());
    row.set.join_past(past.as_ref());
    row.set.put(&client_context, dot, version);
    (row, AppliedWrite { dot, delta })
}

/// Replaces the siblings with their merged `value`, except those in `unmerged`. Returns the new row
/// and the new version's dot.
///
/// The version inherits the timestamp and effective dot of its newest input, with ties broken by
/// dot. Taking them from different inputs would describe a write that never existed, and make
/// last-write-wins non-associative.
pub fn plan_merge(
    mut row: Row,
    unmerged: &[Dot],
    (value, content_type): (Option<Bytes>, Arc<str>),
    (expires, lineage): (Option<Expiry>, Option<Arc<Lineage>>),
    mint_params: &MintParams,
    limits: ContextLimits,
) -> (Row, Dot) {
    let newest_input = row
        .set
        .siblings()
        .filter(|(dot, _)| !unmerged.contains(dot))
        .map(|(dot, version)| (version.written_at_us, version.effective_dot(dot)))
        .max();
    let (dot, _) = mint_dot(&mut row, &Context::new(), mint_params);
    let written_at_us = newest_input.map_or(mint_params.now_us, |(written_at_us, _)| written_at_us);
    let origin = newest_input.map_or(VersionOrigin::UnkeyedWrite, |(_, newest_input)| {
        VersionOrigin::Merge { newest_input }
    });
    let version = Version {
        expires: expires.filter(|_| value.is_some()),
        lineage: lineage.filter(|_| value.is_some()),
        ..Version::new(value, content_type, written_at_us)
    };
    row.set.supersede_all_except(unmerged, dot, version.with_origin(dot, origin));
    row.set.truncate(limits);
    (row, dot)
}

/// Generates the dot (write id) and timestamp for a CRDT operation. Also returns the updated row,
/// to pass to [`plan_operation`].
pub fn mint_operation_dot(mut row: Row, mint_params: &MintParams) -> (Row, Dot, u64) {
    let (dot, written_at_us) = mint_dot(&mut row, &Context::new(), mint_params);
    (row, dot, written_at_us)
}

/// An operation's idempotency key, and who detects its retries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OperationKey {
    /// The operation has no key.
    None,
    /// Replicas drop the result of a second attempt.
    CheckedByReplicas(IdempotencyRecord),
    /// The module counts the operation once when it merges the results of two attempts.
    CheckedByModule(IdempotencyRecord),
}

/// Replaces all siblings with the version that an operation produced. Unlike a merge, this is a new
/// write with its own timestamp, dot and optional idempotency key.
pub fn plan_operation(
    mut row: Row,
    (dot, version): (Dot, Version),
    key: OperationKey,
    limits: ContextLimits,
) -> Row {
    if let OperationKey::CheckedByReplicas(key) | OperationKey::CheckedByModule(key) = key {
        row.set.record_idempotency_key(key, version.written_at_us);
    }
    let origin = match key {
        OperationKey::None => VersionOrigin::UnkeyedWrite,
        OperationKey::CheckedByReplicas(_) => VersionOrigin::KeyedOperation,
        OperationKey::CheckedByModule(key) => {
            VersionOrigin::DeduplicatedOperation { key_hash: key.key_hash() }
        }
    };
    row.set.supersede_all(dot, version.with_origin(dot, origin));
    row.set.truncate(limits);
    row
}

/// Merges the precomputed `planned_row` into the current row. Reports a conflict if another write
/// may already have used the dot (write id) of `planned_row`.
fn join_planned_row(
    row: Row,
    last_minted: Option<LastMintedDot>,
    planned_row: &Row,
    limits: ContextLimits,
) -> (Option<Row>, MutationOutcome) {
    // Report a conflict if the planned write's dot may already be in use: either this node has
    // written the item since, or a peer has replicated back a write that this node had lost.
    let is_dot_used = |(dot, version): (Dot, &Version)| {
        // A peer that has accepted the planned write may have replicated it back already.
        let context = row.set.context();
        if context.max_counter(dot.actor) == dot.counter
            && context.last_write_us(dot.actor) == version.written_at_us
        {
            return false;
        }
        // Other siblings may be earlier writes that were left unmerged.
        let is_new = planned_row.set.len() == 1
            || planned_row.last_minted.is_some_and(|minted| minted.dot(dot.actor.node) == dot);
        is_new && row.set.context().covers(dot)
    };
    if row.last_minted != last_minted || planned_row.set.siblings().any(is_dot_used) {
        return (None, MutationOutcome::Conflict(row));
    }
    let mut new_row = row;
    new_row.set.sync(&planned_row.set);
    new_row.set.truncate(limits);
    new_row.last_minted = planned_row.last_minted;
    (Some(new_row), MutationOutcome::Replaced)
}

/// Applies a mutation. Returns the row to store (`None` if unchanged) and the outcome.
pub fn apply(row: Option<Row>, mutation: Mutation) -> (Option<Row>, MutationOutcome) {
    let row = row.unwrap_or_default();
    match mutation {
        Mutation::Write { write, mint_params, limits } => {
            match write
                .idempotency
                .map(|idempotency| (idempotency, idempotency.status_in(row.set.context())))
            {
                None | Some((_, IdempotencyStatus::New)) => {}
                Some((_, IdempotencyStatus::KeyReused)) => {
                    return (None, MutationOutcome::KeyReused);
                }
                Some((idempotency, IdempotencyStatus::AlreadyApplied)) => {
                    let retry = AppliedWrite::of_retry(row.set, idempotency);
                    return (None, MutationOutcome::Written(retry));
                }
            }
            let old_row = row.clone();
            let (mut new_row, applied_write) = plan_write(row, &write, &mint_params);
            let sibling_count = new_row.set.len();
            if sibling_count > 1
                && limits.merge_threshold.is_some_and(|threshold| sibling_count > threshold)
            {
                return (None, MutationOutcome::NeedsMerge(old_row));
            }
            // Always accept a write that does not add siblings, so that clients can resolve an item
            // that is over the limit.
            let is_too_large =
                || sibling_count > 1 && new_row.set.max_encoded_bytes() > MAX_SIBLING_SET_BYTES;
            if sibling_count > old_row.set.len()
                && (sibling_count > limits.max_siblings || is_too_large())
            {
                return (None, MutationOutcome::TooManySiblings(sibling_count));
            }
            if !is_planted(PlantedBug::WriteSkipsTruncation) {
                new_row.set.truncate(limits.context);
            }
            (Some(new_row), MutationOutcome::Written(applied_write))
        }
        Mutation::Accept { new_key_hashes, .. }
            if (row.set.context().idempotency_keys())
                .any(|(key_hash, _)| new_key_hashes.contains(&key_hash))
                && !is_planted(PlantedBug::ProposalIgnoresStoredKeys) =>
        {
            (None, MutationOutcome::KeyReused)
        }
        Mutation::Sync { set, limits }
        | Mutation::Accept { set, limits, .. }
        | Mutation::Repair { set, limits } => {
            let mut new_row = row.clone();
            new_row.set.sync(&set);
            new_row.set.truncate(limits);
            let changed = new_row != row;
            (changed.then_some(new_row), MutationOutcome::Synced { changed })
        }
        Mutation::Replace { expected, row: new_row } => {
            if row.set.hash() == expected || is_planted(PlantedBug::SwapWithoutCompare) {
                (Some(new_row), MutationOutcome::Replaced)
            } else {
                (None, MutationOutcome::Conflict(row))
            }
        }
        Mutation::Join { last_minted, planned, limits } => {
            join_planned_row(row, last_minted, &planned, limits)
        }
    }
}
