//! Tests `--context` and `--context-file`, which pass a causal context from one command to the
//! next.

use std::fs;

use super::{run_cli, run_ok, shared_cluster};
use crate::common::{Cluster, ClusterConfig};

#[test]
fn conflict_is_reported_and_resolved_with_context_file() {
    let cluster = shared_cluster();
    run_ok(&cluster, 0, &["put", "raw", "torn", "left", "--w", "all"]);
    run_ok(&cluster, 1, &["put", "raw", "torn", "right", "--return-value"])
        .assert_stderr_contains("the write was stored, but");
    let file = cluster.dir().join("context");
    let file = file.to_str().unwrap();
    let conflict =
        run_cli(&cluster, 2, &["get", "raw", "torn", "--context-file", file]).assert_exit_code(4);
    assert!(conflict.stdout.is_empty(), "siblings on stdout could be mistaken for the value");
    let conflict = conflict
        .assert_stderr_contains("2 unresolved siblings")
        .assert_stderr_contains("kinfold put raw torn");
    assert!(conflict.stderr.contains(fs::read_to_string(file).unwrap().trim()));
    let output = run_ok(&cluster, 2, &["get", "raw", "torn", "--siblings", "--json"]).json();
    assert_eq!(output["siblings"].as_array().map(Vec::len), Some(2));
    let table = run_ok(&cluster, 2, &["get", "raw", "torn", "--siblings"]).text();
    assert!(table.contains("left") && table.contains("right"), "{table}");
    run_ok(&cluster, 0, &["put", "raw", "torn", "resolved", "--context-file", file]);
    run_ok(&cluster, 1, &["put", "raw", "torn", "on and on", "--context-file", file]);
    assert_eq!(run_ok(&cluster, 2, &["get", "raw", "torn"]).text(), "on and on");
    run_cli(&cluster, 2, &["put", "raw", "torn", "v", "--context", "x"])
        .assert_fails(1, "invalid_context");
}

#[test]
fn put_overwrites_a_text_without_a_context_only_with_replace() {
    let config = ClusterConfig::from_toml("[tables.notes]\nreconciler = \"text\"\nn = 1\n");
    let cluster = Cluster::start(1, config);
    run_ok(&cluster, 0, &["put", "notes", "day", "Meet at 9."]);
    run_cli(&cluster, 0, &["put", "notes", "day", "Meet at 10."])
        .assert_fails(1, "precondition_required");
    run_ok(&cluster, 0, &["put", "notes", "day", "Meet at 10.", "--replace"]);
    assert_eq!(run_ok(&cluster, 0, &["get", "notes", "day"]).text(), "Meet at 10.");
}

#[test]
fn first_write_creates_context_file() {
    let cluster = shared_cluster();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("context");
    let file = file.to_str().unwrap();
    let put = |value| run_cli(&cluster, 0, &["put", "raw", "new", value, "--context-file", file]);
    put("one").assert_exit_code(0);
    put("two").assert_exit_code(0);
    let output = run_ok(&cluster, 1, &["get", "raw", "new"]);
    assert_eq!(output.text(), "two", "the second write replaces the first");
    // A delete fails if its context file is missing, because without a context it could remove
    // unseen writes.
    let delete = ["delete", "raw", "new", "--context-file", "/nowhere/context"];
    run_cli(&cluster, 0, &delete).assert_fails(1, "/nowhere/context");
}

#[test]
fn strict_table_writes_honor_if_match_and_if_absent() {
    let cluster = shared_cluster();
    run_ok(&cluster, 0, &["table", "set", "locks", "--consistency", "strict"]);
    let put = |node, extra_args: &[&str]| {
        run_cli(&cluster, node, &[&["put", "locks", "job", "me"], extra_args].concat())
    };
    let create_output = put(0, &["--if-absent", "--json"]).assert_exit_code(0).json();
    put(1, &["--if-absent"]).assert_fails(4, "precondition_failed");
    let output = run_ok(&cluster, 2, &["get", "locks", "job", "--json"]).json();
    for name in ["etag", "version"] {
        assert_eq!(output[name], create_output[name], "{name}");
        assert!(!output[name].is_null(), "{name}");
    }
    let etag = create_output["etag"].as_str().expect("an ETag");
    let update_output = put(0, &["--if-match", etag, "--json"]).assert_exit_code(0).json();
    assert!(update_output["version"].as_u64() > create_output["version"].as_u64());
    let delete = |etag| run_cli(&cluster, 1, &["delete", "locks", "job", "--if-match", etag]);
    delete(etag).assert_fails(4, "precondition_failed");
    // An unquoted ETag is accepted, because shells strip the quotes.
    delete(update_output["etag"].as_str().expect("an ETag").trim_matches('"')).assert_exit_code(0);
    run_cli(&cluster, 0, &["get", "locks", "job"]).assert_exit_code(3);
}
