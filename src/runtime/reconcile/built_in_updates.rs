//! Substitutes newer builds for built-in modules that have changed since their first release.
//!
//! Every catalog refers to built-in modules by digest, and older nodes run the released binaries,
//! which never change. A built-in therefore keeps its digest, and downloads return the released
//! binary, but this node executes the latest build under that digest.
//!
//! Guarantees: the latest and released builds can read each other's states and both give the
//! documented results, so mixed-version clusters and downgrades work.

use std::sync::LazyLock;

use kinfold_cluster::catalog::Digest;

use crate::registry::{LATEST_BUILT_INS, built_ins, digest_of};

/// The latest build of each changed built-in module, keyed by its released digest.
static UPDATES_BY_DIGEST: LazyLock<Vec<(Digest, &[u8])>> = LazyLock::new(|| {
    let released_builds = built_ins().iter();
    let latest_build = |name: &str, bytes: &[u8]| {
        let mut changed_builds =
            LATEST_BUILT_INS.iter().filter(|(_, latest_build)| *latest_build != bytes);
        changed_builds.find(|(candidate, _)| *candidate == name)
    };
    released_builds
        .filter_map(|(name, bytes)| Some((digest_of(bytes), latest_build(name, bytes)?.1)))
        .collect()
});

/// Returns the updated binary to execute for `digest`, or `None` if the module has no update.
pub fn latest_build(digest: Digest) -> Option<&'static [u8]> {
    let entry = UPDATES_BY_DIGEST.iter().find(|(candidate, _)| *candidate == digest);
    entry.map(|(_, latest_build)| *latest_build)
}

/// The digests of the released and latest builds of the types that have the operation `clear`.
static CLEARABLE_DIGESTS: LazyLock<Vec<Digest>> = LazyLock::new(|| {
    let builds = built_ins().iter().chain(LATEST_BUILT_INS);
    let clearable =
        builds.filter(|(name, _)| matches!(*name, "or-cart" | "or-set" | "lww-map" | "pn-counter"));
    clearable.map(|(_, bytes)| digest_of(bytes)).collect()
});

/// Returns whether `digest` is a built-in data type with the operation `clear`.
pub fn supports_clear(digest: Digest) -> bool {
    CLEARABLE_DIGESTS.contains(&digest)
}

