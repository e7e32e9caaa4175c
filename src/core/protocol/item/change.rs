//! What a client asks to write, and the version and the context that result from it.

use kinfold_causality::context::Context;
use kinfold_causality::dot::Dot;
use kinfold_causality::expiry::RequestedExpiry;
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_cluster::catalog::Table;

use crate::editing::deletion::tombstone_record;
use crate::io::Io;
use crate::message::ItemOperation;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::{AppliedWrite, ClientWrite};

/// A put, a delete, a restore or an operation.
pub(super) struct Change {
    pub operation: ItemOperation,
    pub idempotency: Option<IdempotencyRecord>,
    pub expires: RequestedExpiry,
}

impl Change {
    /// Returns whether the change depends on the item's state: an operation, or a delete without a context.
    pub fn reads_item(&self) -> bool {
        self.operation.is_operation()
            || matches!(self.operation, ItemOperation::Delete { client_context: None })
    }

    /// Returns whether the request has `expires=keep`.
    pub fn keeps_expiry(&self) -> bool {
        self.expires == RequestedExpiry::Keep
    }

    /// Returns the expiry time that the request sets, if any.
    pub fn requested_expiry_us(&self) -> Option<u64> {
        match self.expires {
            RequestedExpiry::At(at_us) => Some(at_us),
            RequestedExpiry::Default | RequestedExpiry::Keep => None,
        }
    }

    /// Returns the expiry time from the request or else the table's TTL, in microseconds since the
    /// Unix epoch. Returns `None` if neither sets one.
    pub fn expiry_us(&self, io: &Io<'_>, table: &Table) -> Option<u64> {
        self.requested_expiry_us().or_else(|| {
            let ttl_ms = table.definition.expire_after?;
            Some(io.ttl_start_us().saturating_add(ttl_ms.saturating_mul(1_000)))
        })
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
        let (value, content_type) = match &self.operation {
            ItemOperation::Put { value, content_type, .. } => {
                (Some(value.clone()), content_type.clone())
            }
            _ => (None, tombstone_record(table, &client_context).encode()),
        };
        ClientWrite {
            client_context,
            content_type,
            idempotency: self.idempotency,
            expires_at_us: value.as_ref().and_then(|_| self.expiry_us(io, table)),
            now_us: io.cluster_time_us(),
            value,
        }
    }

    /// Returns the causal context for a write's response: the client's context plus this write. The
    /// result must never cover a concurrent sibling.
    pub fn response_context(&self, AppliedWrite { dot, delta }: &AppliedWrite) -> Context {
        let mut context = self.client_context();
        for covered_dot in [*dot].into_iter().chain(self.idempotency.map(IdempotencyRecord::dot)) {
            context.add(covered_dot, delta.context().last_write_us(covered_dot.actor));
        }
        if is_planted(PlantedBug::TokenCoversUnseen) {
            (1..dot.counter).for_each(|counter| context.add(Dot { counter, ..*dot }, 0));
        }
        context
    }
}
