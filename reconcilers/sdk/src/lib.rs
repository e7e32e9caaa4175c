//! The SDK for writing kinfold reconcilers in Rust.
//!
//! A *reconciler* merges the siblings (concurrent versions) of an item into one value. Implement
//! one of the traits below, export the type with [`export!`] ([`export_data_type!`],
//! [`export_strict_type!`]), and test it with [`testing::check`] ([`testing::check_data_type`],
//! [`testing::check_strict_type`]):
//!
//! | trait | use when |
//! | --- | --- |
//! | [`JsonMerge`] | values are JSON and merge pairwise |
//! | [`JsonDataType`] | clients send operations to a CRDT whose state is JSON |
//! | [`JsonStrictType`] | operations on a strict table must preserve an invariant, such as "not below zero" |
//! | [`Reconciler`] | values are bytes, or the merge needs timestamps and dots |
//! | [`DataType`] | clients send operations to a CRDT with a binary state (see [`varint`]) |
//!
//! A module can also implement [`Editable`] for collaborative editing, [`SemanticEq`] for semantic
//! equality and [`Migration`] to change its state format. A [`JsonValidator`] or [`Validator`]
//! accepts or rejects writes, and needs no merge. Any merge can read its table's [`options`]. For JSON
//! documents that merge by field, with a rule of your own, see the crate `kinfold-document`.
//!
//! For an observed-remove [`DataType`], [`causal`] provides the state, [`operation`] parses
//! operations, and [`json::text`] canonicalizes JSON. [`causal::encoded`], [`sorted_map`], [`bytes`]
//! and [`use_arena_allocator!`] reduce the cost of a call. A library may need [`declare_memory!`] or
//! [`use_seeded_getrandom!`].
//!
//! ```
//! use kinfold_reconciler::{JsonMerge, SampleRng};
//! use serde::{Deserialize, Serialize};
//! use std::collections::BTreeSet;
//!
//! #[derive(Serialize, Deserialize)]
//! struct Tags(BTreeSet<String>);
//!
//! impl JsonMerge for Tags {
//!     const SUMMARY: &str = "A set of tags, merged by union";
//!     const EXPECTED: &str = r#"expected a JSON array of strings, like ["red"]"#;
//!
//!     fn merge(self, other: Self) -> Self {
//!         Tags(self.0.union(&other.0).cloned().collect())
//!     }
//!
//!     fn sample(rng: &mut SampleRng) -> Self {
//!         let tags = (0..rng.below(4)).map(|_| rng.pick(&["red", "green", "blue"]));
//!         Tags(tags.map(str::to_owned).collect())
//!     }
//! }
//!
//! kinfold_reconciler::export!(Tags);
//! ```
//!
//! A merge is ordinary Rust: it needs no WIT, no unsafe code, and no wasm target for its tests. It
//! has no clock, and its only randomness is a generator seeded by an argument. Compiled for
//! `wasm32-unknown-unknown`, the same crate is a module without imports.
//!
//! The SDK cannot guarantee that a merge is commutative, associative and idempotent. [`testing`]
//! searches for a counterexample, and a node does the same before it accepts a module.

#[doc(hidden)]
pub mod arena;
#[cfg(target_arch = "wasm32")]
#[doc(hidden)]
pub mod bindings;
pub mod bytes;
pub mod causal;
pub mod dice;
pub mod document;
mod export;
pub mod json;
#[doc(hidden)]
pub mod libraries;
pub mod names;
pub mod operation;
pub mod options;
pub mod sorted_map;
pub mod strict;
#[cfg(not(target_arch = "wasm32"))]
pub mod testing;
mod validator;
pub mod varint;

use std::fmt;

pub use dice::SampleRng;
#[doc(hidden)]
pub use export::{Package, Sampling};
pub use json::{JsonDataType, JsonMerge};
pub use strict::JsonStrictType;
pub use validator::{JsonValidator, Validator};

/// The largest integer that every JSON parser represents exactly (2^53 − 1, RFC 7493).
pub const MAX_EXACT_JSON_INTEGER: u64 = (1 << 53) - 1;

/// The cluster-wide unique id of a write. Dots are ordered by actor, then by counter, identically
/// on every node. The actor's bytes are opaque.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    pub actor: Vec<u8>,
    pub counter: u64,
}

impl Dot {
    /// Returns the actor in hex, for use as a map or JSON key.
    pub fn actor_hex(&self) -> String {
        self.actor.iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

/// Formats the dot as `<actor in hex>:<counter>`, for use as a map or JSON key.
impl fmt::Display for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.actor_hex(), self.counter)
    }
}

