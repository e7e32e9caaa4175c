//! Read-only transactions: a consistent snapshot of several items without write intents.
//!
//! All items are read in parallel, twice. Versions never repeat, so if both rounds return the same
//! versions, all items had these values between the rounds. An absent item has no version, so the
//! version of its whole group must be unchanged instead.

use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::{Item, Response, Version};

/// How many read rounds may find changed items before the transaction falls back to write intents.
const MAX_FAILED_VALIDATIONS: u32 = 3;

/// The state of an optimistic read-only transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct ReadOnlyTransaction {
    /// The items read in this round, each with its Raft group's version counter at the time of the
    /// read. An entry is `None` until its response arrives.
    current_round: Vec<Option<(Option<Item>, Version)>>,
    /// The results of the previous round of reads: each item's version or, for an absent item, its
    /// Raft group's version counter.
    previous_versions: Option<Vec<(Option<Version>, Version)>>,
    failed_validations: u32,
}

/// The state of a read-only transaction after a response.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum ReadProgress {
    /// Some responses of this round are outstanding.
    Pending,
    /// A consistent snapshot of all items.
    Complete(Vec<Option<Item>>),
    /// All items must be read again to validate their versions.
    ReadAgain,
    /// The items kept changing, so the transaction must lock them with write intents.
    Contended,
}

impl ReadOnlyTransaction {
    pub fn new(item_count: usize) -> Self {
        ReadOnlyTransaction {
            current_round: vec![None; item_count],
            previous_versions: None,
            failed_validations: 0,
        }
    }

    /// Returns true if the response for the item at this position is outstanding.
    pub fn is_pending(&self, position: usize) -> bool {
        self.current_round.get(position).is_some_and(Option::is_none)
    }

    /// Records the read response for one item. If the read was rejected, returns the rejection as
    /// `Err`.
    pub fn on_response(
        &mut self,
        position: usize,
        response: Response,
    ) -> Result<ReadProgress, Box<Response>> {
        let Response::VersionedRead { item, group_version } = response else {
            return Err(Box::new(response));
        };
        self.current_round[position] = Some((item, group_version));
        if self.current_round.iter().any(Option::is_none) {
            return Ok(ReadProgress::Pending);
        }
        let current_round = std::mem::take(&mut self.current_round).into_iter().flatten();
        let current_round: Vec<(Option<Item>, Version)> = current_round.collect();
        let versions = current_round.iter().map(|(item, group_version)| match item {
            Some(item) => (Some(item.version), Version(0)),
            None => (None, *group_version),
        });
        let versions: Vec<(Option<Version>, Version)> = versions.collect();
        let is_unchanged = self.previous_versions.as_ref() == Some(&versions);
        if is_unchanged
            || current_round.len() == 1
            || is_planted(PlantedBug::ReadOnlySkipsValidation)
        {
            return Ok(ReadProgress::Complete(
                current_round.into_iter().map(|(item, _)| item).collect(),
            ));
        }
        self.failed_validations += u32::from(self.previous_versions.is_some());
        self.previous_versions = Some(versions);
        self.current_round = vec![None; current_round.len()];
        if self.failed_validations < MAX_FAILED_VALIDATIONS {
            Ok(ReadProgress::ReadAgain)
        } else {
            Ok(ReadProgress::Contended)
        }
    }
}
