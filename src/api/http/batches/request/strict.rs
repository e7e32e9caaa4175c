//! Converts batch requests to strict table requests.

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::request::{Condition, RequestKind};

use super::{EntryFields, EntryKind, NodeRequest};
use crate::problem::Problem;
use crate::strict::attempt::RetryInfo;
use crate::strict::check_quorum;
use crate::strict::condition::{Precondition, RawPreconditions};
use crate::strict::writes::{StrictWrite, WriteOptions};
use crate::{context_token, expires, idempotency};

impl EntryFields<'_> {
    /// Builds the node request for an item in a strict table.
    pub(super) fn to_strict_request(
        &self,
        node: &Node,
        retry_info: RetryInfo,
        entry_kind: EntryKind,
        table: &Table,
        (partition, key): (Partition, &ItemKey),
    ) -> Result<NodeRequest, Problem> {
        check_quorum(|name| self.quorum_param(name))?;
        let item = |kind, attempt| StrictItemRequest {
            partition,
            key: key.clone(),
            kind,
            attempt,
            timeout_ms: 0,
        };
        let options = || self.write_options(node, retry_info, key);
        let StrictWrite { kind, attempt, precondition } = match entry_kind {
            EntryKind::Get => {
                return Ok(NodeRequest::Strict(
                    item(RequestKind::Get, None),
                    Precondition::default(),
                ));
            }
            EntryKind::Put => {
                let (value, content_type) = self.put_value(table)?;
                options()?.put(table, key, value, content_type.into())?
            }
            EntryKind::Delete => options()?.delete(key)?,
            EntryKind::Check => {
                let options = options()?;
                if options.precondition.condition == Condition::None {
                    return Err(Problem::bad_request(
                        "a check requires a condition: if_match with an etag or \"*\", or \
                         if_none_match with \"*\"",
                    ));
                }
                options.check(key)?
            }
            EntryKind::Operation => {
                let operation = self.operation(table)?;

                options()?.apply_operation(table, key, operation)?
            }
        };
        Ok(NodeRequest::Strict(item(kind, attempt), precondition))
    }

    /// Collects the precondition, idempotency key and expiry that a single request would carry in
    /// its headers.
    fn write_options(
        &self,
        node: &Node,
        retry_info: RetryInfo,
        key: &ItemKey,
    ) -> Result<WriteOptions<'_>, Problem> {
        let bytes = |text| Option::map(text, str::as_bytes);
        let context = self.context.as_deref();
        let conditions = RawPreconditions {
            read_context: context.map(|text| context_token::parse(key, text)).transpose()?,
            if_match: bytes(self.if_match.as_deref()).into_iter().collect(),
            if_none_match: bytes(self.if_none_match.as_deref()).into_iter().collect(),
        };
        let expires = self.expires.as_deref();
        let idempotency_key = bytes(self.idempotency_key.as_deref());
        Ok(WriteOptions {
            retry_info,
            idempotency_key: idempotency_key.map(idempotency::parse_key).transpose()?,
            precondition: Precondition::new(&conditions, key)?,
            expires: (expires, expires::parse_item_expiry(node, expires)?),
        })
    }
}
