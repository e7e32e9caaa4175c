//! The life cycle of an item: whether it exists, when it expires, and which incarnation a write
//! belongs to. All three follow from its siblings, its table's [rules](LifecycleRules) and the
//! [cluster's time](crate::cluster_clock).
//!
//! 1. What a read has reported as deleted or expired never returns, and [leaves the
//!    disks](Lifecycle::removal). Only a concurrent write can keep it: if that wins over the delete, or
//!    has set a later expiry.
//! 2. A write that follows a deletion or expiry [starts a new item](Lifecycle::base_of_write). It
//!    inherits nothing, and concurrent creations have the same [incarnation](Lifecycle::incarnation).
//! 3. Of concurrent changes of the TTL, the later expiry wins. A write that [keeps the
//!    TTL](crate::lineage) is no change.
//! 4. Every time is the cluster's, so one wrong clock changes nothing.
//!
//! `tests/lifecycle.rs` of the simulator checks all histories of four requests against these rules.

use std::sync::Arc;

use crate::client_base::ClientBase;
use crate::context::Context;
use crate::dot::Dot;
use crate::expiry::{Expiry, ExpiryChange, ItemExpiry, NEVER_EXPIRES_US};
use crate::incarnation::ItemIncarnation;
use crate::lineage::{Lineage, TtlChange, join_replaced};
use crate::past::ItemPast;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::siblings::{SiblingSet, Version};

/// What happens if a write and a delete are concurrent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ConflictRule {
    /// The item stays, unless the table's module merges its siblings into a deletion.
    #[default]
    EditWins,
    DeleteWins,
    /// The later timestamp wins, and among changes of the TTL too.
    LastWriteWins,
}

/// The kinds of items that record their [incarnation](crate::incarnation).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IncarnationsOf {
    JsonDocuments,
    YjsDocuments,
}

/// The settings of a table that the life cycle of its items depends on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LifecycleRules {
    pub conflict_rule: ConflictRule,
    pub incarnations: Option<IncarnationsOf>,
    /// Whether all nodes and linked sites have [`LINEAGE_FORMAT_VERSION`](crate::lineage). Until then,
    /// writes record only what the previous release understands.
    pub is_upgraded: bool,
}

impl LifecycleRules {
    /// Returns when a delete won over an item's values, or `None` if none did.
    pub fn deleted_at_us(self, expiry: &ItemExpiry) -> Option<u64> {
        expiry.concurrent_delete_us.filter(|_| match self.conflict_rule {
            ConflictRule::EditWins => false,
            ConflictRule::DeleteWins => true,
            ConflictRule::LastWriteWins => expiry.is_delete_last,
        })
    }

    /// Returns when an item's values expire, or `None` if they never do.
    pub fn expires_at_us(self, expiry: &ItemExpiry) -> Option<u64> {
        match self.conflict_rule {
            ConflictRule::LastWriteWins => expiry.last_write_expiry_us,
            ConflictRule::EditWins | ConflictRule::DeleteWins => expiry.latest_expiry_us,
        }
    }

    /// Returns when an item's values stop being readable, or `None` if they never do.
    pub fn ends_at_us(self, expiry: &ItemExpiry) -> Option<u64> {
        self.deleted_at_us(expiry).or(self.expires_at_us(expiry))
    }
}

/// The phase of an item's life.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ItemState {
    /// The replicas have no trace of the item.
    Unwritten,
    /// The item exists. It has no expiry time if it never expires.
    Live {
        expires_at_us: Option<u64>,
    },
    /// The item has only tombstones, or one has won over its values.
    Deleted,
    Expired,
}

/// The expiry of a write that keeps the item's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeptExpiry {
    /// The item exists, and expires at this time, which may be [`NEVER_EXPIRES_US`].
    At(u64),
    /// The write creates the item, which gets the table's default TTL.
    NewItem,
    /// The write could bring back what its client has read, with another TTL. It must be rejected.
    Unknown,
}

/// An item at one time.
#[derive(Clone, Copy)]
pub struct Lifecycle<'a> {
    rules: LifecycleRules,
    set: &'a SiblingSet,
    now_us: u64,
    state: ItemState,
}