#[cfg(test)]
mod differential_tests;
#[cfg(test)]
mod fixture;
#[cfg(test)]
mod fuel_tests;
#[cfg(test)]
mod json_state_tests;

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kinfold_causality::dot::{Actor, Dot, Epoch};
    use kinfold_causality::id::NodeId;
    use kinfold_causality::siblings::Version;
    use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ModuleSibling, Operation};

    use super::fixture::EMPTY_CUSTOM_SECTION;
    use super::*;
    use crate::samples;
    use crate::wasm::{Sandbox, SandboxLimits, run_blocking};

    /// The built-in text and list modules. These export the WIT interface `editing`, and do not
    /// export `once`, the interface for deduplicating retries.
    const SEQUENCE_TYPES: [&str; 2] = ["text", "list"];

    struct ModuleBuilds {
        sandbox: Sandbox,
        latest_digest: Digest,
        released_digest: Digest,
    }

    impl ModuleBuilds {
        fn load(name: &str) -> Self {
            let entry = built_ins().iter().find(|(candidate, _)| *candidate == name);
            let (_, bytes) = entry.expect("it is built in");
            let sandbox = Sandbox::new(SandboxLimits::default(), crate::user_cache::open())
                .expect("a sandbox");
            let latest_module = sandbox.load(bytes).expect("it runs");
            let released_module = sandbox.load(&[bytes, EMPTY_CUSTOM_SECTION].concat());
            let released_module = released_module.expect("it runs");
            assert_eq!(
                latest_module.digest(),
                Digest::of(bytes),
                "the update keeps the released digest"
            );
            assert!(!released_module.supports_idempotency());
            assert_eq!(latest_module.supports_idempotency(), !SEQUENCE_TYPES.contains(&name));
            ModuleBuilds {
                latest_digest: latest_module.digest(),
                released_digest: released_module.digest(),
                sandbox,
            }
        }

        /// Merges `states`, then applies an operation with the given dot (write id) and optional
        /// idempotency key. Returns the new state and its rendered view.
        fn apply(
            &self,
            module: Digest,
            states: &[&Bytes],
            (operation, operation_id): (&str, Option<u64>),
            (node, counter): (u64, u64),
        ) -> (Bytes, String) {
            let dot = |node, counter| Dot {
                actor: Actor { node: NodeId(node), epoch: Epoch(9) },
                counter,
            };
            let siblings = states.iter().zip(1..).map(|(state, number)| ModuleSibling {
                dot: dot(number, 1),
                version: Version::new(Some((*state).clone()), "".into(), number),
            });
            let operation = samples::operation(operation, dot(node, counter));
            let request = ModuleRequest {
                operation: Some(Operation { operation_id, ..operation }),
                render: true,
                ..samples::merge(module, siblings.collect())
            };
            match run_blocking(&self.sandbox, &request) {
                ModuleResponse::Done { value: Some(state), view: Some(view), .. } => {
                    (state, String::from_utf8_lossy(&view.body).into_owned())
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn every_released_digest_runs_the_latest_build() {
        for ((name, released), (_, latest)) in built_ins().iter().zip(LATEST_BUILT_INS) {
            assert!(latest_build(Digest::of(released)).unwrap_or(released) == *latest, "{name}");
        }
    }

    #[test]
    fn latest_and_released_sequence_types_produce_identical_states() {
        for name in SEQUENCE_TYPES {
            let builds = ModuleBuilds::load(name);
            let run_edits = |module| {
                let apply = |states: &[&Bytes], operation, id| {
                    builds.apply(module, states, (operation, Some(id)), (id, 1))
                };
                let (base_state, _) = apply(&[], r#"{"insert":"a"}"#, 1);
                let (state_after_insert, _) = apply(&[&base_state], r#"{"at":0,"insert":"b"}"#, 2);
                let (state_after_delete, _) = apply(&[&base_state], r#"{"at":0,"delete":1}"#, 3);
                apply(&[&state_after_insert, &state_after_delete], r#"{"insert":"c"}"#, 4)
            };
            assert_eq!(
                run_edits(builds.latest_digest),
                run_edits(builds.released_digest),
                "{name}"
            );
        }
    }

    /// Checks that the released and the latest build of a built-in module can take turns on one
    /// item's state, including a state with a duplicated operation.
    #[test]
    fn latest_and_released_builds_read_each_others_states() {
        for (name, retried_op, other_op, duplicated_view, deduplicated_view) in [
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
            let builds = ModuleBuilds::load(name);
            let (latest_digest, released_digest) = (builds.latest_digest, builds.released_digest);
            let (first_state, _) = builds.apply(latest_digest, &[], (retried_op, Some(7)), (1, 1));
            let (later_state, _) =
                builds.apply(latest_digest, &[&first_state], (other_op, Some(8)), (1, 2));
            let (other_node_state, _) =
                builds.apply(latest_digest, &[], (retried_op, Some(7)), (2, 1));
            let states = [&first_state, &later_state, &other_node_state];
            let (released_state, view) =
                builds.apply(released_digest, &states, (other_op, None), (3, 1));
            assert_eq!(view, duplicated_view, "{name}: the released build does not deduplicate");
            let (state, view) =
                builds.apply(latest_digest, &[&released_state], (other_op, Some(9)), (2, 2));
            assert_eq!(view, deduplicated_view, "{name}");
            let (_, view) = builds.apply(
                released_digest,
                &[&released_state, &state],
                (retried_op, None),
                (3, 2),
            );
            assert!(!view.is_empty());
            // Retrying an operation that the state already contains has no effect, even on another
            // node.
            let (_, view) = builds.apply(latest_digest, &[&state], (retried_op, Some(7)), (4, 1));
            assert_eq!(view, deduplicated_view, "{name}");
        }
    }
}
