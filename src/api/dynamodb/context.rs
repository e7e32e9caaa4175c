//! The per-request context of DynamoDB operations: table lookup, authorization and rate limiting.
//!
//! Guarantees: a client learns nothing about a table that its access key has no permission for, not
//! even whether the table exists.

use std::ops::Deref;
use std::sync::Arc;

use kinfold_api::access::rate_limits::RateLimitScope;
use kinfold_api::limiter::{ReadReservation, RequestPermit};
use kinfold_api::{ApiRequest, write_checks};
use kinfold_attributes::schema::{ItemSchema, Schema};
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::sha256::hash_parts;
use kinfold_cluster::access::limits::Usage;
use kinfold_cluster::access::{Action, Scope};
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::request::{RequestAttempt, RequestKind, Response, StrictRequestId};

use crate::error::{self, Error, Result};
use crate::wire::header;
use crate::{DynamoDbService, retries, signature};

/// How long a request waits for a Raft leader, in milliseconds. The server has to do the waiting,
/// because SDKs use up their four attempts within 100 ms.
pub const REQUEST_TIMEOUT_MS: u64 = 5_000;

/// The node, caller and body of the DynamoDB request being handled.
pub struct RequestContext<'a> {
    pub service: &'a DynamoDbService,
    pub node: &'a Node,
    pub call: &'a ApiRequest<'a>,
    pub body: &'a [u8],
    pub permit: &'a RequestPermit<'a>,
}

impl<'a> RequestContext<'a> {
    /// Waits until the request may read one item for each element of `tables`. Drop the result when they
    /// are rendered.
    pub async fn reserve_reads(&self, tables: &[TableId]) -> Result<ReadReservation<'a>> {
        let reservation = self.permit.reserve_reads(tables, &mut { REQUEST_TIMEOUT_MS }).await;
        reservation.map_err(|problem| Error::from(problem).before_execution())
    }

    /// Waits until the request may read a page of `table`, which ends at 1 MB.
    pub async fn reserve_page(&self, table: TableId) -> Result<ReadReservation<'a>> {
        let reservation = self.permit.reserve_page(table, 1, &mut { REQUEST_TIMEOUT_MS }).await;
        reservation.map_err(|problem| Error::from(problem).before_execution())
    }
}

/// A table that has a DynamoDB schema.
#[derive(Clone, Debug)]
pub struct DynamoTable {
    pub table: Arc<Table>,
    pub schema: Arc<Schema>,
}

/// Identifies one SDK call across all of its retries.
pub struct SdkInvocation {
    /// SHA-256 of the invocation id, access key id, operation name and request body.
    pub hash: [u8; 32],
    /// Whether the SDK marks this request as the first attempt.
    pub is_first_attempt: bool,
}

impl SdkInvocation {
    /// Returns the identity under which this call's request for `key` is deduplicated. The time of
    /// the first attempt is unknown, because SDKs do not send it.
    pub fn attempt(&self, key: &ItemKey) -> RequestAttempt {
        let request_id = hash_parts(&[&self.hash, key.as_bytes()]);
        RequestAttempt {
            request_id: StrictRequestId(std::array::from_fn(|index| request_id[index])),
            // Use a constant payload digest: the request id is already a hash of the whole request.
            digest: 1,
            sent_us: 0,
            is_first: self.is_first_attempt,
        }
    }

    /// Like [`Self::attempt`], for a single write. Retries get the current time too: otherwise a
    /// Raft group that has evicted deduplication records early would reject them all as too old.
    pub fn write_attempt(&self, key: &ItemKey, now_us: u64) -> RequestAttempt {
        RequestAttempt { sent_us: now_us, ..self.attempt(key) }
    }
}

impl Deref for DynamoTable {
    type Target = Table;

    fn deref(&self) -> &Table {
        &self.table
    }
}

impl DynamoTable {
    /// Wraps `table`, or returns `None` if it has no DynamoDB schema.
    pub fn from_table(table: &Arc<Table>) -> Option<Self> {
        let schema = table.definition.schema.clone()?;
        let table = table.clone();
        Some(DynamoTable { table, schema })
    }

