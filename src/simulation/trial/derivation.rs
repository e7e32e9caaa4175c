//! The derivation of each value in a trial: which writes went into it, and by which folds.
//!
//! Promises: each derivation has a number, and its inputs have smaller ones, so none is part of
//! itself; evaluating a derivation again without some of its writes gives what the module would
//! have made without them. Not promised: that a real run could have led to such a value.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use crate::protocol::effect::{GuestReply, GuestRequest, GuestSibling, Operation};
use crate::protocol::id::ItemKey;
use crate::protocol::siblings::Version;

/// The number of a derivation.
pub type Number = usize;

/// How a version was made.
#[derive(Clone, Debug)]
pub enum Made {
    /// A client wrote it.
    Written,
    /// The inputs were folded, in the order of their dots as nodes do it.
    Folded,
    /// The inputs were folded in exactly this order, which no node would do.
    FoldedAsListed,
    /// The inputs were folded if there were several, and an operation was applied to them.
    Applied(Operation),
}

/// One version, and its inputs.
#[derive(Clone, Debug)]
pub struct Derived {
    pub item: ItemKey,
    pub made: Made,
    pub inputs: Vec<Number>,
    /// The writes that went into it, by their numbers.
    pub writes: BTreeSet<Number>,
    /// The version as a module sees it when it is folded again.
    pub sibling: GuestSibling,
    /// The node that made it; none when only the check asked for it.
    pub node: Option<usize>,
    pub at_ms: u64,
}

impl Derived {
    /// Whether a client made it, by a write or an operation.
    pub fn is_write(&self) -> bool {
        matches!(self.made, Made::Written | Made::Applied(_))
    }
}

/// A module under trial.
pub trait Guest {
    /// The module's answer to a request.
    fn answer(&self, request: &GuestRequest) -> GuestReply;
    /// The fuel of all its calls so far.
    fn fuel(&self) -> u64;
    /// Whether it says that two values, whose bytes differ, mean the same.
    fn calls_equal(&self, _one: &[u8], _other: &[u8]) -> bool {
        false
    }

    /// Whether two versions are the same for it, in bytes or in meaning.
    fn is_same(&self, one: &Option<Bytes>, other: &Option<Bytes>) -> bool {
        let both = one.as_ref().zip(other.as_ref());
        one == other || both.is_some_and(|(one, other)| self.calls_equal(one, other))
    }
}

/// Makes requests for folds as a node would make them.
#[derive(Clone, Debug)]
pub struct Asking {
    pub request: GuestRequest,
}

impl Asking {
    /// A request to fold these siblings with the module under trial.
    pub fn fold(&self, item: &ItemKey, siblings: Vec<GuestSibling>) -> GuestRequest {
        GuestRequest {
            key: item.clone(),
            siblings,
            operation: None,
            render: false,
            ..self.request.clone()
        }
    }
}

/// The media type of a folded value, as nodes choose it.
fn folded_type(inputs: &[GuestSibling], value: &Option<Bytes>) -> Arc<str> {
    let newest = |same: bool| {
        inputs
            .iter()
            .filter(|input| input.version.value.is_some())
            .filter(|input| !same || input.version.value == *value)
            .max_by_key(|input| (input.version.written_at_us, input.dot))
            .map(|input| input.version.content_type.clone())
    };
    match value {
        None => Arc::from(""),
        Some(_) => newest(true)
            .or_else(|| newest(false))
            .unwrap_or_else(|| Arc::from("application/octet-stream")),
    }
}

/// The result of a fold of these (at least one), as siblings of a further fold: it carries the
/// greatest (written-at, dot) among them, as a stored fold does.
pub fn folded(inputs: &[GuestSibling], value: Option<Bytes>) -> GuestSibling {
    let newest = inputs.iter().map(|input| (input.version.written_at_us, input.dot)).max();
    let (written_at_us, dot) = newest.expect("a fold has at least one input");
    GuestSibling {
        dot,
        version: Version {
            stands_for: Some(dot),
            ..Version::new(value.clone(), folded_type(inputs, &value), written_at_us)
        },
    }
}

