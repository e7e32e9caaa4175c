//! Last-write-wins conflict resolution.
//!
//! The sibling with the newest `written-at` wins unchanged, and the greatest dot breaks ties. If
//! the winner is a tombstone, the item is deleted. All values are accepted.
//!
//! `written-at` comes from a node's clock, so with clock skew the winner may not be the latest
//! write in real time. The other concurrent writes are lost.
//!
//! The merge laws hold because the merge is the maximum under the total order `(written-at, dot)`,
//! and a merge result inherits the winner's pair. Taking the two maxima separately would break
//! associativity; see the test `separate_maxima_break_associativity`.

use kinfold_reconciler::{Item, Outcome, Reconciler, SampleRng, Sibling};

/// The built-in `lww` reconciler.
pub struct Lww;

impl Reconciler for Lww {
    const SUMMARY: &str = "Last write wins: the newest written-at, then the greatest dot; a delete is a version like any other";
    const EAGER: bool = true;

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        // Dots are unique, so they break all ties. Comparing the value last keeps the merge
        // commutative even if they are not.
        let last = siblings
            .iter()
            .max_by_key(|sibling| (sibling.written_at, &sibling.dot, &sibling.value))
            .ok_or("expected at least one sibling")?;
        Ok(match &last.value {
            Some(value) => Outcome::Merged(value.clone()),
            None => Outcome::Deleted,
        })
    }

    /// Generates values from a small set, so that they collide.
    fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        const VALUES: &[&[u8]] =
            &[b"", b"a", b"b", b"apple", b"pear", b"\x00\xff", b"{}", b"{\"a\":1}"];
        let mut rng = SampleRng::new(seed);
        (0..count).map(|_| rng.pick(VALUES).to_vec()).collect()
    }
}

#[cfg(test)]
mod tests {
    use kinfold_reconciler::testing::{check_siblings, conclude, item, report, sibling, stand_in};
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn merged(bytes: &[u8]) -> Result<Outcome, String> {
        Ok(Outcome::Merged(bytes.to_vec()))
    }

    #[test]
    fn newest_timestamp_wins_regardless_of_dot() {
        let old = sibling(Some(b"old"), 1, 9, 9);
        let new = sibling(Some(b"new"), 2, 1, 1);
        assert_eq!(Lww::fold(&item(), &[new, old]), merged(b"new"));
    }

    #[test]
    fn the_greatest_dot_breaks_a_tie_by_actor_then_counter() {
        let one = sibling(Some(b"one"), 5, 1, 9);
        let two = sibling(Some(b"two"), 5, 2, 1);
        let three = sibling(Some(b"three"), 5, 2, 3);
        assert_eq!(Lww::fold(&item(), &[two.clone(), one.clone()]), merged(b"two"));
        assert_eq!(Lww::fold(&item(), &[three, two, one]), merged(b"three"));
    }

    #[test]
    fn a_tombstone_wins_and_loses_like_any_version() {
        let put = sibling(Some(b"put"), 5, 1, 1);
        assert_eq!(
            Lww::fold(&item(), &[put.clone(), sibling(None, 6, 1, 2)]),
            Ok(Outcome::Deleted)
        );
        assert_eq!(Lww::fold(&item(), &[put.clone(), sibling(None, 4, 1, 2)]), merged(b"put"));
        assert_eq!(Lww::fold(&item(), &[put, sibling(None, 5, 1, 2)]), Ok(Outcome::Deleted));
    }

    #[test]
    fn single_sibling_is_unchanged_and_empty_input_fails() {
        assert_eq!(Lww::fold(&item(), &[sibling(Some(b"\x00"), 5, 1, 1)]), merged(b"\x00"));
        assert!(Lww::fold(&item(), &[]).is_err());
    }

    /// A merge result must inherit the winner's dot. With the timestamp of `x` and the dot of `y`,
    /// `x` would beat `z` in one grouping and lose in another.
    #[test]
    fn separate_maxima_break_associativity() {
        let x = sibling(Some(b"x"), 5, 1, 1);
        let y = sibling(Some(b"y"), 1, 1, 9);
        let z = sibling(Some(b"z"), 5, 1, 7);
        let mut xy =
            stand_in(&[x.clone(), y.clone()], Lww::fold(&item(), &[x.clone(), y.clone()]).unwrap());
        assert_eq!(Lww::fold(&item(), &[x.clone(), y.clone(), z.clone()]), merged(b"z"));
        assert_eq!(Lww::fold(&item(), &[xy.clone(), z.clone()]), merged(b"z"));
        xy.dot = y.dot;
        assert_eq!(
            Lww::fold(&item(), &[xy, z]),
            merged(b"x"),
            "separate maxima are not associative"
        );
    }

    #[test]
    fn samples_are_deterministic() {
        assert_eq!(Lww::samples(7, 20), Lww::samples(7, 20));
        assert_ne!(Lww::samples(7, 20), Lww::samples(8, 20));
        assert_eq!(Lww::samples(7, 20).len(), 20);
    }

    /// Generates siblings with distinct dots and colliding timestamps and values.
    fn siblings() -> impl Strategy<Value = Vec<Sibling>> {
        vec((proptest::option::of(vec(0..3u8, 0..3)), 0..3u64, 0..3u8), 1..7).prop_map(|rows| {
            let numbered = rows.into_iter().zip(1..);
            numbered
                .map(|((value, written_at, actor), counter)| {
                    sibling(value.as_deref(), written_at, actor, counter)
                })
                .collect()
        })
    }

    #[test]
    fn passes_law_check() {
        for seed in 0..4 {
            let decided = conclude(&report::<Lww>(seed, 200));
            assert!(decided > 120, "seed {seed} decided {decided}");
        }
    }

    proptest! {
        #[test]
        fn satisfies_merge_laws(siblings in siblings()) {
            check_siblings(Lww::fold, &siblings).map_err(TestCaseError::fail)?;
        }

        /// The winner is an input, and none of the others is later.
        #[test]
        fn latest_write_wins(siblings in siblings()) {
            let winner = Lww::fold(&item(), &siblings).unwrap().into_value();
            let last = siblings.iter().max_by_key(|s| (s.written_at, s.dot.clone())).unwrap();
            prop_assert_eq!(&winner, &last.value);
        }
    }
}
