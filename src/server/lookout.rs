//! Logs warnings about the health of this node and its peers.
//!
//! Guarantees: one node's log shows when that node was isolated, which members were unreachable,
//! whose clock was skewed, and which of its settings have no effect. Each problem is logged once
//! when it starts and once when it is resolved.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::config::Config;
use crate::node::{ClusterView, MemberView, Node};

/// Interval between health checks. A problem is only logged after two consecutive checks, so that a
/// quick restart causes no warning.
const LOOK: Duration = Duration::from_secs(5);
/// Interval at which a starting node polls for the cluster's partition and replica counts.
const SHAPE_LOOK: Duration = Duration::from_millis(500);
/// Clock skew above which a warning is logged, in microseconds. The `KinfoldClockOff` alert uses
/// the same threshold.
const MAX_CLOCK_OFF_US: i64 = 1_000_000;

/// A cluster health problem that is logged as a warning.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Trouble {
    /// This node cannot reach any other member.
    CutOff,
    /// This node cannot reach the named member.
    Silent(Arc<str>),
    /// The named member's clock is too far from the cluster median.
    Clock(Arc<str>),
}

impl Trouble {
    /// Returns the log message for when the problem is resolved.
    fn over(&self) -> String {
        match self {
            Trouble::CutOff => "this node hears other members again".to_owned(),
            Trouble::Silent(node) => format!("the member {node} is heard again, or was removed"),
            Trouble::Clock(node) => {
                format!("the clock of {node} goes with the others again, or {node} is not heard")
            }
        }
    }
}

/// Returns each live member's clock offset from the median, in microseconds. Cluster time follows
/// the median, see [`crate::protocol::expiry::ClusterClock`].
fn clocks(view: &ClusterView) -> Vec<(&MemberView, i64)> {
    let heard = view.members.iter().filter(|member| member.up);
    let heard = heard.filter_map(|member| Some((member, member.clock_offset_us?)));
    let mut clocks: Vec<(&MemberView, i64)> = heard.collect();
    clocks.sort_by_key(|(_, ahead_us)| *ahead_us);
    let middle = clocks.len().saturating_sub(1) / 2;
    let median_us = clocks.get(middle).map_or(0, |(_, ahead_us)| *ahead_us);
    for (_, ahead_us) in &mut clocks {
        *ahead_us = ahead_us.saturating_sub(median_us);
    }
    clocks
}

/// Returns the current health problems with their log messages.
fn troubles(view: &ClusterView) -> BTreeMap<Trouble, String> {
    let others = view.members.iter().filter(|member| member.node != view.node);
    let silent: Vec<&MemberView> = others.clone().filter(|member| !member.up).collect();
    let mut found = BTreeMap::new();
    if !silent.is_empty() && silent.len() == others.count() {
        let said = "this node hears no other member: it is cut off, or they are all down; what it \
                    is asked and needs them for is refused";
        found.insert(Trouble::CutOff, said.to_owned());
    } else {
        found.extend(silent.into_iter().map(|MemberView { node, address, .. }| {
            let said = format!("the member {node} at {address} is not heard from here");
            (Trouble::Silent(node.clone()), said)
        }));
    }
    for (MemberView { node, .. }, ahead_us) in clocks(view) {
        if ahead_us.saturating_abs() > MAX_CLOCK_OFF_US {
            let seconds = ahead_us as f64 / 1e6;
            let said = format!(
                "the clock of {node} is {:.1} s {} the members' median: look at its NTP",
                seconds.abs(),
                if seconds > 0.0 { "ahead of" } else { "behind" },
            );
            found.insert(Trouble::Clock(node.clone()), said);
        }
    }
    found
}

/// Debounces health warnings by tracking the problems of the previous check and those already
/// logged.
#[derive(Default)]
struct Lookout {
    seen: BTreeSet<Trouble>,
    told: BTreeSet<Trouble>,
}

impl Lookout {
    /// Runs one health check. Returns the log messages for new problems and for resolved problems.
    fn look(&mut self, view: &ClusterView) -> (Vec<String>, Vec<String>) {
        let now = troubles(view);
        let over = self.told.iter().filter(|trouble| !now.contains_key(trouble));
        let over = over.map(Trouble::over).collect();
        self.told.retain(|trouble| now.contains_key(trouble));
        let mut begun = Vec::new();
        for (trouble, said) in &now {
            if self.seen.contains(trouble) && self.told.insert(trouble.clone()) {
                begun.push(said.clone());
            }
        }
        self.seen = now.into_keys().collect();
        (begun, over)
    }
}

/// Returns a warning for each configured partition or replica count that differs from the value
/// fixed at bootstrap.
fn misshapen(config: &Config, partitions: u32, replicas: u32) -> Vec<String> {
    let shape = [
        ("cluster.partitions", config.cluster.partitions, partitions),
        ("cluster.replicas", config.cluster.replicas, replicas),
    ];
    let others = shape.into_iter().filter(|(_, wanted, has)| wanted != has);
    let said = others.filter(|(key, ..)| config.says(key));
    said.map(|(key, wanted, has)| {
        format!(
            "{key} is {wanted} in the config and counts for nothing: the cluster was born with {has}, \
             and keeps that"
        )
    })
    .collect()
}

