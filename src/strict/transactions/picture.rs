//! Reads several items as they are at one moment, without claims.
//!
//! All are read at once, and then again. If each is the same both times, it was that between the two
//! readings, as versions never come back. An item that is not there has none: for it, nothing in its
//! group may have changed.

use super::super::request::{Item, Response, Version};
use super::super::sabotage::{Variant, broken};

/// How often the items may turn out to have changed before they are claimed instead.
const MAX_VAIN: u32 = 3;

/// A picture that is being taken.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Picture {
    /// The items of this reading, with the versions of their groups; none if one is awaited.
    seen: Vec<Option<(Option<Item>, Version)>>,
    /// What the last reading found.
    before: Option<Vec<(Option<Version>, Version)>>,
    vain: u32,
}

/// What comes of a reading.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Taken {
    /// More answers are awaited.
    Part,
    /// All items as they were at one moment.
    Whole(Vec<Option<Item>>),
    /// Everything has to be read again.
    Again,
    /// There is no moment without changes.
    InVain,
}

impl Picture {
    pub fn new(items: usize) -> Self {
        Picture { seen: vec![None; items], before: None, vain: 0 }
    }

    /// Whether an answer for this item is awaited.
    pub fn awaits(&self, place: usize) -> bool {
        self.seen.get(place).is_some_and(Option::is_none)
    }

    /// Takes an answer, or gives it back if it is a refusal.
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
