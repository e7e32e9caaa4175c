//! Merging: how messages of other members change what this node knows.
//!
//! Promises: the greater of two entries wins, in whatever order they come; an entry never changes
//! its name; this node believes nothing that others say about it, except an operator's decision to
//! remove it, but it reacts to all of it.

use super::{Address, Fault, Gossip, MAX_MEMBERS, Member, Membership, News, Pulse, Status};
use crate::id::{ClusterId, NodeId};
use crate::layout::Layout;

/// How often another node may claim to be this one before the claims count as those of a second
/// node. A restored or moved node meets its own past once or twice.
const IMPOSTURES_FORGIVEN: u32 = 2;
impl Membership {
    /// Joins the cluster of a node that this one asked. Returns false if it cannot.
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
            // The members know this node, but it knows nothing: it was wiped.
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

    /// Joins with an empty disk, whatever others remember of an earlier one.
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
                    // A change of layout waits for what all members say about it, so this node
                    // passes that on at once, like the change itself.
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

    /// Takes over what is later in entries that this node has. Returns the nodes whose whole
    /// entries this node must ask for.
    pub(super) fn merge_pulses(&mut self, pulses: &[Pulse], now_ms: u64) -> Vec<NodeId> {
        let mut wanted = Vec::new();
        for pulse in pulses.iter().take(MAX_MEMBERS) {
            match self.members.get_mut(&pulse.node) {
                None => wanted.push(pulse.node),
                Some(mine) if mine.rank() >= pulse.rank() => {}
                // The whole entry shows which node claims to be this one.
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

    /// An entry about this node: either an operator removed it, or it forgot deeds of its own
    /// (because its disk was wiped or restored). In the latter case it takes a higher incarnation
    /// than the entry, as a suspected member does in SWIM (Das, Gupta, Motivala, DSN 2002).
    fn face_past(&mut self, theirs: &Member) {
        let me = self.me();
        if theirs.name != me.name {
            self.fault(Fault::NameTaken {
                known: self.identity.name.clone(),
                refused: theirs.name.clone(),
            });
            return;
        }
        // A removed node has no claims any more, whichever node has its name.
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
        // The deeds are those of a later disk than this one, so the birth of that disk counts.
        me.born = me.born.max(theirs.born);
        // What this disk holds is older than those deeds, so the node is filled again.
        me.layout_synced = 0;
        me.synced_tag = 0;
        self.out.push(Gossip::RenewIncarnation);
        self.members_changed();
    }

    /// Other members say that this node was removed. Its rows must not come back: they may be older
    /// than deletions that all other members have forgotten since. A node without rows, because it
    /// came with an empty disk, is simply a new one.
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
