//! Checks and extends a standby's [`Anchor`]s at the source.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::Partition;
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_node::strict_client::table_request;
use kinfold_protocol::message::Rejection;
use kinfold_strict::derived::KeyPrefix;
use kinfold_strict::derived::history::row_version;
use kinfold_strict::request::{RangeScan, RequestKind, Response, ScanProjection, Version};
use kinfold_strict::standby::messages::PullResponse;
use kinfold_strict::standby::timeline::{Anchor, SourceTimeline, TimelineCheck};

use super::export::{MAX_CONCURRENT_READS, group_versions};
use crate::Error;
use crate::description::{OTHER_TIMELINE, mismatch};

/// One table's history at the source.
pub struct History<'a> {
    pub node: &'a Node,
    pub table: &'a Table,
    pub prefix: KeyPrefix,
    /// The end of each Raft group's history before the response was read.
    pub ends: &'a [Version],
}

/// Returns the error for a standby that has seen changes which the source no longer has.
pub fn rolled_back() -> Error {
    mismatch(OTHER_TIMELINE, "the source was rolled back, for example to a disk snapshot")
}

impl History<'_> {
    /// Fails if the standby is on another timeline. Otherwise, returns the anchors that cover
    /// `response`. It must have been read before, so that the check includes a concurrent recovery.
    pub async fn check_timeline(
        &self,
        check: TimelineCheck,
        response: &PullResponse,
    ) -> Result<SourceTimeline, Error> {
        let History { node, table, .. } = *self;
        let id = node.cluster.timeline().id;
        let known = check.known.unwrap_or(SourceTimeline { id, anchors: BTreeMap::new() });
        if known.id != id {
            return Err(mismatch(OTHER_TIMELINE, "the source has run `cluster recover`"));
        }
        if known.anchors.iter().any(|(group, anchor)| anchor.until > self.ends[group.0 as usize]) {
            return Err(rolled_back());
        }

        // A scan can be ahead of the history that the standby has read.
        let scanned = response
            .items
            .iter()
            .map(|item| node.cluster.partition(&table.name, &item.key.parts().1));
        let unknown =
            node.strict().groups().into_iter().filter(|group| !known.anchors.contains_key(group));
        let renewed: BTreeSet<Partition> = scanned.chain(unknown).collect();
        let read: BTreeMap<Partition, Version> = response.positions.iter().copied().collect();
        let mut anchors = known.anchors;
        anchors.retain(|group, _| {
            check.includes_idle_groups || read.contains_key(group) || renewed.contains(group)
        });
        let positions = anchors.iter().map(|(group, anchor)| (*group, anchor.until));
        for (group, current, is_trimmed) in self.anchors_at(positions.collect()).await? {
            if !anchors[&group].matches(current, is_trimmed) {
                return Err(rolled_back());
            }
        }

        anchors.retain(|group, _| read.contains_key(group));
        for record in &response.records {
            anchors
                .entry(record.group)
                .and_modify(|anchor| anchor.add_record(record.position, record.changed_at_us));
        }
        anchors.iter_mut().for_each(|(group, anchor)| anchor.advance(read[group]));
        let renewed = Vec::from_iter(renewed);
        let ends = group_versions(node, table.id, &renewed).await?;
        for (group, anchor, _) in self.anchors_at(renewed.into_iter().zip(ends).collect()).await? {
            anchors.insert(group, anchor);
        }
        Ok(SourceTimeline { id, anchors })
    }

    /// Returns each group's anchor at a position, and whether its record is trimmed.
    async fn anchors_at(
        &self,
        positions: Vec<(Partition, Version)>,
    ) -> Result<Vec<(Partition, Anchor, bool)>, Rejection> {
        let (strict, table, mut anchors) = (self.node.strict(), self.table.id, Vec::new());
        for positions in positions.chunks(MAX_CONCURRENT_READS) {
            let requests = positions.iter().map(|(group, until)| {
                let end = self.prefix.history_key(table, Version(until.0 + 1));
                let scan = RangeScan {
                    range: self.prefix.range(table).advance_past(&end, true),
                    reverse: true,
                    limit: 1,
                    // A page includes its first row, however large.
                    max_bytes: 1,
                    projection: ScanProjection::Metadata,
                    background: false,
                };
                table_request(table, *group, RequestKind::Scan(scan))
            });
            // Records are trimmed in order, so an empty page means that none is left.
            let last_record = |response| match response {
                Response::ScanPage(mut page) => Some(page.items.pop()),
                _ => None,
            };
            let records = strict.request_all(requests.collect(), last_record).await?;
            let (mut empty_groups, mut empty_until) = (Vec::new(), Vec::new());
            for (&(group, until), record) in positions.iter().zip(records) {
                if let Some((key, row)) = record {
                    anchors.push((
                        group,
                        Anchor::new(until, row_version(&key), row.written_us),
                        false,
                    ));
                } else {
                    empty_groups.push(group);
                    empty_until.push(until);
                }
            }
            let states = strict.history_trim_states(self.table, &empty_groups).await?;
            for ((group, until), state) in empty_groups.into_iter().zip(empty_until).zip(states) {
                if state.last_trimmed > until {
                    return Err(Rejection::CursorExpired);
                }
                anchors.push((
                    group,
                    Anchor::new(until, state.last_trimmed, state.trimmed_until_us),
                    true,
                ));
            }
        }
        Ok(anchors)
    }
}
