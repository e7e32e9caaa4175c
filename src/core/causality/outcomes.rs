//! Records the outcomes of keyed requests that changed nothing, so that no other attempt takes effect.
//!
//! A record is the request's [`IdempotencyRecord`] with another request hash, which
//! [encodes](crate::format::reserved) the outcome.
//! It travels in the causal context of a message, and a store keeps it with the
//! [evicted keys](crate::evicted_keys). A node that receives a set must [take the records
//! out](SiblingSet::take_outcomes) before joining it.
//!
//! Guarantees: a record is never part of a row, so it changes no ETag, scan or change feed. It applies
//! only to the same request with the same context, so a corrected request may use the key again.

use crate::context::Context;
use crate::idempotency::IdempotencyRecord;
use crate::sha256;
use crate::siblings::SiblingSet;

/// Why a request has changed nothing. The numbers are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// A delete has found no item.
    Absent = 0,
    BadOperation = 1,
    PatchConflict = 2,
    ValueRejected = 3,
    VersionTooOld = 4,
    ItemDeleted = 5,
    PreconditionRequired = 6,
}

const OUTCOMES: [Outcome; 7] = [
    Outcome::Absent,
    Outcome::BadOperation,
    Outcome::PatchConflict,
    Outcome::ValueRejected,
    Outcome::VersionTooOld,
    Outcome::ItemDeleted,
    Outcome::PreconditionRequired,
];

impl IdempotencyRecord {
    /// Returns the record of this request's outcome. `client_context` is the one that it was sent with.
    pub fn with_outcome(self, client_context: Option<&Context>, outcome: Outcome) -> Self {
        let request = postcard::to_vec(&(self.request_hash(), client_context));
        let [a, b, c, d, ..] = sha256::hash(&request.expect("a context always encodes"));
        self.encode_outcome(outcome, u32::from_be_bytes([a, b, c, d]))
    }

    /// Returns the outcome that `records` has for this request, if any.
    pub fn outcome_in(self, client_context: Option<&Context>, records: &[Self]) -> Option<Outcome> {
        if !records.iter().any(|record| record.key_hash() == self.key_hash()) {
            return None;
        }
        let mut outcomes = OUTCOMES.into_iter();
        outcomes.find(|outcome| records.contains(&self.with_outcome(client_context, *outcome)))
    }
}

impl SiblingSet {
    /// Adds the records of outcomes to the context of a set that is about to be sent.
    pub fn add_outcomes(&mut self, records: &[IdempotencyRecord]) {
        // A record has no timestamp, so that it never affects that of the item.
        records.iter().for_each(|record| self.record_idempotency_key(*record, 0));
    }

    /// Removes and returns the records of outcomes.
    pub fn take_outcomes(&mut self) -> Vec<IdempotencyRecord> {
        let keys = self.context().idempotency_keys().flat_map(|(key_hash, counters)| {
            counters.dot_cloud.iter().map(move |it| IdempotencyRecord::from_hashes(key_hash, *it))
        });
        let records = Vec::from_iter(keys.filter(|key| key.is_outcome()));
        records.iter().for_each(|record| self.remove_from_dot_cloud(record.dot()));
        records
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client_base::ClientBase;

    #[test]
    fn record_keeps_its_encoding() {
        let record = IdempotencyRecord::from_hashes(1, 7).with_outcome(None, Outcome::ItemDeleted);
        assert_eq!(format!("{:x}", record.request_hash()), "fffffffe50a6361b");
    }

    #[test]
    fn record_applies_only_to_the_same_request_and_context() {
        let (request, corrected) =
            (IdempotencyRecord::from_hashes(1, 7), IdempotencyRecord::from_hashes(1, 8));
        for outcome in OUTCOMES {
            let records = [request.with_outcome(None, outcome)];
            assert_eq!(request.outcome_in(None, &records), Some(outcome));
            assert_eq!(request.outcome_in(Some(&ClientBase::Absent.to_context()), &records), None);
            assert_eq!(corrected.outcome_in(None, &records), None);
        }
    }

    #[test]
    fn taking_the_records_restores_the_set() {
        let keys = [1, 2].map(|key_hash| IdempotencyRecord::from_hashes(key_hash, 7));
        let records = keys.map(|key| key.with_outcome(None, Outcome::Absent));
        let mut original = SiblingSet::new();
        original.record_idempotency_key(keys[0], 5);
        let mut set = original.clone();
        set.add_outcomes(&records);
        assert!(set.is_well_formed());
        assert_eq!(set.take_outcomes(), records);
        assert_eq!(set, original);
    }
}
