//! Runs small modules that call WASI, and return what they got as their merge result.

use kinfold_causality::id::{ItemKey, TableId};
use wit_component::{ComponentEncoder, StringEncoding, embed_component_metadata};
use wit_parser::Resolve;

use super::*;
use crate::wasm::{
    CallContext, CallError, MergeOutcome, Sandbox, SandboxLimits, take_debug_output,
};

/// The parts of WASI preview 2 that the tests import.
const WASI_WIT: &str = "
world test {
  import wasi:cli/stderr@0.2.3; import wasi:cli/stdin@0.2.3; import wasi:clocks/wall-clock@0.2.3;
  import wasi:random/random@0.2.3; import wasi:sockets/tcp-create-socket@0.2.3;
  import wasi:clocks/monotonic-clock@0.2.3;
  export reconcile;
}
package wasi:io@0.2.3 {
  interface poll {
    resource pollable { ready: func() -> bool; block: func(); }
    poll: func(in: list<borrow<pollable>>) -> list<u32>;
  }
  interface streams {
    resource error;
    variant stream-error { last-operation-failed(error), closed }
    resource input-stream { read: func(len: u64) -> result<list<u8>, stream-error>; }
    resource output-stream {
      blocking-write-and-flush: func(contents: list<u8>) -> result<_, stream-error>;
    }
  }
}
package wasi:cli@0.2.3 {
  interface stdin { use wasi:io/streams@0.2.3.{input-stream}; get-stdin: func() -> input-stream; }
  interface stderr { use wasi:io/streams@0.2.3.{output-stream}; get-stderr: func() -> output-stream; }
}
package wasi:clocks@0.2.3 {
  interface wall-clock { record datetime { seconds: u64, nanoseconds: u32 } now: func() -> datetime; }
  interface monotonic-clock {
    use wasi:io/poll@0.2.3.{pollable};
    now: func() -> u64;
    subscribe-duration: func(when: u64) -> pollable;
  }
}
package wasi:random@0.2.3 {
  interface random { get-random-bytes: func(len: u64) -> list<u8>; }
}
package wasi:sockets@0.2.3 {
  interface tcp-create-socket {
    resource tcp-socket;
    enum error-code { unknown, access-denied }
    create-tcp-socket: func(family: u8) -> result<tcp-socket, error-code>;
  }
}";

/// Builds a core module whose `fold` runs `body`, and returns the 32 bytes at address 256. The text
/// "hello" is at address 64, and an I/O vector for it at 72. Every allocation is at 1024.
fn core_module(imports: &str, body: &str) -> Vec<u8> {
    wat::parse_str(module_text(imports, body)).expect("valid text")
}

fn module_text(imports: &str, body: &str) -> String {
    format!(
        r#"{imports}
        (memory (export "memory") 1)
        (data (i32.const 40) "\00\01\00\00\20")
        (data (i32.const 64) "hello\00\00\00\40\00\00\00\05")
        (func (export "cabi_realloc") (param i32 i32 i32 i32) (result i32) (i32.const 1024))
        (func (export "kinfold:reconciler/reconcile@1.0.0#describe") (result i32) (i32.const 0))
        (func (export "kinfold:reconciler/reconcile@1.0.0#fold")
          (param i32 i32 i32 i32 i32 i32 i32 i32 i32) (result i32) {body} (i32.const 32))"#
    )
}

/// Like [`core_module`], with the types of [`WASI_WIT`].
fn preview_2_module(imports: &str, body: &str) -> Vec<u8> {
    let (mut module, mut resolve) = (core_module(imports, body), Resolve::default());
    let wit = format!("{}{WASI_WIT}", include_str!("../../wit/reconciler.wit"));
    let package = resolve.push_source("test.wit", &wit).expect("valid WIT");
    let world = resolve.select_world(&[package], Some("test")).expect("a world");
    embed_component_metadata(&mut module, &resolve, world, StringEncoding::UTF8, false)
        .expect("embedded");
    module
}

