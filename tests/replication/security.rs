//! Tests replication between clusters that require access keys and TLS.

use std::fs;
use std::path::Path;

use hyper::Method;
use kinfold_client::Access;
use serde_json::json;

use super::{prepare_site, send_json, wait_caught_up};
use crate::common::{Cluster, HttpClient, ResponseExt, cli_command, item_url, output_of};

const PATH: &str = "/v1/replications/east";
const CA_FILE: &str = "certificates/authority.pem";

/// A single-node cluster with its own secret and CA.
struct SecureSite(Cluster);

impl SecureSite {
    fn start(tables: &str) -> Self {
        let site = SecureSite(prepare_site(1, 4, ""));
        site.run("access init");
        site.run("access certificates 127.0.0.1");
        let file = |name| site.0.dir().join(name);
        let toml = format!(
            "[access]\nmode = \"enforce\"\nsecret_file = {:?}\n\
             [tls]\ncertificate = {:?}\nkey = {:?}\nauthorities = {:?}\nrequired = true\n{tables}",
            file("kinfold.secret"),
            file("certificates/127.0.0.1.pem"),
            file("certificates/127.0.0.1.key"),
            file(CA_FILE),
        );
        let node = &site.0.nodes[0];
        node.configure(&site.0.seeds(), &toml);
        node.set_client(HttpClient::with_access(&site.url(), &site.trust()));
        site.0.restart(0);
        node.set_client(site.client("read,write,define,operate,observe:*"));
        site
    }

    fn url(&self) -> String {
        format!("https://{}", self.0.nodes[0].address())
    }

    fn trust(&self) -> Access {
        Access::default().with_authorities(&self.0.dir().join(CA_FILE)).expect("a CA")
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.0.dir().join(file)).expect("a file")
    }

    /// Runs a command against this site, and returns its output.
    fn run(&self, arguments: &str) -> String {
        let mut command = cli_command(&self.url(), &[]);
        command.args(arguments.split(' ')).current_dir(self.0.dir());
        command.envs(self.0.dir().join(CA_FILE).exists().then_some(("KINFOLD_CA", CA_FILE)));
        output_of(&mut command).assert_exit_code(0).text().trim().to_owned()
    }

    fn key(&self, allow: &str) -> String {
        self.run(&format!("access create test --secret-file kinfold.secret --allow {allow}"))
    }

    fn client(&self, allow: &str) -> HttpClient {
        HttpClient::with_access(
            &self.url(),
            &self.trust().with_key(&self.key(allow)).expect("a key"),
        )
    }
}

/// Returns true if a file directly in `dir` contains `needle`.
fn any_file_contains(dir: &Path, needle: &[u8]) -> bool {
    let paths =
        fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path());
    let mut files = paths.filter_map(|path| fs::read(path).ok());
    files.any(|bytes| {
        bytes.windows(needle.len()).any(|window| window[0] == needle[0] && window == needle)
    })
}

#[test]
fn source_key_stays_secret_and_survives_secret_rotation() {
    let source = SecureSite::start("[tables.notes]\nn = 1\nchanges = \"1h\"");
    let destination = SecureSite::start("");
    let (east, west) = (source.0.client(0), destination.0.client(0));
    let key = source.key("read,observe:notes");
    let body = json!({"from": [source.url()], "tables": ["notes"], "key": key, "ca": source.read(CA_FILE)});
    for (field, value, expected) in [
        ("key", json!(null), "unauthenticated"),
        ("key", json!(source.key("read,observe:other")), "read,observe:notes"),
        ("ca", json!(destination.read(CA_FILE)), "certificate"),
    ] {
        let mut body = body.clone();
        body[field] = value;
        let detail =
            send_json(west, Method::PUT, PATH, &body).assert_error(422, "invalid_replication");
        assert!(detail.contains(expected), "{detail}");
    }
    let operator = destination.client("operate:* --allow define,write:notes");
    let created = send_json(&operator, Method::PUT, PATH, &body).assert_status(201).text();
    operator.get(PATH).assert_status(403);
    for allow in ["define,write:*", "operate,write:*", "operate,define:*"] {
        let client = destination.client(allow);
        send_json(&client, Method::PUT, "/v1/replications/new", &body).assert_status(403);
        send_json(&client, Method::PATCH, PATH, &json!({"paused": true})).assert_status(403);
        for action in ["promote", "resync", "settings"] {
            client.post(&format!("{PATH}/{action}"), "").assert_status(403);
        }
        client.delete(PATH).assert_status(403);
    }

    // Restart instead of waiting for the node to reload its secret file.
    let node = &destination.0.nodes[0];
    let restart = || {
        node.stop();
        destination.0.restart(0);
    };
    destination.run("access init --append");
    restart();
    node.wait_for_log("re-encrypted the source keys");
    let secrets = destination.read("kinfold.secret");
    fs::write(
        destination.0.dir().join("kinfold.secret"),
        secrets.lines().last().expect("a secret"),
    )
    .expect("written");
    restart();
    east.put(&item_url("notes", "k"), "v").assert_status(204);
    let status = wait_caught_up(west, "east").to_string();
    assert_eq!(west.get(&item_url("notes", "k")).text(), "v");

    node.stop();
    let (id, secret) = key["kf_".len()..].split_once('_').expect("an id and a secret");
    assert!([created, status, node.log_text()].iter().all(|text| !text.contains(secret)));
    let strict_dir = node.data_dir().join("strict");
    assert!(any_file_contains(&strict_dir, id.as_bytes()));
    assert!(
        ![strict_dir, node.data_dir()].iter().any(|dir| any_file_contains(dir, secret.as_bytes()))
    );
}