/// Waits until the cluster's partition and replica counts are known, then logs the settings that
/// have no effect.
async fn tell_of_shape(node: &Weak<Node>, config: &Config) {
    while let Some(node) = node.upgrade() {
        if let Some((partitions, replicas)) = node.shape() {
            for said in misshapen(config, partitions, replicas) {
                tracing::warn!(file = config.file, "{said}");
            }
            return;
        }
        drop(node);
        tokio::time::sleep(SHAPE_LOOK).await;
    }
}

/// Runs periodic health checks until the node is dropped.
pub async fn watch(node: Weak<Node>, config: Config) {
    tell_of_shape(&node, &config).await;
    let mut lookout = Lookout::default();
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(node) = node.upgrade() else { return };
        let (begun, over) = lookout.look(&node.cluster_view());
        for said in begun {
            tracing::warn!(node = %config.node.name, "{said}");
        }
        for said in over {
            tracing::info!(node = %config.node.name, "{said}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::NodeSettings;

    /// Builds node `a`'s cluster view from tuples of member name, liveness and clock offset in
    /// seconds.
    fn view(members: &[(&str, bool, i64)]) -> ClusterView {
        let members = members.iter().map(|(name, up, ahead_s)| MemberView {
            node: (*name).into(),
            address: "10.0.0.9:8101".into(),
            release: "0.2",
            status: "up",
            up: *up,
            zone: "default".into(),
            weight: 1.0,
            partitions: 0,
            hints: 0,
            clock_offset_us: Some(ahead_s * 1_000_000),
            posture: Default::default(),
        });
        ClusterView {
            node: "a".into(),
            cluster: None,
            layout_version: 1,
            layout_read: 1,
            members: members.collect(),
            under_replicated: 0,
            strays: 0,
            transfers: Vec::new(),
        }
    }

    /// Returns the warnings for a persistent cluster state, and asserts that each is logged once
    /// and later resolved.
    fn told(members: &[(&str, bool, i64)]) -> Vec<String> {
        let mut lookout = Lookout::default();
        assert_eq!(lookout.look(&view(members)), Default::default(), "too early");
        let (begun, over) = lookout.look(&view(members));
        assert!(over.is_empty(), "{over:?}");
        assert_eq!(lookout.look(&view(members)), Default::default(), "twice");
        let well = view(&[("a", true, 0), ("b", true, 0), ("c", true, 0)]);
        let (none, over) = lookout.look(&well);
        assert_eq!((none.len(), over.len()), (0, begun.len()), "{over:?}");
        begun
    }

    #[test]
    fn what_is_wrong_is_told_once() {
        let well = told(&[("a", true, 0), ("b", true, 0), ("c", true, 0)]);
        assert_eq!(well, [""; 0]);
        let one = told(&[("a", true, 0), ("b", false, 0), ("c", true, 0)]);
        assert!(one.len() == 1 && one[0].contains("member b at"), "{one:?}");
        let alone = told(&[("a", true, 0), ("b", false, 0), ("c", false, 0)]);
        assert!(alone.len() == 1 && alone[0].contains("cut off"), "{alone:?}");
        assert_eq!(told(&[("a", true, 0)]), [""; 0], "a cluster of one");
    }

    #[test]
    fn one_wrong_clock_is_one_whoever_looks() {
        let theirs = told(&[("a", true, 0), ("b", true, 300), ("c", true, 0)]);
        assert_eq!(theirs.len(), 1, "{theirs:?}");
        assert!(theirs[0].contains("of b is 300.0 s ahead"), "{theirs:?}");
        let mine = told(&[("a", true, 0), ("b", true, -300), ("c", true, -300)]);
        assert_eq!(mine.len(), 1, "{mine:?}");
        assert!(mine[0].contains("of a is 300.0 s ahead"), "{mine:?}");
    }

    #[test]
    fn a_shape_that_the_cluster_does_not_have_is_told_where_somebody_wants_it() {
        let config = |cluster: &str| {
            let text = format!("[node]\nname = \"a\"\n[cluster]\n{cluster}\n");
            Config::parse(&text, "a.toml", NodeSettings::default()).expect("it fits")
        };
        assert_eq!(misshapen(&config(""), 64, 2), [""; 0]);
        assert_eq!(misshapen(&config("partitions = 64"), 64, 2), [""; 0]);
        let said = misshapen(&config("partitions = 64\nreplicas = 2"), 256, 3);
        assert_eq!(said.len(), 2, "{said:?}");
        assert!(said[0].starts_with("cluster.partitions is 64"), "{said:?}");
    }
}