    pub fn shape(&self) -> &ItemSchema {
        &self.schema.shape
    }

    /// Builds a request to one partition's Raft group that concerns this table as a whole, not a
    /// single item.
    pub fn partition_request(&self, partition: u32, kind: RequestKind) -> StrictItemRequest {
        // Use a dummy partition key: the receiver reads only the table id from the item key.
        strict_request(Partition(partition), ItemKey::new(self.id, &[0], None), kind)
    }
}

/// Builds a request for a partition's Raft group. The node assigns the request id.
pub fn strict_request(partition: Partition, key: ItemKey, kind: RequestKind) -> StrictItemRequest {
    StrictItemRequest { partition, key, kind, attempt: None, timeout_ms: REQUEST_TIMEOUT_MS }
}

/// Converts a rejection or an unexpected response type into a DynamoDB error.
pub fn response_error(response: Response) -> Error {
    match response {
        Response::Rejected(rejection) => rejection.into(),
        _ => error::internal("a node returned an unexpected response type"),
    }
}

impl RequestContext<'_> {
    /// Returns the DynamoDB table called `name`, or `None` if there is none. Does not check
    /// permissions.
    pub fn find_table(&self, name: &str) -> Option<DynamoTable> {
        self.node.tables().get(name).and_then(DynamoTable::from_table)
    }

    /// Looks up the table for an item operation. Fails if the table is hidden from the caller,
    /// missing or unavailable. Per-item permissions are checked later.
    pub fn table(&self, name: &str, action: Action) -> Result<DynamoTable> {
        if !self.call.caller.can_see_table(name) {
            self.authorize_table(action, name)?;
        }
        let table = self.find_table(name).ok_or_else(error::no_table)?;
        write_checks::ensure_not_restoring(&table)
            .map_err(|problem| error::table_unavailable(problem.detail()))?;
        Ok(table)
    }

    /// Fails unless the caller has permission for `action` on the whole table.
    pub fn authorize_table(&self, action: Action, table: &str) -> Result<()> {
        Ok(self.call.caller.authorize(action, Scope::Table(table))?)
    }

    /// Fails unless the caller has permission for `action` on the items with this partition key.
    pub fn authorize_partition_key(
        &self,
        action: Action,
        table: &Table,
        partition_key: &[u8],
    ) -> Result<()> {
        let scope = Scope::Items(&table.name, partition_key);
        Ok(self.call.caller.authorize(action, scope)?)
    }

    /// Fails if `usage` exceeds the rate limits of the table or of the caller's access key.
    pub fn check_rate_limits(&self, table: &Table, usage: Usage) -> Result<()> {
        Ok(RateLimitScope::new(self.call.caller, table).admit(self.node, usage)?)
    }

    /// Charges additional `usage`, known only after the request ran, to the rate limits of the
    /// table and the caller's access key.
    pub fn charge_rate_limits(&self, table: &Table, usage: Usage) {
        RateLimitScope::new(self.call.caller, table).charge(self.node, usage);
    }

    /// Returns the caller's access key id. With authentication off, all clients share the all-zero
    /// id.
    pub fn account_id(&self) -> [u8; 10] {
        self.call.caller.key_id().map_or([0; 10], |id| id.0)
    }

    /// Identifies the SDK call for deduplication. Returns `None` if the request has no
    /// invocation id.
    pub fn invocation(&self) -> Option<SdkInvocation> {
        let id = retries::invocation_id(self.call)?;
        let target = header(self.call, "x-amz-target").unwrap_or_default();
        Some(SdkInvocation {
            hash: hash_parts(&[id.as_bytes(), &self.account_id(), target.as_bytes(), self.body]),
            is_first_attempt: !retries::is_retry(self.call),
        })
    }

    /// Returns the ARN of a table, using the region of the request's signature.
    pub fn table_arn(&self, table: &str) -> String {
        let region = signature::region(self.call);
        format!("arn:aws:dynamodb:{region}:000000000000:table/{table}")
    }
}
