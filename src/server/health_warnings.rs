//! Logs warnings about the health of this node and its peers.
//!
//! Guarantees: one node's log shows when that node was isolated, which members were unreachable,
//! whose clock was skewed, and which of its settings have no effect. Each problem is logged once
//! when it starts and once when it is resolved.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kinfold_node::{ClusterView, MemberView, Node};

use crate::config::Config;

/// Interval between health checks. A problem is only logged after two consecutive checks, so that a
/// quick restart causes no warning.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which a starting node polls for the cluster's partition and replica counts.
const LAYOUT_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Clock skew above which a warning is logged, in microseconds. The `KinfoldClockOff` alert uses
/// the same threshold.
const MAX_CLOCK_SKEW_US: i64 = 1_000_000;

/// A cluster health problem that is logged as a warning.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum HealthProblem {
    /// This node cannot reach any other member.
    Isolated,
    /// This node cannot reach the named member.
    MemberUnreachable(Arc<str>),
    /// The named member's clock is too far from the cluster median.
    ClockSkew(Arc<str>),
}

impl HealthProblem {
    /// Returns the log message for when the problem is resolved.
    fn resolved_message(&self) -> String {
        match self {
            HealthProblem::Isolated => "this node can reach other members again".to_owned(),
            HealthProblem::MemberUnreachable(node) => {
                format!("the member {node} is reachable again, or was removed")
            }
            HealthProblem::ClockSkew(node) => {
                format!("the clock of {node} is back in sync, or {node} is unreachable")
            }
        }
    }
}

/// Returns each live member's clock offset from the median, in microseconds. Cluster time follows
/// the median, see [`kinfold_causality::cluster_clock::ClusterClock`].
fn clock_offsets(view: &ClusterView) -> Vec<(&MemberView, i64)> {
    let reachable_members = view.members.iter().filter(|member| member.is_up);
    let reachable_members =
        reachable_members.filter_map(|member| Some((member, member.clock_offset_us?)));
    let mut clock_offsets: Vec<(&MemberView, i64)> = reachable_members.collect();
    clock_offsets.sort_by_key(|(_, offset_us)| *offset_us);
    let median_index = clock_offsets.len().saturating_sub(1) / 2;
    let median_us = clock_offsets.get(median_index).map_or(0, |(_, offset_us)| *offset_us);
    for (_, offset_us) in &mut clock_offsets {
        *offset_us = offset_us.saturating_sub(median_us);
    }
    clock_offsets
}

/// Returns the current health problems with their log messages.
fn current_problems(view: &ClusterView) -> BTreeMap<HealthProblem, String> {
    let other_members = view.members.iter().filter(|member| member.node != view.node);
    let unreachable_members: Vec<&MemberView> =
        other_members.clone().filter(|member| !member.is_up).collect();
    let mut problems = BTreeMap::new();
    if !unreachable_members.is_empty() && unreachable_members.len() == other_members.count() {
        let message = "no other member is reachable: this node is cut off, or they are all down; requests that need them are rejected";
        problems.insert(HealthProblem::Isolated, message.to_owned());
    } else {
        problems.extend(unreachable_members.into_iter().map(
            |MemberView { node, address, .. }| {
                let message =
                    format!("the member {node} at {address} is unreachable from this node");
                (HealthProblem::MemberUnreachable(node.clone()), message)
            },
        ));
    }
    for (MemberView { node, .. }, clock_offset_us) in clock_offsets(view) {
        if clock_offset_us.saturating_abs() > MAX_CLOCK_SKEW_US {
            let offset_seconds = clock_offset_us as f64 / 1e6;
            let message = format!(
                "the clock of {node} is {:.1} s {} the members' median: check its NTP setup",
                offset_seconds.abs(),
                if offset_seconds > 0.0 { "ahead of" } else { "behind" },
            );
            problems.insert(HealthProblem::ClockSkew(node.clone()), message);
        }
    }
    problems
}

/// Debounces health warnings by tracking the problems of the previous check and those already
/// logged.
#[derive(Default)]
struct HealthMonitor {
    previous_problems: BTreeSet<HealthProblem>,
    logged_problems: BTreeSet<HealthProblem>,
}

impl HealthMonitor {
    /// Runs one health check. Returns the log messages for new problems and for resolved problems.
    fn check(&mut self, view: &ClusterView) -> (Vec<String>, Vec<String>) {
        let active_problems = current_problems(view);
        let resolved_messages =
            self.logged_problems.iter().filter(|problem| !active_problems.contains_key(problem));
        let resolved_messages = resolved_messages.map(HealthProblem::resolved_message).collect();
        self.logged_problems.retain(|problem| active_problems.contains_key(problem));
        let mut new_warnings = Vec::new();
        for (problem, message) in &active_problems {
            if self.previous_problems.contains(problem)
                && self.logged_problems.insert(problem.clone())
            {
                new_warnings.push(message.clone());
            }
        }
        self.previous_problems = active_problems.into_keys().collect();
        (new_warnings, resolved_messages)
    }
}

/// Returns a warning for each configured partition or replica count that differs from the value
/// fixed at bootstrap.
fn ignored_setting_warnings(config: &Config, partitions: u32, replicas: u32) -> Vec<String> {
    let settings = [
        ("cluster.partitions", config.cluster.partitions, partitions),
        ("cluster.replicas", config.cluster.replicas, replicas),
    ];
    let mismatched_settings = settings
        .into_iter()
        .filter(|(_, configured_value, actual_value)| configured_value != actual_value);
    let explicit_mismatches = mismatched_settings.filter(|(key, ..)| config.is_set(key));
    explicit_mismatches.map(|(key, configured_value, actual_value)| {
        format!(
            "{key} is {configured_value} in the config but has no effect: the cluster was bootstrapped with {actual_value}, which cannot change"
        )
    })
    .collect()
}

