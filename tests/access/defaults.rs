//! Tests what a node exposes unless its operator chooses otherwise.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use super::{run_cli, run_cli_ok};
use crate::common::{
    Cluster, ClusterConfig, LaunchOptions, Node, ResponseExt, item_url, wait_until,
};

const TABLE_CONFIG: &str = "[tables.notes]\nn = 1\n";
/// The commands that reject a config. The check is first, because a `serve` that starts never returns.
const CHECK_AND_SERVE: [&[&str]; 2] = [&["config", "check", "empty.toml"], &["serve"]];
/// A node as the container image configures it.
const CONTAINER_ENV: [(&str, &str); 3] =
    [("KINFOLD_NAME", "a"), ("KINFOLD_LISTEN", "0.0.0.0:8101"), ("KINFOLD_ADVERTISE", "a:8101")];

/// Makes a node listen on all interfaces from its next start, with these further variables.
fn listen_on_network(node: &Node, variables: &[(&str, &str)]) {
    let (listen, advertise) = (format!("0.0.0.0:{}", node.port), node.address());
    let addresses = [("KINFOLD_LISTEN", &*listen), ("KINFOLD_ADVERTISE", &*advertise)];
    let env =
        addresses.iter().chain(variables).map(|(name, value)| ((*name).into(), (*value).into()));
    node.set_launch(LaunchOptions { env: env.collect(), ..LaunchOptions::default() });
}

/// Returns the effective value of a setting in a container with these further variables.
fn container_setting(dir: &Path, variables: &[(&str, &str)], key: &str) -> serde_json::Value {
    let env = [&CONTAINER_ENV, variables].concat();
    let shown = run_cli(dir, &["config", "show", "--json"], &env).assert_exit_code(0).json();
    let mut settings = shown["settings"].as_array().expect("settings").iter();
    settings.find(|setting| setting["key"] == key).expect("the setting")["value"].clone()
}

#[test]
fn node_on_a_network_address_needs_a_secret_or_mode_off() {
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("empty.toml"), "").expect("written");
    for command in CHECK_AND_SERVE {
        for listen in ["0.0.0.0:8101", "[::]:8101", "192.0.2.1:8101"] {
            let env = [&CONTAINER_ENV[..], &[("KINFOLD_LISTEN", listen)]].concat();
            run_cli(dir.path(), command, &env)
                .assert_fails(2, "KINFOLD_SECRET_FILE")
                .assert_stderr_contains("mode = \"off\"");
        }
    }
    assert!(!dir.path().join("data").exists());
    let off = [("KINFOLD_ACCESS_MODE", "off")];
    assert_eq!(container_setting(dir.path(), &off, "access.mode"), "off");
}

#[test]
fn existing_data_directory_is_not_exempt() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml(TABLE_CONFIG));
    let node = &cluster.nodes[0];
    assert!(node.stop().success());
    listen_on_network(node, &[]);
    node.start();
    assert_eq!(node.wait_for_exit().code(), Some(2));
}

#[test]
fn secret_enforces_keys_and_requires_tls_on_a_network_address() {
    let dir = tempfile::tempdir().expect("a directory");
    let (dir, secret) = (dir.path(), ("KINFOLD_SECRET_FILE", "kinfold.secret"));
    fs::write(dir.join("empty.toml"), "").expect("written");
    for command in CHECK_AND_SERVE {
        run_cli(dir, command, &[&CONTAINER_ENV[..], &[secret]].concat())
            .assert_fails(2, "tls.certificate")
            .assert_stderr_contains("required = false");
    }

    let tls = [secret, ("KINFOLD_TLS_CERTIFICATE", "a.pem"), ("KINFOLD_TLS_KEY", "a.key")];
    assert_eq!(container_setting(dir, &tls, "access.mode"), "enforce");
    assert_eq!(container_setting(dir, &tls, "tls.required"), true);
    for exception in [
        ("KINFOLD_TLS_REQUIRED", "false"),
        ("KINFOLD_ACCESS_MODE", "warn"),
        ("KINFOLD_LISTEN", "127.0.0.1:8101"),
    ] {
        let required = container_setting(dir, &[secret, exception], "tls.required");
        assert_eq!(required, false, "{exception:?}");
    }
}

