//! The Raft groups of which a node is a member.

use std::collections::BTreeMap;
use std::ops::Bound;

use kinfold_causality::id::Partition;

use super::context::{GroupContext, Job, PendingRequest};
use super::group::RaftGroup;
use super::messages::MemberReply;
use crate::entry::Member;
use crate::request::{RequestKind, Response};
use crate::storage::{StoredGroup, StrictStoreRequest};
use crate::transactions::intent;

/// A node's group members, each of which is started on first use.
#[derive(Debug, Default)]
pub(crate) struct LocalGroups {
    pub running: BTreeMap<Partition, RaftGroup>,
    /// Groups that have not been used since startup, and so have no running Raft instance.
    pub dormant: BTreeMap<Partition, StoredGroup>,
}

impl LocalGroups {
    /// Returns a partition's group, starting it on first use, or `None` if this node is not a member.
    pub fn get_or_start(
        &mut self,
        ctx: &mut GroupContext,
        partition: Partition,
    ) -> Option<&mut RaftGroup> {
        if let Some(stored) = self.dormant.remove(&partition) {
            self.running.insert(partition, RaftGroup::new(ctx, &stored));
        }
        self.running.get_mut(&partition)
    }

    /// Returns this node's first group after the bound, or `None` if there is none.
    pub fn group_after(&self, last: Bound<Partition>) -> Option<Partition> {
        let range = (last, Bound::Unbounded);
        let running = self.running.range(range).map(|(group, _)| *group).next();
        let dormant = self.dormant.range(range).map(|(group, _)| *group).next();
        running.into_iter().chain(dormant).min()
    }

    /// Returns true if this node is a member of the partition's group.
    pub fn contains(&self, partition: Partition) -> bool {
        self.running.contains_key(&partition) || self.dormant.contains_key(&partition)
    }

    /// Returns the highest offset between log indexes and item versions among the groups, or 0.
    pub fn highest_version_offset(&self) -> u64 {
        let running = self.running.values().map(|group| group.core.state.version_offset);
        running.chain(self.dormant.values().map(|group| group.version_offset)).max().unwrap_or(0)
    }

    /// Runs `callback` on a partition's group. Returns false if this node is not a member.
    pub fn with_group(
        &mut self,
        ctx: &mut GroupContext,
        partition: Partition,
        callback: impl FnOnce(&mut RaftGroup, &mut GroupContext),
    ) -> bool {
        if !self.dormant.is_empty() {
            self.get_or_start(ctx, partition);
        }
        let group = self.running.get_mut(&partition);
        group.map(|group| callback(group, ctx)).is_some()
    }

    /// Passes a request to the local member of its group, or redirects the sender if there is none.
    pub fn serve(&mut self, ctx: &mut GroupContext, pending: PendingRequest) {
        let partition = pending.request.partition;
        let sender = pending.sender;
        if matches!(pending.request.kind, RequestKind::GetStale) {
            if self.can_serve_stale_read(ctx.me, partition) {
                return self.serve_stale_read(ctx, pending);
            }
        } else if self.with_group(ctx, partition, |group, ctx| group.serve(ctx, pending)) {
            return;
        }
        let reply = MemberReply::NotLeader { leader: None, may_have_applied: false };
        ctx.reply(sender, reply);
    }

    /// Reads an item from the local replica, including the writes that its store has not applied.
    fn serve_stale_read(&self, ctx: &mut GroupContext, pending: PendingRequest) {
        let (group, key) = (pending.request.partition, &pending.request.key);
        let overlay = self.running.get(&group).map(|group| &group.core.overlay);
        if let Some(mut row) = overlay.and_then(|overlay| overlay.find_committed_item(key)) {
            let min_version = ctx.min_version(group, key.table());
            row.iter_mut().for_each(|row| intent::raise_versions(row, min_version));
            return ctx.respond(pending.sender, Response::Item(intent::ignore_intent(row)));
        }
        let read = StrictStoreRequest::Read { group, key: key.clone(), request_id: None };
        ctx.submit_to_store(read, Job::StaleRead(pending));
    }

    /// Returns true if this node is a voter with a complete, possibly stale, replica of the
    /// partition.
    pub fn can_serve_stale_read(&self, me: Member, partition: Partition) -> bool {
        let group = self.running.get(&partition);
        let is_readable = |group: &RaftGroup| {
            group.has_full_state()
                && !group.is_leaving()
                && group.core.raft.members().voters.contains(&me)
        };
        let dormant = self.dormant.get(&partition);
        let is_stored_readable = |stored: &StoredGroup| {
            stored.missing_state.is_none() && stored.members.voters.contains(&me)
        };
        group.is_some_and(is_readable) || dormant.is_some_and(is_stored_readable)
    }
}
