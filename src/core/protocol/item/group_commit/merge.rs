//! Merges the writes of a group with the item's siblings, in one module call, if together they exceed
//! the sibling threshold.
//!
//! Modules run outside the store's writer, with optimistic concurrency control: read the row, call
//! the module, then store the result unless it conflicts.
//!
//! A write may be a stale attempt of one that this node has not received yet. Replication removes such
//! a duplicate only while it is a sibling of its own, so a group with keys reads other replicas, as for
//! an operation. If that is slow or fails, it merges only the oldest siblings, as many as it
//! takes to stay within the item's limits.
//!
//! Guarantees: only a write stores a merge result, and a module failure affects only its own
//! request.

use std::cmp::Reverse;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::dot::Dot;
use kinfold_causality::siblings::SiblingSet;

use super::{Draft, Group, GroupContext, Stage};
use crate::editing::decimals;
use crate::editing::deletion::{removes_observed_contents, tombstone_record};
use crate::effect::ModuleResponse;
use crate::io::Job;
use crate::item::envelope::Target;
use crate::item::partial_read::ReadPolicy;
use crate::item::rendering::{merged_content_type, module_request, module_siblings};
use crate::item::write::Write;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::{MintParams, Row, SiblingLimits, plan_merge, plan_write};

/// Maximum total size of the values that a group leaves unmerged, unless the newest is larger. Every
/// write stores and replicates them again.
const MAX_UNMERGED_BYTES: usize = 4 << 20;

/// Returns the newest siblings with an idempotency key that fit beside the merge of the others.
fn possible_retries(set: &SiblingSet, max_siblings: usize) -> Vec<Dot> {
    let keyed = set.siblings().filter(|(_, version)| version.idempotency_dot().is_some());
    let mut keyed = Vec::from_iter(keyed);
    keyed.sort_by_key(|(dot, version)| Reverse((version.written_at_us, *dot)));
    let (mut dots, mut bytes) = (Vec::new(), 0);
    for (dot, version) in keyed {
        bytes += version.value.as_ref().map_or(0, Bytes::len);
        if !dots.is_empty() && (dots.len() + 1 >= max_siblings || bytes > MAX_UNMERGED_BYTES) {
            break;
        }
        dots.push(dot);
    }
    dots
}

/// Returns the siblings that a merge consumes.
fn merge_inputs(set: &SiblingSet, unmerged: &[Dot]) -> SiblingSet {
    let mut inputs = set.clone();
    inputs.remove(unmerged);
    inputs
}

impl Group {
    /// Starts the quorum read if the group has keys, or else reads the local row. A write with a
    /// quorum of 1 waits for no replica that is down or distant.
    pub(super) fn read_for_merge(&mut self, cx: &mut GroupContext<'_, '_>) -> Stage {
        let Target { ref table, partition, r, w, .. } = self.envelope.target;
        let (cluster, n) = (cx.io.cluster, table.replicas.read() as usize);
        let has_near_peer = || {
            let primaries =
                cluster.read_ring().into_iter().flat_map(|ring| ring.primaries(partition, n));
            let mut peers = primaries.filter(|node| **node != cx.io.me);
            peers.any(|node| {
                cluster.is_up(*node)
                    && cluster.membership.is_in_local_zone(*node)
                    && cluster.membership.latency_allowance_ms(*node) == 0
            })
        };
        if self.keys.is_empty()
            || !(r.min(w) > 1 || has_near_peer())
            || is_planted(PlantedBug::MergeSkipsKeyLookup)
        {
            return self.load_row(cx, SiblingSet::new());
        }
        self.envelope.target.r = r.max(2);
        self.start_read(cx, ReadPolicy::Optional)
    }

    pub(super) fn merge_writes(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        mut draft: Box<Draft>,
        started_at_us: u64,
    ) -> Stage {
        let row = self.plan_writes(cx, &mut draft, started_at_us);
        if self.planned.is_empty() {
            return Stage::Ended;
        }
        let target @ Target { table, key, .. } = &self.envelope.target;
        let SiblingLimits { merge_threshold, max_siblings, .. } = table.limits();
        let needs_merge = merge_threshold.is_some_and(|limit| row.set.len() > limit.max(1));
        let Some(module) = table.module.as_ref().filter(|_| needs_merge) else {
            if draft.row != draft.base_row {
                let request = target.sync_request(cx.io, draft.row.set, Vec::new());
                cx.io.store(Job::LocalReadRepair, request);
            }
            return self.dismiss_all(cx, Write::store_unmerged);
        };
        let unmerged = if self.partial.is_some() && self.attempt.is_none() {
            possible_retries(&row.set, max_siblings)
        } else {
            Vec::new()
        };
        let inputs = merge_inputs(&row.set, &unmerged);
        (draft.row, draft.has_writes) = (row, true);
        if inputs.len() < 2 {
            return self.commit(cx, draft);
        }
        cx.io.counters.write_merges += 1;
        cx.io.run_module(
            Job::CoordinatorModuleCall(self.envelope.id),
            module_request(table, key, module, &inputs),
        );
        Stage::Merging { draft, unmerged }
    }

    /// Returns the draft's row with the write of each member as a sibling. Their timestamp is from
    /// before the lookup: a retry may have completed elsewhere since, and a later write must win.
    fn plan_writes(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        draft: &mut Draft,
        now_us: u64,
    ) -> Row {
        self.planned.extend(self.waiting.drain(..).filter(|id| cx.requests.is_in_time(cx.io, *id)));
        let mut row = draft.row.clone();
        for &id in &self.planned {
            let mint_params = self.mint_params(cx);
            let member = cx.requests.expect_write_mut(id);
            let change = member.change();
            let write =
                change.client_write(cx.io, &self.envelope.target.table, change.client_context());
            let applied_write;
            (row, applied_write) = plan_write(row, &write, &MintParams { now_us, ..mint_params });
            member.on_planned(member.ack_for(&applied_write));
            draft.applied_keys.extend(write.idempotency.map(|key| (key, row.set.newest_us())));
        }
        row
    }

    /// Commits the module's result. If it has none, stores each write separately.
    pub(super) fn on_merged(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        mut draft: Box<Draft>,
        unmerged: &[Dot],
        reply: ModuleResponse,
    ) -> Stage {
        let ModuleResponse::Done { value, .. } = reply else {
            return self.dismiss_all(cx, Write::store_unmerged);
        };
        let inputs = merge_inputs(&draft.row.set, unmerged);
        let Target { table, key, .. } = &self.envelope.target;
        // The module has received tombstones as empty states, if they record what they removed.
        let value = value.filter(|_| !inputs.is_absent() || !removes_observed_contents(table));
        let content_type = match &value {
            Some(value) => {
                let siblings = module_siblings(&inputs);
                if table.has_documents() && decimals::is_stored_in(&siblings) {
                    decimals::STATE_CONTENT_TYPE.into()
                } else {
                    merged_content_type(&siblings, value)
                }
            }
            None if unmerged.is_empty() => tombstone_record(table, inputs.context()).encode(),
            None => Arc::from(""),
        };
        // The result expires like its inputs, even if that time has passed by now.
        let metadata = table.lifecycle(&inputs, 0).metadata_of_merge();
        let limits = cx.io.cluster.context_limits(key);
        let row = mem::take(&mut draft.row);
        (draft.row, _) = plan_merge(
            row,
            unmerged,
            (value, content_type),
            metadata,
            &self.mint_params(cx),
            limits,
        );
        self.commit(cx, draft)
    }
}
