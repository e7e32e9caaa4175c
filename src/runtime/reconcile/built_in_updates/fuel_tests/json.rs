//! The fuel of `json` grows linearly, and documents of the default size limit fit the default limits.

use bytes::Bytes;
use kinfold_protocol::editing::documents::DocumentBase;
use kinfold_protocol::editing::{DotRange, EditBase};
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ModuleSibling, Operation};

use super::list;
use crate::built_in_updates::fixture::{Build, operation};
use crate::samples;
use crate::wasm::{run_blocking, thread_fuel_consumed};

/// Returns a document with `count` parts, in which the part at `changed` differs.
type Shape = fn(usize, usize) -> String;

const FIELDS: Shape = |count, changed| {
    format!(
        "{{{}}}",
        list(count, |n| format!(r#""field-{n:06}":"value {}""#, u8::from(n == changed)))
    )
};
const RECORDS: Shape = |count, changed| {
    let record = |n| format!(r#"{{"done":{},"id":{n},"title":"a task to do"}}"#, n == changed);
    format!(r#"{{"tasks":[{}]}}"#, list(count, record))
};
const NUMBERS: Shape = |count, changed| {
    format!("[{}]", list(count, |n| (100_000 + n * usize::from(n != changed)).to_string()))
};

/// Applies an operation to the merge of `states`, or reads that. Returns the state and the fuel.
fn run(build: &Build, states: &[&Bytes], operation: Option<Operation>) -> (Bytes, u64) {
    let sibling = |(state, node): (&&Bytes, u64)| ModuleSibling {
        dot: super::operation("", node, 1, None).dot,
        version: kinfold_causality::siblings::Version::new(Some((*state).clone()), "".into(), 1),
    };
    let siblings = states.iter().zip(1..).map(sibling).collect();
    let request = ModuleRequest {
        render: operation.is_none(),
        operation,
        max_output_bytes: 1 << 20,
        ..samples::merge(build.module.digest(), siblings)
    };
    let before = thread_fuel_consumed();
    match run_blocking(&build.sandbox, &request) {
        ModuleResponse::Done { value: Some(state), .. } => (state, thread_fuel_consumed() - before),
        other => panic!("{} bytes: {other:?}", request.input_bytes()),
    }
}

/// Returns the fuel of a save, of a save by a client that has not seen it, and of a read of siblings.
fn measure(build: &Build, shape: Shape, count: usize) -> [u64; 3] {
    let run = |states: &[&Bytes], operation| run(build, states, operation);
    let save = |node, changed, unseen_writes| {
        let base = EditBase { is_full_document: true, unseen_writes, ..EditBase::default() };
        Some(Operation {
            edit_base: Some(base),
            ..operation(&shape(count, changed), node, 1, None)
        })
    };
    let (created, _) = run(&[], save(1, count, Vec::new()));
    let (edited, save_fuel) = run(&[&created], save(2, 1, Vec::new()));
    let unseen =
        DotRange { actor: operation("", 2, 1, None).dot.actor, first_counter: 1, last_counter: 1 };
    let (_, stale_fuel) = run(&[&edited], save(3, count / 2, vec![unseen]));
    let (concurrent, _) = run(&[&created], save(3, count / 2, Vec::new()));
    [save_fuel, stale_fuel, run(&[&edited, &concurrent], None).1]
}

#[test]
#[ignore = "full tier"]
fn fuel_is_linear_up_to_the_default_size_limit() {
    let build = Build::latest("json");
    for (shape, count) in [(FIELDS, 40_000), (RECORDS, 20_000), (NUMBERS, 140_000)] {
        let [tiny, small, large, full] =
            [2, 100, 600, 1000].map(|permille| measure(&build, shape, count * permille / 1000));
        println!(
            "{} bytes: {full:?} fuel; a tenth: {small:?}; a 500th: {tiny:?}",
            shape(count, 0).len()
        );
        // Above half of the size limit, a write also renders its state, so compare two such sizes.
        let is_linear = large.iter().zip(full).all(|(large, full)| full * 6 < large * 11);
        assert!(is_linear, "{large:?}, {full:?}");
    }
}

/// Applies a merge patch as write number `counter` of an upgraded cluster.
fn patch(build: &Build, state: Option<&Bytes>, counter: u64, body: &str) -> (Bytes, u64) {
    let document = DocumentBase { format_version: 10, ..DocumentBase::default() };
    let edit_base = Some(EditBase { document, ..EditBase::default() });
    run(build, state.as_slice(), Some(Operation { edit_base, ..operation(body, 1, counter, None) }))
}

#[test]
fn patch_of_an_aged_document_can_run_inline() {
    let build = Build::latest("json");
    let (mut state, mut most_fuel) = (patch(&build, None, 1, &FIELDS(80, 0)).0, 0);
    for counter in 2..1_100 {
        let body = format!(r#"{{"field-{:06}":"{counter:020}"}}"#, counter % 50);
        let (new_state, fuel) = patch(&build, Some(&state), counter, &body);
        (state, most_fuel) = (new_state, most_fuel.max(fuel));
    }
    assert!(state.len() < 20_000 && most_fuel < 400_000, "{} bytes, {most_fuel} fuel", state.len());
}

#[test]
fn patch_does_not_process_the_fields_beside_it() {
    let build = Build::latest("json");
    let document = format!(r#"{{"count":0,"numbers":{}}}"#, NUMBERS(10_000, 0));
    let (created, _) = patch(&build, None, 1, &document);
    let (edited, _) = patch(&build, Some(&created), 2, r#"{"count":1}"#);
    let (_, fuel) = patch(&build, Some(&edited), 3, r#"{"count":2}"#);
    // Decoding checks that the array is UTF-8.
    assert!(fuel < 5 * document.len() as u64, "{fuel} fuel");
}

/// Returns a map of one-digit tiles. Maps with different `first` digits have no tile in common.
fn tiles(count: usize, first: usize) -> String {
    format!("[{}]", list(count, |n| (first + n * n % 5).to_string()))
}

#[test]
#[ignore = "full tier"]
fn documents_of_the_smallest_values_can_be_edited_at_any_size() {
    let build = Build::latest("json");
    let write = |states: &[&Bytes], node, body: &str, is_full_document, unseen: &[u64]| {
        let range = |node: &u64| DotRange {
            actor: operation("", *node, 1, None).dot.actor,
            first_counter: 1,
            last_counter: 1,
        };
        let unseen_writes = unseen.iter().map(range).collect();
        let edit_base = Some(EditBase { is_full_document, unseen_writes, ..EditBase::default() });
        // A stamp is longest if its edit is years after the creation.
        let written_at_us = node * 100_000_000_000_000;
        let operation = Operation { edit_base, written_at_us, ..operation(body, node, 1, None) };
        run(&build, states, Some(operation)).0
    };
    // The memory limit per input byte is lowest for 64 KiB, and the host's limit matters at 1 MiB.
    for count in [32_000, 520_000] {
        let created = write(&[], 1, &tiles(count, 0), true, &[]);
        let patch = |index| format!(r#"[{{"op":"replace","path":"/{index}","value":9}}]"#);
        let patched = write(&[&created], 2, &patch(5), false, &[]);
        write(&[&patched], 3, &patch(count - 1), false, &[2]);
        let repainted = write(&[&created], 4, &tiles(count, 5), true, &[]);
        write(&[&patched, &repainted], 5, "[]", true, &[]);
    }
}
