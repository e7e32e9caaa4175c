//! Law violations: two executed merge expressions over the same siblings whose results should have
//! been equal.

use crate::subject::{Answer, Failure, Limit, Sibling};

/// A property that a module must satisfy. `OrderFree` is commutativity, and `Regroupable` is
/// associativity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Law {
    Deterministic,
    OrderFree,
    Idempotent,
    Regroupable,
    Closed,
    DataType,
    Operable,
    Stable,
    Total,
}

impl Law {
    /// Returns the law's name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Law::Deterministic => "deterministic",
            Law::OrderFree => "order-free",
            Law::Idempotent => "idempotent",
            Law::Regroupable => "regroupable",
            Law::Closed => "closed",
            Law::DataType => "data-type",
            Law::Operable => "operable",
            Law::Stable => "stable",
            Law::Total => "total",
        }
    }

    /// Returns a one-line statement of the law.
    pub fn statement(self) -> &'static str {
        match self {
            Law::Deterministic => {
                "the same inputs must give the same result, regardless of earlier calls"
            }
            Law::OrderFree => "the merge must be commutative (independent of sibling order)",
            Law::Idempotent => "merging a sibling or a result again must not change the result",
            Law::Regroupable => "the merge must be associative (independent of grouping)",
            Law::Closed => {
                "the merge must accept valid values and its own output, within the \
             limits"
            }
            Law::DataType => {
                "the state after an operation must include the previous state, every state must \
                 render, and replicas must converge"
            }
            Law::Operable => {
                "every reachable state must render, and must apply or reject each operation \
                 without panicking or exceeding a limit"
            }
            Law::Stable => "`migrate` must return a current state unchanged",
            Law::Total => {
                "a validator must accept or reject each write without panicking or exceeding a \
                 limit"
            }
        }
    }
}

/// One side of a violated equation: a merge expression and its result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Side {
    /// The expression, such as `fold(fold(a, b), c)`.
    pub formula: String,
    /// The merge order of `formula` in English, for the report: "a and b first, then c" for
    /// `fold(fold(a, b), c)`.
    pub words: String,
    pub answer: Answer,
    /// The results of nested merges, in execution order.
    pub within: Vec<Within>,
}

/// A nested merge expression and its result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Within {
    pub formula: String,
    /// The merged value, or `None` if the item was deleted.
    pub value: Option<Vec<u8>>,
}

/// A law violation: two expressions whose results should be equal but differ.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Violation {
    pub law: Law,
    pub left: Side,
    pub right: Side,
    /// The siblings that the expressions refer to as `a`, `b`, …
    pub siblings: Vec<Sibling>,
}

/// Identifies the kind of a violation. Shrinking preserves it, so that an infinite loop does not
/// shrink to an unrelated error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ViolationSignature {
    law: Law,
    failure: Option<FailureKind>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FailureKind {
    Rejected,
    Trapped,
    Limit(Limit),
}

impl Violation {
    pub fn signature(&self) -> ViolationSignature {
        let kind = |side: &Side| match &side.answer {
            Err(Failure::Refused(_)) => Some(FailureKind::Rejected),
            Err(Failure::Trapped(_)) => Some(FailureKind::Trapped),
            Err(Failure::Limit(limit, _)) => Some(FailureKind::Limit(*limit)),
            _ => None,
        };
        ViolationSignature {
            law: self.law,
            failure: kind(&self.right).or_else(|| kind(&self.left)),
        }
    }

    /// Returns whether reproducing the violation is expensive. Exhausting fuel takes seconds.
    pub fn is_slow(&self) -> bool {
        [&self.left, &self.right]
            .into_iter()
            .any(|side| matches!(side.answer, Err(Failure::Limit(Limit::Fuel | Limit::Memory, _))))
    }
}

/// Returns a sibling's label in reports: `a`, `b`, `c`, …
pub(crate) fn sibling_label(index: usize) -> String {
    char::from(b'a' + (index % 26) as u8).to_string()
}

/// Joins names as "a", "a and b" or "a, b and c".
pub(crate) fn join_names(names: &[String]) -> String {
    match names {
        [] => String::new(),
        [only] => only.clone(),
        [rest @ .., last] => format!("{} and {last}", rest.join(", ")),
    }
}
