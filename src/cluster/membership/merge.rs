//! Merges gossiped state into the local membership state.
//!
//! Guarantees: the entry with higher precedence wins regardless of arrival order, and an entry
//! never changes its name. This node never adopts a gossiped entry about itself, except for its
//! removal by an operator; it refutes newer entries by raising its incarnation.

use super::{Address, Fault, Gossip, MAX_MEMBERS, Member, Membership, News, Pulse, Status};
use crate::id::{ClusterId, NodeId};
use crate::layout::Layout;

/// Number of conflicting entries from another address that are tolerated before a duplicate name is
/// reported. A restored or moved node sees its own old entry once or twice.
const IMPOSTURES_FORGIVEN: u32 = 2;
impl Membership {
    /// Joins the cluster of a peer that responded to this node's poll. Returns false if a fault
    /// prevents it.
    pub(super) fn adopt(&mut self, cluster: ClusterId, news: &News) -> bool {
        let past = news.members.iter().find(|member| member.node == self.identity.node);
        if let Some(past) = past {
            if past.name != self.identity.name {
                self.become_unfit(Fault::NameTaken {
                    known: past.name.clone(),
                    refused: self.identity.name.clone(),
                });
                return false;
            }
            // The cluster has an entry for this node, but the node has no state, so it was wiped.
            let Some(incarnation) = past.incarnation.max(self.me().incarnation).checked_add(1)
            else {
                self.fault(Fault::Exhausted { address: news.address.clone() });
                return false;
            };
            self.be_born(incarnation);
        }
        self.cluster = Some(cluster);
        self.gossip.greet_seeds();
        self.members_changed();
        if let Some(layout) = news.layouts.last() {
            let (partitions, replicas) = (layout.partitions(), layout.replicas());
            if (partitions, replicas) != (self.identity.partitions, self.identity.replicas) {
                self.fault(Fault::RingDiffers { partitions, replicas });
            }
        }
        true
    }

    /// Rejoins as a node with an empty data directory, superseding all earlier entries for its
    /// name.
    fn be_born(&mut self, incarnation: u64) {
        let me = self.me_mut();
        me.incarnation = incarnation;
        me.born = incarnation;
        self.out.push(Gossip::RenewIncarnation);
    }

    pub(super) fn merge_layout(&mut self, layout: Layout, from: &Address) {
        let ring = |layout: &Layout| (layout.partitions(), layout.replicas());
        if self.layout().is_some_and(|known| ring(known) != ring(&layout)) {
            self.fault(Fault::ForeignLayout { address: from.clone() });
        } else {
            self.take_layout(layout);
        }
    }

    pub(super) fn merge_member(&mut self, theirs: Member, now_ms: u64) {
        if theirs.node == self.identity.node {
            self.face_past(&theirs);
            return;
        }
        let (matters, clash) = match self.members.get(&theirs.node) {
            None if self.members.len() >= MAX_MEMBERS => {
                self.fault(Fault::TooManyMembers { name: theirs.name });
                return;
            }
            None => (true, None),
            Some(mine) if mine.name != theirs.name => (false, Some(mine.name.clone())),
            Some(mine) if mine.rank() >= theirs.rank() => return,
            Some(mine) => {
                if mine.standing() != theirs.standing() {
                    // A layout change waits for every member's progress, so forward the update
                    // immediately.
                    self.history.unsettle();
                    self.gossip.hurry();
                }
                let life = mine.pulse().life() == theirs.pulse().life();
                (!life || mine.status != theirs.status, None)
            }
        };
        if let Some(known) = clash {
            self.fault(Fault::NameTaken { known, refused: theirs.name });
            return;
        }
        let (node, status) = (theirs.node, theirs.status);
        self.note_last_life(node, theirs.incarnation);
        self.members.insert(node, theirs);
        self.note_life(node, status, now_ms);
        if matters {
            self.members_changed();
        }
    }

    /// Applies newer heartbeat states to known members. Returns the nodes whose full entries must
    /// be requested.
    pub(super) fn merge_pulses(&mut self, pulses: &[Pulse], now_ms: u64) -> Vec<NodeId> {
        let mut wanted = Vec::new();
        for pulse in pulses.iter().take(MAX_MEMBERS) {
            match self.members.get_mut(&pulse.node) {
                None => wanted.push(pulse.node),
                Some(mine) if mine.rank() >= pulse.rank() => {}
                // A new incarnation requires the full entry, which also reveals any process that
                // claims this node's identity.
                Some(mine) if mine.pulse().life() != pulse.life() => wanted.push(pulse.node),
                Some(mine) => {
                    let mut theirs = mine.clone();
                    theirs.follow(pulse);
                    self.merge_member(theirs, now_ms);
                }
            }
        }
        wanted
    }

    fn note_life(&mut self, node: NodeId, status: Status, now_ms: u64) {
        if status == Status::Removed {
            self.detector.forget(node);
            self.clocks.remove(&node);
        } else {
            self.detector.on_heartbeat(node, now_ms);
        }
    }

    /// Handles a gossiped entry about this node. A newer one means that an operator removed the
    /// node, or that its disk was wiped or restored. In the second case the node takes a higher
    /// incarnation, like a suspected member in SWIM (Das, Gupta, Motivala, DSN 2002).
    fn face_past(&mut self, theirs: &Member) {
        let me = self.me();
        if theirs.name != me.name {
            self.fault(Fault::NameTaken {
                known: self.identity.name.clone(),
                refused: theirs.name.clone(),
            });
            return;
        }
        // Ignore stale entries. A removed node also no longer defends its name.
        if theirs.rank() <= me.rank() || me.status == Status::Removed {
            return;
        }
        if theirs.status == Status::Removed {
            self.face_removal(theirs);
            return;
        }
        let address = theirs.address.clone();
        let Some(incarnation) = theirs.incarnation.checked_add(1) else {
            self.fault(Fault::Exhausted { address });
            return;
        };
        if address != self.identity.address {
            self.impostures += 1;
            if self.impostures > IMPOSTURES_FORGIVEN {
                self.fault(Fault::SameName { address });
            }
        }
        let me = self.me_mut();
        me.incarnation = incarnation;
        // The entry may come from a newer data directory, so adopt its join incarnation.
        me.born = me.born.max(theirs.born);
        // The local data is older than that entry, so the node must be rebuilt.
        me.layout_synced = 0;
        me.synced_tag = 0;
        self.out.push(Gossip::RenewIncarnation);
        self.members_changed();
    }

    /// Handles gossip that this node was removed. The node stops serving, because its rows could
    /// resurrect items whose tombstones were purged since. A node that started empty has no such
    /// rows, and rejoins as new.
    fn face_removal(&mut self, theirs: &Member) {
        let me = self.me();
        let is_of_this_life = theirs.pulse().life() == me.pulse().life();
        if self.came_empty && me.status == Status::Joining && !is_of_this_life {
            let greatest = theirs.incarnation.max(me.incarnation);
            if let Some(incarnation) = greatest.checked_add(1) {
                self.be_born(incarnation);
                self.members_changed();
                return;
            }
        }
        let me = self.me_mut();
        me.born = theirs.born;
        me.incarnation = me.incarnation.max(theirs.incarnation);
        me.status = Status::Removed;
        self.members_changed();
        self.become_unfit(Fault::Removed);
    }
}
