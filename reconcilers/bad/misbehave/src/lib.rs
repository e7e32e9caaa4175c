//! `misbehave`: a module for sandbox tests that misbehaves on request.
//!
//! The value of the first sibling selects the behaviour:
//!
//! | value | behaviour |
//! | --- | --- |
//! | `trap` | panics, which traps with `unreachable` |
//! | `spin` | loops forever |
//! | `hog` | allocates memory without bound |
//! | `huge` | returns 8 MiB |
//! | `error` | returns the error `asked to fail` |
//! | `unresolved` | returns `unresolved` |
//! | `delete` | returns `deleted` |
//! | `remember` | returns the number of earlier calls to this instance, which is `0` for a new instance |
//!
//! Any other value concatenates all values. That is not commutative, so the law check fails.

#[cfg(target_arch = "wasm32")]
mod component {
    use std::sync::atomic::{AtomicU32, Ordering};

    wit_bindgen::generate!({ path: "../../../wit", world: "reconciler" });

    use exports::kinfold::reconciler::reconcile::{Description, Guest, Item, Outcome, Sibling};

    static CALL_COUNT: AtomicU32 = AtomicU32::new(0);

    struct Misbehave;

    impl Guest for Misbehave {
        fn describe() -> Description {
            Description {
                summary: "Misbehaves on request, for tests".to_owned(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                eager: false,
            }
        }

        fn fold(_: Item, siblings: Vec<Sibling>) -> Result<Outcome, String> {
            let previous_calls = CALL_COUNT.fetch_add(1, Ordering::Relaxed);
            let request = siblings.first().and_then(|sibling| sibling.value.as_deref());
            match request.unwrap_or_default() {
                b"trap" => panic!("asked to trap"),
                b"spin" => loop {
                    std::hint::spin_loop();
                },
                b"hog" => {
                    let mut buffers: Vec<Vec<u8>> = Vec::new();
                    loop {
                        buffers.push(vec![1; 1 << 16]);
                        std::hint::black_box(&buffers);
                    }
                }
                b"huge" => Ok(Outcome::Merged(vec![b'x'; 8 << 20])),
                b"error" => Err("asked to fail".to_owned()),
                b"unresolved" => Ok(Outcome::Unresolved),
                b"delete" => Ok(Outcome::Deleted),
                b"remember" => Ok(Outcome::Merged(previous_calls.to_string().into_bytes())),
                _ => {
                    let values = siblings.into_iter().filter_map(|sibling| sibling.value);
                    Ok(Outcome::Merged(values.flatten().collect()))
                }
            }
        }
    }

    export!(Misbehave);
}
