//! The layout history: which layout reads use, which layouts writes must reach, and when an old
//! layout is dropped.
//!
//! Data takes time to move to a new layout, so several layouts are retained during a change. As in
//! Garage's layout history, each node gossips the version that it has *seen*, the version that it
//! has *synced* (it holds all data assigned to it), and the version that it *reads* from.
//!
//! Guarantees:
//!
//! - A node starts reading from a layout only once every required member has synced that exact
//!   layout, or another member already reads from it.
//! - A node's read layout never moves backwards, even across restarts, unless its disk loses state.
//! - A node writes to a layout for as long as any required member may read from it or from an older
//!   one, so read and write quorums always overlap.
//!
//! The required members are those with status up or leaving, joining members that appear in a
//! retained layout, and nodes in a layout that are not in the member list yet. A crashed member is
//! still required: no node reads from a new layout until it returns or is removed.
//!
//! Nodes only ever advance to the newest layout, so concurrent proposals of one version are
//! harmless. The losing proposal may stay in the history, but no node starts reading from it, and a
//! node that synced it reports a different fingerprint.
//!
//! This module moves no data. The protocol state machine reports when a transfer is complete.

use super::member::tag_of;
use super::{Gossip, Member, Membership, Status};
use crate::id::NodeId;
use crate::layout::Layout;

/// Maximum number of retained layouts. At the limit no new layout is proposed, so joins and
/// departures wait until the down members that block the current change return or are removed. If
/// gossip exceeds the limit, the oldest layout other than the read layout is dropped.
pub const MAX_LAYOUTS: usize = 8;

/// A layout with its (version, digest) id, cached because the digest is expensive to compute.
#[derive(Debug)]
pub(super) struct Placed {
    pub layout: Layout,
    pub stamp: (u64, u128),
}

impl Placed {
    fn new(layout: Layout) -> Self {
        let stamp = (layout.version(), layout.digest());
        Placed { layout, stamp }
    }
}

/// The retained layouts, one per version, in ascending order.
#[derive(Debug, Default)]
pub(super) struct History {
    placed: Vec<Placed>,
    /// The layout version that this node reads from, or 0 if there is none yet.
    reading: u64,
    /// The revision that must be durable before the new read version is gossiped, so that a crash
    /// cannot undo what peers rely on.
    announce: Option<u64>,
    /// Whether members or layouts changed since `advance_layouts` last ran.
    unsettled: bool,
}

impl History {
    /// Restores the history from the persisted layouts and read version.
    pub(super) fn remembered(layouts: Vec<Layout>, read: u64) -> Self {
        let mut history = History::default();
        for layout in layouts {
            history.insert(Placed::new(layout));
        }
        history.reading = read;
        history.unsettled = true;
        history
    }

    pub(super) fn newest(&self) -> Option<&Placed> {
        self.placed.last()
    }

    /// Returns the layout version that this node reads from, or 0 if there is none yet.
    pub(super) fn read(&self) -> u64 {
        self.reading
    }

    /// Returns whether a new read version is waiting to be persisted before it is gossiped.
    pub(super) fn awaits_disk(&self) -> bool {
        self.announce.is_some()
    }

    pub(super) fn is_full(&self) -> bool {
        self.placed.len() >= MAX_LAYOUTS
    }

    pub(super) fn all(&self) -> impl DoubleEndedIterator<Item = &Placed> {
        self.placed.iter()
    }

    fn at(&self, version: u64) -> Option<&Placed> {
        self.placed.iter().find(|placed| placed.stamp.0 == version)
    }

    fn names(&self, node: NodeId) -> bool {
        self.placed.iter().any(|placed| placed.layout.nodes().binary_search(&node).is_ok())
    }

    /// Requests a re-evaluation of which layout to read from and which to drop.
    pub(super) fn unsettle(&mut self) {
        self.unsettled = true;
    }

    /// Adds a layout. Of two with the same version, the greater digest wins. Returns false if
    /// nothing changed.
    fn insert(&mut self, placed: Placed) -> bool {
        let version = placed.stamp.0;
        let place = self.placed.partition_point(|old| old.stamp.0 < version);
        match self.placed.get_mut(place) {
            Some(old) if old.stamp.0 == version => {
                if old.stamp >= placed.stamp {
                    return false;
                }
                *old = placed;
            }
            _ => self.placed.insert(place, placed),
        }
        self.unsettled = true;
        true
    }

