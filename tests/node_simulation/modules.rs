//! An operator uploads, dry-runs and rolls back versions of a module while nodes restart.
//!
//! All versions behave alike, and clients only add elements to sets. So a read must return a merged
//! value with every acknowledged element, or a retryable error.

use std::cell::RefCell;
use std::collections::BTreeSet;

use anyhow::ensure;
use bytes::Bytes;
use kinfold_cluster::catalog::Digest;
use serde_json::{Value, json};

use crate::client::{Request, Response, eventually};
use crate::site::Site;

const CART_UNION: &[u8] = include_bytes!("../../reconcilers/prebuilt/cart-union.wasm");
const OR_SET: &[u8] = include_bytes!("../../reconcilers/prebuilt/or-set.wasm");
const WASM: &str = "application/wasm";
/// The number of versions of a module. Each is compiled once for all seeds.
const VERSIONS: u64 = 4;
/// The number of items: few, so that writes conflict.
const ITEMS: usize = 3;

/// How a table uses its module.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    MergeFunction,
    DataType,
    StrictDataType,
}

/// The elements that clients have added to one item.
#[derive(Default)]
struct Additions {
    attempted: BTreeSet<String>,
    acknowledged: BTreeSet<String>,
}

/// A module, and the table of the same name that uses it.
struct Deployment {
    site: Site,
    name: &'static str,
    kind: Kind,
    items: [RefCell<Additions>; ITEMS],
}

/// What the operator knows about the versions of a module.
struct Versions {
    uploaded: Vec<u64>,
    current: u64,
    /// The targets of changes with an unknown outcome, which can take effect at any later time.
    indeterminate: BTreeSet<u64>,
}

/// Runs the activity.
pub async fn run(site: Site) {
    let kind = site.choose(&[Kind::MergeFunction, Kind::DataType, Kind::StrictDataType]);
    run_with(site, kind).await;
}

async fn run_with(site: Site, kind: Kind) {
    let name = match kind {
        Kind::MergeFunction => "uploaded-merge",
        Kind::DataType => "uploaded-type",
        Kind::StrictDataType => "uploaded-strict",
    };
    let deployment = Deployment { site: site.clone(), name, kind, items: Default::default() };
    site.expect_success(&deployment.upload(0)).await;
    deployment.wait_for_agreement().await;
    let consistency = if kind == Kind::StrictDataType { "strict" } else { "eventual" };
    site.create_table(name, json!({"reconciler": name, "consistency": consistency})).await;

    let (versions, ..) =
        tokio::join!(deployment.operate(), deployment.run_writers(), deployment.run_reader());
    site.settled().await;

    let digest = deployment.wait_for_agreement().await;
    let mut allowed = versions.indeterminate.iter().chain([&versions.current]);
    assert!(
        allowed.any(|version| deployment.digest(*version) == digest),
        "{name} is {digest}, but {} was deployed last",
        deployment.digest(versions.current)
    );
    for node in site.nodes() {
        for item in 0..ITEMS {
            let response =
                eventually("a ready node merges", async || deployment.read(node, item).await).await;
            if let Some(reconciler) = response.header("kinfold-reconciler") {
                assert_eq!(
                    reconciler,
                    format!("{name}@{digest}"),
                    "node {node} uses another version"
                );
            }
        }
    }
}

impl Deployment {
    /// Returns a version's binary. Versions differ in a custom section named `v`.
    fn binary(&self, version: u64) -> Bytes {
        let module = if self.kind == Kind::MergeFunction { CART_UNION } else { OR_SET };
        [module, b"\0\x03\x01v", &[version as u8]].concat().into()
    }

    fn digest(&self, version: u64) -> String {
        Digest::of(&self.binary(version)).to_string()
    }

    fn upload(&self, version: u64) -> Request {
        Request::new("PUT", format!("/v1/reconcilers/{}", self.name))
            .body(WASM, self.binary(version))
    }

