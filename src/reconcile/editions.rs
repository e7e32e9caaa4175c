//! Newer editions of the built-in modules, for those that have changed since their release.
//!
//! The digests of built-in modules are in the catalog of every cluster, and nodes of earlier
//! releases run the released bytes (`reconcilers/prebuilt/released/`, which never changes). So a
//! built-in keeps its digest, and a request for its bytes gets the released ones, but the node runs
//! the last edition under that digest. Promises: an edition and the released bytes read each
//! other's states, and both give the results that clients are promised, so that releases can be
//! mixed and a cluster can go back.

use std::sync::LazyLock;

use super::registry::{NEWEST, built_ins};
use crate::protocol::catalog::Digest;

/// The newest editions by the digests that the built-ins are known by.
static BY_DIGEST: LazyLock<Vec<(Digest, &[u8])>> = LazyLock::new(|| {
    let released = built_ins().iter();
    let newest = |name: &str, bytes: &[u8]| {
        let mut others = NEWEST.iter().filter(|(_, newest)| *newest != bytes);
        others.find(|(known, _)| *known == name)
    };
    released.filter_map(|(name, bytes)| Some((Digest::of(bytes), newest(name, bytes)?.1))).collect()
});

/// The bytes that run for the module with this digest, if those are not its own.
pub fn newest(digest: Digest) -> Option<&'static [u8]> {
    let found = BY_DIGEST.iter().find(|(known, _)| *known == digest);
    found.map(|(_, newest)| *newest)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::protocol::dot::{Actor, Dot, Epoch};
    use crate::protocol::effect::{GuestReply, GuestRequest, GuestSibling, Operation};
    use crate::protocol::id::{ItemKey, NodeId, TableId};
    use crate::protocol::siblings::Version;
    use crate::wasm::{Sandbox, SandboxLimits, run_now};

    /// An empty custom section: with it the released bytes count as another module, and run as they
    /// are.
    const SAYS_NOTHING: &[u8] = &[0, 2, 1, b'x'];

    struct Editions {
        sandbox: Sandbox,
        newest: Digest,
        released: Digest,
    }

    impl Editions {
        fn of(name: &str) -> Self {
            let found = built_ins().iter().find(|(known, _)| *known == name);
            let (_, bytes) = found.expect("it is built in");
            let sandbox = Sandbox::new(SandboxLimits::default(), None).expect("a sandbox");
            let newest = sandbox.load(bytes).expect("it runs");
            let released = sandbox.load(&[bytes, SAYS_NOTHING].concat());
            let released = released.expect("it runs");
            assert_eq!(newest.digest(), Digest::of(bytes), "known as released");
            assert!(newest.counts_once() && !released.counts_once());
            Editions { newest: newest.digest(), released: released.digest(), sandbox }
        }

        /// Folds states, and applies an operation under a dot, by name if it has one.
        /// Returns the state and its view.
        fn apply(
            &self,
            module: Digest,
            states: &[&Bytes],
            (operation, name): (&str, Option<u64>),
            (node, counter): (u64, u64),
        ) -> (Bytes, String) {
            let dot = |node, counter| Dot {
                actor: Actor { node: NodeId(node), epoch: Epoch(9) },
                counter,
            };
            let siblings = states.iter().zip(1..).map(|(state, number)| GuestSibling {
                dot: dot(number, 1),
                version: Version::new(Some((*state).clone()), "".into(), number),
            });
            let request = GuestRequest {
                digest: module,
                table: "t".into(),
                key: ItemKey::new(TableId(1), b"k", None),
                siblings: siblings.collect(),
                operation: Some(Operation {
                    basis: None,
                    body: Bytes::copy_from_slice(operation.as_bytes()),
                    dot: dot(node, counter),
                    written_at_us: 1,
                    name,
                }),
                check: false,
                render: true,
                max_output_bytes: 1 << 20,
                others: std::sync::Arc::default(),
                is_stand_in: false,
            };
            match run_now(&self.sandbox, &request) {
                GuestReply::Done { value: Some(state), view: Some(view) } => {
                    (state, String::from_utf8_lossy(&view.body).into_owned())
                }
                other => panic!("{other:?}"),
            }
        }
    }

    /// Two nodes carry out one operation, the first also a later one. A node of the release before
    /// folds everything and continues with it, and then so does one of this release.
    #[test]
    fn editions_read_what_the_released_modules_made_and_the_other_way_round() {
        for (name, again, more, both, once) in [
            ("pn-counter", r#"{"add":1}"#, r#"{"add":10}"#, "22", "31"),
            ("or-cart", r#"{"add":"a"}"#, r#"{"add":"b"}"#, r#"{"a":2,"b":2}"#, r#"{"a":1,"b":3}"#),
            ("or-set", r#"{"add":"a"}"#, r#"{"add":"b"}"#, r#"["a","b"]"#, r#"["a","b"]"#),
            (
                "lww-map",
                r#"{"set":{"a":1}}"#,
                r#"{"set":{"b":2}}"#,
                r#"{"a":1,"b":2}"#,
                r#"{"a":1,"b":2}"#,
            ),
        ] {
            let editions = Editions::of(name);
            let (newest, released) = (editions.newest, editions.released);
            let (first, _) = editions.apply(newest, &[], (again, Some(7)), (1, 1));
            let (later, _) = editions.apply(newest, &[&first], (more, Some(8)), (1, 2));
            let (other, _) = editions.apply(newest, &[], (again, Some(7)), (2, 1));
            let states = [&first, &later, &other];
            let (old, view) = editions.apply(released, &states, (more, None), (3, 1));
            assert_eq!(view, both, "{name}: the release before counts both");
            let (state, view) = editions.apply(newest, &[&old], (more, Some(9)), (2, 2));
            assert_eq!(view, once, "{name}");
            let (_, view) = editions.apply(released, &[&old, &state], (again, None), (3, 2));
            assert!(!view.is_empty());
            // An operation that the state knows changes nothing, wherever it comes again.
            let (_, view) = editions.apply(newest, &[&state], (again, Some(7)), (4, 1));
            assert_eq!(view, once, "{name}");
        }
    }
}
