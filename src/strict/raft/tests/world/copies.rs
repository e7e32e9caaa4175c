//! Simulated snapshot transfers and replica removal.

use super::super::super::{Raft, log};
use super::super::disk::Write;
use super::{Event, World};
use crate::entry::{Index, Member, Term};
use crate::sabotage::{Variant, broken};

impl World {
    /// Installs a snapshot from node `from`, or schedules a retry if that is not possible yet.
    pub(super) fn fill(&mut self, place: usize, from: usize, unless: (Index, Term)) {
        let now = self.now;
        let source = &self.nodes[from];
        let (applied, members) = (source.disk.applied, source.disk.members.clone());
        let has_items = source.is_up && source.disk.whole && from != place && applied.0 > 0;
        let knows_leader = |raft: &Raft| raft.leader().is_some();
        let is_member = self.nodes[place].raft.as_ref().is_some_and(knows_leader);
        let has_items = has_items && is_member;
        let node = &mut self.nodes[place];
        let Some(raft) = &mut node.raft else { return };
        let keeps_log = raft.keeps_log_alone().or(node.keeps_log);
        if !node.disk.whole && keeps_log.is_none() {
            return self.plan(50, place, Event::Fill { from, unless });
        }
        let keeps_log = keeps_log == Some(true);
        if (node.disk.whole || keeps_log) && raft.has(unless) {
            // The member has caught up, but a witness may need the items later.
            if keeps_log {
                self.plan(500, place, Event::Fill { from, unless });
            }
            return;
        }
        let mut deeds = Vec::new();
        let was_whole = node.disk.whole;
        if has_items && let Some((number, keeps)) = raft.skip_to(applied, &members) {
            raft.set_whole(now, false, &mut deeds);
            node.applied = applied.0;
            node.filled_to = applied.0;
            node.copies += 1;
            let copies = node.copies;
            let write = Write {
                number: Some(number),
                copied: Some((applied, members, keeps)),
                whole: Some(false),
                ..Write::default()
            };
            self.write(place, write);
            let after = self.roll(400);
            match keeps_log {
                true => self.plan(500, place, Event::Fill { from, unless }),
                false => self.plan(after, place, Event::Filled { copies }),
            }
            self.act(place, deeds);
        } else if !was_whole {
            let from = self.pick();
            self.plan(100, place, Event::Fill { from, unless });
        }
    }

    pub(super) fn on_filled(&mut self, place: usize, copies: u64) {
        if self.nodes[place].copies != copies {
            return;
        }
        let write = Write { whole: Some(true), ..Write::default() };
        self.write(place, write);
    }

    /// Deletes a removed member's state except its hard state, unless it has been added again.
    pub(super) fn leave(&mut self, place: usize) {
        let node = &mut self.nodes[place];
        if let Some(raft) = node.raft.as_ref().filter(|raft| raft.is_dismissed()) {
            let reached = raft.reached();
            let forgets = broken(Variant::LeaverForgets);
            node.disk.leave(if forgets { (0, 0) } else { reached });
            node.raft = None;
            node.run += 1;
            node.tick_at = None;
            (node.applied, node.filled_to) = (node.disk.applied.0, 0);
            node.copies += 1;
        }
    }

    /// Schedules a snapshot for a follower, and checks that it is justified. The log must be
    /// retained for every voter that is not far behind, unless the leader itself started from a
    /// snapshot.
    pub(super) fn on_behind(&mut self, place: usize, member: Member) {
        let node = &self.nodes[place];
        if !node.disk.whole {
            return;
        }
        let raft = node.raft.as_ref().expect("it just acted");
        let is_trimmed = node.disk.first > node.filled_to + 1;
        let is_voter = raft.members().voters.contains(&member);
        let target = (member.node.0 - 1) as usize;
        let keeps_log = raft.members().keeps_log_alone(member);
        if self.nodes[target].me == member && self.nodes[target].is_up {
            let other = &self.nodes[target].disk;
            let log = other.log.iter().map(|entry| &**entry);
            let lacks = self.promises.lacking_bytes(other.applied.0, log);
            // The leader may not know yet that the member has installed a snapshot.
            let has_copied = self.nodes[target].copies > 0;
            let is_short = lacks < 3 * log::STEP_BYTES && !has_copied;
            let may_lack = !is_voter || !is_trimmed || !is_short;
            self.promises.check(may_lack, || {
                format!("the log is trimmed under {member:?}, which lacks {lacks} bytes")
            });
            self.nodes[target].keeps_log = Some(keeps_log);
            let after = self.roll(100);
            let unless = self.nodes[place].disk.applied;
            let fill = Event::Fill { from: place, unless };
            self.plan(after, target, fill);
        }
    }
}
