//! Tests what modules from other toolchains need: WASI imports, and more than the default memory.

use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::json;

use super::write_siblings;
use crate::common::{Cluster, ClusterConfig, ResponseExt, item_url};

/// Imports a clock, declares 1 GiB of memory, and takes 512 MiB for each merge, whose result is "ok".
const MODULE: &str = r#"
    (import "wasi_snapshot_preview1" "clock_time_get" (func (param i32 i64 i32) (result i32)))
    (memory (export "memory") 2)
    (data (i32.const 40) "\30\00\00\00\02\00\00\00ok")
    (func (export "cabi_realloc") (param i32 i32 i32 i32) (result i32) (i32.const 1024))
    (func (export "kinfold:reconciler/limits@1.0.0#memory-bytes") (result i64) (i64.const 0x40000000))
    (func (export "kinfold:reconciler/reconcile@1.0.0#describe") (result i32) (i32.const 0))
    (func (export "kinfold:reconciler/reconcile@1.0.0#fold")
      (param i32 i32 i32 i32 i32 i32 i32 i32 i32) (result i32)
      (if (i32.lt_s (memory.grow (i32.const 8192)) (i32.const 0)) (then unreachable))
      (i32.const 32))"#;

#[test]
fn module_gets_stubs_and_its_memory_and_no_blame_if_the_os_refuses_that() {
    let cluster = Cluster::start(1, ClusterConfig::default());
    let (client, node) = (cluster.client(0), &cluster.nodes[0]);
    let module = wat::parse_str(MODULE).expect("valid text");
    let upload = client.put("/v1/reconcilers/large", module.clone()).assert_status(201).json_body();
    assert_eq!(upload["stubbed_imports"], json!(["clock_time_get"]));
    assert!(!upload.to_string().contains("depends on"), "it never reads the clock: {upload}");
    client.put("/v1/reconcilers/large", module).assert_status(200);
    client.create_table("large", json!({"reconciler": "large", "n": 1}));
    write_siblings(&cluster, "large", "ada", &["1", "2"]);

    // The limit counts all writable pages, including those that the law check has left unused.
    node.stop();
    cluster.restart(0);
    let client = cluster.client(0);
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).expect("a status");
    let data_kib = status.lines().find_map(|line| line.strip_prefix("VmData:")?.strip_suffix("kB"));
    let data_bytes = data_kib.expect("a size").trim().parse::<u64>().expect("a number") << 10;
    let set_limit = |current| {
        let (pid, limit) = (Pid::from_raw(node.pid() as i32), Rlimit { current, maximum: None });
        prlimit(pid, Resource::Data, limit).expect("the limit is set");
    };
    set_limit(Some(data_bytes + (256 << 20)));
    client.get(&item_url("large", "ada")).assert_status(503);
    assert_eq!(client.get("/v1/reconcilers/large").json_body()["failures"], 0);
    set_limit(None);
    assert_eq!(client.get(&item_url("large", "ada")).assert_status(200).text(), "ok");
}
