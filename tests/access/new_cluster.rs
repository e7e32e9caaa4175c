//! Tests `kinfold init`, and the steps that it prints.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kinfold_client::Access;

use super::{run_cli, run_cli_ok};
use crate::common::{
    Cluster, ClusterConfig, HttpClient, KINFOLD_BIN, Node, ResponseExt, item_url, output_of,
};

/// The name needs quoting in a shell.
const DIR: &str = "my shop";

/// Returns the contents of all files below `dir`.
fn files_in(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            files.extend(files_in(&path));
        } else {
            files.insert(path.clone(), fs::read(path).expect("a file"));
        }
    }
    files
}

fn argument_for(node: &Node) -> String {
    format!("{}={}", node.name, node.address())
}

/// Moves a node's folder to its machine, and starts the node.
fn deploy(cluster: &Cluster, node: &Node) {
    let machine = node.data_dir().parent().expect("the node's directory").to_owned();
    for path in files_in(&cluster.dir().join(DIR).join(&node.name)).into_keys() {
        let name = path.file_name().expect("a name");
        assert_ne!(name, "authority.key");
        fs::rename(&path, machine.join(name)).expect("moved");
    }
    node.write_config(&fs::read_to_string(machine.join("kinfold.toml")).expect("a config file"));
    node.start();
}

#[test]
fn printed_steps_start_a_secure_cluster_that_a_fourth_node_joins() {
    let cluster = Cluster::prepare(4, ClusterConfig::default());
    let (dir, nodes) = (cluster.dir(), &cluster.nodes);
    let [a, b, c, d] = [0, 1, 2, 3].map(|index| argument_for(&nodes[index]));
    let steps = run_cli_ok(dir, &["init", DIR, &a, &b, &c], &[]);
    nodes[..3].iter().for_each(|node| deploy(&cluster, node));

    let last_step = steps.lines().skip_while(|line| !line.starts_with("3.")).skip(1);
    let script = Vec::from_iter(last_step.take_while(|line| !line.is_empty())).join("\n");
    let binaries = Path::new(KINFOLD_BIN).parent().expect("a directory").display().to_string();
    let mut shell = Command::new("timeout");
    shell.args(["180", "sh", "-ec", &format!("{script}\necho $KINFOLD_KEY")]);
    shell.current_dir(dir).env_clear().env("PATH", format!("{binaries}:/usr/bin:/bin"));
    let printed = output_of(&mut shell).assert_exit_code(0).text();
    let key = printed.lines().last().expect("the key");

    let with_ca = Access::default().with_authorities(&dir.join(DIR).join("authority.pem"));
    let with_ca = with_ca.expect("a CA");
    let with_key = with_ca.clone().with_key(key).expect("an access key");
    let path = item_url("notes", "a");
    let endpoint = |node: &Node| format!("https://{}", node.address());
    nodes[0].http().get(&path).assert_error(400, "tls_required");
    HttpClient::with_access(&endpoint(&nodes[0]), &with_ca).get(&path).assert_status(401);
    nodes.iter().for_each(|it| it.set_client(HttpClient::with_access(&endpoint(it), &with_key)));

    let before = files_in(&dir.join(DIR));
    run_cli_ok(dir, &["init", DIR, "--add", &d], &[]);
    let after = files_in(&dir.join(DIR));
    assert!(before.iter().all(|(path, bytes)| after[path] == *bytes), "a file was overwritten");
    deploy(&cluster, &nodes[3]);
    assert!(cluster.wait_healthy(), "another process took a node's port");
    cluster.client(0).create_table("notes", serde_json::json!({}));
    cluster.client(0).put(&path, "stored").assert_status(204);
    assert_eq!(cluster.client(3).get_text(&path), "stored");
}

#[test]
fn folders_are_valid_for_every_kind_of_address() {
    let dir = tempfile::tempdir().expect("a directory");
    let nodes = ["a=192.0.2.1:8101", "b=[2001:db8::1]:8101", "c=DB.example:443"];
    run_cli_ok(dir.path(), &[&["init", DIR], &nodes[..]].concat(), &[]);
    for name in ["a", "b", "c"] {
        let config = format!("{DIR}/{name}/kinfold.toml");
        let check = run_cli(dir.path(), &["config", "check", &config], &[]).assert_exit_code(0);
        assert_eq!(check.stderr, "", "the certificate matches the address of {name}");
    }
}

#[test]
fn folder_of_a_lost_machine_can_be_written_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let (dir, folder) = (dir.path(), dir.path().join("shop/a"));
    run_cli_ok(dir, &["init", "shop", "a=192.0.2.1:8101", "b=192.0.2.2:8101"], &[]);
    let config = fs::read(folder.join("kinfold.toml")).expect("a config file");
    run_cli_ok(dir, &["access", "init", "--append", "shop/kinfold.secret"], &[]);
    fs::remove_dir_all(&folder).expect("removed");
    run_cli_ok(dir, &["init", "shop", "--add", "a=192.0.2.1:8101"], &[]);
    let files = files_in(dir);
    assert_eq!(files[&folder.join("kinfold.toml")], config);
    assert_eq!(files[&folder.join("kinfold.secret")], files[&dir.join("shop/kinfold.secret")]);
}

#[test]
fn rejected_command_writes_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    run_cli_ok(dir.path(), &["init", "old", "a=192.0.2.1:8101"], &[]);
    let before = files_in(dir.path());
    for (arguments, error) in [
        ("old a=192.0.2.1:8101", "--add"),
        ("old b=192.0.2.2:8101", "--add"),
        ("old --add b=192.0.2.2:8101 a=192.0.2.3:8101", "already has a"),
        ("old --add b=192.0.2.1:8101", "two nodes have the address"),
        ("a=192.0.2.1:8101 b=192.0.2.2:8101", "output directory"),
        ("new a=localhost:8101 b=192.0.2.2:8101", "cannot reach node a"),
        ("new --add b=192.0.2.2:8101", "has no kinfold.secret"),
        ("new a=192.0.2.1:8101 A=192.0.2.2:8101", "two nodes are named"),
        ("new a=192.0.2.1:8101 b=192.0.2.1:8101", "two nodes have the address"),
        ("new a=192.0.2.1:8101 192.0.2.2:8101", "NAME=HOST:PORT"),
        ("new a=192.0.2.1", "is not host:port"),
        ("new a=0.0.0.0:8101", "wildcard"),
        ("new a=192.0.2:8101", "neither an IP address nor a DNS name"),
        ("new ../a=192.0.2.1:8101", "not a valid name"),
        ("new client.env=192.0.2.1:8101", "choose another name"),
    ] {
        let arguments = Vec::from_iter(["init"].into_iter().chain(arguments.split(' ')));
        run_cli(dir.path(), &arguments, &[]).assert_fails(2, error);
        assert!(
            files_in(dir.path()) == before && !dir.path().join("new").exists(),
            "{arguments:?}"
        );
    }
}
