//! A replica's record of the [attempt](super::attempt) that may store an idempotency key.
//!
//! Guarantees: a claim is not taken over while its write is being stored, or within [`lease_ms`].
//!
//! Limits: claims are kept in memory. A node that has restarted therefore contests every key for
//! [`RESTART_DOUBT_MS`].

use std::collections::BTreeMap;

use kinfold_causality::context::Context;
use kinfold_causality::id::{NodeId, Partition, TableId};
use kinfold_causality::idempotency::IdempotencyRecord;

use super::envelope::WRITE_HEDGE_MS;
use crate::cluster::ClusterView;
use crate::message::MessageId;
use crate::planted_bugs::{PlantedBug, is_planted};

/// Maximum number of claims, which take about 8 MB. Only those of failed, rejected and taken-over
/// operations accumulate, and the oldest is dropped first.
const MAX_CLAIMS: usize = 65_536;

/// A process counts its ids from a random value, so ids that are further apart are those of two processes.
const MAX_ID_DISTANCE: u64 = 1 << 32;

/// How long clients retry. Repair delivers an earlier attempt to the other replicas soon afterwards.
const RESTART_DOUBT_MS: u64 = 30_000;

/// Returns how long a healthy coordinator takes from its claim to its write.
pub(crate) fn lease_ms(cluster: &ClusterView, table: TableId, partition: Partition) -> u64 {
    let n = cluster.table(table).map_or(0, |table| table.replicas.read());
    WRITE_HEDGE_MS + cluster.latency_allowance_ms(partition, n as usize)
}

/// A coordinator's request for keys.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Claimant {
    pub node: NodeId,
    /// The id of the request. The node's proposals with lower ids belong to earlier attempts.
    pub id: MessageId,
    pub at_ms: u64,
}

impl Claimant {
    /// Returns whether this request is `other`, or a later one of the same process.
    fn follows(self, other: Claimant) -> bool {
        self.node == other.node && self.id.0.wrapping_sub(other.id.0) < MAX_ID_DISTANCE
    }
}

/// What a replica reports about other attempts at the keys of a read or a takeover.
#[derive(Clone, Default, Debug)]
pub(crate) struct ClaimReport {
    /// The hashes of the keys that another attempt may have claimed.
    pub contested: Vec<u64>,
    /// Whether the replica has proposed one of the keys, which any other replica may have stored.
    pub is_in_doubt: bool,
}

impl ClaimReport {
    /// Returns a report of contested keys, without doubt.
    pub fn contesting(contested: Vec<u64>) -> Self {
        ClaimReport { contested, is_in_doubt: false }
    }
}

/// The state of a key on one replica.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Claim {
    /// The holder is the only attempt that this replica has seen.
    First,
    /// The holder has replaced another attempt. The claim outlasts the holder's write, to reject the
    /// late proposal of that attempt.
    TakenOver,
    /// The store is committing a write with the key.
    Storing { was_first: bool },
    /// This node has proposed the key, and does not know which replicas have accepted. The claim outlasts
    /// a takeover, which must then reach every replica.
    InDoubt,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Entry {
    claim: Claim,
    holder: Claimant,
    sequence: u64,
}

impl Entry {
    fn is_leased(&self, now_ms: u64, lease_ms: u64) -> bool {
        now_ms < self.holder.at_ms + lease_ms
    }
}

/// The idempotency keys of writes that a coordinator has started, but not stored here.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) struct KeyClaims {
    by_key_hash: BTreeMap<u64, Entry>,
    key_hash_by_sequence: BTreeMap<u64, u64>,
    last_sequence: u64,
    /// Until when a key may have had a claim in this node's previous process.
    doubts_until_ms: u64,
}

impl KeyClaims {
    /// Records that the node has lost its claims.
    pub fn on_restart(&mut self, now_ms: u64) {
        if !is_planted(PlantedBug::LostClaimsIgnored) {
            self.doubts_until_ms = now_ms + RESTART_DOUBT_MS;
        }
    }

    /// Claims the keys that have no claim. Returns the hashes of those that another attempt may have.
    pub fn claim(&mut self, new: Claimant, keys: &[IdempotencyRecord], lease_ms: u64) -> Vec<u64> {
        let has_restarted = new.at_ms < self.doubts_until_ms;
        let is_contested = |key_hash: &u64| {
            let entry = self.get_or_insert(*key_hash, new);
            let is_only_attempt = entry.claim == Claim::First
                && new.follows(entry.holder)
                && entry.is_leased(new.at_ms, lease_ms);
            if is_only_attempt && !is_planted(PlantedBug::OverlappingAttemptProposes) {
                entry.holder.id = new.id;
            }
            has_restarted || !is_only_attempt
        };
        keys.iter().map(|key| key.key_hash()).filter(is_contested).collect()
    }

