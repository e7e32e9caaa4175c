//! Reads the status and the metrics of nodes, as an operator does.

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::client::{Request, eventually};
use crate::items::elements;
use crate::site::Site;

impl Site {
    /// Waits until every node is ready and its status is healthy. Passes each status of a ready node
    /// to `inspect`.
    pub async fn wait_until_healthy(&self, inspect: impl Fn(&Value)) {
        eventually("the cluster is healthy", async || self.check_status(&inspect).await).await;
    }

    /// Fails with the first reason to keep waiting that a node shows.
    async fn check_status(&self, inspect: impl Fn(&Value)) -> anyhow::Result<()> {
        let nodes = self.nodes();
        for &node in &nodes {
            let readiness = self.send(node, &Request::get("/readyz")).await?;
            ensure!(readiness.is_success(), "node {node}: {readiness}");
            let status = self.send(node, &Request::get("/v1/cluster")).await?.json();
            inspect(&status);
            ensure!(status["under_replicated"] == 0, "{status}");
            if status["strict"].is_null() {
                let tables = self.send(node, &Request::get("/v1/tables")).await?.json();
                ensure!(!tables.to_string().contains(r#""consistency":"strict""#), "{status}");
            } else {
                ensure!(status["strict"]["says"] == json!([]), "{status}");
            }
            let members = elements(&status["members"]);
            ensure!(members.len() == nodes.len(), "{status}");
            for member in members {
                ensure!(
                    member["status"] == "up" && member["up"] == true && member["hints"] == 0,
                    "{status}"
                );
            }
        }
        Ok(())
    }

    /// Waits until the status of `node` satisfies `condition`.
    pub async fn wait_for_status(
        &self,
        node: usize,
        goal: &str,
        condition: impl Fn(&Value) -> bool,
    ) {
        eventually(goal, async || {
            let status = self.send(node, &Request::get("/v1/cluster")).await?.json();
            ensure!(condition(&status), "{status}");
            Ok(())
        })
        .await;
    }

    /// Waits until `observer` reports `peer` as up or down.
    pub async fn wait_for_peer(&self, observer: usize, peer: usize, is_up: bool) {
        let is_reported =
            |member: &Value| member["node"] == format!("n{peer}") && member["up"] == is_up;
        let condition = |status: &Value| {
            status["members"].as_array().is_some_and(|all| all.iter().any(is_reported))
        };
        self.wait_for_status(observer, "the peer's liveness is known", condition).await;
    }

    /// Waits until the values of a metric on `nodes` add up to at least `min`.
    pub async fn wait_for_metric(&self, nodes: &[usize], name: &str, min: u64) {
        eventually(name, async || {
            let mut sum = 0;
            for &node in nodes {
                let response = self.send(node, &Request::get("/metrics")).await?;
                let mut lines = str::from_utf8(&response.body)?.lines();
                let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
                sum += value.context("the node lacks the metric")?.parse::<u64>()?;
            }
            ensure!(sum >= min, "it is {sum}");
            Ok(())
        })
        .await;
    }
}