    /// Drops the oldest layouts beyond `MAX_LAYOUTS`, except the read layout.
    fn curb(&mut self) {
        while self.placed.len() > MAX_LAYOUTS {
            let reading = self.reading;
            let oldest = self.placed.iter().position(|old| old.stamp.0 != reading);
            self.placed.remove(oldest.unwrap_or(0));
        }
    }
}

impl Membership {
    /// Returns the layout that reads use, or `None` until this node is in a cluster.
    pub fn reading(&self) -> Option<&Layout> {
        let reading = self.history.at(self.history.reading);
        // Until a read layout is chosen, the oldest layout is the safest.
        let placed = reading.or_else(|| self.history.placed.first());
        placed.map(|placed| &placed.layout)
    }

    /// Returns the layouts that a write must reach: all retained layouts, newest first.
    pub fn writing(&self) -> impl Iterator<Item = &Layout> {
        self.history.all().rev().map(|placed| &placed.layout)
    }

    /// Returns whether this node holds all data that the read layout assigns to it. A wiped or
    /// restored node does not, and must not serve reads, because it would report missing items as
    /// absent.
    pub fn is_filled(&self) -> bool {
        self.me().layout_synced >= self.history.reading
    }

    /// Returns the newest layout version if this node should sync it now, which requires that every
    /// live required member has seen it. A transfer started then fetches all data that the layouts
    /// in [`Membership::write_layouts`] assign to this node. Call `on_synced` when it completes.
    pub fn sync_wanted(&self) -> Option<u64> {
        let newest = self.history.newest()?;
        let me = self.me();
        if me.has_synced(newest.stamp)
            || me.status == Status::Removed
            || self.fatal.is_some()
            || !self.birth.is_durable()
        {
            return None;
        }
        let version = newest.stamp.0;
        let waits_for = |member: &Member| {
            self.counts(member) && self.is_up(member.node) && member.layout_seen < version
        };
        (!self.members.values().any(waits_for)).then_some(version)
    }

    /// Records that this node holds all data assigned to it by the given layout and the older
    /// retained ones. Ignored if the layout has since lost to another proposal of the same version.
    pub fn on_synced(&mut self, version: u64, digest: u128) -> Vec<Gossip> {
        let named = match self.history.at(version) {
            Some(placed) if placed.stamp == (version, digest) => {
                let nodes = placed.layout.nodes();
                nodes.binary_search(&self.identity.node).is_ok()
            }
            _ => return self.take(),
        };
        let me = self.me_mut();
        let known = me.layout_synced > version || me.has_synced((version, digest));
        if known || me.status == Status::Removed {
            return self.take();
        }
        me.layout_synced = version;
        me.synced_tag = tag_of(digest);
        me.heartbeat += 1;
        if named && me.status == Status::Joining {
            me.status = Status::Up;
            self.members_changed();
        }
        self.standing_changed();
        self.settle_layouts();
        self.take()
    }

    /// Adds a layout that was received from a peer or proposed by this node.
    pub(super) fn take_layout(&mut self, layout: Layout) {
        let placed = Placed::new(layout);
        let version = placed.stamp.0;
        let over = self.history.at(self.history.reading).is_some()
            && version < self.history.placed[0].stamp.0;
        if over || !self.history.insert(placed) {
            // The layout is already known, or is older than all retained ones and so no longer
            // read.
            return;
        }
        self.history.curb();
        let newest = self.history.newest().map_or(0, |placed| placed.stamp.0);
        let (reading, me) = (self.history.reading, self.me());
        // If the new layout replaces a same-version layout that this node had synced, retract that
        // claim.
        let synced = self.history.at(me.layout_synced);
        let retracts = me.layout_synced == version
            && synced.is_some_and(|placed| !me.has_synced(placed.stamp));
        let fallback = self.history.at(reading).filter(|_| reading < version);
        let (synced, tag) = match (retracts, fallback) {
            (false, _) => (me.layout_synced, me.synced_tag),
            (true, Some(placed)) => (placed.stamp.0, tag_of(placed.stamp.1)),
            (true, None) => (0, 0),
        };
        let me = self.me_mut();
        me.layout_seen = newest;
        me.layout_synced = synced;
        me.synced_tag = tag;
        me.heartbeat += 1;
        self.out.push(Gossip::LayoutChanged);
        self.standing_changed();
    }

