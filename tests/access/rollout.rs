//! Enables authentication and TLS on a running cluster with rolling restarts, then revokes keys and
//! rotates secrets.
//!
//! Clients that receive their access keys in time must not see any failed request.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use kinfold_client::{Access, Client, DEFAULT_TIMEOUT};
use serde_json::Value;

use super::{run_cli, run_cli_ok};
use crate::common::http::runtime;
use crate::common::{
    Cluster, ClusterConfig, HttpClient, ResponseExt, StopOnDrop, eventually, wait_for_more,
    wait_for_response, wait_until,
};

const TABLE_CONFIG: &str = "[tables.notes]\nreconciler = \"lww\"\n";
/// Minimum number of client requests that must complete between two rollout steps.
const MIN_REQUESTS_PER_STEP: usize = 60;

/// A cluster on which authentication is being enabled, with the client's credentials.
struct AuthRollout {
    cluster: Cluster,
    access: Access,
    /// Number of client requests completed so far.
    completed_requests: AtomicUsize,
    stop: AtomicBool,
}

impl AuthRollout {
    fn file(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    /// Restarts a node with extra config, then waits until client requests complete again.
    #[track_caller]
    fn restart_with(&self, index: usize, toml: &str) {
        let node = &self.cluster.nodes[index];
        assert!(node.stop().success(), "node {} must exit cleanly", node.name);
        node.configure(&self.cluster.seeds(), &format!("{TABLE_CONFIG}{toml}"));
        node.start();
        assert!(self.cluster.wait_healthy(), "another process took a node's port");
        self.wait_for_traffic();
    }

    #[track_caller]
    fn wait_for_traffic(&self) {
        wait_for_more(&self.completed_requests, MIN_REQUESTS_PER_STEP);
    }

    /// Writes and reads until stopped, like an application. The client library retries where that
    /// is safe; any other error fails the test.
    fn run_client(&self, name: &str, access: &Access) {
        let scheme = if access.authorization().is_some() { "https" } else { "http" };
        let seeds = self.cluster.seeds();
        let endpoints: Vec<String> =
            seeds.iter().map(|address| format!("{scheme}://{address}")).collect();
        let client = Client::with_access(&endpoints.join(","), DEFAULT_TIMEOUT, access);
        let notes = client.expect("endpoints").table("notes");
        for round in 0.. {
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            let key = format!("{name}/{}", round % 7);
            let write_result =
                runtime().block_on(async { notes.put(&key, round.to_string()).await });
            write_result.unwrap_or_else(|error| panic!("{name} cannot write: {error}"));
            let read = runtime().block_on(async { notes.get(&key).await });
            read.unwrap_or_else(|error| panic!("{name} cannot read: {error}"));
            self.completed_requests.fetch_add(2, Ordering::Relaxed);
        }
    }

    /// Runs `work` while a background client sends requests.
    #[track_caller]
    fn with_traffic<T>(&self, name: &str, access: &Access, work: impl FnOnce() -> T) -> T {
        self.stop.store(false, Ordering::Relaxed);
        thread::scope(|scope| {
            let _stop = StopOnDrop(&self.stop);
            scope.spawn(|| self.run_client(name, access));
            self.wait_for_traffic();
            work()
        })
    }

    /// Returns the sum of a node's metrics whose names start with `name`.
    fn metric_sum(&self, index: usize, name: &str) -> f64 {
        let metrics = self.cluster.client(index).get_text("/metrics");
        let lines = metrics.lines().filter(|line| line.starts_with(name));
        lines.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum()
    }

    /// Returns one field of every member's status, as reported by node 0.
    fn member_field(&self, key: &str) -> Vec<Value> {
        let view = self.cluster.nodes[0].try_cluster_status().expect("the node is running");
        let members = view["members"].as_array().expect("members").clone();
        members.iter().map(|member| member[key].clone()).collect()
    }

    fn access_config(&self, mode: &str, tls: &str) -> String {
        format!(
            "[access]\nsecret_file = {:?}\nmode = \"{mode}\"\n{tls}",
            self.file("kinfold.secret")
        )
    }
}

/// Returns a `[tls]` config section that uses the generated localhost certificate.
fn tls_config(cluster: &Cluster, required: bool) -> String {
    let file = |name: &str| cluster.dir().join("certificates").join(name);
    format!(
        "[tls]\ncertificate = {:?}\nkey = {:?}\nauthorities = {:?}\nrequired = {required}\n",
        file("127.0.0.1.pem"),
        file("127.0.0.1.key"),
        file("authority.pem"),
    )
}

#[test]
fn authentication_rollout_and_rotation_cause_no_failed_requests() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let dir = cluster.dir().to_owned();
    let mut rollout = AuthRollout {
        cluster,
        access: Access::default(),
        completed_requests: AtomicUsize::new(0),
        stop: AtomicBool::new(false),
    };
    run_cli_ok(&dir, &["access", "init"], &[]);
    run_cli_ok(&dir, &["access", "certificates", "127.0.0.1,localhost"], &[]);
    let warn_config = rollout.access_config("warn", &tls_config(&rollout.cluster, false));