/// Links and calls a module twice, and returns its result as four numbers, with its output.
fn run(module: Vec<u8>) -> Result<(Vec<u64>, String), CallError> {
    let linked = link_wasi(module.clone().into()).expect("linked");
    assert_eq!(link_wasi(module.into()).expect("linked").bytes, linked.bytes);
    assert!(!linked.stubbed_imports.is_empty());
    let relinked = link_wasi(linked.bytes.clone()).expect("linked");
    assert!(relinked.bytes == linked.bytes && relinked.stubbed_imports.is_empty());

    let sandbox = Sandbox::new(SandboxLimits::default(), None).expect("a sandbox");
    let module = sandbox.prepare(&linked.bytes).expect("a module without imports");
    let context = CallContext::new("t", &ItemKey::new(TableId(1), b"k", None), 1 << 20);
    let [first, second] =
        [(); 2].map(|()| (sandbox.fold(&module, &context, &[]), take_debug_output()));
    assert_eq!(first, second);
    let MergeOutcome::Merged(bytes) = first.0? else { panic!("expected a value") };
    let numbers = bytes.as_chunks().0.iter().map(|chunk| u64::from_le_bytes(*chunk));
    Ok((numbers.collect(), first.1))
}

#[test]
fn preview_1_gets_a_clock_random_bytes_output_and_errors() {
    let imports = r#"
        (import "wasi_snapshot_preview1" "clock_time_get" (func $time (param i32 i64 i32) (result i32)))
        (import "wasi_snapshot_preview1" "random_get" (func $random (param i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "random_get" (func $again (param i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "fd_prestat_get" (func $open (param i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))"#;
    let body = "
        (drop (call $time (i32.const 0) (i64.const 0) (i32.const 256)))
        (drop (call $random (i32.const 264) (i32.const 8)))
        (drop (call $again (i32.const 272) (i32.const 8)))
        (i32.store (i32.const 280) (call $open (i32.const 3) (i32.const 512)))
        (drop (call $write (i32.const 2) (i32.const 72) (i32.const 1) (i32.const 284)))
        (drop (call $write (i32.const 3) (i32.const 72) (i32.const 1) (i32.const 512)))";
    let (numbers, output) = run(core_module(imports, body)).expect("a value");
    assert_eq!((numbers[0], &*output), (NOW_SECONDS * 1_000_000_000, "hello"));
    assert!(numbers[1] != 0 && numbers[2] != 0 && numbers[1] != numbers[2], "{numbers:?}");
    assert_eq!(numbers[3], 5 << 32 | 8, "five bytes were written, and no directory is open");
    let exit = run(core_module(imports, "(call $exit (i32.const 0))"));
    assert!(matches!(exit, Err(CallError::Trapped(_))), "{exit:?}");
}

#[test]
fn preview_2_gets_a_clock_random_bytes_output_and_errors() {
    let imports = r#"
        (import "wasi:clocks/wall-clock@0.2.3" "now" (func $now (param i32)))
        (import "wasi:random/random@0.2.3" "get-random-bytes" (func $random (param i64 i32)))
        (import "wasi:cli/stderr@0.2.3" "get-stderr" (func $stderr (result i32)))
        (import "wasi:cli/stdin@0.2.3" "get-stdin" (func $stdin (result i32)))
        (import "wasi:io/streams@0.2.3" "[method]input-stream.read" (func $read (param i32 i64 i32)))
        (import "wasi:io/streams@0.2.3" "[method]output-stream.blocking-write-and-flush"
          (func $write (param i32 i32 i32 i32)))
        (import "wasi:sockets/tcp-create-socket@0.2.3" "create-tcp-socket" (func $open (param i32 i32)))"#;
    let body = "
        (call $now (i32.const 256))
        (call $random (i64.const 8) (i32.const 512))
        (i64.store (i32.const 264) (i64.load (i32.load (i32.const 512))))
        (call $open (i32.const 0) (i32.const 272))
        (call $read (call $stdin) (i64.const 1) (i32.const 280))
        (call $write (call $stderr) (i32.const 64) (i32.const 5) (i32.const 512))";
    let module = preview_2_module(imports, body);
    let component = ComponentEncoder::default().module(&module).expect("a module").encode();

    for module in [module, component.expect("a component")] {
        let (numbers, output) = run(module).expect("a value");
        assert_eq!((numbers[0], &*output), (NOW_SECONDS, "hello"));
        assert_ne!(numbers[1], 0);
        assert_eq!(numbers[2..], [1, 1 << 32 | 1], "no socket opens, and the input is closed");
    }
}

#[test]
fn preview_1_sleeps_in_virtual_time_and_describes_its_streams() {
    let imports = r#"
        (import "wasi_snapshot_preview1" "clock_time_get" (func $time (param i32 i64 i32) (result i32)))
        (import "wasi_snapshot_preview1" "poll_oneoff" (func $poll (param i32 i32 i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "fd_fdstat_get" (func $stat (param i32 i32) (result i32)))"#;
    // Timer 7 expires after an hour, and timer 9 at the absolute time of one minute after the start.
    let start_ns = NOW_SECONDS * 1_000_000_000;
    let minute_ns = start_ns + 60_000_000_000;
    let body = format!(
        "(i64.store (i32.const 512) (i64.const 7))
        (i64.store offset=24 (i32.const 512) (i64.const 3600000000000))
        (i64.store (i32.const 560) (i64.const 9))
        (i64.store offset=24 (i32.const 560) (i64.const {minute_ns}))
        (i32.store offset=40 (i32.const 560) (i32.const 1))
        (i32.store (i32.const 256) (call $poll (i32.const 512) (i32.const 640) (i32.const 2) (i32.const 260)))
        (i64.store (i32.const 264) (i64.load (i32.const 640)))
        (drop (call $time (i32.const 1) (i64.const 0) (i32.const 272)))
        (i32.store8 (i32.const 280) (call $stat (i32.const 1) (i32.const 768)))
        (i32.store8 (i32.const 281) (i32.load8_u (i32.const 768)))
        (i32.store8 (i32.const 282) (call $stat (i32.const 3) (i32.const 768)))
        (i32.store8 (i32.const 283) (call $poll (i32.const 512) (i32.const 640) (i32.const 0) (i32.const 800)))"
    );
    let (numbers, _) = run(core_module(imports, &body)).expect("a value");
    assert_eq!(numbers[..3], [1 << 32, 9, minute_ns], "only the earlier timer has expired");
    let [success, character_device, bad_descriptor, invalid_argument] = [0, 2, 8, 28];
    let expected = [success, character_device, bad_descriptor, invalid_argument];
    assert_eq!(numbers[3].to_le_bytes()[..4], expected);
}

#[test]
fn preview_2_sleeps_in_virtual_time() {
    let imports = r#"
        (import "wasi:clocks/monotonic-clock@0.2.3" "now" (func $now (result i64)))
        (import "wasi:clocks/monotonic-clock@0.2.3" "subscribe-duration" (func $timer (param i64) (result i32)))
        (import "wasi:io/poll@0.2.3" "poll" (func $poll (param i32 i32 i32)))
        (import "wasi:io/poll@0.2.3" "[method]pollable.ready" (func $ready (param i32) (result i32)))
        (import "wasi:io/poll@0.2.3" "[method]pollable.block" (func $block (param i32)))"#;
    let body = "
        (i32.store (i32.const 512) (call $timer (i64.const 9000000000)))
        (i32.store (i32.const 516) (call $timer (i64.const 2000000000)))
        (call $poll (i32.const 512) (i32.const 2) (i32.const 520))
        (i32.store (i32.const 256) (i32.load (i32.const 524)))
        (i32.store (i32.const 260) (i32.load (i32.load (i32.const 520))))
        (i64.store (i32.const 264) (call $now))
        (i32.store (i32.const 272) (call $ready (i32.load (i32.const 512))))
        (i32.store (i32.const 276) (call $ready (i32.load (i32.const 516))))
        (call $block (i32.load (i32.const 512)))
        (i64.store (i32.const 280) (call $now))";
    let (numbers, _) = run(preview_2_module(imports, body)).expect("a value");
    assert_eq!(numbers, [1 << 32 | 1, 2_000_000_000, 1 << 32, 9_000_000_000]);
}

#[test]
fn law_check_warns_only_about_results_that_depend_on_a_stub() {
    let imports = r#"
        (import "wasi_snapshot_preview1" "clock_time_get" (func $time (param i32 i64 i32) (result i32)))
        (import "wasi_snapshot_preview1" "random_get" (func $random (param i32 i32) (result i32)))"#;
    let sandbox = Sandbox::new(SandboxLimits::default(), None).expect("a sandbox");
    // Only the bytes at address 256 are part of the result.
    for (time_address, random_address) in [(512, 512), (256, 512), (512, 256)] {
        let body = format!(
            "(drop (call $time (i32.const 0) (i64.const 0) (i32.const {time_address})))
            (drop (call $random (i32.const {random_address}) (i32.const 8)))"
        );
        let linked = link_wasi(core_module(imports, &body).into()).expect("linked");
        let module = sandbox.prepare(&linked.bytes).expect("a module");
        let notes =
            crate::laws::check_upload(&sandbox, &module, &Default::default(), 1).notes(true);
        let warns = |cause: &str| notes.iter().any(|note| note.contains(cause));
        let expected = (time_address == 256, random_address == 256);
        assert_eq!((warns("on the clock"), warns("on random bytes")), expected, "{notes:?}");
    }
}

#[test]
fn errors_of_other_toolchains_name_a_remedy() {
    let sandbox = Sandbox::new(SandboxLimits::default(), None).expect("a sandbox");
    let error = |module: Vec<u8>| {
        let prepared = link_wasi(module.into()).and_then(|linked| sandbox.prepare(&linked.bytes));
        prepared.err().expect("rejected").to_string()
    };
    let wasi = r#"(import "wasi_snapshot_preview1" "sched_yield" (func (result i32)))"#;
    for (import, remedy) in [
        (r#""env" "abort""#, "--use abort="),
        (r#""__wbindgen_placeholder__" "__wbindgen_describe""#, "--invert wasm-bindgen"),
    ] {
        for other in ["", wasi] {
            let error = error(core_module(&format!("{other} (import {import} (func))"), ""));
            assert!(error.contains(remedy), "{error}");
        }
    }
    // Zig's default stack takes 16 MiB.
    let text = module_text("", "").replace(r#""memory") 1"#, r#""memory") 257"#);
    let error = error(wat::parse_str(text).expect("valid text"));
    assert!(error.contains("--stack"), "{error}");
}

#[test]
fn other_imports_are_still_rejected() {
    let imports = r#"
        (import "wasi_snapshot_preview1" "sched_yield" (func (result i32)))
        (import "env" "now" (func (result i64)))"#;
    let error = link_wasi(core_module(imports, "").into()).expect_err("rejected").to_string();
    assert!(error.contains("env") && error.contains("now"), "{error}");
}

#[test]
fn features_that_the_previous_release_rejects_are_recognized() {
    let sandbox = Sandbox::new(SandboxLimits::default(), None).expect("a sandbox");
    let wide_product = "(drop (drop (i64.mul_wide_u (i64.const 2) (i64.const 3))))";
    // The encoding of `(component (type (map u8 u8)))`.
    let map_type = b"\0asm\x0d\0\x01\0\x07\x04\x01\x63\x7d\x7d".to_vec();
    for (module, is_new) in
        [(core_module("", wide_product), true), (map_type, true), (core_module("", ""), false)]
    {
        let error =
            sandbox.prepare(&module).err().map(|error| error.to_string()).unwrap_or_default();
        assert!(!error.contains("does not compile"), "{error}");
        let linked = LinkedModule { bytes: module.into(), stubbed_imports: BTreeSet::new() };
        assert_eq!(linked.uses_new_feature(), is_new);
    }
}
