//! `wit/reconciler.wit` in Rust: the records that a guest takes and returns, and the functions that
//! take them.
//!
//! Promises: this file only has types. Records for a guest borrow the host's bytes, so that a value
//! is copied once, into the guest's memory.

use wasmtime::component::{ComponentType, Lift, Lower};

use crate::protocol::editing::Basis;
use crate::protocol::effect::GuestSibling;

/// The interface that every module exports.
pub const RECONCILE: &str = "kinfold:reconciler/reconcile@1.0.0";
/// The optional interface with sample values.
pub const SAMPLES: &str = "kinfold:reconciler/samples@1.0.0";
/// The optional interface that makes a module a data type.
pub const DATA_TYPE: &str = "kinfold:reconciler/data-type@1.0.0";

/// The optional interface by which a data type counts a repeated operation once.
pub const ONCE: &str = "kinfold:reconciler/once@1.0.0";

/// The optional interface for strict tables.
pub const STRICT: &str = "kinfold:reconciler/strict@1.0.0";

/// The optional interface of a data type that is edited.
pub const EDITING: &str = "kinfold:reconciler/editing@1.0.0";

/// The optional interface that says which values are equal in meaning.
pub const MEANING: &str = "kinfold:reconciler/meaning@1.0.0";

/// The name of one write.
#[derive(ComponentType, Lower, Clone, Copy)]
#[component(record)]
pub struct Dot<'a> {
    pub actor: &'a [u8],
    pub counter: u64,
}

/// The item whose siblings are folded.
#[derive(ComponentType, Lower, Clone, Copy)]
#[component(record)]
pub struct Item<'a> {
    pub table: &'a str,
    #[component(name = "partition-key")]
    pub partition_key: &'a [u8],
    #[component(name = "sort-key")]
    pub sort_key: Option<&'a [u8]>,
}

/// One of several concurrent versions of an item.
#[derive(ComponentType, Lower, Clone, Copy)]
#[component(record)]
pub struct Sibling<'a> {
    pub value: Option<&'a [u8]>,
    #[component(name = "content-type")]
    pub content_type: &'a str,
    #[component(name = "written-at")]
    pub written_at: u64,
    pub dot: Dot<'a>,
}

impl<'a> Sibling<'a> {
    /// The sibling as a guest sees it; `actor` has the bytes of its dot's actor.
    pub fn of(sibling: &'a GuestSibling, actor: &'a [u8]) -> Self {
        Sibling {
            value: sibling.version.value.as_deref(),
            content_type: &sibling.version.content_type,
            written_at: sibling.version.written_at_us,
            dot: Dot { actor, counter: sibling.dot.counter },
        }
    }
}

/// The dot and the time of an operation.
#[derive(ComponentType, Lower, Clone, Copy)]
#[component(record)]
pub struct Event<'a> {
    pub dot: Dot<'a>,
    #[component(name = "written-at")]
    pub written_at: u64,
}

/// The dot and the time of an operation, and the name by which a repeated one is recognized.
#[derive(ComponentType, Lower, Clone, Copy)]
#[component(record)]
pub struct Attempt<'a> {
    pub dot: Dot<'a>,
    #[component(name = "written-at")]
    pub written_at: u64,
    pub name: u64,
}

/// Writes of one actor.
#[derive(ComponentType, Lower, Clone)]
#[component(record)]
pub struct Span {
    pub actor: Vec<u8>,
    pub first: u64,
    pub last: u64,
}

/// What a client did to a version that it had read.
#[derive(ComponentType, Lower, Clone)]
#[component(record)]
pub struct Change<'a> {
    pub body: &'a [u8],
    #[component(name = "is-whole")]
    pub is_whole: bool,
    pub unseen: Vec<Span>,
}

impl<'a> Change<'a> {
    pub fn of(body: &'a [u8], basis: &Basis) -> Self {
        let unseen = basis.unseen.iter().map(|span| Span {
            actor: span.actor.to_bytes().into(),
            first: span.first,
            last: span.last,
        });
        Change { body, is_whole: basis.is_whole, unseen: unseen.collect() }
    }
}

/// The result of a fold.
#[derive(ComponentType, Lift, Clone, PartialEq, Eq, Debug)]
#[component(variant)]
pub enum Outcome {
    #[component(name = "merged")]
    Merged(Vec<u8>),
    #[component(name = "deleted")]
    Deleted,
    #[component(name = "unresolved")]
    Unresolved,
}

/// A module's own description.
#[derive(ComponentType, Lift, Clone, PartialEq, Eq, Debug)]
#[component(record)]
pub struct Description {
    /// One line of text for people.
    pub summary: String,
    /// The module's own version.
    pub version: String,
    /// Whether siblings may be folded as soon as they meet.
    pub eager: bool,
}

/// What a client sees of a state.
#[derive(ComponentType, Lift, Clone, PartialEq, Eq, Debug)]
#[component(record)]
pub struct View {
    pub body: Vec<u8>,
    #[component(name = "content-type")]
    pub content_type: String,
}

pub type DescribeParams = ();
pub type DescribeResult = (Description,);
pub type FoldParams<'a> = (Item<'a>, &'a [Sibling<'a>]);
pub type FoldResult = (Result<Outcome, String>,);
pub type GenerateParams = (u64, u32);
pub type GenerateResult = (Vec<Vec<u8>>,);
pub type ApplyParams<'a> = (Item<'a>, Option<&'a [u8]>, &'a [u8], Event<'a>);
pub type ApplyOnceParams<'a> = (Item<'a>, Option<&'a [u8]>, &'a [u8], Attempt<'a>);
pub type EditParams<'a> = (Item<'a>, Option<&'a [u8]>, Change<'a>, Dot<'a>, u64);
pub type EqualParams<'a> = (&'a [u8], &'a [u8]);
pub type EqualResult = (bool,);
pub type ApplyResult = (Result<Vec<u8>, String>,);
pub type IsOnlyParams = ();
pub type IsOnlyResult = (bool,);
pub type CheckParams<'a> = (&'a [u8],);
pub type CheckResult = (Result<(), String>,);
pub type RenderParams<'a> = (&'a [u8],);
pub type RenderResult = (Result<View, String>,);