    // In warn mode, clients without an access key are still served.
    rollout.with_traffic("before", &Access::default(), || {
        (0..3).for_each(|index| rollout.restart_with(index, &warn_config));
    });
    assert!(rollout.metric_sum(0, "kinfold_insufficient_keys_total") > 0.0);
    eventually("all nodes report warn mode", || {
        let modes = rollout.member_field("access");
        let all = modes.iter().all(|mode| mode == "warn");
        all.then_some(()).ok_or_else(|| format!("{modes:?}"))
    });

    // Create the admin key with the cluster secret, then the service key with the admin key.
    let endpoint = format!("https://{}", rollout.cluster.seeds()[0]);
    let ca = dir.join("certificates/authority.pem");
    let ca = ca.to_str().expect("text");
    let env_vars = [("KINFOLD_ENDPOINT", endpoint.as_str()), ("KINFOLD_CA", ca)];
    let all = "read,write,define,operate,observe,grant:*";
    let admin_key = run_cli_ok(
        &dir,
        &["access", "create", "admin", "--allow", all, "--secret-file", "kinfold.secret"],
        &env_vars,
    );
    let admin_env = [&env_vars[..], &[("KINFOLD_KEY", admin_key.as_str())]].concat();
    let create_key = |name: &str, allow: &str| {
        run_cli_ok(&dir, &["access", "create", name, "--allow", allow], &admin_env)
    };
    let service_key = create_key("service", "read,write:notes");
    let with_ca = Access::default().with_authorities(ca.as_ref()).expect("authorities");
    let with_key = |key: &str| with_ca.clone().with_key(key).expect("a key");
    rollout.access = with_key(&service_key);
    for node in &rollout.cluster.nodes {
        let endpoint = format!("https://{}", node.address());
        node.set_client(HttpClient::with_access(&endpoint, &with_key(&admin_key)));
    }

    // All clients have access keys now, so enforce authentication.
    let enforce_config = rollout.access_config("enforce", &tls_config(&rollout.cluster, true));
    rollout.with_traffic("closing", &rollout.access, || {
        (0..3).for_each(|index| rollout.restart_with(index, &enforce_config));
    });
    let anonymous_client = HttpClient::with_access(&endpoint, &with_ca);
    anonymous_client.get("/v1/tables/notes/items/a").assert_error(401, "unauthenticated");
    let plaintext_client = HttpClient::new(&[rollout.cluster.seeds()[0].clone()]);
    let plain_endpoint = format!("http://{}", rollout.cluster.seeds()[0]);
    plaintext_client.get("/healthz").assert_error(400, "tls_required");
    // Operational tools still work: the health check with only the node's config, and backups.
    let config = dir.join("a/node.toml");
    let config = config.to_str().expect("text");
    run_cli_ok(&dir, &["cluster", "ready"], &[("KINFOLD_CONFIG", config)]);
    // A container whose node runs with `--config FILE` has only the listen address.
    run_cli_ok(&dir, &["cluster", "ready"], &[("KINFOLD_LISTEN", &rollout.cluster.seeds()[0])]);
    let plaintext_check =
        run_cli(&dir, &["cluster", "ready"], &[("KINFOLD_ENDPOINT", &plain_endpoint)]);
    assert_ne!(plaintext_check.code, Some(0), "TLS is required");
    run_cli_ok(&dir, &["backup", "all.backup"], &admin_env);
    assert_eq!(rollout.metric_sum(0, "kinfold_unproven_peers_total"), 0.0);
    assert_eq!(rollout.metric_sum(0, "kinfold_plain_connections_total{from=\"this_node\"}"), 0.0);

    // Every node rejects a revoked access key.
    let old = create_key("old", "read:notes");
    let old_key_client = HttpClient::with_access(&endpoint, &with_key(&old));
    old_key_client.get("/v1/tables/notes/items/none").assert_error(404, "not_found");
    run_cli_ok(&dir, &["access", "revoke", "old"], &admin_env);
    for node in &rollout.cluster.nodes {
        let endpoint = format!("https://{}", node.address());
        let old_key_client = HttpClient::with_access(&endpoint, &with_key(&old));
        wait_for_response(401, || old_key_client.get("/v1/tables/notes/items/none"));
        old_key_client.get("/v1/tables/notes/items/none").assert_error(401, "revoked");
        // The log names the revoked access key once, not per request. Wait for the line, because
        // logging is asynchronous.
        wait_until("the rejection is logged", || node.log_text().contains("code=\"revoked\""));
        let log = node.log_text();
        let mut lines = log.lines().filter(|line| line.contains("client request rejected"));
        let line = lines.find(|line| line.contains("revoked"));
        assert!(line.is_some_and(|line| line.contains("(\"old\")")), "{line:?}");
        assert_eq!(lines.filter(|line| line.contains("revoked")).count(), 0);
    }

