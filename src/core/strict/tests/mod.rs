//! Helpers for all tests of this crate: test tiers, format pins and sample requests.

pub(crate) mod pins;
pub(crate) mod requests;

/// Defines two tests for a function that takes a range of seeds. `NAME::quick` runs seeds
/// `0..quick`. `NAME::full`, which is ignored by default, runs seeds `quick..full`.
macro_rules! seeded_tests {
    ($name:ident, quick: $quick:expr, full: $full:expr) => {
        mod $name {
            #[test]
            fn quick() {
                super::$name(kinfold_test_support::seeds(0..$quick));
            }

            #[test]
            #[ignore = "full tier"]
            fn full() {
                super::$name(kinfold_test_support::seeds($quick..$full));
            }
        }
    };
}
pub(crate) use seeded_tests;
