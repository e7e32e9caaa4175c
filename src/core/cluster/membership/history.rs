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

use kinfold_causality::id::NodeId;

use super::member::{PENDING_TRANSFERS, layout_fingerprint};
use super::{Member, MemberStatus, Membership, MembershipEffect};
use crate::layout::Layout;

/// Maximum number of partition layouts retained while data moves between nodes. At the limit, no
/// new layout is proposed, so joins and departures wait for the current transfers. If gossip
/// delivers more layouts, the oldest one not used for reads is dropped.
pub const MAX_LAYOUTS: usize = 8;

/// A layout with its (version, digest) id, cached because the digest is expensive to compute.
#[derive(Debug)]
pub(super) struct LayoutEntry {
    pub layout: Layout,
    pub id: (u64, u128),
}

impl LayoutEntry {
    fn new(layout: Layout) -> Self {
        let id = (layout.version(), layout.digest());
        LayoutEntry { layout, id }
    }
}

/// The retained layouts, one per version, in ascending order.
#[derive(Debug, Default)]
pub(super) struct LayoutHistory {
    entries: Vec<LayoutEntry>,
    /// The layout version that this node reads from, or 0 if there is none yet.
    read_version: u64,
    /// The membership record revision that must be on disk before this node gossips that it reads
    /// from a new partition layout. Peers act on that announcement, so a crash must not undo the
    /// switch.
    announce_after_revision: Option<u64>,
    /// Whether members or layouts changed since `advance_layouts` last ran.
    needs_reevaluation: bool,
}

impl LayoutHistory {
    /// Restores the history from the persisted layouts and read version.
    pub(super) fn from_persisted(layouts: Vec<Layout>, read_version: u64) -> Self {
        let mut history = LayoutHistory::default();
        for layout in layouts {
            history.insert(LayoutEntry::new(layout));
        }
        history.read_version = read_version;
        history.needs_reevaluation = true;
        history
    }

    pub(super) fn newest(&self) -> Option<&LayoutEntry> {
        self.entries.last()
    }

    /// Returns the layout version that this node reads from, or 0 if there is none yet.
    pub(super) fn read_version(&self) -> u64 {
        self.read_version
    }

    /// Returns whether this node's new read layout version must still be persisted before being
    /// gossiped.
    pub(super) fn awaits_persist(&self) -> bool {
        self.announce_after_revision.is_some()
    }

    pub(super) fn is_full(&self) -> bool {
        self.entries.len() >= MAX_LAYOUTS
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &LayoutEntry> {
        self.entries.iter()
    }

    fn get(&self, version: u64) -> Option<&LayoutEntry> {
        self.entries.iter().find(|entry| entry.id.0 == version)
    }

    fn contains_node(&self, node: NodeId) -> bool {
        self.entries.iter().any(|entry| entry.layout.nodes().binary_search(&node).is_ok())
    }

    /// Requests a re-evaluation of which layout to read from and which to drop.
    pub(super) fn mark_dirty(&mut self) {
        self.needs_reevaluation = true;
    }

    /// Adds a layout. Of two with the same version, the greater digest wins. Returns false if
    /// nothing changed.
    fn insert(&mut self, entry: LayoutEntry) -> bool {
        let version = entry.id.0;
        let index = self.entries.partition_point(|existing_entry| existing_entry.id.0 < version);
        match self.entries.get_mut(index) {
            Some(existing_entry) if existing_entry.id.0 == version => {
                if existing_entry.id >= entry.id {
                    return false;
                }
                *existing_entry = entry;
            }
            _ => self.entries.insert(index, entry),
        }
        self.needs_reevaluation = true;
        true
    }

    /// Drops the oldest layouts beyond `MAX_LAYOUTS`, except the read layout.
    fn enforce_limit(&mut self) {
        while self.entries.len() > MAX_LAYOUTS {
            let read_version = self.read_version;
            let oldest_index =
                self.entries.iter().position(|existing_entry| existing_entry.id.0 != read_version);
            self.entries.remove(oldest_index.unwrap_or(0));
        }
    }
}

impl Membership {
    /// Returns the layout that reads use, or `None` until this node is in a cluster.
    pub fn read_layout(&self) -> Option<&Layout> {
        let read_entry = self.layout_history.get(self.layout_history.read_version);
        // Fall back to the oldest retained layout, the safest choice until a read layout is
        // selected.
        let entry = read_entry.or_else(|| self.layout_history.entries.first());
        entry.map(|entry| &entry.layout)
    }

    /// Returns the layouts that a write must reach: all retained layouts, newest first.
    pub fn write_layouts(&self) -> impl Iterator<Item = &Layout> {
        self.layout_history.iter().rev().map(|entry| &entry.layout)
    }

