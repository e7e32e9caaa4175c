//! What a client asks to write, and the version and the context that result from it.

use kinfold_causality::context::Context;
use kinfold_causality::dot::Dot;
use kinfold_causality::expiry::{NEVER_EXPIRES_US, RequestedExpiry};
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_cluster::catalog::Table;

use crate::editing::deletion::{may_combine_writes, tombstone_for};
use crate::io::Io;
use crate::message::{ItemOperation, ItemRequest};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::{AppliedWrite, ClientWrite};

/// A put, a delete, a restore or an operation.
pub(super) struct Change {
    pub operation: ItemOperation,
    pub idempotency: Option<IdempotencyRecord>,
    pub expires: RequestedExpiry,
    reads_item: bool,
}

impl Change {
    /// Describes a request for an item in this table.
    pub fn new(request: ItemRequest, table: &Table) -> Self {
        let reads_item = match &request.operation {
            ItemOperation::Delete { client_context } => {
                client_context.is_none() || may_combine_writes(table)
            }
            operation => operation.is_operation(),
        };
        let ItemRequest { operation, idempotency, expires, .. } = request;
        Change { operation, idempotency, expires, reads_item }
    }

    /// Returns whether the change depends on the item's state: an operation, a delete without a context,
    /// or one that must be [checked](super::deletes).
    pub fn reads_item(&self) -> bool {
        self.reads_item
    }

    /// Returns the expiry time from the request or else the table's TTL, in microseconds since the
    /// Unix epoch. Returns `None` if neither sets one.
    pub fn expiry_us(&self, io: &Io<'_>, table: &Table) -> Option<u64> {
        match &self.expires {
            RequestedExpiry::At(at_us) => Some(*at_us),
            // Most items have no TTL, and need no expiry metadata.
            RequestedExpiry::Kept(lineage) => {
                Some(lineage.expires_at_us()).filter(|at_us| *at_us != NEVER_EXPIRES_US)
            }
            RequestedExpiry::Default | RequestedExpiry::Keep => {
                let ttl_ms = table.definition.expire_after?;
                Some(io.timestamp_us().saturating_add(ttl_ms.saturating_mul(1_000)))
            }
        }
    }

    /// Returns the context of a put or a delete, which is empty if it has none.
    pub fn client_context(&self) -> Context {
        match &self.operation {
            ItemOperation::Put { client_context, .. } => client_context.clone(),
            ItemOperation::Delete { client_context } => client_context.clone().unwrap_or_default(),
            operation => unreachable!("{operation:?} is not stored as a sibling"),
        }
    }

    /// Builds the write to store for a put or a delete that supersedes `client_context`.
    pub fn client_write(&self, io: &Io<'_>, table: &Table, client_context: Context) -> ClientWrite {
        let (value, content_type, client_context) = match &self.operation {
            ItemOperation::Put { value, content_type, .. } => {
                (Some(value.clone()), content_type.clone(), client_context)
            }
            _ => {
                let (superseded, record) = tombstone_for(table, client_context);
                (None, record.encode(), superseded)
            }
        };
        let kept = if let RequestedExpiry::Kept(lineage) = &self.expires {
            Some(lineage.clone())
        } else {
            None
        };
        ClientWrite {
            client_context,
            content_type,
            idempotency: self.idempotency,
            expires_at_us: value.as_ref().and_then(|_| self.expiry_us(io, table)),
            kept,
            rules: table.lifecycle_rules(),
            now_us: io.cluster_time_us(),
            value,
        }
    }

    /// Returns the causal context for a write's response: the client's context plus this write. The
    /// result must never cover a concurrent sibling.
    pub fn response_context(&self, AppliedWrite { dot, delta }: &AppliedWrite) -> Context {
        let mut context = self.client_context();
        if self.reads_item {
            context.record_incarnation(delta.context().incarnation());
        }
        for covered_dot in [*dot].into_iter().chain(self.idempotency.map(IdempotencyRecord::dot)) {
            context.add(covered_dot, delta.context().last_write_us(covered_dot.actor));
        }
        if is_planted(PlantedBug::TokenCoversUnseen) {
            (1..dot.counter).for_each(|counter| context.add(Dot { counter, ..*dot }, 0));
        }
        context
    }
}
