//! Conditional writes to a DynamoDB item, evaluated by the Raft leader.
//!
//! Guarantees: the outcome depends only on the write, the stored item and the time. A rejected
//! write changes nothing.

use serde::{Deserialize, Serialize};

use crate::condition::Condition;
use crate::path::project;
use crate::schema::{Index, Shape};
use crate::update::{Change, Update};
use crate::{Attributes, Fault, json, size_of_item};

/// Bytes per write capacity unit.
const WRITE_UNIT_BYTES: usize = 1 << 10;

/// A conditional write to one item.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Edit {
    pub shape: Shape,
    pub condition: Option<Condition>,
    pub action: Action,
    pub returns: Returns,
    /// Whether the client requested the consumed capacity ([`WriteCapacity`]).
    pub counts: bool,
}

/// The action that a write performs if its condition is true.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Action {
    Put(Attributes),
    /// Updates the item, creating it from these key attributes if it does not exist.
    Update(Attributes, Update),
    Delete,
    /// Only evaluates the condition.
    Check,
    /// Recomputes the item's expiry time from the table's current TTL setting.
    Retime,
}

/// DynamoDB's `ReturnValues`: the attributes to include in the response.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Returns {
    #[default]
    Nothing,
    AllOld,
    UpdatedOld,
    AllNew,
    UpdatedNew,
}

/// Consumed write capacity units, by DynamoDB's rules.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Cost {
    pub table: usize,
    /// Units per index name. Omits indexes that the write did not change.
    pub indexes: Vec<(String, usize)>,
}

/// The return values and consumed capacity of a write.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The requested attributes as JSON, or `None` if there are none.
    pub attributes: Option<String>,
    pub cost: Cost,
}

/// The effect of a write on the stored item.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Left {
    Same,
    Gone,
    /// The new item as JSON, and its expiry time in microseconds since the Unix epoch.
    Item(String, Option<u64>),
}

/// The outcome of a conditional write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Edited {
    /// The write succeeded. Includes an encoded [`WriteReport`] if the client requested one.
    Done(Left, Option<Vec<u8>>),
    /// The condition evaluated to false.
    Unmet,
    /// The write is invalid. [`AttributeError::decode`] decodes the reason.
    Refused(String),
}

impl Fault {
    /// Decodes the error of a rejected write.
    pub fn read(why: &str) -> Self {
        serde_json::from_str(why).unwrap_or_else(|_| Fault::Malformed(why.to_owned()))
    }
}

impl Report {
    /// Decodes a report from the leader. Returns `None` if it is malformed.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

/// Decodes a write encoded by [`ItemWrite::encode`] and executes it against the `stored` item JSON.
pub fn carry_out(edit: &[u8], stored: Option<&[u8]>, now_us: u64) -> Edited {
    let edit = postcard::from_bytes::<Edit>(edit);
    let edit = edit.map_err(|error| Fault::Malformed(error.to_string()));
    let edited = edit.and_then(|edit| edit.carry_out(stored, now_us));
    edited.unwrap_or_else(|fault| {
        Edited::Refused(serde_json::to_string(&fault).expect("a fault is plain data"))
    })
}

impl Edit {
    /// Encodes the write for sending to the Raft leader.
    pub fn write(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("an edit encodes into memory")
    }

    /// Returns whether the client requested return values or consumed capacity.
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

    /// Returns the attributes that `ReturnValues` selects from the old or new item, as JSON, or
    /// `None` if there are none.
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