    /// Replaces the claims on these keys. Returns the hashes of those that remain contested.
    pub fn take_over(
        &mut self,
        new: Claimant,
        keys: &[IdempotencyRecord],
        lease_ms: u64,
    ) -> Vec<u64> {
        let is_contested = |key_hash: &u64| {
            let entry = self.get_or_insert(*key_hash, new);
            let is_own = entry.holder.node == new.node;
            // The other replicas may have responded to this takeover before the displaced attempt's
            // proposal or takeover reached them, so it must ask them again.
            let must_repeat = !is_own
                && entry.claim != Claim::First
                && !is_planted(PlantedBug::TakeoverDisplacedSilently);
            entry.claim = match entry.claim {
                Claim::Storing { .. } if !is_planted(PlantedBug::StoringClaimTakenOver) => {
                    return true;
                }
                _ if !is_own && entry.is_leased(new.at_ms, lease_ms) => return true,
                _ if !new.follows(entry.holder)
                    && entry.holder.follows(new)
                    && !is_planted(PlantedBug::LateTakeoverAccepted) =>
                {
                    return true;
                }
                Claim::InDoubt if is_own || !is_planted(PlantedBug::DoubtHandedOverSilently) => {
                    Claim::InDoubt
                }
                _ => Claim::TakenOver,
            };
            entry.holder = new;
            must_repeat
        };
        keys.iter().map(|key| key.key_hash()).filter(is_contested).collect()
    }

    fn get_or_insert(&mut self, key_hash: u64, holder: Claimant) -> &mut Entry {
        if self.by_key_hash.len() >= MAX_CLAIMS
            && !self.by_key_hash.contains_key(&key_hash)
            && let Some((_, oldest)) = self.key_hash_by_sequence.pop_first()
        {
            self.by_key_hash.remove(&oldest);
        }
        self.by_key_hash.entry(key_hash).or_insert_with(|| {
            self.last_sequence += 1;
            self.key_hash_by_sequence.insert(self.last_sequence, key_hash);
            Entry { claim: Claim::First, holder, sequence: self.last_sequence }
        })
    }

    /// Returns whether `proposer` may store these keys, because no other attempt has claimed one.
    pub fn accept(&mut self, proposer: Claimant, key_hashes: &[u64]) -> bool {
        key_hashes
            .iter()
            .all(|key_hash| proposer.follows(self.get_or_insert(*key_hash, proposer).holder))
            || is_planted(PlantedBug::ProposalIgnoresClaims)
    }

    /// Like [`Self::accept`], on the proposer's own node. There, an attempt has only one id, so another
    /// that overlaps with it is rejected too.
    pub(super) fn accept_own(&mut self, proposer: Claimant, key_hashes: &[u64]) -> bool {
        let is_holder = |key_hash: &u64| {
            self.by_key_hash.get(key_hash).is_none_or(|entry| entry.holder.id == proposer.id)
        };
        (key_hashes.iter().all(is_holder) || is_planted(PlantedBug::OverlappingAttemptProposes))
            && self.accept(proposer, key_hashes)
    }

    /// Records that a write with this context is being stored. Returns the hashes of its claimed keys.
    pub fn begin_write(&mut self, context: &Context) -> Vec<u64> {
        let mut key_hashes = Vec::new();
        for (key_hash, _) in context.idempotency_keys() {
            let Some(entry) = self.by_key_hash.get_mut(&key_hash) else { continue };
            let was_first =
                matches!(entry.claim, Claim::First | Claim::Storing { was_first: true });
            entry.claim = Claim::Storing { was_first };
            key_hashes.push(key_hash);
        }
        key_hashes
    }

    /// Drops the first claims of a stored write, whose keys the store retains from now on.
    pub fn end_write(&mut self, key_hashes: &[u64], is_stored: bool) {
        for key_hash in key_hashes {
            let Some(entry) = self.by_key_hash.get_mut(key_hash) else { continue };
            match entry.claim {
                Claim::First | Claim::Storing { was_first: true } if is_stored => {
                    self.key_hash_by_sequence.remove(&entry.sequence);
                    self.by_key_hash.remove(key_hash);
                }
                Claim::InDoubt if !is_stored => {}
                _ => entry.claim = Claim::TakenOver,
            }
        }
    }

