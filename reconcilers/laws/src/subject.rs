//! The interface to the code under test: the WIT records as Rust types, and a trait for both
//! sandboxed modules and native merges.
//!
//! Independent of WebAssembly and the server. [`stand_in`] models the only node behaviour on which
//! the laws depend.

/// The cluster-wide unique id of a write, ordered by actor, then by counter.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    pub actor: Vec<u8>,
    pub counter: u64,
}

/// The table and key of the item being merged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    pub table: String,
    pub partition_key: Vec<u8>,
    pub sort_key: Option<Vec<u8>>,
}

/// One of several concurrent versions of an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sibling {
    /// The stored bytes, or `None` for a tombstone.
    pub value: Option<Vec<u8>>,
    /// The media type that came with the bytes.
    pub content_type: String,
    /// Microseconds since the Unix epoch on the node that accepted the write.
    pub written_at_us: u64,
    pub dot: Dot,
}

/// The dot and timestamp assigned to an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub dot: Dot,
    pub written_at_us: u64,
}

/// The result of merging siblings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Merged(Vec<u8>),
    Deleted,
    Unresolved,
}

/// The client-visible representation of a data type's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    pub body: Vec<u8>,
    pub content_type: String,
}

/// The sandbox limit that a call exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// The instruction limit, usually exceeded by an infinite loop.
    Fuel,
    Memory,
    /// The call stack limit, usually exceeded by infinite recursion.
    Stack,
    Output,
}

/// The reason why a module call failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The module returned this error.
    Refused(String),
    /// The module panicked or violated the WIT interface.
    Trapped(String),
    /// The call exceeded a sandbox limit.
    Limit(Limit, String),
    /// The host was temporarily unable to run the call, through no fault of the module.
    Unavailable(String),
}

impl Failure {
    /// Returns the error message.
    pub fn text(&self) -> &str {
        match self {
            Failure::Refused(text)
            | Failure::Trapped(text)
            | Failure::Limit(_, text)
            | Failure::Unavailable(text) => text,
        }
    }
}

/// The result of a `fold` call.
pub type Answer = Result<Outcome, Failure>;

/// The kind of module under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Merges values that clients write.
    Reconciler,
    /// A CRDT: clients send operations instead of values.
    DataType,
    /// Applies operations to the single state of an item in a strict table, and never merges.
    Strict,
}

impl Kind {
    /// Returns whether clients send operations rather than values.
    pub fn takes_operations(self) -> bool {
        self != Kind::Reconciler
    }
}

/// The peak resource usage of any single call, and the corresponding limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub fuel_peak: u64,
    pub fuel_limit: u64,
    pub memory_peak_bytes: u64,
    pub memory_limit_bytes: u64,
    pub output_limit_bytes: u64,
}

/// The code under test: a sandboxed module or native Rust.
///
/// Methods may be called in any order. Native implementations should convert panics to
/// [`Failure::Trapped`], as the sandbox does.
pub trait Subject {
    /// Returns the kind of module, which determines the laws to check.
    fn kind(&self) -> Kind;

    /// Generates sample values, or operations for a data type. Returns `None` if the module
    /// provides none.
    fn samples(&self, seed: u64, count: u32) -> Result<Option<Vec<Vec<u8>>>, Failure>;

    /// Returns whether the check may derive further inputs by changing the samples. False for formats
    /// in which that can give one id two contents.
    fn allows_mutation(&self) -> bool {
        true
    }

    /// Merges one or more siblings in the given order.
    fn fold(&self, item: &Item, siblings: &[&Sibling]) -> Answer;

    /// Applies an operation. `state` is `None` if the item does not exist.
    fn apply(
        &self,
        item: &Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
    ) -> Result<Vec<u8>, Failure> {
        let _unused = (item, state, operation, event);
        Err(Failure::Refused("this module does not support operations".to_owned()))
    }

    /// Returns whether the data type has [`Subject::edit`].
    fn is_editable(&self) -> bool {
        false
    }

