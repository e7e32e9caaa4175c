//! Enables authentication and TLS on a running cluster with rolling restarts, then revokes keys and
//! rotates secrets.
//!
//! Clients that receive their access keys in time must not see any failed request.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, ScopedJoinHandle};

use kinfold_client::{Access, Client, DEFAULT_TIMEOUT};
use serde_json::Value;

use super::{kinfold, run};
use crate::common::http::runtime;
use crate::common::{Cluster, Expect, Http, Plan, eventually, until};

const TABLE: &str = "[tables.notes]\nreconciler = \"lww\"\n";
/// Minimum number of client requests that must complete between two rollout steps.
const SERVED: usize = 60;

/// A cluster on which authentication is being enabled, with the client's credentials.
struct Road {
    cluster: Cluster,
    access: Access,
    /// Number of client requests completed so far.
    served: AtomicUsize,
    over: AtomicBool,
}

impl Road {
    fn file(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    /// Restarts a node with extra config, then waits until client requests complete again.
    #[track_caller]
    fn restart_with(&self, index: usize, toml: &str) {
        let node = &self.cluster.nodes[index];
        assert!(node.stop().success(), "node {} ends well", node.name);
        node.configure(&self.cluster.seeds(), &format!("{TABLE}{toml}"));
        node.start();
        assert!(self.cluster.settle(), "ports stay theirs");
        self.wait_served();
    }

    #[track_caller]
    fn wait_served(&self) {
        let enough = self.served.load(Ordering::Relaxed) + SERVED;
        until("clients are served", || self.served.load(Ordering::Relaxed) >= enough);
    }

    /// Writes and reads until stopped, like an application. The client library retries where that
    /// is safe; any other error fails the test.
    fn work(&self, name: &str, access: &Access) {
        let scheme = if access.authorization().is_some() { "https" } else { "http" };
        let seeds = self.cluster.seeds();
        let endpoints: Vec<String> = seeds.iter().map(|at| format!("{scheme}://{at}")).collect();
        let client = Client::with_access(&endpoints.join(","), DEFAULT_TIMEOUT, access);
        let notes = client.expect("endpoints").table("notes");
        for round in 0.. {
            if self.over.load(Ordering::Relaxed) {
                return;
            }
            let key = format!("{name}/{}", round % 7);
            let wrote = runtime().block_on(async { notes.put(&key, round.to_string()).await });
            wrote.unwrap_or_else(|error| panic!("{name} cannot write: {error}"));
            let read = runtime().block_on(async { notes.get(&key).await });
            read.unwrap_or_else(|error| panic!("{name} cannot read: {error}"));
            self.served.fetch_add(2, Ordering::Relaxed);
        }
    }

    /// Runs `work` while a background client sends requests.
    #[track_caller]
    fn while_served<T>(&self, name: &str, access: &Access, work: impl FnOnce() -> T) -> T {
        self.over.store(false, Ordering::Relaxed);
        thread::scope(|scope| {
            let client: ScopedJoinHandle<()> = scope.spawn(|| self.work(name, access));
            self.wait_served();
            let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
            self.over.store(true, Ordering::Relaxed);
            client.join().expect("no request failed");
            done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Returns the sum of a node's metrics whose names start with `name`.
    fn counted(&self, index: usize, name: &str) -> f64 {
        let metrics = self.cluster.at(index).get("/metrics").is(200).text();
        let lines = metrics.lines().filter(|line| line.starts_with(name));
        lines.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum()
    }

    /// Returns one field of every member's status, as reported by node 0.
    fn posture(&self, key: &str) -> Vec<Value> {
        let view = self.cluster.nodes[0].try_view().expect("it runs");
        let members = view["members"].as_array().expect("members").clone();
        members.iter().map(|member| member[key].clone()).collect()
    }

    fn section(&self, mode: &str, tls: &str) -> String {
        format!(
            "[access]\nsecret_file = {:?}\nmode = \"{mode}\"\n{tls}",
            self.file("kinfold.secret")
        )
    }
}

/// Returns a `[tls]` config section that uses the generated localhost certificate.
fn tls(cluster: &Cluster, required: bool) -> String {
    let file = |name: &str| cluster.dir().join("certificates").join(name);
    format!(
        "[tls]\ncertificate = {:?}\nkey = {:?}\nauthorities = {:?}\nrequired = {required}\n",
        file("127.0.0.1.pem"),
        file("127.0.0.1.key"),
        file("authority.pem"),
    )
}

#[test]
fn an_open_cluster_is_closed_and_looked_after_under_traffic() {
    let cluster = Cluster::start(3, Plan::with(TABLE));
    let dir = cluster.dir().to_owned();
    let mut road = Road {
        cluster,
        access: Access::default(),
        served: AtomicUsize::new(0),
        over: AtomicBool::new(false),
    };
    run(&dir, &["access", "init"], &[]);
    run(&dir, &["access", "certificates", "127.0.0.1,localhost"], &[]);
    let warning = road.section("warn", &tls(&road.cluster, false));

    // In warn mode, clients without an access key are still served.
    road.while_served("before", &Access::default(), || {
        (0..3).for_each(|index| road.restart_with(index, &warning));
    });
    assert!(road.counted(0, "kinfold_insufficient_keys_total") > 0.0);
    eventually("all say that they warn", || {
        let modes = road.posture("access");
        let all = modes.iter().all(|mode| mode == "warn");
        all.then_some(()).ok_or_else(|| format!("{modes:?}"))
    });

    // Create the admin key with the cluster secret, then the service key with the admin key.
    let endpoint = format!("https://{}", road.cluster.seeds()[0]);
    let ca = dir.join("certificates/authority.pem");
    let ca = ca.to_str().expect("text");
    let at_node = [("KINFOLD_ENDPOINT", endpoint.as_str()), ("KINFOLD_CA", ca)];
    let all = "read,write,define,operate,observe,grant:*";
    let admin = run(
        &dir,
        &["access", "create", "admin", "--allow", all, "--secret-file", "kinfold.secret"],
        &at_node,
    );
    let as_admin = [&at_node[..], &[("KINFOLD_KEY", admin.as_str())]].concat();
    let create = |name: &str, allow: &str| {
        run(&dir, &["access", "create", name, "--allow", allow], &as_admin)
    };
    let service = create("service", "read,write:notes");
    let believing = Access::default().with_authorities(ca.as_ref()).expect("authorities");
    let with_key = |key: &str| believing.clone().with_key(key).expect("a key");
    road.access = with_key(&service);
    for node in &road.cluster.nodes {
        let endpoint = format!("https://{}", node.address());
        node.speak(Http::with_access(&endpoint, &with_key(&admin)));
    }

    // All clients have access keys now, so enforce authentication.
    let enforcing = road.section("enforce", &tls(&road.cluster, true));
    road.while_served("closing", &road.access, || {
        (0..3).for_each(|index| road.restart_with(index, &enforcing));
    });
    let stranger = Http::with_access(&endpoint, &believing);
    stranger.get("/v1/tables/notes/items/a").refused(401, "unauthenticated");
    let plain = Http::at(&[road.cluster.seeds()[0].clone()]);
    let plain_endpoint = format!("http://{}", road.cluster.seeds()[0]);
    plain.get("/healthz").refused(400, "tls_required");
    // Operational tools still work: the health check with only the node's config, and backups.
    let config = dir.join("a/node.toml");
    let config = config.to_str().expect("text");
    run(&dir, &["cluster", "ready"], &[("KINFOLD_CONFIG", config)]);
    let unaware = kinfold(&dir, &["cluster", "ready"], &[("KINFOLD_ENDPOINT", &plain_endpoint)]);
    assert!(!unaware.status.success(), "TLS is required");
    run(&dir, &["backup", "all.backup"], &as_admin);
    assert_eq!(road.counted(0, "kinfold_unproven_peers_total"), 0.0);
    assert_eq!(road.counted(0, "kinfold_plain_connections_total{from=\"this_node\"}"), 0.0);

    // Every node rejects a revoked key.
    let old = create("old", "read:notes");
    let was = Http::with_access(&endpoint, &with_key(&old));
    was.get("/v1/tables/notes/items/none").refused(404, "not_found");
    run(&dir, &["access", "revoke", "old"], &as_admin);
    for node in &road.cluster.nodes {
        let endpoint = format!("https://{}", node.address());
        let was = Http::with_access(&endpoint, &with_key(&old));
        until("the node knows that it is revoked", || {
            was.get("/v1/tables/notes/items/none").status.as_u16() == 401
        });
        was.get("/v1/tables/notes/items/none").refused(401, "revoked");
        // The log names the revoked key once, not per request. Wait for the line, because logging
        // is asynchronous.
        until("the log has it", || node.said().contains("code=\"revoked\""));
        let said = node.said();
        let mut lines = said.lines().filter(|line| line.contains("a client is refused"));
        let line = lines.find(|line| line.contains("revoked"));
        assert!(line.is_some_and(|line| line.contains("(\"old\")")), "{line:?}");
        assert_eq!(lines.filter(|line| line.contains("revoked")).count(), 0);
    }

    // Rotate the cluster secret in three steps (add, promote, remove) without a restart.
    let secret = dir.join("kinfold.secret");
    let lines = || {
        let text = fs::read_to_string(&secret).expect("it is there");
        text.lines().map(str::to_owned).collect::<Vec<_>>()
    };
    let all_hold = |count: usize, first: Option<&Value>| {
        eventually("all have read it again", || {
            let held = road.posture("secrets");
            let same = held.iter().all(|one| *one == held[0]);
            let whole = held[0].as_array().map(Vec::len) == Some(count);
            let other = first.is_none_or(|first| held[0][0] != *first);
            (same && whole && other).then(|| held[0][0].clone()).ok_or_else(|| format!("{held:?}"))
        })
    };
    road.while_served("exchange", &road.access, || {
        run(&dir, &["access", "init", "--append"], &[]);
        let old = all_hold(2, None);
        let [first, second] = &lines()[..] else {
            panic!("there are two");
        };
        fs::write(&secret, format!("{second}\n{first}\n")).expect("written");
        all_hold(2, Some(&old));
        fs::write(&secret, format!("{second}\n")).expect("written");
        all_hold(1, Some(&old));
        // Restart a node, so that new peer connections authenticate with the new secret.
        road.restart_with(1, &enforcing);
    });

    // Renew the TLS certificate without a restart.
    let days = road.counted(0, "kinfold_certificate_days_left");
    assert!((390.0..400.0).contains(&days), "{days}");
    for end in ["pem", "key"] {
        fs::remove_file(dir.join(format!("certificates/127.0.0.1.{end}"))).expect("it was there");
    }
    run(&dir, &["access", "certificates", "127.0.0.1,localhost"], &[]);
    eventually("the new one is shown", || {
        let days_now = road.counted(0, "kinfold_certificate_days_left");
        (days_now > days).then_some(()).ok_or_else(|| days_now.to_string())
    });

    // A node with the wrong secret cannot join, and logs the reason.
    run(&dir, &["access", "init", "other.secret"], &[]);
    let strangers = enforcing.replace("kinfold.secret", "other.secret");
    let node = &road.cluster.nodes[2];
    assert!(node.stop().success());
    node.forget();
    node.configure(&road.cluster.seeds(), &format!("{TABLE}{strangers}"));
    node.start();
    until("it is told why", || {
        node.said().contains("holds another secret") || node.said().contains("other_secret")
    });
    assert!(node.not_ready().is_some());
    // With the correct secret, the node rejoins.
    assert!(node.stop().success());
    node.forget();
    node.configure(&road.cluster.seeds(), &format!("{TABLE}{enforcing}"));
    node.start();
    assert!(road.cluster.settle(), "ports stay theirs");

    // No access key or secret may appear in any log.
    for node in &road.cluster.nodes {
        let said = node.said();
        for secret in [&admin[20..], &service[20..], &lines()[0]] {
            assert!(!said.contains(secret), "node {} tells secrets", node.name);
        }
    }
}

#[test]
fn what_cannot_be_meant_does_not_start() {
    let cluster = Cluster::prepare(1, Plan::with(TABLE));
    let (node, dir) = (&cluster.nodes[0], cluster.dir());
    run(dir, &["access", "init"], &[]);
    fs::write(dir.join("open.secret"), "x").expect("written");
    let secret = |name: &str| format!("secret_file = {:?}\n", dir.join(name));
    for (access, says) in [
        (secret("kinfold.secret"), "access.mode"),
        ("mode = \"enforce\"\n".to_owned(), "access.secret_file"),
        (secret("nowhere") + "mode = \"warn\"\n", "cannot be read"),
        (secret("open.secret") + "mode = \"warn\"\n", "chmod 600"),
        ("origins = [\"shop.example\"]\n".to_owned(), "access.origins"),
    ] {
        node.configure(&cluster.seeds(), &format!("{TABLE}[access]\n{access}"));
        node.start();
        assert!(!node.wait_end().success(), "{access}");
        let said = node.said();
        let last = said.lines().last().expect("it says why");
        assert!(last.contains(says), "{access}: {last}");
    }
    // `access init` does not overwrite an existing secret, and access keys are rejected as
    // command-line arguments.
    let again = kinfold(dir, &["access", "init"], &[]);
    assert!(!again.status.success());
    let shown = kinfold(dir, &["table", "list", "--key", "kf_secret"], &[]);
    let said = String::from_utf8_lossy(&shown.stderr).into_owned();
    assert!(said.contains("revoke it") && !said.contains("kf_secret"), "{said}");
}
