//! The lookout: warnings that a node logs about itself and the other members.
//!
//! Promises: the log of a single node tells when that node heard no other member any more, which
//! members it did not hear, whose clock was off, and which of its settings have no effect. Each is
//! logged once when it begins, and once when it is over.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::config::Config;
use crate::node::{ClusterView, MemberView, Node};

/// How often the lookout looks. It logs what it sees twice in a row, so that a short restart is not
/// logged.
const LOOK: Duration = Duration::from_secs(5);
/// How often a starting node is asked which shape its cluster has.
const SHAPE_LOOK: Duration = Duration::from_millis(500);
/// How far a clock may be from the others, in microseconds. The alert `KinfoldClockOff` has the
/// same limit.
const MAX_CLOCK_OFF_US: i64 = 1_000_000;

/// A trouble that the lookout logs.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Trouble {
    /// This node hears no other member.
    CutOff,
    /// This node does not hear this member.
    Silent(Arc<str>),
    /// This member's clock is off.
    Clock(Arc<str>),
}

impl Trouble {
    /// The line that says that the trouble is over.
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

/// How far each clock is ahead of the median of all, in microseconds. The cluster goes by the
/// median, see [`crate::protocol::expiry::SharedClock`].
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

/// The present troubles, each with its log line.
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

/// The troubles that were seen at the last look, and those that were logged.
#[derive(Default)]
struct Lookout {
    seen: BTreeSet<Trouble>,
    told: BTreeSet<Trouble>,
}

impl Lookout {
    /// The lines to log: first of troubles that have begun, then of those that are over.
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

/// Settings of the config that differ from the shape which the cluster was founded with.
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

/// Logs which settings have no effect, as soon as the cluster's shape is known.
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

/// Looks until the node has ended.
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

    /// Members of these names, up or not, with clocks that are so many seconds ahead of a's.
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

    /// What is logged of a state that lasts, and when it is over.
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
