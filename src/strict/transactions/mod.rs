//! Transactions: writes to items of any groups, all or none, at one moment for everybody.
//!
//! A *coordinator* has the leader of each item lay a *claim* on it: a row in the place of the item,
//! with the item as it is and as it would be. Then it decides, by one write to the *home item* of the
//! transaction, which lies in the group of the first item, in a table that nobody sees: committed, if
//! nothing is decided yet. That write is the moment at which all happens. Afterwards each claim is
//! replaced by the item that it stands for.
//!
//! | file | what is in it |
//! | --- | --- |
//! | `coordinator.rs` | brings a transaction about, from its claims to the last of them that goes |
//! | `picture.rs` | reads several items as they are at one moment |
//! | `judging.rs` | what the leaders of items and of home items make of its steps |
//! | `claim.rs` | the row of a claimed item |
//! | `tests/model.rs` | every order of the steps of two transactions |
//!
//! Like the groups, which run all this (`groups/transacting.rs`, `groups/claims.rs`), these machines
//! do no I/O and know no time but what they are told.
//!
//! # Promises
//!
//! 1. Whoever meets a claim asks the home item, and gets the item as it was before the transaction or
//!    as it is after it, and the same with every other item of it.
//! 2. Every end is decided at the home item before a claim is touched, also by strangers, who clear
//!    the claims of a coordinator that was silent for a second.
//! 3. What is decided stays there until no claim is left, and nobody can ask for the same again.
//! 4. An item that is checked is the same when the transaction happens.
//! 5. The version of an item that was written is that of its claim.

pub mod claim;
pub mod coordinator;
pub mod judging;
pub mod picture;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use super::id::{ItemKey, Partition, TableId};
use super::request::{Ask, Name, Request, Response};

/// The table of the home items. Tables of clients have the hashes of their names as ids.
pub const HOMES: TableId = TableId(u64::MAX - 0x7478);

/// The most items of a client's transaction. The DynamoDB API adds one, for its token.
pub const MAX_PARTS: usize = 100;

/// How many names a try of a transaction takes: one for each of its items, and one for its home item.
pub(crate) const NAMES: u128 = 128;

/// What is to be done at one moment. Either all parts are reads, or none is.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Transaction {
    #[serde(deserialize_with = "crate::well_formed::nested")]
    pub parts: Vec<Part>,
}

/// What a transaction does with an item.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Part {
    pub partition: Partition,
    pub key: ItemKey,
    pub ask: Ask,
}

impl Transaction {
    /// Whether it only reads.
    pub fn is_picture(&self) -> bool {
        self.parts.iter().all(|part| part.ask == Ask::Get)
    }
}

/// One try of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Try {
    /// The name of its decision.
    pub name: Name,
    /// A hash of what is asked: another transaction under the same name has nothing to do with it.
    pub digest: u64,
    /// The group of the home item.
    pub home: Partition,
    /// When the transaction was first sent, in microseconds since the Unix epoch.
    pub begun_us: u64,
}

impl Try {
    /// The first try of a client's transaction.
    pub fn of(request: &Request) -> Self {
        let attempt = &request.attempt;
        Try {
            name: attempt.name,
            digest: attempt.digest,
            home: request.partition,
            begun_us: attempt.sent_us,
        }
    }

    /// The next try of the same.
    pub fn next(self) -> Self {
        Try { name: self.nth(NAMES), ..self }
    }

    /// The name of the claim on an item, by the item's place among all.
    pub fn claim(&self, place: usize) -> Name {
        self.nth(1 + place as u128)
    }

    fn nth(&self, nth: u128) -> Name {
        let first = u128::from_be_bytes(self.name.0);
        Name(first.wrapping_add(nth).to_be_bytes())
    }

    /// The key of the home item.
    pub fn home_key(&self) -> ItemKey {
        ItemKey::new(HOMES, &self.name.0, None)
    }
}

/// What somebody asks who has to do with a transaction.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Step {
    /// Lays a claim on an item, if that can be written so. `waits`: until no other transaction has it;
    /// else that is refused at once.
    Claim {
        of: Try,
        #[serde(deserialize_with = "crate::well_formed::nested")]
        ask: Ask,
        waits: bool,
    },
    /// Replaces a claim by what it stands for; or by what was there before, if that is not committed.
    Settle { of: Try, committed: bool },
    /// Asks the home item's leader what is decided.
    Ask { of: Try, who: Who },
    /// Decides, if nothing is decided yet.
    Decide { of: Try, decision: Decision },
    /// Says that all items were seen without their claims.
    Release { of: Try },
    /// Reads an item for a picture.
    Look,
}

/// Who asks what is decided.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Who {
    /// A reader of an item with a claim.
    Reader,
    /// The coordinator, who is still at it.
    Coordinator,
    /// Somebody who needs the item. If nothing was heard of the coordinator for a second, the
    /// transaction ends here.
    Stranger,
}

impl Step {
    /// Whether it changes nothing.
    pub fn is_read(&self) -> bool {
        match self {
            Step::Look => true,
            Step::Ask { who, .. } => *who != Who::Stranger,
            _ => false,
        }
    }

    /// How many bytes of values it has.
    pub fn value_bytes(&self) -> usize {
        match self {
            Step::Claim { ask, .. } => match ask {
                Ask::Put { value, .. } | Ask::Edit(value) => value.len(),
                Ask::Operate { operation, .. } => operation.len(),
                _ => 0,
            },
            _ => 0,
        }
    }
}

/// What a home item says.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Decision {
    pub committed: bool,
    /// See [`Try::digest`] and [`Try::begun_us`].
    pub digest: u64,
    pub begun_us: u64,
    /// What the client was told, for when it sends the same again. Without this an aborted transaction
    /// is tried anew.
    #[serde(deserialize_with = "crate::well_formed::nested")]
    pub told: Option<Vec<Option<Response>>>,
    /// The items that may have claims of it. Empty as soon as none has, or if it does not matter any
    /// more.
    pub items: Vec<(Partition, ItemKey)>,
}

impl Decision {
    /// The end of a try that leaves nothing behind.
    pub fn aborted(of: &Try) -> Self {
        Decision {
            committed: false,
            digest: of.digest,
            begun_us: of.begun_us,
            told: None,
            items: Vec::new(),
        }
    }

    /// The try that it is about, by the key and the group of its home item.
    pub fn of(&self, home_key: &ItemKey, home: Partition) -> Option<Try> {
        let (_, name, _) = home_key.parts();
        Some(Try {
            name: Name(name.try_into().ok()?),
            digest: self.digest,
            home,
            begun_us: self.begun_us,
        })
    }

    /// Whether a claim of this try becomes an item.
    pub fn commits(&self, of: &Try) -> bool {
        self.committed && self.digest == of.digest
    }

    /// What readers have to know.
    pub fn short(&self) -> Self {
        Decision { told: None, items: Vec::new(), ..self.clone() }
    }
}
