//! Read-only transactions: a consistent snapshot of several items without write intents.
//!
//! All items are read in parallel, twice. Versions never repeat, so if both rounds return the same
//! versions, all items had these values between the rounds. An absent item has no version, so the
//! version of its whole group must be unchanged instead.

use super::super::request::{Item, Response, Version};
use super::super::sabotage::{Variant, broken};

/// How many read rounds may find changed items before the transaction falls back to write intents.
const MAX_VAIN: u32 = 3;

/// The state of an optimistic read-only transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Picture {
    /// The items read in this round, each with its group's version. `None` while the response is
    /// outstanding.
    seen: Vec<Option<(Option<Item>, Version)>>,
    /// The item and group versions from the previous round of reads.
    before: Option<Vec<(Option<Version>, Version)>>,
    vain: u32,
}

/// The state of a read-only transaction after a response.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Taken {
    /// Some responses of this round are outstanding.
    Part,
    /// A consistent snapshot of all items.
    Whole(Vec<Option<Item>>),
    /// All items must be read again to validate their versions.
    Again,
    /// The items kept changing, so the transaction must lock them with write intents.
    InVain,
}

impl Picture {
    pub fn new(items: usize) -> Self {
        Picture { seen: vec![None; items], before: None, vain: 0 }
    }

    /// Returns true if the response for the item at this position is outstanding.
    pub fn awaits(&self, place: usize) -> bool {
        self.seen.get(place).is_some_and(Option::is_none)
    }

    /// Records the response for one item. Returns a rejection as the error.
    pub fn take(&mut self, place: usize, response: Response) -> Result<Taken, Box<Response>> {
        let Response::Seen { item, at } = response else {
            return Err(Box::new(response));
        };
        self.seen[place] = Some((item, at));
        if self.seen.iter().any(Option::is_none) {
            return Ok(Taken::Part);
        }
        let seen = std::mem::take(&mut self.seen).into_iter().flatten();
        let seen: Vec<(Option<Item>, Version)> = seen.collect();
        let marks = seen.iter().map(|(item, at)| match item {
            Some(item) => (Some(item.version), Version(0)),
            None => (None, *at),
        });
        let marks: Vec<(Option<Version>, Version)> = marks.collect();
        let is_whole = self.before.as_ref() == Some(&marks);
        if is_whole || seen.len() == 1 || broken(Variant::PictureTakenOnce) {
            return Ok(Taken::Whole(seen.into_iter().map(|(item, _)| item).collect()));
        }
        self.vain += u32::from(self.before.is_some());
        self.before = Some(marks);
        self.seen = vec![None; seen.len()];
        match self.vain < MAX_VAIN {
            true => Ok(Taken::Again),
            false => Ok(Taken::InVain),
        }
    }
}
