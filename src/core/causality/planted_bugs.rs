//! Planted bugs: deliberate protocol errors that the tests must detect.
//!
//! They exist only in builds with debug assertions; in release builds [`is_planted`] is constant
//! `false`. Enable one bug at a time, per thread with [`with_bug`] or per process with
//! [`enable_for_process`]. A server never calls either.
//!
//! Each crate declares its own bugs in its `planted_bugs.rs`, so that a new one rebuilds only that
//! crate's dependents. To add a bug, add a variant there, guard the faulty code with `is_planted`,
//! and name the check that must find it in a call of [`assert_detects`] or [`assert_found`].

use std::any::TypeId;
use std::cell::Cell;
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;

/// Whether this build contains the planted bugs. Not a Cargo feature, because a test-only feature
/// would make `cargo test` rebuild every crate after `cargo run`.
pub const ARE_COMPILED_IN: bool = cfg!(debug_assertions);

/// The enum of a crate's planted bugs.
pub trait Bug: Copy + Debug + 'static {
    /// Returns the variant's position in the enum.
    fn index(self) -> u8;
}

/// A bug of this crate that tests can enable. Each variant describes the incorrect behaviour.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlantedBug {
    /// A node that lost its write counter for an item reuses its old actor epoch, and so issues
    /// duplicate dots (write ids).
    EpochReused,
    /// A causal context ignores gaps, and covers every counter below its highest one.
    VectorCoversCloud,
    /// Merging two replicas' states keeps siblings that the other replica has superseded.
    SyncKeepsDominated,
    /// A replicated write carries the causal context of the entire row instead of the client's
    /// context.
    DeltaCarriesRow,
    /// Contexts are truncated on replication, but not on client writes.
    WriteSkipsTruncation,
    /// A merge result is stored although the item was modified concurrently.
    SwapWithoutCompare,
    /// A write takes the wall clock as its timestamp, even if a causal predecessor has a later one.
    TimestampIgnoresCausality,
    /// Nodes do not record idempotency keys.
    IdempotencyKeysIgnored,
    /// Stores ignore idempotency keys that were evicted from an item's context.
    EvictedKeysIgnored,
    /// Expired values remain as siblings of later writes.
    ExpiredValueResurrected,
    /// Removing an expired item also supersedes a write that the removing node has not seen.
    RemovalCoversUnseen,
    /// Of two attempts of a write, the surviving one keeps its own timestamp, even if it is later.
    LateAttemptKeepsTimestamp,
    /// A replica accepts a proposal although it has stored another attempt.
    ProposalIgnoresStoredKeys,
    /// A write that keeps the TTL undoes a concurrent one that shortens it.
    KeptTtlCountsAsChange,
    /// An expired item forgets that its TTL was shortened, so a late write brings it back.
    ExpiryForgotten,
    /// The values that have lost to a delete are never removed.
    LostValueStays,
    /// Each writer names a new incarnation after the last write that it has seen.
    IncarnationNamedByTimestamp,
}

impl Bug for PlantedBug {
    fn index(self) -> u8 {
        self as u8
    }
}

/// Identifies a bug among those of all crates.
type BugId = (TypeId, u8);

fn id_of<B: Bug>(bug: B) -> BugId {
    (TypeId::of::<B>(), bug.index())
}

/// The name of the bug that is enabled on all threads.
static PROCESS_BUG: OnceLock<String> = OnceLock::new();

thread_local! {
    static THREAD_BUG: Cell<Option<BugId>> = const { Cell::new(None) };
}

/// Returns whether the planted bug is enabled.
#[inline(always)]
pub fn is_planted(bug: impl Bug) -> bool {
    ARE_COMPILED_IN && is_enabled(id_of(bug), &bug)
}

fn is_enabled(id: BugId, bug: &dyn Debug) -> bool {
    let matches_name = |name: &String| *name == format!("{bug:?}");
    THREAD_BUG.get() == Some(id) || PROCESS_BUG.get().is_some_and(matches_name)
}