#[test]
fn container_with_a_secret_rejects_plaintext_and_clients_without_a_key() {
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml(TABLE_CONFIG));
    let (node, dir) = (&cluster.nodes[0], cluster.dir());
    run_cli_ok(dir, &["access", "init"], &[]);
    run_cli_ok(dir, &["access", "certificates", "--dir", ".", "127.0.0.1"], &[]);
    let [secret, certificate, key] = ["kinfold.secret", "127.0.0.1.pem", "127.0.0.1.key"]
        .map(|name| dir.join(name).display().to_string());
    let variables = [
        ("KINFOLD_SECRET_FILE", &*secret),
        ("KINFOLD_TLS_CERTIFICATE", &*certificate),
        ("KINFOLD_TLS_KEY", &*key),
    ];
    listen_on_network(node, &variables);
    node.start();
    node.wait_for_readiness_error("requires TLS");
    let endpoint = format!("https://{}", node.address());
    let env = [("KINFOLD_ENDPOINT", &*endpoint), ("KINFOLD_CA", "authority.pem")];
    wait_until("the node is ready", || run_cli(dir, &["cluster", "ready"], &env).code == Some(0));
    run_cli(dir, &["get", "notes", "a"], &env).assert_fails(1, "key");
}

/// Returns the status of a GET with this `Host` header, which the client library would replace.
fn status_for_host(node: &Node, path: &str, host: &str) -> u16 {
    let mut stream = TcpStream::connect(node.address()).expect("a connection");
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n").expect("sent");
    let line = BufReader::new(stream).lines().next().expect("a status line").expect("text");
    line.split(' ').nth(1).expect("a status").parse().expect("a number")
}

#[test]
fn unknown_host_is_rejected_unless_keys_are_enforced() {
    let config = format!("{TABLE_CONFIG}[access]\nhosts = [\"db.example\"]\n");
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml(&config));
    let node = &cluster.nodes[0];
    run_cli_ok(cluster.dir(), &["access", "init"], &[]);
    let secret = cluster.dir().join("kinfold.secret").display().to_string();
    let secret = ("KINFOLD_SECRET_FILE", &*secret);
    for (variables, unknown_host_status, known_host_status) in [
        (&[("KINFOLD_ACCESS_MODE", "off")][..], 421, 404),
        (&[secret, ("KINFOLD_ACCESS_MODE", "warn")], 421, 404),
        (&[secret, ("KINFOLD_TLS_REQUIRED", "false")], 401, 401),
    ] {
        listen_on_network(node, variables);
        node.start_and_wait();
        let item = item_url("notes", "a");
        assert_eq!(status_for_host(node, &item, "page.example"), unknown_host_status);
        assert_eq!(status_for_host(node, &item, "db.example:8101"), known_host_status);
        // A peer may know this node by any name.
        assert_eq!(status_for_host(node, "/internal/v1/peer", "seed.example"), 426);
        assert!(node.stop().success());
    }
}

/// Writes a config file with the default data directory and a relative secret, and returns its directory.
fn configure_with_relative_paths(cluster: &Cluster) -> PathBuf {
    let node = &cluster.nodes[0];
    let config_dir = node.data_dir().parent().expect("the node's directory").to_owned();
    run_cli_ok(&config_dir, &["access", "init"], &[]);
    node.write_config(&format!(
        "[node]\nname = 'a'\nlisten = '{}'\n[cluster]\npartitions = 4\n\
         [access]\nsecret_file = 'kinfold.secret'\nmode = 'warn'\n{TABLE_CONFIG}",
        node.address()
    ));
    config_dir
}

fn work_in(node: &Node, dir: &Path) {
    let wrapper = ["env", "--chdir", dir.to_str().expect("text")].map(str::to_owned).into();
    node.set_launch(LaunchOptions { wrapper, ..LaunchOptions::default() });
}

#[test]
fn node_finds_its_data_from_any_working_directory() {
    let cluster = Cluster::prepare(1, ClusterConfig::default());
    let (node, path) = (&cluster.nodes[0], item_url("notes", "a"));
    let config_dir = configure_with_relative_paths(&cluster);
    work_in(node, &config_dir);
    node.start_and_wait();
    node.http().put(&path, "kept").assert_status(204);
    assert!(node.stop().success());

    let elsewhere = cluster.dir().join("elsewhere");
    fs::create_dir(&elsewhere).expect("created");
    work_in(node, &elsewhere);
    node.start_and_wait();
    assert_eq!(node.http().get_text(&path), "kept");
    assert!(node.stop().success());

    // Release 0.8 would have kept the data in the working directory.
    fs::rename(config_dir.join("data"), elsewhere.join("data")).expect("moved");
    let config = config_dir.join("node.toml").display().to_string();
    for command in [["serve", "--config", &config], ["config", "check", &config]] {
        run_cli(&elsewhere, &command, &[])
            .assert_fails(2, &elsewhere.join("data/a").display().to_string())
            .assert_stderr_contains(&config_dir.join("data/a").display().to_string());
    }
    assert!(!config_dir.join("data").exists());

    // With data in both places, either may be the outdated one.
    work_in(node, &config_dir);
    node.start_and_wait();
    assert!(node.stop().success());
    run_cli(&elsewhere, &["config", "check", &config], &[]).assert_fails(2, "absolute path");
    run_cli_ok(&config_dir, &["config", "check", &config], &[]);
}
