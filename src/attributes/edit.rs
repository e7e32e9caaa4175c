//! One write of an item, as the leader of its group carries it out.
//!
//! Promises: the outcome follows from the edit, the stored item and the time; a refused edit changes nothing.

use serde::{Deserialize, Serialize};

use crate::condition::Condition;
use crate::path::project;
use crate::schema::{Index, Shape};
use crate::update::{Change, Update};
use crate::{Attributes, Fault, json, size_of_item};

/// How many bytes one unit of writes pays for.
const WRITE_UNIT_BYTES: usize = 1 << 10;

/// A write.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Edit {
    pub shape: Shape,
    pub condition: Option<Condition>,
    pub action: Action,
    pub returns: Returns,
    /// Whether the client wants to know the [`Cost`].
    pub counts: bool,
}

/// What it does if its condition holds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Action {
    Put(Attributes),
    /// Changes the item; if there is none, one that has these key attributes.
    Update(Attributes, Update),
    Delete,
    /// Nothing.
    Check,
    /// Gives the item the end that the table's present settings say.
    Retime,
}

/// Which attributes the client wants to see.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Returns {
    #[default]
    Nothing,
    AllOld,
    UpdatedOld,
    AllNew,
    UpdatedNew,
}

/// Units of writes, as DynamoDB would count them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Cost {
    pub table: usize,
    /// By the indexes' names; without those that do not change.
    pub indexes: Vec<(String, usize)>,
}

/// What the client of an edit is told.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// As JSON; none if there is nothing to show.
    pub attributes: Option<String>,
    pub cost: Cost,
}

/// What becomes of the stored item.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Left {
    Same,
    Gone,
    /// This JSON, which ends at this time, in microseconds since the Unix epoch.
    Item(String, Option<u64>),
}

/// What comes of an edit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Edited {
    /// It is done. The bytes are those of a [`Report`], if the client wants one.
    Done(Left, Option<Vec<u8>>),
    /// The condition does not hold.
    Unmet,
    /// It cannot be done, for a reason that [`Fault::read`] reads.
    Refused(String),
}

impl Fault {
    /// Reads why an edit was refused.
    pub fn read(why: &str) -> Self {
        serde_json::from_str(why).unwrap_or_else(|_| Fault::Malformed(why.to_owned()))
    }
}

impl Report {
    /// Reads what the leader reported.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

/// Carries out an edit that [`Edit::write`] wrote, on the item with this JSON, at this time.
pub fn carry_out(edit: &[u8], stored: Option<&[u8]>, now_us: u64) -> Edited {
    let edit = postcard::from_bytes::<Edit>(edit);
    let edit = edit.map_err(|error| Fault::Malformed(error.to_string()));
    let edited = edit.and_then(|edit| edit.carry_out(stored, now_us));
    edited.unwrap_or_else(|fault| {
        Edited::Refused(serde_json::to_string(&fault).expect("a fault is plain data"))
    })
}

impl Edit {
    /// The bytes in which it goes to the leader.
    pub fn write(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("an edit encodes into memory")
    }

    /// Whether the client is told more than that it is done.
    pub fn is_reported(&self) -> bool {
        self.counts || self.returns != Returns::Nothing
    }

    fn carry_out(&self, stored: Option<&[u8]>, now_us: u64) -> Result<Edited, Fault> {
        let old = stored.map(json::read_item).transpose()?;
        let (old, nothing) = (old.as_ref(), Attributes::new());
        let holds = |condition: &Condition| condition.holds(old.unwrap_or(&nothing));
        if !self.condition.as_ref().is_none_or(holds) {
            return Ok(Edited::Unmet);
        }
        let updated;
        let new = match &self.action {
            Action::Put(item) => Some(item),
            Action::Update(key, update) => {
                updated = update.apply(old.unwrap_or(key))?;
                self.shape.check_indexes(&updated, old)?;
                Some(&updated)
            }
            Action::Delete => None,
            Action::Check | Action::Retime => old,
        };
        let left = match (&self.action, old, new) {
            (Action::Check, ..) | (_, None, None) => Left::Same,
            (_, _, None) => Left::Gone,
            (_, _, Some(new)) => Left::Item(json::write_item(new), self.shape.end_of(new, now_us)),
        };
        let report = self.is_reported().then(|| {
            let report = Report { attributes: self.shown(old, new), cost: self.cost(old, new) };
            postcard::to_stdvec(&report).expect("a report encodes into memory")
        });
        Ok(Edited::Done(left, report))
    }

    /// What the client wants to see of the item as it was and as it is, as JSON.
    pub fn shown(&self, old: Option<&Attributes>, new: Option<&Attributes>) -> Option<String> {
        let changes = match &self.action {
            Action::Update(_, update) => &update.0[..],
            _ => &[],
        };
        let shown = match self.returns {
            Returns::Nothing => return None,
            Returns::AllOld => return old.map(json::write_item),
            Returns::AllNew => return new.map(json::write_item),
            Returns::UpdatedOld => project(old?, changes.iter().map(|(path, _)| path)),
            Returns::UpdatedNew => {
                let written = changes.iter().filter(|(_, it)| *it != Change::Remove);
                project(new?, written.map(|(path, _)| path))
            }
        };
        (!shown.is_empty()).then(|| json::write_item(&shown))
    }

    fn cost(&self, old: Option<&Attributes>, new: Option<&Attributes>) -> Cost {
        if !self.counts {
            return Cost::default();
        }
        let units = |item: Option<&Attributes>| {
            item.map_or(0, |item| size_of_item(item).div_ceil(WRITE_UNIT_BYTES))
        };
        let of_index = |index: &Index| {
            let entries = [old, new].map(|item| self.shape.entry(index, item?));
            let [old, new] = entries.each_ref().map(Option::as_ref);
            let moves = |(old, new)| index.keys.iter().any(|key| key.of(old) != key.of(new));
            let units = match old.zip(new).is_some_and(moves) {
                true => units(old) + units(new),
                false => units(old).max(units(new)),
            };
            (old != new).then(|| (index.name.clone(), units))
        };
        Cost {
            table: units(old).max(units(new)).max(1),
            indexes: self.shape.indexes.iter().filter_map(of_index).collect(),
        }
    }
}
