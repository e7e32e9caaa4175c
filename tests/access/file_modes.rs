//! Tests that other local users cannot read stored or exported items, whatever the umask.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::http::with_header;
use crate::common::{
    Cluster, ClusterConfig, DevCluster, KINFOLD_BIN, LaunchOptions, Request, ResponseExt, item_url,
    output_of, retry_server_errors,
};

const TABLE_CONFIG: &str = "[tables.notes]\nn = 1\n[tables.accounts]\nconsistency = \"strict\"\n";
/// Runs its arguments with a umask that hides nothing.
const OPEN_UMASK: [&str; 4] = ["sh", "-c", "umask 0; exec \"$@\"", "sh"];

fn kinfold_with_open_umask(arguments: &[&str]) -> Command {
    let mut command = Command::new(OPEN_UMASK[0]);
    command.args(&OPEN_UMASK[1..]).arg(KINFOLD_BIN).args(arguments);
    command
}

/// Returns `path` and everything below it, except symbolic links.
fn tree(path: &Path) -> Vec<PathBuf> {
    if path.is_symlink() {
        return Vec::new();
    }
    let children = fs::read_dir(path).into_iter().flatten();
    let children = children.flat_map(|entry| tree(&entry.expect("an entry").path()));
    [path.to_owned()].into_iter().chain(children).collect()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("it exists").permissions().mode() & 0o777
}

/// Makes a tree readable by everyone. Skips compiled modules: they are hard links that the nodes
/// of concurrent tests share.
fn share(root: &Path) {
    let is_compiled_module = |path: &Path| path.extension().is_some_and(|kind| kind == "code");
    for path in tree(root).into_iter().filter(|path| !is_compiled_module(path)) {
        let mode = if path.is_dir() { 0o755 } else { 0o644 };
        fs::set_permissions(path, Permissions::from_mode(mode)).expect("changed");
    }
}

#[track_caller]
fn assert_private(root: &Path) {
    for path in tree(root) {
        assert_eq!(mode(&path), if path.is_dir() { 0o700 } else { 0o600 }, "{}", path.display());
    }
}

fn start_with_items() -> Cluster {
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml(TABLE_CONFIG));
    let wrapper = OPEN_UMASK.map(str::to_owned).into();
    cluster.nodes[0].set_launch(LaunchOptions { wrapper, ..LaunchOptions::default() });
    cluster.start_all();
    for table in ["notes", "accounts"] {
        let put = Request::put(item_url(table, "a"), r#"{"pin":1}"#);
        let put = with_header(put, "content-type", "application/json");
        retry_server_errors(|| cluster.client(0).send(put.clone())).assert_status(204);
    }
    cluster
}

#[test]
fn data_directory_is_private_even_if_it_was_not() {
    let cluster = start_with_items();
    let (node, data_dir) = (&cluster.nodes[0], cluster.nodes[0].data_dir());
    assert!(data_dir.join("strict/items-00.db-wal").exists());
    assert_private(&data_dir);

    node.kill9();
    share(&data_dir);
    node.start_and_wait();
    assert_private(&data_dir);
}

#[test]
fn other_files_in_the_data_directory_keep_their_modes() {
    let cluster = start_with_items();
    let (node, data_dir) = (&cluster.nodes[0], cluster.nodes[0].data_dir());
    node.kill9();
    fs::write(data_dir.join("index.html"), "").expect("written");
    share(&data_dir);
    node.start_and_wait();
    assert_eq!((mode(&data_dir), mode(&data_dir.join("index.html"))), (0o755, 0o644));
    for name in ["items-00.db", "items-00.db-wal", "strict"] {
        assert_private(&data_dir.join(name));
    }
}

#[test]
fn exports_are_private() {
    let cluster = start_with_items();
    for (name, format) in [("a.ndjson", "ndjson"), ("a.csv", "csv"), ("a", "dynamodb")] {
        let path = cluster.dir().join(format!("export-{name}"));
        let mut command = kinfold_with_open_umask(&["export", "notes", "--format", format]);
        command.arg(&path).args([
            "--partition-key",
            "id",
            "--endpoint",
            &cluster.nodes[0].endpoint(),
        ]);
        output_of(&mut command).assert_exit_code(0);
        assert_private(&path);
    }
}

#[test]
fn temporary_data_of_a_development_cluster_is_private() {
    let mut command = kinfold_with_open_umask(&["dev", "--nodes", "1", "--empty"]);
    let mut dev = DevCluster::start(command.envs(crate::common::module_cache::ENV));
    assert_private(Path::new(dev.info["data_dir"].as_str().expect("a path")));
    dev.stop();
}
