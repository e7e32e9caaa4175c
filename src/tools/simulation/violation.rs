//! The error that a simulation run reports when an invariant is violated.

use kinfold_causality::id::ItemKey;

/// An invariant violation detected during a simulation run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The invariant's number in the protocol documentation, or 0 for other requirements, such as
    /// liveness after healing.
    pub invariant: u8,
    pub item: Option<ItemKey>,
    pub at_ms: u64,
    pub message: String,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let at_s = self.at_ms as f64 / 1000.0;
        match self.invariant {
            0 => write!(f, "{} (at {at_s:.3} s)", self.message),
            number => write!(f, "invariant {number}: {} (at {at_s:.3} s)", self.message),
        }
    }
}