    /// Changes the module while the site is active, often with one node down.
    async fn operate(&self) -> Versions {
        let (site, cluster) = (&self.site, &self.site.cluster);
        let mut versions =
            Versions { uploaded: vec![0], current: 0, indeterminate: BTreeSet::new() };
        loop {
            site.sleep_up_to_ms(2_000).await;
            if !site.is_active() {
                return versions;
            }
            let node = site.any_node();
            match cluster.random(4) {
                0 => self.dry_run(node).await,
                1 => self.deploy(node, &mut versions).await,
                _ => self.deploy_during_restart(node, &mut versions).await,
            }
        }
    }

    async fn deploy_during_restart(&self, node: usize, versions: &mut Versions) {
        let site = &self.site;
        let lock = site.lock_node(node).await;
        if !site.is_active() {
            return;
        }
        let peers = Vec::from_iter(site.nodes().into_iter().filter(|peer| *peer != node));
        site.cluster.stop(node).await;
        self.deploy(site.choose(&peers), versions).await;
        site.cluster.start(node);
        drop(lock);

        site.cluster.wait_until_ready(node).await;
        for item in 0..ITEMS {
            // The node may still be fetching the module.
            let _unavailable = self.read(node, item).await;
        }
    }

    /// Makes one attempt to upload a version, or to roll back to one.
    async fn deploy(&self, node: usize, versions: &mut Versions) {
        let version = self.site.cluster.random(VERSIONS);
        let is_rollback = versions.uploaded.contains(&version) && !self.site.one_in(3);
        let request = if is_rollback {
            Request::new("POST", format!("/v1/reconcilers/{}/rollback", self.name))
                .json(json!({"digest": self.digest(version)}))
        } else {
            self.upload(version)
        };
        match self.site.send(node, &request).await {
            Ok(response) if response.is_success() => {
                versions.uploaded.push(version);
                versions.current = version;
            }
            Ok(Response { status: 429 | 503, .. }) => {}
            // The rollback of a strict table needs a confirmation if a partition is unavailable.
            Ok(response) if is_rollback && self.site.has_faults && is_inconclusive(&response) => {}
            Ok(response) if !response.is_retryable() => {
                panic!("deploying version {version} of {} failed: {response}", self.name)
            }
            _ => drop(versions.indeterminate.insert(version)),
        }
    }

    async fn dry_run(&self, node: usize) {
        let request = Request::new("POST", format!("/v1/tables/{}/dry-run", self.name))
            .body(WASM, self.binary(self.site.cluster.random(VERSIONS)));
        let Ok(response) = self.site.send(node, &request).await else { return };
        let is_same = has_no_findings(&response.json());
        assert!(response.is_retryable() || is_same, "equivalent versions differ: {response}");
    }

    /// Waits until all nodes have the same current version, and returns its digest.
    async fn wait_for_agreement(&self) -> String {
        let request = Request::get(format!("/v1/reconcilers/{}", self.name));
        eventually("nodes agree on the module's version", async || {
            let mut digests = BTreeSet::new();
            for node in self.site.nodes() {
                let response = self.site.send(node, &request).await?;
                ensure!(response.is_success(), "node {node}: {response}");
                digests.insert(response.json()["digest"].as_str().expect("a digest").to_owned());
            }
            ensure!(digests.len() == 1, "{digests:?}");
            Ok(digests.pop_first().expect("there is one digest"))
        })
        .await
    }

    fn any_item(&self) -> usize {
        self.site.cluster.random(ITEMS as u64) as usize
    }

    /// Returns the path of an item's route, with quorums at which reads see all acknowledged writes.
    fn item_path(&self, item: usize, route: &str) -> String {
        let query = if self.kind == Kind::StrictDataType { "" } else { "?quorum=strict" };
        format!("/v1/tables/{}/items/k{item}{route}{query}", self.name)
    }

    /// Writes in bursts, so that a node's threads work on one partition concurrently.
    async fn run_writers(&self) {
        while self.site.is_active() {
            let item = self.any_item();
            tokio::join!(self.add(item), self.add(item), self.add(item));
            self.site.sleep_up_to_ms(1_500).await;
        }
    }