    /// Returns whether this node holds all data that the read layout assigns to it. A wiped or
    /// restored node does not, and must not serve reads, because it would report missing items as
    /// absent.
    pub fn is_synced_for_reads(&self) -> bool {
        self.local_member().layout_synced >= self.layout_history.read_version
    }

    /// Returns the version of the newest partition layout if this node should now fetch the data
    /// that the layout assigns to it. Returns `None` if the node already has that data, or if a
    /// live data-holding member has not received the layout yet.
    ///
    /// The transfer must cover the newest layout and the read layout. Call `on_synced` afterwards.
    pub fn version_to_sync(&self) -> Option<u64> {
        let newest_layout = self.layout_history.newest()?;
        let local_member = self.local_member();
        // With an old layout of one node, the sync would end at once, and report the peers' data as lost.
        let may_have_grown = self.may_have_stale_view() && newest_layout.layout.nodes().len() == 1;
        if local_member.has_synced(newest_layout.id)
            || may_have_grown
            || local_member.status == MemberStatus::Removed
            || self.fatal_fault.is_some()
            || !self.bootstrap.is_durable()
        {
            return None;
        }
        let version = newest_layout.id.0;
        let has_not_seen_layout = |member: &Member| {
            self.is_required_member(member)
                && self.is_up(member.node)
                && member.layout_seen < version
        };
        (!self.members.values().any(has_not_seen_layout)).then_some(version)
    }

    /// Records that this node holds all data assigned to it by the given layout and the older
    /// retained ones. Ignored if the layout has since lost to another proposal of the same version.
    pub fn on_synced(&mut self, version: u64, digest: u128) -> Vec<MembershipEffect> {
        self.record_sync(version, digest, layout_fingerprint(digest))
    }

    /// Records that this node has all of the layout's data from at least one source and may serve
    /// reads, but has yet to sync with members that are down.
    pub fn on_readable(&mut self, version: u64, digest: u128) -> Vec<MembershipEffect> {
        self.record_sync(version, digest, PENDING_TRANSFERS)
    }

    fn record_sync(
        &mut self,
        version: u64,
        digest: u128,
        fingerprint: u32,
    ) -> Vec<MembershipEffect> {
        let is_in_layout = match self.layout_history.get(version) {
            Some(entry) if entry.id == (version, digest) => {
                let nodes = entry.layout.nodes();
                nodes.binary_search(&self.identity.node).is_ok()
            }
            _ => return self.take_effects(),
        };
        let local_member = self.local_member_mut();
        let already_synced =
            local_member.layout_synced > version || local_member.has_synced((version, digest));
        if already_synced || local_member.status == MemberStatus::Removed {
            return self.take_effects();
        }
        local_member.layout_synced = version;
        local_member.synced_fingerprint = fingerprint;
        local_member.heartbeat += 1;
        if is_in_layout && local_member.status == MemberStatus::Joining {
            local_member.status = MemberStatus::Up;
            self.on_members_changed();
        }
        self.data_sync.on_tables_fetched();
        self.on_layout_progress();
        self.advance_layouts();
        self.take_effects()
    }

    /// Adds a layout that was received from a peer or proposed by this node.
    pub(super) fn add_layout(&mut self, layout: Layout) {
        let entry = LayoutEntry::new(layout);
        let version = entry.id.0;
        let is_obsolete = self.layout_history.get(self.layout_history.read_version).is_some()
            && version < self.layout_history.entries[0].id.0;
        if is_obsolete || !self.layout_history.insert(entry) {
            // Ignore a layout that is already known, or older than every retained layout.
            return;
        }
        self.layout_history.enforce_limit();
        let newest_version = self.layout_history.newest().map_or(0, |entry| entry.id.0);
        let (read_version, local_member) = (self.layout_history.read_version, self.local_member());
        // If the new layout replaces a competing proposal that this node had synced, stop reporting
        // that layout version as synced.
        let synced_layout = self.layout_history.get(local_member.layout_synced);
        let must_retract_synced_version = local_member.layout_synced == version
            && synced_layout.is_some_and(|entry| !local_member.has_synced(entry.id));
        let fallback_layout =
            self.layout_history.get(read_version).filter(|_| read_version < version);
        let (synced_layout, fingerprint) = match (must_retract_synced_version, fallback_layout) {
            (false, _) => (local_member.layout_synced, local_member.synced_fingerprint),
            (true, Some(entry)) if local_member.has_pending_transfers() => {
                (entry.id.0, PENDING_TRANSFERS)
            }
            (true, Some(entry)) => (entry.id.0, layout_fingerprint(entry.id.1)),
            (true, None) => (0, 0),
        };
        let local_member = self.local_member_mut();
        local_member.layout_seen = newest_version;
        local_member.layout_synced = synced_layout;
        local_member.synced_fingerprint = fingerprint;
        local_member.heartbeat += 1;
        self.effects.push(MembershipEffect::LayoutChanged);
        self.on_layout_progress();
    }

