//! The shopping cart of the Dynamo paper (DeCandia et al., SOSP 2007, sections 4.4 and 6):
//! additions are never lost, but removed items can reappear.
//!
//! A value is a JSON object that maps items to unsigned 64-bit quantities: `{"apple":2,"pear":1}`.
//!
//! The merge is the union of the items with the maximum quantity of each, also for duplicate keys
//! within one object. Tombstones are ignored unless all siblings are tombstones. Invalid values are
//! rejected with an error that describes the format and does not depend on sibling order.
//!
//! The output is canonical, even for a single sibling: unique keys sorted by UTF-8 bytes, no
//! whitespace and minimal escaping. Keys are not Unicode-normalized, so the two encodings of `"é"`
//! are different items.
//!
//! A sibling that predates a removal or a lowered quantity undoes that change when merged. Replicas
//! therefore do not merge before a client reads (`EAGER` is false). `or-cart` avoids this anomaly.
//!
//! The merge laws hold because carts form a lattice under pointwise comparison, and the merge is
//! its join. Timestamps and dots are not used.

use std::borrow::Cow;
use std::fmt;

use kinfold_reconciler::json::text;
use kinfold_reconciler::sorted_map::SortedMap;
use kinfold_reconciler::{Item, Outcome, Reconciler, SampleRng, Sibling, fold_values};
use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, Visitor};

/// Maps each item to its quantity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Cart<'a>(SortedMap<Name<'a>, u64>);

/// An item's name, borrowed from the JSON text unless it has escapes.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl AsRef<[u8]> for Name<'_> {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl<'a> Cart<'a> {
    /// Builds a cart with the largest quantity of each item.
    fn new(items: Vec<(Name<'a>, u64)>) -> Self {
        Cart(SortedMap::from_entries(items, |kept, other| *kept = (*kept).max(*other)))
    }

    fn join(self, other: Self) -> Self {
        Cart(self.0.join(other.0, |_, ours, theirs| ours.max(theirs)))
    }

    fn parse(value: &'a [u8]) -> Result<Self, String> {
        // Validating the whole text is cheaper than validating each name.
        let cart = match str::from_utf8(value) {
            Ok(text) => serde_json::from_str(text),
            Err(_) => serde_json::from_slice(value),
        };
        cart.map_err(|error| {
            format!(
                "a cart is a JSON object of item to quantity, a non-negative integer, \
                 like {{\"apple\":2}}: {error}"
            )
        })
    }

    fn to_json(&self) -> Vec<u8> {
        let mut json = vec![b'{'];
        for (Name(item), quantity) in self.0.iter() {
            text::put_string(&mut json, item);
            json.push(b':');
            text::put_integer(&mut json, *quantity);
            json.push(b',');
        }
        json.pop_if(|last| *last == b',');
        json.push(b'}');
        json
    }
}

/// Implemented manually because the derived version keeps the last of two duplicate keys, which
/// depends on their order.
impl<'de> Deserialize<'de> for Cart<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct CartVisitor;

        impl<'de> Visitor<'de> for CartVisitor {
            type Value = Cart<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Cart<'de>, A::Error> {
                let mut items = Vec::new();
                while let Some(entry) = entries.next_entry()? {
                    items.push(entry);
                }
                Ok(Cart::new(items))
            }
        }

        deserializer.deserialize_map(CartVisitor)
    }
}

/// The built-in `cart-union` reconciler.
pub struct CartUnion;

impl Reconciler for CartUnion {
    const SUMMARY: &str = "The Dynamo paper's cart: the union of items, the larger quantity of each; a removed item can come back";

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        Ok(match fold_values(siblings, Cart::parse, Cart::join)? {
            Some(cart) => Outcome::Merged(cart.to_json()),
            None => Outcome::Deleted,
        })
    }

    /// Generates carts with few distinct items and quantities, so that they collide. Some are
    /// non-canonical.
    fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        const ITEMS: &[&str] = &["apple", "pear", "fig", "", "\u{e9}", "\u{1f350}", "\"\\\n"];
        const EDGE_CASES: &[&str] = &[
            " { \"pear\" : 2 , \"apple\" : 1 } ",
            r#"{"\u0061pple":3}"#,
            r#"{"fig":1,"fig":4,"fig":2}"#,
            r#"{"apple":18446744073709551615}"#,
            "{}",
        ];
        let mut rng = SampleRng::new(seed);
        let mut sample = || {
            if rng.below(8) == 0 {
                return rng.pick(EDGE_CASES).as_bytes().to_vec();
            }
            let items = (0..rng.below(5)).map(|_| (Name(rng.pick(ITEMS).into()), rng.below(4)));
            Cart::new(items.collect()).to_json()
        };
        (0..count).map(|_| sample()).collect()
    }
}

#[cfg(test)]
mod tests {
    use kinfold_reconciler::testing::{check_siblings, conclude, item, report, sibling};
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Merges the given carts, each with a distinct dot.
    fn union(carts: &[&str]) -> Result<String, String> {
        let siblings: Vec<Sibling> = carts
            .iter()
            .zip(1..)
            .map(|(cart, counter)| sibling(Some(cart.as_bytes()), counter, 1, counter))
            .collect();
        CartUnion::fold(&item(), &siblings)
            .map(|outcome| String::from_utf8(outcome.into_value().unwrap()).unwrap())
    }

    fn ok(cart: &str) -> Result<String, String> {
        Ok(cart.to_owned())
    }