    /// Records that this node has proposed keys, and has not stored them.
    pub(super) fn mark_in_doubt(&mut self, key_hashes: &[u64]) {
        for key_hash in key_hashes {
            if let Some(entry) = self.by_key_hash.get_mut(key_hash) {
                entry.claim = Claim::InDoubt;
            }
        }
    }

    /// Returns whether one of the keys is [in doubt](Claim::InDoubt).
    pub fn is_in_doubt(&self, keys: &[IdempotencyRecord]) -> bool {
        let mut entries = keys.iter().filter_map(|key| self.by_key_hash.get(&key.key_hash()));
        entries.any(|entry| entry.claim == Claim::InDoubt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const LEASE_MS: u64 = 10;

    fn key(hash: u64) -> IdempotencyRecord {
        IdempotencyRecord::from_hashes(hash, 7)
    }

    /// Returns a claimant whose message ids equal the time.
    fn at(node: NodeId, at_ms: u64) -> Claimant {
        Claimant { node, id: MessageId(at_ms), at_ms }
    }

    fn begin_write(claims: &mut KeyClaims, hash: u64) -> Vec<u64> {
        let mut context = Context::new();
        context.add(key(hash).dot(), 1);
        claims.begin_write(&context)
    }

    #[test]
    fn key_is_contested_until_its_write_is_stored() {
        let mut claims = KeyClaims::default();
        assert!(claims.claim(at(A, 0), &[key(1)], LEASE_MS).is_empty());
        assert!(claims.claim(at(A, 1), &[key(1)], LEASE_MS).is_empty());
        assert_eq!(claims.take_over(at(B, 2), &[key(1), key(2)], LEASE_MS), [1]);
        assert_eq!(claims.claim(at(A, 20), &[key(1)], LEASE_MS), [1], "A may have restarted");

        assert!(claims.accept(at(A, 21), &[1]));
        let storing = begin_write(&mut claims, 1);
        assert_eq!(claims.take_over(at(B, 50), &[key(1)], LEASE_MS), [1]);
        claims.end_write(&storing, true);
        assert_eq!(claims.key_hash_by_sequence.len(), 1);
        assert!(claims.claim(at(B, 51), &[key(1)], LEASE_MS).is_empty());
    }

    #[test]
    fn takeover_rejects_earlier_proposals_even_after_its_own_write() {
        for successor in [A, B] {
            let mut claims = KeyClaims::default();
            claims.claim(at(A, 0), &[key(1)], LEASE_MS);
            assert!(claims.take_over(at(successor, 20), &[key(1)], LEASE_MS).is_empty());
            assert!(!claims.accept(at(A, 1), &[1]));
            assert!(claims.accept(at(successor, 21), &[1]));
            let storing = begin_write(&mut claims, 1);
            claims.end_write(&storing, true);
            assert!(!claims.accept(at(A, 1), &[2, 1]));
        }
    }

    #[test]
    fn takeover_that_displaces_another_must_be_repeated() {
        let mut claims = KeyClaims::default();
        assert!(claims.take_over(at(A, 0), &[key(1)], LEASE_MS).is_empty());
        assert_eq!(claims.take_over(at(B, 20), &[key(1)], LEASE_MS), [1]);
        assert!(!claims.accept(at(A, 21), &[1]));
        assert!(claims.take_over(at(B, 40), &[key(1)], LEASE_MS).is_empty());
    }

    #[test]
    fn doubt_outlasts_takeovers_until_the_key_is_stored() {
        let mut claims = KeyClaims::default();
        claims.claim(at(A, 0), &[key(1)], LEASE_MS);
        claims.mark_in_doubt(&[1]);
        assert_eq!(claims.take_over(at(B, 20), &[key(1)], LEASE_MS), [1]);
        assert!(claims.take_over(at(B, 40), &[key(1)], LEASE_MS).is_empty());
        assert!(claims.is_in_doubt(&[key(1)]));

        let storing = begin_write(&mut claims, 1);
        claims.end_write(&storing, true);
        assert!(!claims.is_in_doubt(&[key(1)]));
    }

    #[test]
    fn oldest_claim_is_dropped_at_the_limit() {
        let mut claims = KeyClaims::default();
        let oldest = MAX_CLAIMS as u64;
        claims.claim(at(A, 0), &Vec::from_iter((0..=oldest).rev().map(key)), LEASE_MS);
        let keys = [key(oldest - 1), key(oldest)];
        assert_eq!(claims.claim(at(B, 0), &keys, LEASE_MS), [oldest - 1]);
        assert_eq!(claims.by_key_hash.len(), MAX_CLAIMS);
    }
}
