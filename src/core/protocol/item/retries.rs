//! Keeps retried operations exact on items that take thousands of operations per second.
//!
//! A coordinator can store an operation and then crash or pause before replicating it. The retry is
//! applied elsewhere, and the module cancels the duplicate when the two states meet, but only if
//! both still record the operation's id. A module records a fixed number of ids per actor, which a
//! hot item uses up long before the first coordinator returns.
//!
//! A coordinator's quorum read therefore *claims* its idempotency keys on the replicas, until the
//! write arrives. A key that two coordinators have claimed is *contested*. Its operation is applied
//! under the node's *retry actor* for the item, whose ids only other contested operations evict.
//!
//! Limits: claims are kept in memory. If every replica that has one restarts before the retry, only
//! the ids of the regular actor protect the operation.

use std::collections::BTreeMap;

use kinfold_causality::context::Context;
use kinfold_causality::id::{ItemKey, NodeId};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::replica::LastMintedDot;

use super::idempotency_lookup::OutageTracker;

/// The first format version whose reads can look up several idempotency keys, and claim them.
pub(super) const GROUP_READ_MIN_VERSION: u32 = 8;
/// Maximum number of claims, which take about 6 MB. Only those of failed and rejected operations
/// accumulate, and the oldest is dropped first.
const MAX_CLAIMS: usize = 65_536;
/// Maximum number of items whose retry actor is remembered: all that one crash can have in flight.
/// Forgetting one only adds an actor to the item at its next contested operation.
const MAX_RETRY_ACTORS: usize = super::MAX_IN_FLIGHT_REQUESTS;

/// What groups need to detect retries, besides the items.
#[derive(Default)]
pub(super) struct RetryState {
    pub key_claims: KeyClaims,
    pub actors: RetryActors,
    pub outages: OutageTracker,
}

struct Claim {
    /// The coordinator that claimed the key, or `None` if several did.
    sole_claimant: Option<NodeId>,
    sequence: u64,
}

/// The idempotency keys of operations that a coordinator has started but not replicated here.
#[derive(Default)]
pub(crate) struct KeyClaims {
    by_key_hash: BTreeMap<u64, Claim>,
    key_hash_by_sequence: BTreeMap<u64, u64>,
    last_sequence: u64,
}

impl KeyClaims {
    /// Records that `node` is about to apply these keys. Returns the hashes of the contested ones.
    pub fn claim(&mut self, node: NodeId, keys: &[IdempotencyRecord]) -> Vec<u64> {
        let mut contested = Vec::new();
        for key_hash in keys.iter().map(|key| key.key_hash()) {
            let claim = self.by_key_hash.entry(key_hash).or_insert_with(|| {
                self.last_sequence += 1;
                self.key_hash_by_sequence.insert(self.last_sequence, key_hash);
                Claim { sole_claimant: Some(node), sequence: self.last_sequence }
            });
            if claim.sole_claimant != Some(node) {
                claim.sole_claimant = None;
                contested.push(key_hash);
            }
        }
        while self.by_key_hash.len() > MAX_CLAIMS
            && let Some((_, oldest)) = self.key_hash_by_sequence.pop_first()
        {
            self.by_key_hash.remove(&oldest);
        }
        contested
    }

    /// Drops the claims of the keys in a write's context, which the store retains from now on.
    pub fn release(&mut self, context: &Context) {
        if self.by_key_hash.is_empty() {
            return;
        }
        for (key, _) in context.idempotency_keys() {
            if let Some(claim) = self.by_key_hash.remove(&key.epoch.0) {
                self.key_hash_by_sequence.remove(&claim.sequence);
            }
        }
    }
}

/// The last stored dot of this node's retry actor, for each item that has one.
#[derive(Default)]
pub(super) struct RetryActors(BTreeMap<ItemKey, LastMintedDot>);

impl RetryActors {
    /// Returns the dot from which the item's retry actor continues. Returns `None` if there is no
    /// such actor, or if the state with this context lacks its operations.
    pub fn resume(&self, key: &ItemKey, me: NodeId, context: &Context) -> Option<LastMintedDot> {
        self.0.get(key).copied().filter(|last_minted| context.covers(last_minted.dot(me)))
    }

    /// Remembers the retry actor's last dot, once the operation is stored.
    pub fn record(&mut self, key: &ItemKey, last_minted: LastMintedDot) {
        if self.0.len() >= MAX_RETRY_ACTORS && !self.0.contains_key(key) {
            self.0.pop_first();
        }
        self.0.insert(key.clone(), last_minted);
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::dot::Epoch;
    use kinfold_causality::id::TableId;
    use kinfold_causality::replica::{MintParams, Row, mint_operation_dot};

    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn key(hash: u64) -> IdempotencyRecord {
        IdempotencyRecord::from_hashes(hash, 7)
    }

    #[test]
    fn key_is_contested_from_the_second_claimant_until_its_write_arrives() {
        let mut claims = KeyClaims::default();
        assert!(claims.claim(A, &[key(1)]).is_empty());
        assert!(claims.claim(A, &[key(1)]).is_empty());
        assert_eq!(claims.claim(B, &[key(1), key(2)]), [1]);
        assert_eq!(claims.claim(A, &[key(1)]), [1]);

        let mut context = Context::new();
        context.add(key(1).dot(), 1);
        claims.release(&context);
        assert_eq!(claims.key_hash_by_sequence.len(), 1);
        assert_eq!(claims.claim(A, &[key(1), key(2)]), [2]);
    }

    #[test]
    fn oldest_claim_is_dropped_at_the_limit() {
        let mut claims = KeyClaims::default();
        let oldest = MAX_CLAIMS as u64;
        claims.claim(A, &(0..=oldest).rev().map(key).collect::<Vec<_>>());
        assert_eq!(claims.claim(B, &[key(oldest - 1), key(oldest)]), [oldest - 1]);
        assert_eq!(claims.by_key_hash.len(), MAX_CLAIMS);
    }

    #[test]
    fn retry_actors_are_bounded_and_resume_only_on_their_own_operations() {
        let params = MintParams { node: A, incarnation: 1, now_us: 1, fresh_epoch: Epoch(5) };
        let (row, dot, _) = mint_operation_dot(Row::default(), &params);
        let item = |number: usize| ItemKey::new(TableId(1), &number.to_be_bytes(), None);
        let mut actors = RetryActors::default();
        for number in (0..=MAX_RETRY_ACTORS).rev() {
            actors.record(&item(number), row.last_minted.unwrap());
        }
        assert_eq!(actors.0.len(), MAX_RETRY_ACTORS);

        let mut context = Context::new();
        assert_eq!(actors.resume(&item(0), A, &context), None);
        context.add(dot, 1);
        assert_eq!(actors.resume(&item(0), A, &context), row.last_minted);
    }
}
