//! Replication between clusters of real processes, over links that tests can cut.

mod active;
mod active_recovery;
mod backups;
mod link;
mod remedies;
mod resource;
mod security;
mod standby;

use hyper::Method;
use serde_json::{Value, json};

pub use self::link::Link;
use crate::common::{Cluster, ClusterConfig, HttpClient, Reply, Request, ResponseExt, eventually};

/// Writes the config files of a cluster with few partitions, which starts quickly.
pub fn prepare_site(nodes: usize, partitions: u32, toml: &str) -> Cluster {
    Cluster::prepare(nodes, ClusterConfig::from_toml(toml).with_partitions(partitions))
}

/// Starts a cluster with few partitions.
pub fn start_site(nodes: usize, partitions: u32, toml: &str) -> Cluster {
    Cluster::start(nodes, ClusterConfig::from_toml(toml).with_partitions(partitions))
}

/// Sends a request with a JSON body.
pub fn send_json(http: &HttpClient, method: Method, path: &str, body: &Value) -> Reply {
    let request = Request::new(method, path).body(body.to_string());
    http.send(request.content_type("application/json").expect("a header"))
}

/// Adds a replication of `tables` through `link`, retrying while the cluster is unavailable.
#[track_caller]
pub fn add(destination: &HttpClient, name: &str, link: &Link, tables: &[&str]) -> Reply {
    let body = json!({"from": link.urls(), "tables": tables});
    eventually("the cluster handles the replication", || {
        let reply = send_json(destination, Method::PUT, &format!("/v1/replications/{name}"), &body);
        if reply.status == 503 { Err(reply.problem().detail) } else { Ok(reply) }
    })
}

/// Waits until a replication's status satisfies `condition`, and returns the status.
#[track_caller]
pub fn wait_for_status(http: &HttpClient, name: &str, condition: impl Fn(&Value) -> bool) -> Value {
    eventually("the replication has the expected status", || {
        let reply = http.get(&format!("/v1/replications/{name}"));
        let status = reply.json_body();
        if reply.status == 200 && condition(&status) { Ok(status) } else { Err(status.to_string()) }
    })
}

/// Waits until the destination has applied every write that the source acknowledged before the call.
#[track_caller]
pub fn wait_caught_up(http: &HttpClient, name: &str) -> Value {
    let stopwatch = kinfold_base::clock::Stopwatch::start();
    eventually("the replication catches up", || {
        let elapsed_ms = stopwatch.elapsed_ms();
        let status = wait_for_status(http, name, |status| status["state"] == "following");
        if status["lag_ms"].as_u64() < Some(elapsed_ms) {
            Ok(status)
        } else {
            Err(status.to_string())
        }
    })
}