    /// Marks the newest layout as synced without a transfer: it assigns this node no data, or this
    /// node just bootstrapped the cluster.
    pub(super) fn take_as_synced(&mut self) {
        let newest = self.history.newest();
        let stamp = newest.map_or((0, 0), |placed| placed.stamp);
        let me = self.me_mut();
        me.layout_synced = stamp.0;
        me.synced_tag = tag_of(stamp.1);
        me.status = Status::Up;
        me.heartbeat += 1;
        self.members_changed();
        self.standing_changed();
    }

    /// Schedules this node's changed layout progress to be persisted and gossiped promptly, since
    /// other members wait for it.
    fn standing_changed(&mut self) {
        self.history.unsettle();
        self.revision += 1;
        self.gossip.hurry();
    }

    /// Returns whether a layout change must wait for `member`.
    pub(super) fn counts(&self, member: &Member) -> bool {
        match member.status {
            Status::Up | Status::Leaving => true,
            Status::Joining => self.history.names(member.node),
            Status::Removed => false,
        }
    }

    /// Returns whether every node in the retained layouts is in the member list. Missing entries
    /// arrive later by gossip.
    fn knows_all_named(&self) -> bool {
        let mut named = self.history.all().flat_map(|placed| placed.layout.nodes());
        named.all(|node| self.members.contains_key(node))
    }

    /// Advances the read layout if that is safe, and drops the layouts that no member reads from
    /// any more.
    pub(super) fn settle_layouts(&mut self) {
        if !std::mem::take(&mut self.history.unsettled) {
            return;
        }
        let Some(newest) = self.history.newest().map(|placed| placed.stamp) else {
            return;
        };
        let oldest = self.history.placed[0].stamp.0;
        let counted = || self.members.values().filter(|member| self.counts(member));
        let all_synced = self.knows_all_named() && counted().all(|m| m.has_synced(newest));
        let so_far = self.history.at(self.history.reading);
        let mut reading = so_far.map_or(0, |placed| placed.stamp.0);
        if all_synced {
            reading = reading.max(newest.0);
        }
        // It is safe to follow another member's read layout: every member has synced it, and all
        // writes still reach it.
        let serves = |member: &&Member| matches!(member.status, Status::Up | Status::Leaving);
        for member in self.members.values().filter(serves) {
            if self.history.at(member.layout_read).is_some() {
                reading = reading.max(member.layout_read);
            }
        }
        if self.history.at(reading).is_none() {
            // This node is new and has not learned the peers' read layout yet, or its disk was
            // restored from an old copy.
            reading = oldest;
        }
        let moved = reading != self.history.reading;
        self.history.reading = reading;
        let knows_all = self.knows_all_named();
        let counted = self.members.values().filter(|member| self.counts(member));
        let read_by_all = counted.map(|member| member.layout_read).min();
        let keep_from = read_by_all.filter(|_| knows_all).unwrap_or(0).min(reading);
        let before = self.history.placed.len();
        self.history.placed.retain(|placed| placed.stamp.0 >= keep_from);
        if moved || self.history.placed.len() < before {
            self.out.push(Gossip::LayoutChanged);
            self.standing_changed();
            if moved {
                self.history.announce = Some(self.revision);
            }
        }
    }

    /// Gossips this node's new read version once it is durable.
    pub(super) fn announce_reading(&mut self, durable: u64) {
        if self.history.announce.is_some_and(|revision| durable >= revision) {
            self.history.announce = None;
            let reading = self.history.reading;
            let me = self.me_mut();
            me.layout_read = reading;
            me.heartbeat += 1;
            self.history.unsettle();
            self.gossip.hurry();
        }
    }
}