    /// Saves a whole document for a client that has not seen the writes in `unseen`, which are ascending.
    fn edit(
        &self,
        item: &Item,
        state: &[u8],
        document: &[u8],
        unseen: &[Dot],
        event: &Event,
    ) -> Result<Vec<u8>, Failure> {
        let _unused = (item, state, document, unseen, event);
        Err(Failure::Refused("this module does not support edits".to_owned()))
    }

    /// Converts a state to its client-visible representation.
    fn render(&self, state: &[u8]) -> Result<View, Failure> {
        let _unused = state;
        Err(Failure::Refused("this module does not support operations".to_owned()))
    }

    /// Converts a state to the current format. The default returns it unchanged.
    fn migrate(&self, _item: &Item, state: &[u8]) -> Result<Vec<u8>, Failure> {
        Ok(state.to_vec())
    }

    /// Returns whether the module considers two values with different bytes equivalent.
    fn calls_equal(&self, one: &[u8], other: &[u8]) -> Result<bool, Failure> {
        let _unused = (one, other);
        Ok(false)
    }

    /// Returns the peak resource usage so far, or `None` if calls are not metered.
    fn usage(&self) -> Option<Usage> {
        None
    }

    /// Returns whether the check has exhausted its fuel budget.
    fn is_spent(&self) -> bool {
        false
    }
}

/// Returns whether two values are identical or semantically equal. Semantic equality must hold in
/// both directions, and equal states must render the same view. Host failures count as equal.
pub(crate) fn values_equivalent(
    subject: &dyn Subject,
    one: Option<&[u8]>,
    other: Option<&[u8]>,
) -> bool {
    let may_be_equal = |one, other| {
        let result = subject.calls_equal(one, other);
        matches!(result, Ok(true) | Err(Failure::Unavailable(_)))
    };
    let is_equivalent = |(one, other)| {
        let views_match = || match (subject.render(one), subject.render(other)) {
            (Err(Failure::Unavailable(_)), _) | (_, Err(Failure::Unavailable(_))) => true,
            (one, other) => one == other,
        };
        may_be_equal(one, other)
            && may_be_equal(other, one)
            && (!subject.kind().takes_operations() || views_match())
    };
    one == other || one.zip(other).is_some_and(is_equivalent)
}

/// Returns whether two merge results are identical or semantically equal.
pub(crate) fn results_equivalent(subject: &dyn Subject, one: &Answer, other: &Answer) -> bool {
    match (one, other) {
        (Ok(Outcome::Merged(one)), Ok(Outcome::Merged(other))) => {
            values_equivalent(subject, Some(one), Some(other))
        }
        _ => one == other,
    }
}

/// Returns the content type that a node assigns to a merged value. It comes from the newest input
/// with the same bytes, or else from the newest live input.
fn merged_content_type(inputs: &[&Sibling], value: &[u8]) -> String {
    let newest = |predicate: &dyn Fn(&Sibling) -> bool| {
        inputs
            .iter()
            .filter(|input| predicate(input))
            .max_by_key(|input| (input.written_at_us, &input.dot))
            .map(|input| input.content_type.clone())
    };
    newest(&|input| input.value.as_deref() == Some(value))
        .or_else(|| newest(&|input| input.value.is_some()))
        .unwrap_or_else(|| "application/octet-stream".to_owned())
}

/// Converts the result of merging `inputs` (at least one) to a sibling for later merges. It gets
/// the greatest `(written_at_us, dot)` pair of the inputs.
///
/// Taking the greatest timestamp and the greatest dot separately would make last-write-wins
/// non-associative: the result could win a later timestamp tie with the dot of a write that had
/// lost.
pub fn stand_in(inputs: &[&Sibling], value: Option<Vec<u8>>) -> Sibling {
    let newest = inputs.iter().map(|input| (input.written_at_us, &input.dot)).max();
    let (written_at_us, dot) = newest.expect("a fold has at least one input");
    let content_type =
        value.as_deref().map_or_else(String::new, |value| merged_content_type(inputs, value));
    Sibling { value, content_type, written_at_us, dot: dot.clone() }
}