    async fn add(&self, item: usize) {
        let additions = &self.items[item];
        let element = format!("e{}", additions.borrow().attempted.len());
        additions.borrow_mut().attempted.insert(element.clone());
        let request = match self.kind {
            Kind::MergeFunction => {
                Request::new("PUT", self.item_path(item, "")).json(json!({&element: 1}))
            }
            _ => Request::new("POST", self.item_path(item, "/operations"))
                .json(json!({"add": element})),
        };
        let Ok(response) = self.site.send(self.site.any_node(), &request).await else { return };
        assert!(response.is_success() || response.is_retryable(), "{request} failed: {response}");
        if response.is_success() {
            additions.borrow_mut().acknowledged.insert(element);
        }
    }

    async fn run_reader(&self) {
        while self.site.is_active() {
            let _unavailable = self.read(self.site.any_node(), self.any_item()).await;
            self.site.sleep_up_to_ms(500).await;
        }
    }

    /// Reads an item and checks its value. Fails if the client should retry.
    async fn read(&self, node: usize, item: usize) -> anyhow::Result<Response> {
        let acknowledged = self.items[item].borrow().acknowledged.clone();
        let request = Request::get(self.item_path(item, ""));
        let response = self.site.send(node, &request).await?;
        ensure!(!response.is_retryable(), "node {node}: {response}");
        let elements: BTreeSet<String> = match (response.status, response.json()) {
            (200, Value::Object(cart)) => cart.keys().cloned().collect(),
            (200, set) => serde_json::from_value(set).expect("a set of strings"),
            (404, _) => BTreeSet::new(),
            _ => panic!("node {node} did not merge: {request}: {response}"),
        };
        let lost = Vec::from_iter(acknowledged.difference(&elements));
        assert!(lost.is_empty(), "{request} on node {node} lacks {lost:?}: {response}");
        let is_known = elements.is_subset(&self.items[item].borrow().attempted);
        assert!(is_known, "{request} on node {node} has elements that no client added: {response}");
        Ok(response)
    }
}

/// Returns whether a dry run's report shows the same result for every item that it tested.
fn has_no_findings(report: &Value) -> bool {
    ["different", "failed", "unresolved", "unreadable"].iter().all(|count| report[count] == 0)
}

/// Returns whether a change was rejected only because some items could not be tested.
fn is_inconclusive(response: &Response) -> bool {
    let (body, status) = (response.json(), response.status);
    status == 409 && body["trials"][0]["complete"] == false && has_no_findings(&body["trials"][0])
}

mod tests {
    use kinfold_node::planted_bugs::PlantedBug as NodeBug;
    use kinfold_protocol::planted_bugs::PlantedBug;
    use kinfold_simulated_host::Seeds;

    use super::{Kind, run_with};
    use crate::cluster::simulate;
    use crate::scenario::{Activity, run_only};

    const COMMAND: &str =
        "cargo test --test node_simulation modules::tests -- --include-ignored --nocapture";

    #[test]
    #[ignore = "planted bug"]
    fn finds_unmerged_reads_on_a_ready_node() {
        const ACTIVITY: Activity = |site| Box::pin(run_with(site, Kind::MergeFunction));
        let run = |seed| simulate(seed, |cluster| run_only(cluster, ACTIVITY));
        Seeds { run, command: COMMAND }.assert_finds(
            PlantedBug::ReadyWithoutModule,
            "did not merge",
            0..40,
        );
    }

    #[test]
    #[ignore = "planted bug"]
    fn finds_effects_out_of_order() {
        const ACTIVITY: Activity = |site| Box::pin(run_with(site, Kind::StrictDataType));
        let run = |seed| simulate(seed, |cluster| run_only(cluster, ACTIVITY));
        Seeds { run, command: COMMAND }.assert_finds(
            NodeBug::EffectsOutOfOrder,
            "follows a failed write",
            0..40,
        );
    }
}
