//! The copies that every node keeps of all nodes' loss reports.
//!
//! While a node knows of an unacknowledged report, it regularly compares report versions with its
//! peers. Any node can acknowledge any report, by replacing it with an empty one.
//!
//! Guarantees: a report outlives the disk of the node that made it. An acknowledgement clears only
//! the revision that it has seen.

use std::collections::BTreeMap;

use kinfold_causality::id::NodeId;
use serde::{Deserialize, Serialize};

use super::{DataLoss, MAX_LISTED_ITEMS};

/// Maximum number of reports. Past it, the oldest are dropped, acknowledged ones first.
const MAX_REPORTS: usize = 256;

/// Identifies what a node has lost between two acknowledgements, on one disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ReportId {
    /// When the first loss was found, in microseconds since the Unix epoch.
    pub since_us: u64,
    /// The node that found it.
    pub node: NodeId,
}

/// Orders the states of a report: by revision, and then an acknowledged one last.
pub type ReportVersion = (u64, bool);

/// One state of a report.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LossReport {
    /// Rises whenever the node finds a further loss.
    pub revision: u64,
    /// Empty once the revision is acknowledged.
    pub loss: DataLoss,
}

impl LossReport {
    fn version(&self) -> ReportVersion {
        (self.revision, self.loss.is_empty())
    }
}

/// A message about loss reports.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LossMessage {
    /// The sender's versions. The receiver sends each report that it has a newer state of.
    Versions { versions: BTreeMap<ReportId, ReportVersion>, is_reply: bool },
    /// A state that the receiver lacks.
    Report(ReportId, Box<LossReport>),
}

impl LossMessage {
    /// Returns whether the message is within the bounds that every node keeps.
    pub(crate) fn is_well_formed(&self) -> bool {
        match self {
            LossMessage::Versions { versions, .. } => versions.len() <= MAX_REPORTS,
            LossMessage::Report(_, report) => report.loss.items.len() <= MAX_LISTED_ITEMS,
        }
    }
}

/// The reports that a node knows of.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SharedReports {
    /// The report to which this node adds its losses, until that is acknowledged.
    own: Option<ReportId>,
    reports: BTreeMap<ReportId, LossReport>,
}

impl SharedReports {
    /// Returns the unacknowledged losses, with the nodes that found them.
    pub fn losses(&self) -> impl Iterator<Item = (NodeId, &DataLoss)> {
        let losses = self.reports.iter().map(|(id, report)| (id.node, &report.loss));
        losses.filter(|(_, loss)| !loss.is_empty())
    }

    /// Makes this node's report equal to `loss`, unless that is empty. Returns whether it changed.
    pub fn set_own(&mut self, node: NodeId, now_us: u64, loss: &DataLoss) -> bool {
        let current = self.own.and_then(|id| self.reports.get(&id));
        if loss.is_empty() || current.is_some_and(|report| report.loss == *loss) {
            return false;
        }
        // The time keeps a revision from being reused after a crash.
        let revision = now_us.max(current.map_or(0, |report| report.revision + 1));
        let id = *self.own.get_or_insert(ReportId { since_us: now_us, node });
        self.merge(id, LossReport { revision, loss: loss.clone() })
    }

    /// Returns true, once, if this node's report was acknowledged.
    pub fn take_own_acknowledgement(&mut self) -> bool {
        let is_acknowledged = |id: &ReportId| self.reports.get(id).is_some_and(|it| it.version().1);
        self.own.take_if(|id| is_acknowledged(id)).is_some()
    }

    /// Acknowledges every report. Returns whether any was unacknowledged.
    pub fn acknowledge(&mut self) -> bool {
        let had_losses = self.losses().next().is_some();
        self.own = None;
        self.reports.values_mut().for_each(|report| report.loss = DataLoss::default());
        had_losses
    }

    /// Keeps the newer state of a report. Returns whether that is the given one.
    pub fn merge(&mut self, id: ReportId, report: LossReport) -> bool {
        if self.reports.get(&id).is_some_and(|known| known.version() >= report.version()) {
            return false;
        }
        self.reports.insert(id, report);
        if self.reports.len() > MAX_REPORTS {
            let oldest = self.reports.iter().min_by_key(|(_, report)| !report.loss.is_empty());
            let oldest = *oldest.expect("there are reports").0;
            self.reports.remove(&oldest);
            return oldest != id;
        }
        true
    }

    /// Returns the message that starts a comparison, or continues one.
    pub fn versions(&self, is_reply: bool) -> LossMessage {
        let versions = self.reports.iter().map(|(id, report)| (*id, report.version()));
        LossMessage::Versions { versions: versions.collect(), is_reply }
    }

    /// Returns the answers to a peer's versions.
    pub fn compare(
        &self,
        versions: &BTreeMap<ReportId, ReportVersion>,
        is_reply: bool,
    ) -> Vec<LossMessage> {
        let newer = self.reports.iter().filter(|(id, it)| versions.get(id) < Some(&it.version()));
        let reports = newer.map(|(id, report)| LossMessage::Report(*id, Box::new(report.clone())));
        let is_behind = versions
            .iter()
            .any(|(id, version)| self.reports.get(id).map(LossReport::version) < Some(*version));
        reports.chain((is_behind && !is_reply).then(|| self.versions(true))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loss(item_count: u64) -> DataLoss {
        DataLoss { item_count, ..DataLoss::default() }
    }

    /// Delivers a message, and then its answers in turn.
    fn deliver(message: LossMessage, receiver: &mut SharedReports, sender: &mut SharedReports) {
        match message {
            LossMessage::Report(id, report) => drop(receiver.merge(id, *report)),
            LossMessage::Versions { versions, is_reply } => {
                for answer in receiver.compare(&versions, is_reply) {
                    deliver(answer, sender, receiver);
                }
            }
        }
    }

    fn counts(reports: &SharedReports) -> Vec<u64> {
        reports.losses().map(|(_, loss)| loss.item_count).collect()
    }

    #[test]
    fn new_disk_gets_the_report_back_and_keeps_its_own() {
        let [mut old_disk, mut new_disk, mut peer] =
            std::array::from_fn(|_| SharedReports::default());
        old_disk.set_own(NodeId(1), 10, &loss(1));
        deliver(old_disk.versions(false), &mut peer, &mut old_disk);
        new_disk.set_own(NodeId(1), 20, &loss(2));
        deliver(peer.versions(false), &mut new_disk, &mut peer);
        assert_eq!([counts(&new_disk), counts(&peer)], [[1, 2], [1, 2]]);
    }

    #[test]
    fn acknowledgement_clears_only_the_revision_that_it_has_seen() {
        for has_later_loss in [false, true] {
            let (mut node, mut peer) = (SharedReports::default(), SharedReports::default());
            node.set_own(NodeId(1), 10, &loss(1));
            deliver(node.versions(false), &mut peer, &mut node);
            assert!(peer.acknowledge());
            node.set_own(NodeId(1), 5, &loss(1 + u64::from(has_later_loss)));
            deliver(node.versions(false), &mut peer, &mut node);
            assert_eq!(node.take_own_acknowledgement(), !has_later_loss);
            assert_eq!(counts(&peer), Vec::from_iter(has_later_loss.then_some(2)));
        }
    }
}