    #[test]
    fn takes_the_union_and_the_larger_quantities() {
        assert_eq!(
            union(&[r#"{"apple":1,"pear":5}"#, r#"{"apple":3,"fig":2}"#]),
            ok(r#"{"apple":3,"fig":2,"pear":5}"#)
        );
    }

    /// The anomaly from the Dynamo paper: one client removes the pear while another concurrently
    /// adds a fig.
    #[test]
    fn removed_item_reappears() {
        assert_eq!(
            union(&[r#"{"apple":1}"#, r#"{"apple":1,"fig":1,"pear":1}"#]),
            ok(r#"{"apple":1,"fig":1,"pear":1}"#)
        );
    }

    #[test]
    fn one_sibling_becomes_canonical() {
        assert_eq!(union(&[" { \"b\" : 2 ,\n\"a\":1 } "]), ok(r#"{"a":1,"b":2}"#));
        assert_eq!(union(&[r#"{"\u0061":1,"\u00e9":0,"\/":2}"#]), ok(r#"{"/":2,"a":1,"é":0}"#));
        assert_eq!(union(&[r#"{"a":1,"a":7,"\u0061":3}"#]), ok(r#"{"a":7}"#));
        assert_eq!(union(&[r#"{"\u0000\n\"\\\u007f":1}"#]), ok("{\"\\u0000\\n\\\"\\\\\u{7f}\":1}"));
        assert_eq!(union(&[r#"{"😀":1,"�":2}"#]), ok(r#"{"�":2,"😀":1}"#));
        assert_eq!(union(&["{}"]), ok("{}"));
        assert_eq!(union(&[r#"{"a":18446744073709551615}"#]), ok(r#"{"a":18446744073709551615}"#));
    }

    #[test]
    fn merge_ignores_tombstones() {
        let cart = sibling(Some(b"{\"a\":1}"), 1, 1, 1);
        let tombstone = sibling(None, 9, 9, 9);
        assert_eq!(
            CartUnion::fold(&item(), &[cart, tombstone.clone()]),
            Ok(Outcome::Merged(b"{\"a\":1}".to_vec()))
        );
        assert_eq!(CartUnion::fold(&item(), &[tombstone]), Ok(Outcome::Deleted));
    }

    #[test]
    fn rejects_invalid_cart_with_expected_format() {
        for invalid in [
            "",
            "null",
            "[]",
            "[[\"a\",1]]",
            "\"a\"",
            "{\"a\":-1}",
            "{\"a\":-0}",
            "{\"a\":1.0}",
            "{\"a\":1e2}",
            "{\"a\":\"1\"}",
            "{\"a\":null}",
            "{\"a\":{}}",
            "{\"a\":18446744073709551616}",
            "{\"a\":1}x",
            "{\"a\":1,}",
            "{\"\\ud800\":1}",
            "{a:1}",
        ] {
            let error = union(&[invalid]).expect_err(invalid);
            assert!(error.starts_with("a cart is a JSON object of item to quantity"), "{error}");
            assert_eq!(union(&["{\"a\":1}", invalid]), Err(error.clone()));
            assert_eq!(union(&[invalid, "{\"a\":1}"]), Err(error));
        }
        assert!(
            CartUnion::fold(&item(), &[sibling(Some(b"{\"\xff\":1}"), 1, 1, 1)]).is_err(),
            "not UTF-8"
        );
        assert_eq!(union(&["1", "[]", "{"]), union(&["{", "[]", "1"]));
    }

    #[test]
    fn every_sample_is_a_cart() {
        assert_eq!(CartUnion::samples(7, 100), CartUnion::samples(7, 100));
        for sample in CartUnion::samples(7, 1000) {
            Cart::parse(&sample).unwrap();
        }
    }

    #[test]
    fn passes_law_check() {
        for seed in 0..4 {
            let decided = conclude(&report::<CartUnion>(seed, 200));
            assert!(decided > 120, "seed {seed} decided {decided}");
        }
    }

    proptest! {
        #[test]
        fn satisfies_merge_laws(
            seed: u64,
            rows in vec((any::<bool>(), 0..3u64, 0..3u8), 1..6),
        ) {
            let siblings: Vec<Sibling> = rows
                .iter()
                .zip(CartUnion::samples(seed, 6))
                .zip(1..)
                .map(|((&(is_live, written_at, actor), cart), counter)| {
                    sibling(is_live.then_some(&cart[..]), written_at, actor, counter)
                })
                .collect();
            check_siblings(CartUnion::fold, &siblings).map_err(TestCaseError::fail)?;
        }

        #[test]
        fn arbitrary_item_names_round_trip(items in proptest::collection::btree_map(".*", any::<u64>(), 0..5)) {
            let json = serde_json::to_vec(&items).unwrap();
            let items = items.into_iter().map(|(item, quantity)| (Name(item.into()), quantity));
            let cart = Cart::new(items.collect());
            prop_assert_eq!(&cart.to_json(), &json);
            prop_assert_eq!(Cart::parse(&json), Ok(cart));
        }

        #[test]
        fn never_panics(values in vec(vec(any::<u8>(), 0..40), 1..4)) {
            let siblings: Vec<Sibling> =
                values.iter().map(|value| sibling(Some(value), 1, 1, 1)).collect();
            check_siblings(CartUnion::fold, &siblings).map_err(TestCaseError::fail)?;
        }
    }
}
