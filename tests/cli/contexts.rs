//! Tests `--context` and `--context-file`, which pass a causal context from one command to the
//! next.

use std::fs;

use super::{cluster, run};

#[test]
fn a_conflict_is_told_and_settled_with_a_context_file() {
    let cluster = cluster();
    run(&cluster, 0, &["put", "raw", "torn", "left"]).code(0);
    run(&cluster, 1, &["put", "raw", "torn", "right"]).code(0);
    let file = cluster.dir().join("context");
    let file = file.to_str().unwrap();
    let conflict = run(&cluster, 2, &["get", "raw", "torn", "--context-file", file]).code(4);
    assert!(conflict.stdout.is_empty(), "siblings in a file would be taken for the value");
    let conflict = conflict.says("2 siblings").says("kinfold put raw torn");
    assert!(conflict.stderr.contains(fs::read_to_string(file).unwrap().trim()));
    let shown = run(&cluster, 2, &["get", "raw", "torn", "--siblings", "--json"]).code(0).json();
    assert_eq!(shown["siblings"].as_array().map(Vec::len), Some(2));
    let table = run(&cluster, 2, &["get", "raw", "torn", "--siblings"]).code(0).text();
    assert!(table.contains("left") && table.contains("right"), "{table}");
    run(&cluster, 0, &["put", "raw", "torn", "mended", "--context-file", file]).code(0);
    run(&cluster, 1, &["put", "raw", "torn", "on and on", "--context-file", file]).code(0);
    assert_eq!(run(&cluster, 2, &["get", "raw", "torn"]).code(0).text(), "on and on");
    run(&cluster, 2, &["put", "raw", "torn", "v", "--context", "x"])
        .code(1)
        .says("invalid_context");
}

#[test]
fn the_first_write_of_an_item_makes_its_context_file() {
    let cluster = cluster();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("context");
    let file = file.to_str().unwrap();
    let put = |value| run(&cluster, 0, &["put", "raw", "new", value, "--context-file", file]);
    put("one").code(0);
    put("two").code(0);
    let shown = run(&cluster, 1, &["get", "raw", "new"]).code(0);
    assert_eq!(shown.text(), "two", "the second write replaces the first");
    // A delete fails if its context file is missing, because without a context it could remove
    // unseen writes.
    let delete = ["delete", "raw", "new", "--context-file", "/nowhere/context"];
    run(&cluster, 0, &delete).code(1).says("/nowhere/context");
}

#[test]
fn a_write_to_a_strict_table_says_what_it_replaces() {
    let cluster = cluster();
    run(&cluster, 0, &["table", "set", "locks", "--consistency", "strict"]).code(0);
    let put = |node, more: &[&str]| {
        let mut words = vec!["put", "locks", "job", "me"];
        words.extend(more);
        run(&cluster, node, &words)
    };
    let made = put(0, &["--if-absent", "--json"]).code(0).json();
    put(1, &["--if-absent"]).code(4).says("precondition_failed");
    let shown = run(&cluster, 2, &["get", "locks", "job", "--json"]).code(0).json();
    for name in ["etag", "version"] {
        assert_eq!(shown[name], made[name], "{name}");
        assert!(!shown[name].is_null(), "{name}");
    }
    let tag = made["etag"].as_str().expect("a tag");
    let renewed = put(0, &["--if-match", tag, "--json"]).code(0).json();
    assert!(renewed["version"].as_u64() > made["version"].as_u64());
    let delete = |tag| run(&cluster, 1, &["delete", "locks", "job", "--if-match", tag]);
    delete(tag).code(4).says("precondition_failed");
    // An unquoted ETag is accepted, because shells strip the quotes.
    delete(renewed["etag"].as_str().expect("a tag").trim_matches('"')).code(0);
    run(&cluster, 0, &["get", "locks", "job"]).code(3);
}