    // Rotate the cluster secret in three steps (add, promote, remove) without a restart.
    let secret = dir.join("kinfold.secret");
    let lines = || {
        let text = fs::read_to_string(&secret).expect("read secret file");
        text.lines().map(str::to_owned).collect::<Vec<_>>()
    };
    let wait_for_secrets = |count: usize, first: Option<&Value>| {
        eventually("all nodes have reloaded the secrets", || {
            let fingerprints = rollout.member_field("secrets");
            let all_equal = fingerprints.iter().all(|entry| *entry == fingerprints[0]);
            let count_matches = fingerprints[0].as_array().map(Vec::len) == Some(count);
            let first_changed = first.is_none_or(|first| fingerprints[0][0] != *first);
            (all_equal && count_matches && first_changed)
                .then(|| fingerprints[0][0].clone())
                .ok_or_else(|| format!("{fingerprints:?}"))
        })
    };
    rollout.with_traffic("exchange", &rollout.access, || {
        run_cli_ok(&dir, &["access", "init", "--append"], &[]);
        let old = wait_for_secrets(2, None);
        let [first, second] = &lines()[..] else {
            panic!("expected two secrets");
        };
        fs::write(&secret, format!("{second}\n{first}\n")).expect("written");
        wait_for_secrets(2, Some(&old));
        fs::write(&secret, format!("{second}\n")).expect("written");
        wait_for_secrets(1, Some(&old));
        // Restart a node, so that new peer connections authenticate with the new secret.
        rollout.restart_with(1, &enforce_config);
    });

    // Renew the TLS certificate without a restart.
    let days_until_expiry = rollout.metric_sum(0, "kinfold_certificate_days_left");
    assert!((390.0..400.0).contains(&days_until_expiry), "{days_until_expiry}");
    run_cli_ok(&dir, &["access", "certificates", "--renew", "127.0.0.1,localhost"], &[]);
    eventually("the new certificate is loaded", || {
        let days_now = rollout.metric_sum(0, "kinfold_certificate_days_left");
        (days_now > days_until_expiry).then_some(()).ok_or_else(|| days_now.to_string())
    });

    // A node with the wrong secret cannot join, and logs the reason.
    run_cli_ok(&dir, &["access", "init", "other.secret"], &[]);
    let wrong_secret_config = enforce_config.replace("kinfold.secret", "other.secret");
    let node = &rollout.cluster.nodes[2];
    assert!(node.stop().success());
    node.wipe_data();
    node.configure(&rollout.cluster.seeds(), &format!("{TABLE_CONFIG}{wrong_secret_config}"));
    node.start();
    wait_until("the node logs the secret mismatch", || {
        node.log_text().contains("has a different secret")
            || node.log_text().contains("other_secret")
    });
    rollout.cluster.nodes[0].wait_for_log("node c has a different secret");
    assert!(node.readiness_error().is_some());
    // With the correct secret, the node rejoins.
    assert!(node.stop().success());
    node.wipe_data();
    node.configure(&rollout.cluster.seeds(), &format!("{TABLE_CONFIG}{enforce_config}"));
    node.start();
    assert!(rollout.cluster.wait_healthy(), "another process took a node's port");

    // No access key or secret may appear in any log.
    for node in &rollout.cluster.nodes {
        let log = node.log_text();
        for secret in [&admin_key[20..], &service_key[20..], &lines()[0]] {
            assert!(!log.contains(secret), "node {} logged a secret", node.name);
        }
    }
}

#[test]
fn invalid_access_config_prevents_startup() {
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml(TABLE_CONFIG));
    let (node, dir) = (&cluster.nodes[0], cluster.dir());
    run_cli_ok(dir, &["access", "init"], &[]);
    fs::write(dir.join("open.secret"), "x").expect("written");
    let secret = |name: &str| format!("secret_file = {:?}\n", dir.join(name));
    for (access, expected_error) in [
        (secret("kinfold.secret") + "mode = \"off\"\n", "access.mode"),
        ("mode = \"enforce\"\n".to_owned(), "access.secret_file"),
        (secret("nowhere") + "mode = \"warn\"\n", "cannot be read"),
        (secret("open.secret") + "mode = \"warn\"\n", "chmod 600"),
        ("origins = [\"shop.example\"]\n".to_owned(), "access.origins"),
    ] {
        node.configure(&cluster.seeds(), &format!("{TABLE_CONFIG}[access]\n{access}"));
        node.start();
        assert!(!node.wait_for_exit().success(), "{access}");
        let log = node.log_text();
        let last = log.lines().last().expect("an error message");
        assert!(last.contains(expected_error), "{access}: {last}");
    }
    // `access init` does not overwrite an existing secret, and access keys are rejected as
    // command-line arguments.
    let second_init = run_cli(dir, &["access", "init"], &[]);
    assert_ne!(second_init.code, Some(0));
    let output = run_cli(dir, &["table", "list", "--key", "kf_secret"], &[]);
    let log = output.stderr;
    assert!(log.contains("revoke it") && !log.contains("kf_secret"), "{log}");
}
