//! Provenance of each value in a module simulation: the writes and merges that produced it.
//!
//! Invariants: a derivation's inputs have smaller ids, so the graph is acyclic. Re-evaluating a
//! derivation without some of its writes yields the value that the module would have computed
//! without them. That value is not necessarily reachable in a real run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use crate::protocol::effect::{GuestReply, GuestRequest, GuestSibling, Operation};
use crate::protocol::id::ItemKey;
use crate::protocol::siblings::Version;

/// Index of a derivation in the ledger.
pub type Number = usize;

/// The way in which a version was produced.
#[derive(Clone, Debug)]
pub enum Made {
    /// The version was written by a client.
    Written,
    /// The inputs were merged in dot order, as nodes do.
    Folded,
    /// The inputs were merged in the listed order instead of dot order. Only the checker does this.
    FoldedAsListed,
    /// An operation was applied to the inputs, after merging them if there were several.
    Applied(Operation),
}

/// A version of an item, with the inputs from which it was computed.
#[derive(Clone, Debug)]
pub struct Derived {
    pub item: ItemKey,
    pub made: Made,
    pub inputs: Vec<Number>,
    /// Ids of all client writes that contributed to this version.
    pub writes: BTreeSet<Number>,
    /// The version in the form in which it is passed to the module in later merges.
    pub sibling: GuestSibling,
    /// The node that produced the version, or `None` if only the checker computed it.
    pub node: Option<usize>,
    pub at_ms: u64,
}

impl Derived {
    /// Returns true if the version comes from a client write or operation, and false for a merge.
    pub fn is_write(&self) -> bool {
        matches!(self.made, Made::Written | Made::Applied(_))
    }
}

/// The interface through which the simulation calls the module under test.
pub trait Guest {
    /// Executes a request in the module and returns the response.
    fn answer(&self, request: &GuestRequest) -> GuestReply;
    /// Returns the total fuel consumed by all calls so far.
    fn fuel(&self) -> u64;
    /// Returns true if the module considers two values with different bytes equivalent.
    fn calls_equal(&self, _one: &[u8], _other: &[u8]) -> bool {
        false
    }

    /// Returns true if two values are byte-identical or the module considers them equivalent.
    fn is_same(&self, one: &Option<Bytes>, other: &Option<Bytes>) -> bool {
        let both = one.as_ref().zip(other.as_ref());
        one == other || both.is_some_and(|(one, other)| self.calls_equal(one, other))
    }
}

/// A template for building the same merge requests that a node would send.
#[derive(Clone, Debug)]
pub struct Asking {
    pub request: GuestRequest,
}

impl Asking {
    /// Builds a request to merge the given siblings with the module under test.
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

/// Chooses the content type of a merged value by the same rule as a node.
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

/// Wraps a merge result as a sibling for later merges. Like a stored merge result, it takes the
/// greatest (timestamp, dot) of its inputs, which must not be empty.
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

/// Re-evaluates derivations with some writes omitted or replaced.
pub struct Evaluation<'a> {
    pub all: &'a [Derived],
    pub guest: &'a dyn Guest,
    pub asking: &'a Asking,
    /// Ids of the writes to omit from the evaluation.
    pub without: &'a BTreeSet<Number>,
    /// Replacement values or operation bodies, keyed by the id of the write.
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

    /// Evaluates a derivation, with memoization. Returns `None` if all its writes are omitted, and
    /// the module's error if a call fails.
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
            // Deduplicate: omitting a write can make two inputs equal, but a node never stores a
            // version twice.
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

/// Describes a module response for use in an error message.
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
