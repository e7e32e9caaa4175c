//! Substitutes newer builds for built-in modules that have changed since their first release.
//!
//! Every catalog refers to built-in modules by digest, and older nodes run the released binaries,
//! which never change. A built-in therefore keeps its digest, and downloads return the released
//! binary, but this node executes the latest build under that digest.
//!
//! Guarantees: the latest and released builds can read each other's states and both give the
//! documented results, so mixed-version clusters and downgrades work.

use std::sync::LazyLock;

use super::registry::{NEWEST, built_ins};
use crate::protocol::catalog::Digest;

/// The latest build of each changed built-in module, keyed by its released digest.
static BY_DIGEST: LazyLock<Vec<(Digest, &[u8])>> = LazyLock::new(|| {
    let released = built_ins().iter();
    let newest = |name: &str, bytes: &[u8]| {
        let mut others = NEWEST.iter().filter(|(_, newest)| *newest != bytes);
        others.find(|(known, _)| *known == name)
    };
    released.filter_map(|(name, bytes)| Some((Digest::of(bytes), newest(name, bytes)?.1))).collect()
});

/// Returns the updated binary to execute for `digest`, or `None` if the module has no update.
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

    /// Appending this section changes a module's digest, so that the released binary runs instead
    /// of its update.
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

        /// Merges `states`, then applies an operation with the given dot and optional idempotency
        /// key. Returns the new state and its rendered view.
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

    /// Two nodes apply the same operation, and the first also applies a later one. The released
    /// build then merges and extends the states, followed by the latest build.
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
            // Retrying an operation that the state already contains has no effect, even on another
            // node.
            let (_, view) = editions.apply(newest, &[&state], (again, Some(7)), (4, 1));
            assert_eq!(view, once, "{name}");
        }
    }
}
