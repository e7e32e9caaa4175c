//! Bounds the fuel and memory of common calls. The bounds leave about a fifth for compiler changes.

mod json;
mod yjs;

use bytes::Bytes;
use kinfold_laws::SampleRng;

use super::fixture::{Build, operation};
use crate::wasm::thread_fuel_consumed;

/// The fuel limits of an operation, a render, and a merge of three siblings.
struct MaxFuel {
    apply: u64,
    render: u64,
    fold: u64,
}

#[track_caller]
fn assert_fuel<T>(name: &str, max_fuel: u64, call: impl FnOnce() -> Result<T, String>) -> T {
    let before = thread_fuel_consumed();
    let result = call().expect("the input is valid");
    let fuel = thread_fuel_consumed() - before;
    println!("{name}: {fuel} fuel");
    assert!(fuel <= max_fuel, "{name} took {fuel} fuel, more than {max_fuel}");
    result
}

/// Applies `body` concurrently on three nodes, then merges and renders. No call may grow its memory.
#[track_caller]
fn assert_costs(name: &str, state: &[u8], body: &str, max: MaxFuel) {
    let build = Build::latest(name);
    let (_, initial_memory) = build.module.peak_usage();
    let siblings = [1, 2, 3].map(|node| {
        let operation = operation(body, node, 1000, Some(node));
        Some(assert_fuel("apply", max.apply, || build.apply(Some(state), &operation)))
    });
    let merged = assert_fuel("fold", max.fold, || build.fold(&siblings)).expect("a state");
    assert_fuel("render", max.render, || build.render(&merged));
    assert_eq!(build.module.peak_usage().1, initial_memory);
}

fn list(count: usize, item: impl Fn(usize) -> String) -> String {
    Vec::from_iter((0..count).map(item)).join(",")
}

fn first_state(name: &str, body: &str) -> Bytes {
    Build::latest(name).apply(None, &operation(body, 1, 1, None)).expect("a valid operation")
}

/// Returns a state in which three actors have 256 deduplication records each.
fn busy_state(name: &str, body: &str) -> Bytes {
    let (build, mut rng) = (Build::latest(name), SampleRng::new(1));
    let state = (1..=3 * 256).fold(None::<Bytes>, |state, counter| {
        let operation = operation(body, 1 + counter % 3, counter, Some(rng.roll()));
        Some(build.apply(state.as_deref(), &operation).expect("a valid operation"))
    });
    state.expect("a state")
}

#[test]
fn set_of_10_000_strings() {
    let elements = list(10_000, |n| format!(r#""member-{n:010}""#));
    let state = first_state("or-set", &format!(r#"{{"add_all":[{elements}]}}"#));
    let max = MaxFuel { apply: 6_000_000, render: 5_000_000, fold: 17_500_000 };
    assert_costs("or-set", &state, r#"{"add":"member-0000000005"}"#, max);
}

#[test]
fn map_of_1_000_fields() {
    let fields = list(1000, |n| format!(r#""member-{n:010}":{n}"#));
    let state = first_state("lww-map", &format!(r#"{{"set":{{{fields}}}}}"#));
    let max = MaxFuel { apply: 1_000_000, render: 1_000_000, fold: 3_800_000 };
    assert_costs("lww-map", &state, r#"{"set":{"member-0000000005":"x"}}"#, max);
}

#[test]
fn busy_counter() {
    let max = MaxFuel { apply: 130_000, render: 100_000, fold: 140_000 };
    let add = r#"{"add":1}"#;
    assert_costs("pn-counter", &busy_state("pn-counter", add), add, max);
}

#[test]
fn busy_cart() {
    let max = MaxFuel { apply: 360_000, render: 270_000, fold: 800_000 };
    let add = r#"{"add":"apple"}"#;
    assert_costs("or-cart", &busy_state("or-cart", add), add, max);
}

/// Three nodes have each applied an attempt of the longest array, so every product has duplicates.
#[test]
fn cart_with_a_duplicated_array() {
    let build = Build::latest("or-cart");
    let body = format!("[{}]", list(1_000, |product| format!(r#"{{"add":"product-{product}"}}"#)));
    let siblings = [1, 2, 3].map(|node| {
        let attempt = operation(&body, node, 1, Some(7));
        Some(assert_fuel("apply", 13_000_000, || build.apply(None, &attempt)))
    });
    let merged = assert_fuel("fold", 110_000_000, || build.fold(&siblings)).expect("a state");
    assert_fuel("render", 160_000_000, || build.render(&merged));
    let next = operation(&body, 3, 2, Some(8));
    assert_fuel("next apply", 85_000_000, || build.apply(Some(&merged), &next));
}

#[test]
fn union_of_three_carts() {
    let build = Build::latest("cart-union");
    let carts = |items: String| {
        ["x", "y", "z"].map(|extra| Some(Bytes::from(format!(r#"{{{items},"{extra}":1}}"#))))
    };
    let small = carts(list(10, |n| format!(r#""product-{n}":1"#)));
    assert_fuel("fold", 45_000, || build.fold(&small));

    // Carts near the value size limit exceed the arena, but not the memory limit.
    let large = carts(list(100_000, |n| format!(r#""{n:05}":1"#)));
    build.fold(&large).expect("the carts are valid");
}
