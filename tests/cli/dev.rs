//! Tests `kinfold dev --nodes`, which applications use as a test fixture.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;

use serde_json::{Value, json};

use super::{Ran, command};
use crate::common::{Expect, Http, forget, item, signals, wait, watch};

/// Starts a single dev node with its temporary files and cache under `dir`, runs `test` against it,
/// and stops it.
fn with_one_node(dir: &Path, play: impl FnOnce(&Http)) {
    let arguments = ["dev", "--nodes", "1", "--port-base", "0", "--json"];
    let mut child = command("http://127.0.0.1:1", &arguments)
        .env("TMPDIR", dir)
        .env("XDG_CACHE_HOME", dir.join("caches"))
        .stdout(Stdio::piped())
        .spawn()
        .expect("it runs");
    watch(&child);
    let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
    let line = lines.next().expect("a line").expect("text");
    let told: Value = serde_json::from_str(&line).expect("JSON");
    assert_eq!(told["nodes"].as_array().map(Vec::len), Some(1), "{told}");
    let endpoint = told["nodes"][0]["endpoint"].as_str().expect("an endpoint");
    play(&Http::at(&[endpoint.trim_start_matches("http://").to_owned()]));
    signals::terminate(&child);
    assert_eq!(wait(&mut child).code(), Some(0));
    forget(&child);
    let data = told["data_dir"].as_str().expect("a folder");
    assert!(data.starts_with(dir.to_str().expect("text")) && !Path::new(data).exists());
}

/// Returns the path and inode of each file in the compiled-module cache.
fn compiled(dir: &Path) -> BTreeMap<String, u64> {
    let files = std::fs::read_dir(dir.join("caches/kinfold/compiled")).expect("a cache");
    let files = files.map(|file| file.expect("a file"));
    files
        .map(|file| {
            let inode = file.metadata().expect("it is there").ino();
            (file.path().display().to_string(), inode)
        })
        .collect()
}

#[test]
fn one_node_serves_at_once_and_leaves_the_next_one_what_it_compiled() {
    let dir = tempfile::tempdir().unwrap();
    with_one_node(dir.path(), |node| {
        node.put(&item("profiles", "alice"), "{}").is(204);
        let cart = node.operate(&item("carts", "alice"), json!({"add": "apple"}));
        assert_eq!(cart, json!({"apple": 1}));
    });
    let first = compiled(dir.path());
    assert!(!first.is_empty());
    with_one_node(dir.path(), |node| {
        node.get(&item("profiles", "alice")).is(404);
    });
    assert_eq!(compiled(dir.path()), first, "nothing is compiled again");
}

#[test]
fn a_folder_of_more_nodes_is_not_started_in_part() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("b")).unwrap();
    let folder = dir.path().to_str().expect("text");
    let arguments = ["dev", "--nodes", "1", "--port-base", "0", "--data-dir", folder];
    let ran: Ran = command("http://127.0.0.1:1", &arguments).output().expect("it runs").into();
    assert_eq!(ran.code, Some(2), "{}", ran.stderr);
    assert!(ran.stderr.contains("--nodes 2"), "{}", ran.stderr);
}
