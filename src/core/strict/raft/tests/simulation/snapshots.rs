//! Simulated snapshot transfers and replica removal.

use super::{Event, RaftSimulation};
use crate::entry::{Index, Member, Term};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::raft::tests::disk::DiskWrite;
use crate::raft::{Raft, log};

impl RaftSimulation {
    /// Installs a snapshot from node `from`, or schedules a retry if that is not possible yet.
    pub(super) fn start_snapshot(
        &mut self,
        node_index: usize,
        from: usize,
        required_entry: (Index, Term),
    ) {
        let now = self.now;
        let source = &self.nodes[from];
        let (snapshot_position, members) = (source.disk.last_applied, source.disk.members.clone());
        let is_source_usable = source.is_up
            && source.disk.has_full_state
            && from != node_index
            && snapshot_position.0 > 0;
        let knows_leader = |raft: &Raft| raft.leader().is_some();
        let is_member = self.nodes[node_index].raft.as_ref().is_some_and(knows_leader);
        let is_source_usable = is_source_usable && is_member;
        let node = &mut self.nodes[node_index];
        let Some(raft) = &mut node.raft else { return };
        let is_witness = raft.is_witness().or(node.is_witness);
        if !node.disk.has_full_state && is_witness.is_none() {
            return self.schedule(50, node_index, Event::StartSnapshot { from, required_entry });
        }
        let is_witness = is_witness == Some(true);
        if (node.disk.has_full_state || is_witness) && raft.has_entry(required_entry) {
            // Skip the snapshot, since the member has caught up. A witness (log-only voter) checks
            // again later, in case it becomes a full replica.
            if is_witness {
                self.schedule(500, node_index, Event::StartSnapshot { from, required_entry });
            }
            return;
        }
        let mut actions = Vec::new();
        let had_full_state = node.disk.has_full_state;
        if is_source_usable
            && let Some((write_id, keeps_log_tail)) =
                raft.install_snapshot(snapshot_position, &members)
        {
            raft.set_has_full_state(now, false, &mut actions);
            node.applied_index = snapshot_position.0;
            node.snapshot_index = snapshot_position.0;
            node.snapshot_count += 1;
            let snapshot_count = node.snapshot_count;
            let write = DiskWrite {
                write_id: Some(write_id),
                snapshot: Some((snapshot_position, members, keeps_log_tail)),
                has_full_state: Some(false),
                ..DiskWrite::default()
            };
            self.write(node_index, write);
            let delay_ms = self.random_below(400);
            if is_witness {
                self.schedule(500, node_index, Event::StartSnapshot { from, required_entry })
            } else {
                self.schedule(delay_ms, node_index, Event::SnapshotDone { snapshot_count })
            }
            self.execute_actions(node_index, actions);
        } else if !had_full_state {
            let from = self.random_node();
            self.schedule(100, node_index, Event::StartSnapshot { from, required_entry });
        }
    }

    pub(super) fn on_snapshot_done(&mut self, node_index: usize, snapshot_count: u64) {
        if self.nodes[node_index].snapshot_count != snapshot_count {
            return;
        }
        let write = DiskWrite { has_full_state: Some(true), ..DiskWrite::default() };
        self.write(node_index, write);
    }

    /// Deletes a removed member's state except its term and vote, unless the member has been added
    /// again.
    pub(super) fn leave(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        if let Some(raft) = node.raft.as_ref().filter(|raft| raft.is_removed()) {
            let last_committed = raft.last_known_committed();
            let forgets_commit = is_planted(PlantedBug::RemovedMemberLosesLogPosition);
            node.disk.leave_group(if forgets_commit { (0, 0) } else { last_committed });
            node.raft = None;
            node.incarnation += 1;
            node.next_tick_ms = None;
            (node.applied_index, node.snapshot_index) = (node.disk.last_applied.0, 0);
            node.snapshot_count += 1;
        }
    }

    /// Schedules a snapshot for a follower, and checks that the leader did not compact its log too
    /// early. A voter that lags by less than three log segments must not need a snapshot, unless
    /// the leader's own log starts at an installed snapshot.
    pub(super) fn on_needs_snapshot(&mut self, node_index: usize, member: Member) {
        let node = &self.nodes[node_index];
        if !node.disk.has_full_state {
            return;
        }
        let raft = node.raft.as_ref().expect("the member has just emitted an action");
        let is_compacted = node.disk.first_index > node.snapshot_index + 1;
        let is_voter = raft.members().voters.contains(&member);
        let follower_index = (member.node.0 - 1) as usize;
        let is_witness = raft.members().is_witness(member);
        if self.nodes[follower_index].me == member && self.nodes[follower_index].is_up {
            let follower_disk = &self.nodes[follower_index].disk;
            let log = follower_disk.log.iter().map(|entry| &**entry);
            let missing_bytes = self.invariants.missing_bytes(follower_disk.last_applied.0, log);
            // Skip the early-compaction check for a member that has installed a snapshot: the
            // leader may not know of that snapshot yet.
            let had_snapshot = self.nodes[follower_index].snapshot_count > 0;
            let is_small_lag = missing_bytes < 3 * log::SEGMENT_BYTES && !had_snapshot;
            let is_snapshot_allowed = !is_voter || !is_compacted || !is_small_lag;
            self.invariants.check(is_snapshot_allowed, || {
                format!(
                    "the log was compacted ahead of {member:?}, which lacks {missing_bytes} bytes"
                )
            });
            self.nodes[follower_index].is_witness = Some(is_witness);
            let delay_ms = self.random_below(100);
            let required_entry = self.nodes[node_index].disk.last_applied;
            let event = Event::StartSnapshot { from: node_index, required_entry };
            self.schedule(delay_ms, follower_index, event);
        }
    }
}