/// The table and key of the item being merged.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Item {
    pub table: String,
    pub partition_key: Vec<u8>,
    pub sort_key: Option<Vec<u8>>,
}

/// One of several concurrent versions of an item.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Sibling {
    /// The stored bytes; `None` when this version deletes the item.
    pub value: Option<Vec<u8>>,
    /// The content type that the client sent with the write.
    pub content_type: String,
    /// Microseconds since the Unix epoch on the node that accepted the write. Subject to clock
    /// skew, so use it only for last-write-wins.
    pub written_at: u64,
    pub dot: Dot,
}

/// The result of merging siblings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The merged value. It may be an input to a later merge, as a sibling with the greatest
    /// `(written_at, dot)` pair of its inputs.
    Merged(Vec<u8>),
    /// The item is deleted.
    Deleted,
    /// The module cannot resolve the conflict, so the client receives all siblings.
    Unresolved,
}

impl Outcome {
    /// Returns the merged value, or `None` if the item is deleted or unresolved.
    pub fn into_value(self) -> Option<Vec<u8>> {
        match self {
            Outcome::Merged(value) => Some(value),
            Outcome::Deleted | Outcome::Unresolved => None,
        }
    }
}

/// The new dot and the timestamp (see [`Sibling::written_at`]) assigned to an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub dot: Dot,
    pub written_at: u64,
}

/// The client-visible representation of a data type's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    pub body: Vec<u8>,
    pub content_type: &'static str,
}

/// A merge function that resolves the write conflicts of a table.
///
/// Replicas receive siblings in any order, in any grouping and more than once, and must converge to
/// the same bytes. The merge must therefore be commutative, associative and idempotent, and accept
/// its own output as a sibling.
pub trait Reconciler {
    /// A one-line description of the module.
    const SUMMARY: &'static str;
    /// Whether replicas may merge siblings immediately, before a client has read them. Safe only if
    /// merging never undoes a later write: true for last-write-wins, false if clients remove
    /// elements by omitting them.
    const EAGER: bool = false;
    /// Whether the law check may derive further inputs by changing the samples. Set it to false if
    /// that can give one id two contents, as in a Yjs update.
    const MUTATE_SAMPLES: bool = true;

    /// Merges one or more `siblings`, sorted by dot. An error affects only the request that
    /// triggered the merge, whose client receives the siblings.
    fn fold(item: &Item, siblings: &[Sibling]) -> Result<Outcome, String>;

    /// Generates sample values for the law check, deterministically from `seed`. Good samples
    /// collide: few keys, equal numbers, removed elements. Without samples, the check uses generic
    /// bytes and JSON, which a merge that expects a specific format will reject.
    fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        let (_, _) = (seed, count);
        Vec::new()
    }
}

/// A state-based CRDT. Clients send operations instead of values, operations advance the state
/// monotonically, and replicas join their states.
pub trait DataType {
    /// A one-line description of the module.
    const SUMMARY: &'static str;
    /// See [`Reconciler::EAGER`]. True by default, because joining states never undoes a write.
    const EAGER: bool = true;
    /// See [`Reconciler::MUTATE_SAMPLES`].
    const MUTATE_SAMPLES: bool = true;

    /// Joins the states in `siblings`. See [`Reconciler::fold`].
    fn fold(item: &Item, siblings: &[Sibling]) -> Result<Outcome, String>;

    /// Applies an operation and returns the new state. `state` is `None` if the item does not
    /// exist. An error rejects the operation and leaves the item unchanged.
    fn apply(
        item: &Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
    ) -> Result<Vec<u8>, String>;

    /// Converts a state to its client-visible representation.
    fn render(state: &[u8]) -> Result<View, String>;

    /// Generates sample operations for the law check, deterministically from `seed`.
    fn operations(seed: u64, count: u32) -> Vec<Vec<u8>>;
}

/// A [`DataType`] that deduplicates retried operations, even if different nodes applied the
/// attempts and regardless of merge order. Also export the type with [`export_once!`].
///
/// The default method suffices for idempotent operations, such as adding to a set. For operations
/// that accumulate, the state must record their ids; see [`names`].
pub trait Deduplicating: DataType {
    /// Like [`DataType::apply`], with deduplication. `name` is the operation's unique id, shared by
    /// all its retries. A state that has already recorded the id must not change.
    fn apply_once(
        item: &Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
        name: u64,
    ) -> Result<Vec<u8>, String> {
        let _ = name;
        Self::apply(item, state, operation, event)
    }
}

