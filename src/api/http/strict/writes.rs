//! Builds writes to items of strict tables, for both single requests and batches.
//!
//! Guarantees: a write has the same request id and fingerprint whether it is sent alone or in a
//! batch, so it can be retried either way.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::duration;
use kinfold_causality::expiry::{NEVER_EXPIRES_US, RequestedExpiry};
use kinfold_causality::id::ItemKey;
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_protocol::editing::documents::BodyFormat;
use kinfold_strict::request::{Condition, ExpiryPolicy, RequestAttempt, RequestKind};

use super::attempt::RetryInfo;
use super::condition::{Precondition, RawPreconditions};
use crate::items::operation_body::OperationBody;
use crate::problem::Problem;
use crate::{ApiRequest, idempotency};

/// The retry information, precondition and expiry of a write.
pub struct WriteOptions<'a> {
    pub retry_info: RetryInfo,
    /// The client's idempotency key, without quotes.
    pub idempotency_key: Option<&'a [u8]>,
    pub precondition: Precondition,
    /// The requested expiry, as raw text and parsed.
    pub expires: (Option<&'a str>, RequestedExpiry),
}

/// A strict write, ready to submit to the node.
pub struct StrictWrite {
    pub kind: RequestKind,
    pub attempt: Option<RequestAttempt>,
    pub precondition: Precondition,
}

impl<'a> WriteOptions<'a> {
    /// Reads the write options from a single request's headers.
    pub fn from_request(
        node: &Node,
        request: &ApiRequest<'a>,
        item_key: &ItemKey,
        expires: (Option<&'a str>, RequestedExpiry),
    ) -> Result<Self, Problem> {
        Ok(WriteOptions {
            retry_info: RetryInfo::from_request(node, request)?,
            idempotency_key: idempotency::key_from_headers(
                request.header_flags,
                &request.parts.headers,
            )?,
            precondition: Precondition::new(
                &RawPreconditions::from_request(request, item_key)?,
                item_key,
            )?,
            expires,
        })
    }

    /// Builds a put of `value`. A document passes through its table's module.
    pub fn put(
        self,
        table: &Table,
        item_key: &ItemKey,
        value: Bytes,
        content_type: Arc<str>,
    ) -> Result<StrictWrite, Problem> {
        let attempt = self.attempt(item_key, &[b"PUT", content_type.as_bytes(), &value])?;
        let (expiry, condition) = (self.expiry(table)?, self.precondition.condition.clone());
        let kind = if table.has_documents() {
            let OperationBody { operation, .. } =
                OperationBody::new(table, (value, &content_type), Some(BodyFormat::Whole))?;
            RequestKind::ApplyOperation { operation, expiry, condition }
        } else {
            crate::indexes::check_put(table, &value, &content_type)?;
            RequestKind::Put { value, content_type, expiry, condition }
        };
        Ok(self.into_write(kind, attempt))
    }

    /// Builds a data type operation.
    pub fn apply_operation(
        self,
        table: &Table,
        item_key: &ItemKey,
        OperationBody { operation, fingerprint }: OperationBody,
    ) -> Result<StrictWrite, Problem> {
        let attempt = self.attempt(item_key, &[b"POST", &fingerprint])?;
        let expiry = match self.expiry(table)? {
            ExpiryPolicy::Never if self.expires.1 == RequestedExpiry::Default => {
                ExpiryPolicy::Unchanged
            }
            expiry => expiry,
        };
        let kind = RequestKind::ApplyOperation {
            operation,
            expiry,
            condition: self.precondition.condition.clone(),
        };
        Ok(self.into_write(kind, attempt))
    }

    /// Builds a delete.
    pub fn delete(self, item_key: &ItemKey) -> Result<StrictWrite, Problem> {
        let attempt = self.attempt(item_key, &[b"DELETE"])?;
        let condition = self.precondition.condition.clone();
        Ok(self.into_write(RequestKind::Delete { condition }, attempt))
    }

    /// Builds a transaction's condition check, which does not modify the item.
    pub fn check(self, item_key: &ItemKey) -> Result<StrictWrite, Problem> {
        let attempt = self.attempt(item_key, &[b"CHECK"])?;
        let condition = self.precondition.condition.clone();
        Ok(self.into_write(RequestKind::Check { condition }, attempt))
    }

    fn into_write(self, kind: RequestKind, attempt: Option<RequestAttempt>) -> StrictWrite {
        StrictWrite { kind, attempt, precondition: self.precondition }
    }

    fn attempt(
        &self,
        item_key: &ItemKey,
        fingerprint_parts: &[&[u8]],
    ) -> Result<Option<RequestAttempt>, Problem> {
        let precondition = self.precondition.to_bytes();
        let expires = self.expires.0.map(str::as_bytes);
        let fingerprint_parts =
            fingerprint_parts.iter().copied().chain([&precondition[..]]).chain(expires);
        self.retry_info.attempt(
            item_key,
            self.idempotency_key,
            &fingerprint_parts.collect::<Vec<_>>(),
        )
    }

    /// Returns the written item's expiry, defaulting to the table's TTL.
    fn expiry(&self, table: &Table) -> Result<ExpiryPolicy, Problem> {
        let relative_expiry = |ttl_ms: u64| ExpiryPolicy::After(ttl_ms.saturating_mul(1_000));
        let default_expiry = table.definition.expire_after.map(relative_expiry);
        Ok(match self.expires {
            (_, RequestedExpiry::Default) => default_expiry.unwrap_or(ExpiryPolicy::Never),
            // The condition determines whether the write creates the item.
            (_, RequestedExpiry::Keep | RequestedExpiry::Kept(_)) => {
                match (&self.precondition.condition, default_expiry) {
                    (Condition::Absent, Some(default_expiry)) => default_expiry,
                    (Condition::None, Some(_)) => {
                        return Err(Problem::bad_request(
                            "in a strict table with expire_after, expires=keep needs a condition: send \
                         the context of your read, If-Match or If-None-Match",
                        ));
                    }
                    _ => ExpiryPolicy::Unchanged,
                }
            }
            (_, RequestedExpiry::At(NEVER_EXPIRES_US)) => ExpiryPolicy::Never,
            // Pass a duration such as `30d` on as a relative TTL, so that the Raft leader counts it
            // from the time of the write.
            (text, RequestedExpiry::At(expires_at_us)) => text
                .and_then(duration::parse_ms)
                .map_or(ExpiryPolicy::At(expires_at_us), relative_expiry),
        })
    }
}