/// Waits until the cluster's partition and replica counts are known, then logs the settings that
/// have no effect.
async fn warn_about_ignored_settings(node: &Weak<Node>, config: &Config) {
    while let Some(node) = node.upgrade() {
        if let Some((partitions, replicas)) = node.cluster.partition_and_replica_counts() {
            for message in ignored_setting_warnings(config, partitions, replicas) {
                tracing::warn!(file = config.file, "{message}");
            }
            return;
        }
        drop(node);
        tokio::time::sleep(LAYOUT_POLL_INTERVAL).await;
    }
}

/// Runs periodic health checks until the node is dropped.
pub async fn monitor_health(node: Weak<Node>, config: Config) {
    warn_about_ignored_settings(&node, &config).await;
    let mut monitor = HealthMonitor::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        let (new_warnings, resolved_messages) = monitor.check(&node.cluster.view());
        for message in new_warnings {
            tracing::warn!(node = %config.node.name, "{message}");
        }
        for message in resolved_messages {
            tracing::info!(node = %config.node.name, "{message}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::NodeSettings;

    /// Builds node `a`'s cluster view from tuples of member name, liveness and clock offset in
    /// seconds.
    fn cluster_view(members: &[(&str, bool, i64)]) -> ClusterView {
        let members = members.iter().map(|(name, is_up, clock_offset_s)| MemberView {
            node: (*name).into(),
            address: "10.0.0.9:8101".into(),
            release: "0.2",
            status: "up",
            is_up: *is_up,
            zone: "default".into(),
            weight: 1.0,
            partition_count: 0,
            hint_count: 0,
            clock_offset_us: Some(clock_offset_s * 1_000_000),
            security_status: Default::default(),
            disk: Default::default(),
        });
        ClusterView {
            node: "a".into(),
            cluster: None,
            layout_version: 1,
            read_layout_version: 1,
            members: members.collect(),
            under_replicated_partitions: 0,
            misplaced_items: 0,
            transfers: Vec::new(),
        }
    }

    /// Runs repeated health checks on an unchanging `members` list and returns the warnings.
    /// Asserts that each warning is logged once and later resolved.
    fn logged_warnings(members: &[(&str, bool, i64)]) -> Vec<String> {
        let mut monitor = HealthMonitor::default();
        assert_eq!(monitor.check(&cluster_view(members)), Default::default(), "too early");
        let (new_warnings, resolved_messages) = monitor.check(&cluster_view(members));
        assert!(resolved_messages.is_empty(), "{resolved_messages:?}");
        assert_eq!(monitor.check(&cluster_view(members)), Default::default(), "twice");
        let healthy_view = cluster_view(&[("a", true, 0), ("b", true, 0), ("c", true, 0)]);
        let (repeated_warnings, resolved_messages) = monitor.check(&healthy_view);
        assert_eq!(
            (repeated_warnings.len(), resolved_messages.len()),
            (0, new_warnings.len()),
            "{resolved_messages:?}"
        );
        new_warnings
    }

    #[test]
    fn each_problem_is_logged_once() {
        let healthy_warnings = logged_warnings(&[("a", true, 0), ("b", true, 0), ("c", true, 0)]);
        assert_eq!(healthy_warnings, [""; 0]);
        let one_down_warnings = logged_warnings(&[("a", true, 0), ("b", false, 0), ("c", true, 0)]);
        assert!(
            one_down_warnings.len() == 1 && one_down_warnings[0].contains("member b at"),
            "{one_down_warnings:?}"
        );
        let isolated_warnings =
            logged_warnings(&[("a", true, 0), ("b", false, 0), ("c", false, 0)]);
        assert!(
            isolated_warnings.len() == 1 && isolated_warnings[0].contains("cut off"),
            "{isolated_warnings:?}"
        );
        assert_eq!(logged_warnings(&[("a", true, 0)]), [""; 0], "a cluster of one");
    }

    #[test]
    fn clock_skew_is_attributed_to_the_outlier() {
        let peer_skew_warnings =
            logged_warnings(&[("a", true, 0), ("b", true, 300), ("c", true, 0)]);
        assert_eq!(peer_skew_warnings.len(), 1, "{peer_skew_warnings:?}");
        assert!(peer_skew_warnings[0].contains("of b is 300.0 s ahead"), "{peer_skew_warnings:?}");
        let own_skew_warnings =
            logged_warnings(&[("a", true, 0), ("b", true, -300), ("c", true, -300)]);
        assert_eq!(own_skew_warnings.len(), 1, "{own_skew_warnings:?}");
        assert!(own_skew_warnings[0].contains("of a is 300.0 s ahead"), "{own_skew_warnings:?}");
    }

    #[test]
    fn only_explicit_mismatched_bootstrap_settings_warn() {
        let config = |cluster: &str| {
            let text = format!("[node]\nname = \"a\"\n[cluster]\n{cluster}\n");
            Config::parse(&text, "a.toml", NodeSettings::default()).expect("a valid config")
        };
        assert_eq!(ignored_setting_warnings(&config(""), 64, 2), [""; 0]);
        assert_eq!(ignored_setting_warnings(&config("partitions = 64"), 64, 2), [""; 0]);
        let warnings = ignored_setting_warnings(&config("partitions = 64\nreplicas = 2"), 256, 3);
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(warnings[0].starts_with("cluster.partitions is 64"), "{warnings:?}");
    }
}
