//! Selects consistent cuts from the history records of several tables and Raft groups.
//!
//! A transaction's records appear one by one, as its write intents are resolved. It is *complete*
//! once the source has reported it as resolved, and a later round has read all histories to their
//! ends. A cut excludes incomplete transactions and everything that depends on them. It also
//! excludes the changes after one point in time, so that it respects the order of a client's writes
//! as far as the source's clocks agree.
//!
//! The initial copy and a large backlog reach the redo log without this analysis. A *barrier* then
//! rejects every cut that may lack the rest of their transactions.

use std::collections::{BTreeMap, BTreeSet};

use super::messages::{SourceRecord, TransactionRef};

/// A history record that is not in the redo log yet.
#[derive(Debug)]
pub(super) struct BufferedRecord {
    pub standby_id: u64,
    pub record: SourceRecord,
    /// A time on the standby's clock at which the source did not have the record yet.
    pub absent_at_us: u64,
}

/// The combined responses for all tables.
#[derive(Debug)]
pub(super) struct Round {
    pub records: Vec<BufferedRecord>,
    pub started_us: u64,
    pub finished_us: u64,
    pub is_caught_up: bool,
}

/// The records between the previous cut and a new one.
#[derive(Debug)]
pub(super) struct Cut {
    pub records: Vec<BufferedRecord>,
    pub at_us: u64,
}

/// Buffers history records until they are part of a consistent cut.
#[derive(Debug, Default)]
pub(super) struct CutBuffer {
    /// The records in order of arrival.
    pub records: Vec<BufferedRecord>,
    /// The transactions that must be complete before the barrier ends, if there is a barrier.
    barrier: Option<BTreeSet<TransactionRef>>,
    /// The number of records when the barrier ended. The next cut must include them all.
    required_count: usize,
    /// The start of the last round that was caught up.
    caught_up_us: u64,
}

impl CutBuffer {
    /// Makes the next cut include all existing history records and these transactions.
    pub fn start_barrier(&mut self, unresolved: &BTreeSet<TransactionRef>) {
        (self.barrier, self.required_count) = (Some(unresolved.clone()), 0);
    }

    /// Adds a round's records, and returns a new cut if there is one. `unresolved` holds the
    /// transactions that were unresolved before the round.
    pub fn on_round(&mut self, round: Round, unresolved: &BTreeSet<TransactionRef>) -> Option<Cut> {
        let earlier_count = self.records.len();
        self.records.extend(round.records);
        // Clamp the timestamps, so that a wrong clock cannot delay cuts.
        for (index, BufferedRecord { record, .. }) in self.records.iter_mut().enumerate() {
            let earliest_us = if index < earlier_count { 0 } else { self.caught_up_us };
            record.changed_at_us = record.changed_at_us.max(earliest_us).min(round.finished_us);
        }
        if !round.is_caught_up {
            return None;
        }
        self.caught_up_us = round.started_us;
        if let Some(awaited) = &self.barrier {
            if !awaited.is_disjoint(unresolved) {
                return None;
            }
            (self.barrier, self.required_count) = (None, self.records.len());
        }
        let earlier = self.records[..earlier_count].iter();
        let complete = earlier.filter_map(|buffered| buffered.record.transaction);
        let complete = complete.filter(|transaction| !unresolved.contains(transaction)).collect();
        let (at_us, mut is_excluded) = self.cut_by_time(&complete, round.started_us);
        self.exclude_dependents(&mut is_excluded);
        if is_excluded[..self.required_count].contains(&true) {
            return None;
        }
        self.required_count = 0;
        let mut is_excluded = is_excluded.into_iter();
        let records = self.records.extract_if(.., |_| is_excluded.next() == Some(false)).collect();
        Some(Cut { records, at_us })
    }

    /// Returns the time of the first incomplete transaction, or `latest_us` if that is earlier.
    /// Also marks the records from that time on. A transaction has the time of its first record.
    fn cut_by_time(&self, complete: &BTreeSet<TransactionRef>, latest_us: u64) -> (u64, Vec<bool>) {
        let records = || self.records.iter().map(|buffered| &buffered.record);
        let mut times_us = BTreeMap::new();
        for record in records() {
            if let Some(transaction) = record.transaction {
                let time_us = times_us.entry(transaction).or_insert(u64::MAX);
                *time_us = record.changed_at_us.min(*time_us);
            }
        }
        let incomplete = times_us.iter().filter(|(transaction, _)| !complete.contains(transaction));
        let at_us = incomplete.map(|(_, time_us)| *time_us).fold(latest_us, u64::min);
        let time_us = |record: &SourceRecord| {
            record.transaction.map_or(record.changed_at_us, |transaction| times_us[&transaction])
        };
        (at_us, records().map(|record| time_us(record) >= at_us).collect())
    }

    /// Extends the exclusion of each record to its transaction and to its item's later changes.
    fn exclude_dependents(&self, is_excluded: &mut [bool]) {
        let mut transactions = BTreeSet::new();
        loop {
            let (previous_count, mut items) = (transactions.len(), BTreeSet::new());
            for (BufferedRecord { record, .. }, is_excluded) in
                self.records.iter().zip(&mut *is_excluded)
            {
                *is_excluded |= items.contains(&record.change.key)
                    || record.transaction.is_some_and(|id| transactions.contains(&id));
                if *is_excluded {
                    items.insert(&record.change.key);
                    transactions.extend(record.transaction);
                }
            }
            if transactions.len() == previous_count {
                return;
            }
        }
    }
}