/// Support for using a [`DataType`] in strict tables, where an item has a single state and
/// operations are applied serially. Also export the type with [`export_strict!`].
pub trait Strict: DataType {
    /// Whether the type is for strict tables only, because its states do not merge.
    const IS_ONLY: bool = false;

    /// Checks whether an operation is well-formed, independent of state. Called after
    /// [`apply`](DataType::apply) rejects an operation: an error here becomes a 400 response, and
    /// success means that the current state forbids the operation (409).
    ///
    /// The default applies the operation to a nonexistent item, which is correct if rejections
    /// never depend on the state.
    fn check(operation: &[u8]) -> Result<(), String> {
        let item = Item { table: String::new(), partition_key: Vec::new(), sort_key: None };
        let dot = Dot { actor: vec![0; 16], counter: 1 };
        let event = Event { dot, written_at: 0 };
        Self::apply(&item, None, operation, &event).map(drop)
    }
}

/// An inclusive range of one actor's write counters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    pub actor: Vec<u8>,
    pub first: u64,
    pub last: u64,
}

/// A client's edit to a version that it read earlier.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub body: Vec<u8>,
    /// Whether `body` is the full edited document rather than an operation.
    pub is_whole: bool,
    /// The writes of the item that the client had not seen, ascending.
    pub unseen: Vec<Span>,
}

/// The error of [`Editable::edit`] for which the client gets 409 `version_too_old`, and so reads the item again.
pub const VERSION_TOO_OLD: &str = "version_too_old";

/// A [`DataType`] for collaborative editing. It accepts a PUT of an edited view, and operations
/// relative to the version identified by their causal context. Also export the type with
/// [`export_editing!`].
pub trait Editable: DataType {
    /// Applies an edit and returns the new state. `state` includes every write that the client had
    /// seen. Operations without a causal context go to [`DataType::apply`] instead.
    fn edit(
        item: &Item,
        state: Option<&[u8]>,
        change: &Change,
        event: &Event,
    ) -> Result<Vec<u8>, String>;
}

/// Semantic equality for a [`Reconciler`] or [`DataType`] whose equivalent merge results can differ
/// in their bytes. Also export the type with [`export_meaning!`], and test it with
/// [`testing::check_by_meaning`] ([`testing::check_data_type_by_meaning`]).
pub trait SemanticEq {
    /// Returns whether two values or states are equivalent, and false if either cannot be parsed.
    fn equal(one: &[u8], other: &[u8]) -> bool;
}

/// A [`DataType`] whose clients keep a copy of the view, and exchange operations over a WebSocket.
/// Also export the type with [`export_sync!`].
pub trait Syncable: DataType {
    /// Combines operations into one with the same effect. Fails if one of them is malformed.
    fn combine(operations: &[Vec<u8>]) -> Result<Vec<u8>, String>;

    /// Returns a short description of what a view contains, such as a state vector.
    fn summarize(view: &[u8]) -> Result<Vec<u8>, String>;

    /// Returns an operation that adds the rest of `view` to a copy with this summary.
    fn diff(view: &[u8], summary: &[u8]) -> Result<Vec<u8>, String>;

    /// Converts a view to JSON for people to read.
    fn inspect(view: &[u8]) -> Result<Vec<u8>, String>;
}

/// Converts the states that other versions of a data type wrote. Also export the type with
/// [`export_migration!`].
pub trait Migration {
    /// Converts an older state, and returns a current one unchanged. A node calls this before it
    /// applies an operation or renders a view. Return an error for an unknown format.
    fn migrate(item: &Item, state: &[u8]) -> Result<Vec<u8>, String>;
}

/// Parses each sibling's value with `read` and merges the values with `join`.
///
/// Tombstones are skipped. Returns `None` (item deleted) if all siblings are tombstones. If several
/// values are invalid, the error does not depend on their order.
pub fn fold_values<'a, T>(
    siblings: &'a [Sibling],
    read: impl Fn(&'a [u8]) -> Result<T, String>,
    join: impl Fn(T, T) -> T,
) -> Result<Option<T>, String> {
    let mut folded: Option<T> = None;
    let mut min_error: Option<String> = None;
    for value in siblings.iter().filter_map(|sibling| sibling.value.as_deref()) {
        match read(value) {
            Ok(next) => {
                folded = Some(match folded {
                    Some(merged) => join(merged, next),
                    None => next,
                });
            }
            Err(error) => {
                min_error = Some(min_error.map_or(error.clone(), |previous| previous.min(error)))
            }
        }
    }
    match min_error {
        Some(min_error) => Err(min_error),
        None => Ok(folded),
    }
}

#[doc(hidden)]
pub mod words;
#[doc(inline)]
pub use crate::__println as println;
