//! The law check: property-based testing of merge functions.
//!
//! Replicas receive siblings in any order, in any grouping and more than once. They converge only
//! if the merge obeys these laws:
//!
//! 1. *deterministic*: the same inputs give the same result, regardless of earlier calls;
//! 2. *order-free* (commutative): every permutation of up to five siblings gives the same result;
//! 3. *idempotent*: repeating a sibling or merging the result again changes nothing;
//! 4. *regroupable* (associative): merging subsets first, nested or overlapping, gives the same
//!    result;
//! 5. *closed*: the merge accepts its own output, within the resource limits;
//! 6. *data type*: operations are inflationary, every state renders, and replicas that exchange
//!    states converge.
//!
//! Strict tables never merge. A data type for strict tables only must be *deterministic* and
//! *operable*: every reachable state renders, and applies or rejects each operation without
//! panicking or exceeding a limit.
//!
//! A migration must be *stable*: it returns a current state unchanged. A validator must be *total*;
//! see [`check_validator`].
//!
//! Results are compared bytewise unless the module defines [semantic
//! equality](Subject::calls_equal). Determinism is always bytewise. In later merges, a merge result
//! replaces its inputs; see [`stand_in`].
//!
//! - [`Subject`] is the code under test: a sandboxed module or native Rust.
//! - [`check`] runs the search, configured by [`Settings`] and [`Samples`].
//! - [`Report`] holds the [`Verdict`] and stats. A [`Counterexample`] is shrunk and can be
//!   formatted as text or JSON.
//!
//! The same seed, subject and samples find the same counterexample, and every counterexample was
//! actually executed. The subject is called only on the current thread. Passing is not a proof, so
//! the report gives the number of cases.
//!
//! Clients can write anything, so a module may reject input, provided that it does so in every
//! order. A trap or exceeded limit is a violation if it occurs on the module's own samples, or on
//! siblings that it accepts individually.

mod case;
mod check;
mod dice;
mod finding;
mod hint;
mod mutate;
mod play;
mod probe;
mod samples;
mod shrink;
mod subject;
mod tell;
mod text;
mod validator;

pub use check::{Progress, Report, Settings, Verdict, check, check_conflict, check_siblings};
pub use dice::SampleRng;
pub use finding::{Law, Side};
pub use samples::{MAX_SAMPLE_BYTES, MAX_SAMPLE_FILES, Samples, SamplesError};
pub use subject::{
    Answer, Dot, Event, Failure, Item, Kind, Limit, Outcome, Sibling, Subject, Usage, View,
    stand_in,
};
pub use tell::Counterexample;
pub use validator::{ValidateFn, check_validator};