    /// Marks this node as having all data for the newest layout, without a transfer. Used when the
    /// layout assigns this node no data, or when this node just bootstrapped the cluster.
    pub(super) fn mark_newest_synced(&mut self) {
        let newest_layout = self.layout_history.newest();
        let layout_id = newest_layout.map_or((0, 0), |entry| entry.id);
        let local_member = self.local_member_mut();
        local_member.layout_synced = layout_id.0;
        local_member.synced_fingerprint = layout_fingerprint(layout_id.1);
        local_member.status = MemberStatus::Up;
        local_member.heartbeat += 1;
        self.data_sync.on_tables_fetched();
        self.on_members_changed();
        self.on_layout_progress();
    }

    /// Schedules persisting and gossiping the layout versions that this node has seen, synced and
    /// reads from. Other members wait for these versions to advance.
    pub(super) fn on_layout_progress(&mut self) {
        self.layout_history.mark_dirty();
        self.revision += 1;
        self.gossip.schedule_urgent_round();
    }

    /// Returns whether a layout change must wait for `member`.
    pub(super) fn is_required_member(&self, member: &Member) -> bool {
        match member.status {
            MemberStatus::Up | MemberStatus::Leaving => true,
            MemberStatus::Joining => self.layout_history.contains_node(member.node),
            MemberStatus::Removed => false,
        }
    }

    /// Returns whether every node in the retained layouts is in the member list. Missing entries
    /// arrive later by gossip.
    fn knows_all_layout_nodes(&self) -> bool {
        let mut layout_nodes = self.layout_history.iter().flat_map(|entry| entry.layout.nodes());
        layout_nodes.all(|node| self.members.contains_key(node))
    }

    /// Returns whether every required member holds all of its data in the newest layout.
    pub(super) fn have_all_synced_newest_layout(&self) -> bool {
        let mut members = self.members.values().filter(|member| self.is_required_member(member));
        self.layout_history.newest().is_some_and(|newest| {
            self.knows_all_layout_nodes() && members.all(|member| member.has_synced(newest.id))
        })
    }

    /// Advances the read layout if that is safe, and drops the layouts that no member reads from
    /// any more.
    pub(super) fn advance_layouts(&mut self) {
        if !std::mem::take(&mut self.layout_history.needs_reevaluation) {
            return;
        }
        let Some(newest_id) = self.layout_history.newest().map(|entry| entry.id) else {
            return;
        };
        let oldest_version = self.layout_history.entries[0].id.0;
        let read_entry = self.layout_history.get(self.layout_history.read_version);
        let mut read_version = read_entry.map_or(0, |entry| entry.id.0);
        if self.have_all_synced_newest_layout() {
            read_version = read_version.max(newest_id.0);
        }
        // Adopt the highest layout version that any serving member reads from. This is safe: every
        // member has synced that layout, and all writes still reach its replicas.
        let is_serving =
            |member: &&Member| matches!(member.status, MemberStatus::Up | MemberStatus::Leaving);
        for member in self.members.values().filter(is_serving) {
            if self.layout_history.get(member.layout_read).is_some() {
                read_version = read_version.max(member.layout_read);
            }
        }
        if self.layout_history.get(read_version).is_none() {
            // Fall back to the oldest retained layout: this node is new and has not learned the
            // peers' read layout yet, or its disk was restored from an old copy.
            read_version = oldest_version;
        }
        let read_version_changed = read_version != self.layout_history.read_version;
        self.layout_history.read_version = read_version;
        let knows_all_nodes = self.knows_all_layout_nodes();
        let required_members =
            self.members.values().filter(|member| self.is_required_member(member));
        let min_read_version = required_members.map(|member| member.layout_read).min();
        let min_retained_version =
            min_read_version.filter(|_| knows_all_nodes).unwrap_or(0).min(read_version);
        let previous_len = self.layout_history.entries.len();
        self.layout_history.entries.retain(|entry| entry.id.0 >= min_retained_version);
        if read_version_changed || self.layout_history.entries.len() < previous_len {
            self.effects.push(MembershipEffect::LayoutChanged);
            self.on_layout_progress();
            if read_version_changed {
                self.layout_history.announce_after_revision = Some(self.revision);
            }
        }
    }

    /// Gossips the layout version that this node now reads from, once that choice is durable.
    pub(super) fn announce_read_layout(&mut self, durable_revision: u64) {
        if self
            .layout_history
            .announce_after_revision
            .is_some_and(|revision| durable_revision >= revision)
        {
            self.layout_history.announce_after_revision = None;
            let read_version = self.layout_history.read_version;
            let local_member = self.local_member_mut();
            local_member.layout_read = read_version;
            local_member.heartbeat += 1;
            self.layout_history.mark_dirty();
            self.gossip.schedule_urgent_round();
        }
    }
}