impl<'a> Lifecycle<'a> {
    /// Determines the state of an item at the cluster time `now_us`. Nothing expires at time 0.
    pub fn new(rules: LifecycleRules, set: &'a SiblingSet, now_us: u64) -> Self {
        let state = if set.is_empty() {
            ItemState::Unwritten
        } else if !set.has_versions() {
            // The removal of an expired item leaves only its context.
            ItemState::Expired
        } else {
            let expiry = set.expiry();
            match rules.expires_at_us(&expiry) {
                _ if set.is_absent() || rules.deleted_at_us(&expiry).is_some() => {
                    ItemState::Deleted
                }
                Some(at_us) if at_us <= now_us => ItemState::Expired,
                expires_at_us => ItemState::Live { expires_at_us },
            }
        };
        Lifecycle { rules, set, now_us, state }
    }

    /// Returns the phase of the item's life.
    pub fn state(&self) -> ItemState {
        self.state
    }

    /// Returns the item's causal context.
    pub fn context(&self) -> &'a Context {
        self.set.context()
    }

    /// Returns whether a read finds the item.
    pub fn exists(&self) -> bool {
        matches!(self.state, ItemState::Live { .. })
    }

    /// Returns whether the item has expired.
    pub fn has_expired(&self) -> bool {
        self.state == ItemState::Expired
    }

    /// Returns when the item expires, or `None` if it never does or does not exist.
    pub fn expires_at_us(&self) -> Option<u64> {
        if let ItemState::Live { expires_at_us } = self.state { expires_at_us } else { None }
    }

    /// Returns whether the item may have expired, which a node that lacks the cluster's time cannot determine.
    pub fn needs_cluster_time(&self) -> bool {
        self.now_us == 0 && self.expires_at_us().is_some()
    }

    /// Returns whether a value or a tombstone shows that the item has, or had, a TTL.
    fn has_had_ttl(&self) -> bool {
        self.set.siblings().any(|(_, version)| version.expires.is_some())
    }

    /// Returns the creation time for a put that sets the expiry of an item that exists. An item that was
    /// created without a TTL has recorded none, so its first known write stands for it.
    pub(crate) fn created_at_us(&self) -> u64 {
        let first_us = self.live_values().map(|(_, value)| value.first_written_us()).min();
        match self.set.created_at_us() {
            0 if self.rules.is_upgraded => first_us.unwrap_or(0).min(self.now_us),
            recorded_us => recorded_us,
        }
    }

    /// Returns the values of an item that exists.
    fn live_values(&self) -> impl Iterator<Item = (Dot, &'a Version)> {
        self.set.values().filter(|_| self.exists())
    }

    /// Returns the incarnation to which a write belongs.
    pub fn incarnation(&self) -> ItemIncarnation {
        let context = self.set.context();
        let recorded = context.incarnation();
        let is_counted = recorded.is_absence() || self.has_expired() && self.rules.is_upgraded;
        if is_counted && !is_planted(PlantedBug::IncarnationNamedByTimestamp) {
            return recorded.successor();
        }
        // Release 0.8 records no absence, and names the next incarnation after the last write that it finds.
        let is_json = self.rules.incarnations == Some(IncarnationsOf::JsonDocuments);
        let timestamp = if self.set.is_absent() || self.has_expired() {
            // An expiry leaves no tombstone, whose timestamp would separate a read before it from one after it.
            context.newest_us().saturating_add(u64::from(self.has_expired() && is_json))
        } else {
            self.set
                .current_tombstones()
                .map(|tombstone| tombstone.written_at_us)
                .max()
                .unwrap_or(0)
        };
        recorded.max(ItemIncarnation(timestamp))
    }

    /// Completes the context of a read that has found the item absent, so that a write with it starts a
    /// new item. The context of a deleted item shows that already.
    #[must_use]
    pub fn absence_context(&self, read: Context) -> Context {
        if !self.has_expired() {
            return read;
        }
        let mut read = read.after_expiry();
        if self.rules.is_upgraded && self.rules.incarnations.is_some() {
            read.record_incarnation(self.set.context().incarnation().absence());
        }
        read
    }

    /// Returns whether a client has read an item that ended before the [current one](Self::incarnation).
    pub fn is_from_earlier_item(&self, read: &Context) -> bool {
        let (seen, current) = (read.incarnation(), self.incarnation());
        let has_read_absence = if seen.is_absence() {
            seen.successor() == current
        } else {
            // In release 0.8, such a context has only the timestamp that names the incarnation.
            matches!(read.newest_us().checked_sub(current.0), Some(0 | 1))
        };
        seen < current && !has_read_absence
    }

    /// Returns the state that removes the values of a deleted or expired item from every replica that
    /// merges it. Returns `None` if the item exists, or has nothing to remove.
    pub fn removal(&self) -> Option<SiblingSet> {
        match self.state {
            ItemState::Deleted if !self.set.is_absent() => {
                let mut tombstones = self.set.clone();
                tombstones.remove(&Vec::from_iter(self.set.values().map(|(dot, _)| dot)));
                (!is_planted(PlantedBug::LostValueStays)).then_some(tombstones)
            }
            ItemState::Expired if self.set.has_versions() => {
                let mut removal = self.set.without_versions();
                removal.join_past(self.past_after_expiry().as_ref());
                Some(removal)
            }
            _ => None,
        }
    }

    /// Returns what an expired item must remember, if anything. A late write that has kept the TTL has
    /// expired by itself, unless it has missed a change that shortened it.
    pub(crate) fn past_after_expiry(&self) -> Option<ItemPast> {
        let Lineage { replaced: mut expired_changes, kept_changes, .. } = Lineage::keeping(
            self.set.values().map(|(_, value)| value),
            self.set.values().flat_map(|(dot, value)| value.ttl_changes(dot)),
        );
        if expired_changes.is_empty() && self.set.past().is_none()
            || is_planted(PlantedBug::ExpiryForgotten)
        {
            return None;
        }
        kept_changes
            .iter()
            .for_each(|change| expired_changes.add(change.dot, change.written_at_us));
        join_replaced(&mut expired_changes, &Context::new());
        let expired_at_us = self.rules.expires_at_us(&self.set.expiry()).unwrap_or(0);
        Some(ItemPast { expired_changes, expired_at_us, ..ItemPast::default() })
    }

    /// Returns the state to which an operation applies. It has the operation's incarnation, and no value
    /// of an item that has ended.
    pub fn base_of_write(&self) -> SiblingSet {
        let mut base = self.removal().unwrap_or_else(|| self.set.clone());
        if self.rules.incarnations.is_some() {
            base.record_incarnation(self.incarnation());
        }
        base
    }

    /// Returns the changes that determine the expiry of an item that exists.
    fn current_changes(&self) -> impl Iterator<Item = TtlChange> {
        let is_last_write = self.rules.conflict_rule == ConflictRule::LastWriteWins;
        let last = is_last_write.then(|| self.set.last_ttl_change()).flatten();
        let concurrent = self.set.current_ttl_changes().filter(move |_| !is_last_write);
        concurrent.chain(last).filter(|_| self.exists())
    }

    /// Returns the lineage of a write that keeps the expiry of an item that exists.
    pub fn kept_lineage(&self) -> Lineage {
        Lineage::keeping(self.live_values().map(|(_, value)| value), self.current_changes())
    }

    /// Returns the expiry and the lineage of the version that merges all siblings.
    pub fn metadata_of_merge(&self) -> (Option<Expiry>, Option<Arc<Lineage>>) {
        let expires = (self.has_had_ttl() && self.exists()).then(|| Expiry {
            at_us: self.expires_at_us().unwrap_or(NEVER_EXPIRES_US),
            created_at_us: self.set.created_at_us(),
            change: ExpiryChange::of_merge(self.set).filter(|_| !self.rules.is_upgraded),
        });
        if !self.rules.is_upgraded || !self.exists() {
            return (expires, None);
        }
        let mut lineage = self.kept_lineage();
        if self.rules.conflict_rule != ConflictRule::LastWriteWins {
            return (expires, Some(Arc::new(lineage)));
        }
        // The winner replaces the other changes. It needs no record of itself, whose dot the result has.
        let kept_us = lineage.expires_at_us();
        let longer =
            self.set.current_ttl_changes().filter(|change| change.expires_at_us > Some(kept_us));
        longer.for_each(|change| lineage.replaced.add(change.dot, change.written_at_us));
        let newest_us = self.live_values().map(|(_, value)| value.written_at_us).max();
        lineage.kept_changes.retain(|change| Some(change.written_at_us) != newest_us);
        (expires, lineage.if_needed_for_expiry())
    }

    /// Returns the expiry after an operation that sets `new_expiry_us`, or else keeps the item's. Returns
    /// `None` if the key has never had a TTL.
    pub fn expiry_of_operation(&self, new_expiry_us: Option<u64>) -> Option<Expiry> {
        let at_us = new_expiry_us.or(self.expires_at_us());
        let had_ttl = self.has_expired() || self.set.created_at_us() > 0;
        let created_at_us = if self.exists() { self.set.created_at_us() } else { self.now_us };
        (at_us.is_some() || had_ttl).then(|| Expiry::new(at_us, created_at_us))
    }

    /// Returns the lineage of such an operation, or `None` during an upgrade.
    pub fn lineage_of_operation(
        &self,
        new_expiry_us: Option<u64>,
        (dot, written_at_us): (Dot, u64),
    ) -> Option<Arc<Lineage>> {
        if !self.rules.is_upgraded {
            return None;
        }
        let seen = self.set.context();
        let mut lineage = match new_expiry_us {
            Some(at_us) => self.kept_lineage().changing_to(at_us, (written_at_us, seen)),
            None if self.exists() => self.kept_lineage(),
            None if self.has_expired() || self.has_had_ttl() => {
                Lineage::of_creation((dot, written_at_us), seen)
            }
            None => Lineage::of_creation((dot, written_at_us), &Context::new()),
        };
        if !self.exists() && self.rules.incarnations.is_some() {
            lineage.incarnation = self.incarnation();
        }
        Some(Arc::new(lineage))
    }

    /// Returns the lineage of a put that sets the expiry, and supersedes the writes in `read`.
    pub(crate) fn lineage_of_put(
        &self,
        expires_at_us: u64,
        (written_at_us, read): (u64, &Context),
    ) -> Option<Arc<Lineage>> {
        if !self.rules.is_upgraded || read.is_empty() {
            return None;
        }
        let superseded = || self.live_values().filter(|(dot, _)| read.covers(*dot));
        if expires_at_us == NEVER_EXPIRES_US && superseded().all(|(_, it)| it.lineage.is_none()) {
            return None;
        }
        let changes = superseded().flat_map(|(dot, value)| value.ttl_changes(dot));
        let lineage = Lineage::keeping(superseded().map(|(_, value)| value), changes);
        lineage.changing_to(expires_at_us, (written_at_us, read)).if_needed_for_expiry()
    }

    /// Returns what a write keeps of the expiry. The item must have all writes in its context, `read`.
    /// `may_have_had_ttl` is true if the table has a default TTL, and `is_edit` if its items are editable.
    pub fn kept_expiry(&self, read: &Context, may_have_had_ttl: bool, is_edit: bool) -> KeptExpiry {
        let has_read_writes =
            !matches!(ClientBase::of(read), ClientBase::None | ClientBase::Absent);
        let (read_us, stored_us) = (read.newest_us(), self.set.context().newest_us());
        // The read of an expired item returns a context that is one microsecond newer than the item's.
        let may_have_expired = self.has_expired() || self.expires_at_us().is_some();
        if may_have_expired && read_us == stored_us.saturating_add(1) {
            return KeptExpiry::NewItem;
        }
        let is_outdated = has_read_writes && self.set.siblings().any(|(dot, _)| !read.covers(dot));
        let had_ttl = || may_have_had_ttl || self.has_had_ttl();
        // An edit's timestamp is at least the item's creation time, so a later creation time means a new item.
        let is_recreated = is_edit && is_outdated && self.set.created_at_us() > read_us;
        match self.state {
            ItemState::Live { .. } if is_recreated => KeptExpiry::Unknown,
            ItemState::Live { expires_at_us } => {
                KeptExpiry::At(expires_at_us.unwrap_or(NEVER_EXPIRES_US))
            }
            ItemState::Expired if has_read_writes => KeptExpiry::Unknown,
            ItemState::Deleted if is_outdated && had_ttl() => KeptExpiry::Unknown,
            ItemState::Unwritten | ItemState::Expired | ItemState::Deleted => KeptExpiry::NewItem,
        }
    }
}