/// Evaluates derivations again, without some writes or with other values.
pub struct Evaluation<'a> {
    pub all: &'a [Derived],
    pub guest: &'a dyn Guest,
    pub asking: &'a Asking,
    /// The writes to leave out.
    pub without: &'a BTreeSet<Number>,
    /// Other values, or operations, for some writes.
    pub instead: &'a BTreeMap<Number, Bytes>,
    done: BTreeMap<Number, Option<GuestSibling>>,
}

impl<'a> Evaluation<'a> {
    pub fn new(
        all: &'a [Derived],
        guest: &'a dyn Guest,
        asking: &'a Asking,
        without: &'a BTreeSet<Number>,
        instead: &'a BTreeMap<Number, Bytes>,
    ) -> Self {
        Evaluation { all, guest, asking, without, instead, done: BTreeMap::new() }
    }

    /// The result of the derivation: none when nothing is left of it. The error is the module's.
    pub fn of(&mut self, number: Number) -> Result<Option<GuestSibling>, String> {
        if let Some(done) = self.done.get(&number) {
            return Ok(done.clone());
        }
        let value = self.evaluate(number)?;
        self.done.insert(number, value.clone());
        Ok(value)
    }

    fn evaluate(&mut self, number: Number) -> Result<Option<GuestSibling>, String> {
        let derived = &self.all[number];
        let gone = self.without.contains(&number);
        if matches!(derived.made, Made::Written) {
            let mut sibling = derived.sibling.clone();
            if let Some(value) = self.instead.get(&number)
                && sibling.version.value.is_some()
            {
                sibling.version.value = Some(value.clone());
            }
            return Ok((!gone).then_some(sibling));
        }
        let inputs = self.inputs(derived)?;
        let mut operation = match &derived.made {
            Made::Applied(operation) if !gone => Some(operation.clone()),
            _ => None,
        };
        if let (Some(operation), Some(body)) = (&mut operation, self.instead.get(&number)) {
            operation.body = body.clone();
        }
        if operation.is_none() && inputs.len() < 2 {
            return Ok(inputs.into_iter().next());
        }
        let mut request = self.asking.fold(&derived.item, inputs.clone());
        request.operation = operation.clone();
        request.render = operation.is_some();
        match self.guest.answer(&request) {
            GuestReply::Done { value, .. } => Ok(Some(match operation {
                None => folded(&inputs, value),
                Some(operation) => GuestSibling {
                    dot: operation.dot,
                    version: Version::new(
                        value,
                        Arc::from("application/octet-stream"),
                        operation.written_at_us,
                    ),
                },
            })),
            other => Err(said(&other)),
        }
    }

    fn inputs(&mut self, derived: &Derived) -> Result<Vec<GuestSibling>, String> {
        let mut inputs: Vec<GuestSibling> = Vec::new();
        for &input in &derived.inputs {
            // Two inputs may be equal once a write is left out of one of them, but a node never
            // holds one version twice.
            if let Some(sibling) = self.of(input)?
                && !inputs.contains(&sibling)
            {
                inputs.push(sibling);
            }
        }
        if !matches!(derived.made, Made::FoldedAsListed) {
            inputs.sort_by_key(|sibling| sibling.dot);
        }
        Ok(inputs)
    }
}

/// The module's answer in words, if it gave no value.
pub fn said(reply: &GuestReply) -> String {
    match reply {
        GuestReply::Done { .. } => "a value".to_owned(),
        GuestReply::Unresolved => "it declines to decide".to_owned(),
        GuestReply::BadOperation { why: reason, .. }
        | GuestReply::Failed(reason)
        | GuestReply::Refused(reason)
        | GuestReply::Quarantined(reason) => reason.clone(),
        GuestReply::Missing => "it is missing".to_owned(),
        GuestReply::Overloaded => "too many folds wait".to_owned(),
    }
}