/// Enables the bug with this variant name on all threads. Only the first call has an effect.
pub fn enable_for_process(name: String) {
    PROCESS_BUG.get_or_init(|| name);
}

/// Enables the thread's previous bug again when it is dropped, also after a panic.
struct RestoreBug(Option<BugId>);

impl Drop for RestoreBug {
    fn drop(&mut self) {
        THREAD_BUG.set(self.0);
    }
}

/// Calls `run` with `bug` enabled on this thread.
///
/// # Panics
/// In a release build, which has no planted bugs.
pub fn with_bug<T>(bug: impl Bug, run: impl FnOnce() -> T) -> T {
    let _restore = RestoreBug(THREAD_BUG.replace(Some(id_of(bug))));
    assert!(is_planted(bug), "planted bugs need debug assertions; run this test without --release");
    run()
}

/// Calls `run`, and returns the message of its panic as an error.
pub fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        let text = panic.downcast_ref::<&str>().map(ToString::to_string);
        text.or(panic.downcast_ref::<String>().cloned()).unwrap_or_default()
    })
}

/// Asserts that one of `seeds` fails `check` with the bug, and passes without it. Returns that seed
/// and its failure.
///
/// `check` is a part of the message of the check that targets the bug. Other failures do not count,
/// because they would hide that this check no longer works. `run` returns a seed's failure, or panics.
pub fn assert_found(
    bug: impl Bug,
    check: &str,
    seeds: impl IntoIterator<Item = u64>,
    run: impl Fn(u64) -> Option<String>,
) -> (u64, String) {
    assert!(!check.is_empty(), "name the check that must find {bug:?}");
    let failure_of = |seed| catch_panic(|| run(seed)).unwrap_or_else(Some);
    for seed in seeds {
        let Some(failure) = with_bug(bug, || failure_of(seed)) else { continue };
        println!("{bug:?}, seed {seed}: {failure}");
        if failure.contains(check) {
            assert_eq!(failure_of(seed), None, "seed {seed} also fails without {bug:?}");
            return (seed, failure);
        }
    }
    panic!("{bug:?} was not found by the check {check:?}");
}

/// Asserts that a scenario passes without the bug, and that with it, it panics in `check`. See
/// [`assert_found`].
pub fn assert_detects(bug: impl Bug, check: &str, scenario: impl Fn()) {
    assert_found(bug, check, [0], |_| catch_panic(&scenario).err());
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUG: PlantedBug = PlantedBug::EpochReused;

    #[test]
    fn failure_of_another_check_does_not_count() {
        let run = |seed| match seed {
            0 if is_planted(BUG) => panic!("index out of bounds"),
            1 if is_planted(BUG) => Some("a hint is lost".to_owned()),
            _ => is_planted(BUG).then(|| "a dot is reused".to_owned()),
        };
        assert_eq!(assert_found(BUG, "dot is reused", 0..3, run).0, 2);
        let result = catch_panic(|| assert_found(BUG, "dot is reused", 0..2, run));
        assert!(result.unwrap_err().contains("was not found"));
    }

    #[test]
    #[should_panic(expected = "also fails without")]
    fn failure_without_the_bug_does_not_count() {
        assert_detects(BUG, "a dot is reused", || panic!("a dot is reused"));
    }

    #[test]
    fn bug_is_enabled_only_for_its_own_crate_and_call() {
        #[derive(Clone, Copy, Debug)]
        struct OtherCrateBug;
        impl Bug for OtherCrateBug {
            fn index(self) -> u8 {
                BUG.index()
            }
        }
        assert!(with_bug(BUG, || is_planted(BUG) && !is_planted(OtherCrateBug)));
        assert!(catch_panic(|| with_bug(BUG, || panic!("a check fails"))).is_err());
        assert!(!is_planted(BUG));
    }
}
