//! The per-request context of DynamoDB operations: table lookup, authorization and rate limiting.
//!
//! Guarantees: a client learns nothing about a table that its access key has no permission for, not
//! even whether the table exists.

use std::ops::Deref;
use std::sync::Arc;

use kinfold_api::access::shares::Share;
use kinfold_api::{Call, taking};
use kinfold_attributes::schema::{Schema, Shape};
use kinfold_node::Node;
use kinfold_protocol::access::limits::Usage;
use kinfold_protocol::access::{Action, Scope};
use kinfold_protocol::catalog::Table;
use kinfold_protocol::groups::StrictItem;
use kinfold_protocol::id::{ItemKey, Partition};
use kinfold_protocol::strict::request::{Ask, Response};
use sha2::{Digest, Sha256};

use crate::error::{self, Error, Result};
use crate::wire::header;
use crate::{Service, signature};

/// How long a request waits for a Raft leader, in milliseconds. The server has to do the waiting,
/// because SDKs use up their four attempts within 100 ms.
pub const PATIENCE_MS: u64 = 5_000;

/// The node, caller and body of the DynamoDB request being handled.
pub struct Context<'a> {
    pub service: &'a Service,
    pub node: &'a Node,
    pub call: &'a Call<'a>,
    pub body: &'a [u8],
}

/// A table that has a DynamoDB schema.
#[derive(Clone, Debug)]
pub struct Known {
    table: Arc<Table>,
    pub schema: Arc<Schema>,
}

/// Identifies one SDK call across all of its retries.
pub struct Invocation {
    /// SHA-256 of the invocation id, access key id, operation name and request body.
    pub hash: [u8; 32],
    /// Whether the `amz-sdk-request` header marks this request as the first attempt.
    pub is_first: bool,
}

impl Deref for Known {
    type Target = Table;

    fn deref(&self) -> &Table {
        &self.table
    }
}

impl Known {
    /// Wraps `table`, or returns `None` if it has no DynamoDB schema.
    pub fn of(table: &Arc<Table>) -> Option<Self> {
        let schema = table.definition.schema.clone()?;
        let table = table.clone();
        Some(Known { table, schema })
    }

    pub fn shape(&self) -> &Shape {
        &self.schema.shape
    }

    /// Builds a table-level request for one partition's Raft group.
    pub fn about(&self, partition: u32, ask: Ask) -> StrictItem {
        // The key only identifies the table, so a dummy partition key is enough.
        question(Partition(partition), ItemKey::new(self.id, &[0], None), ask)
    }
}

/// Builds a request for a partition's Raft group. The node assigns the request id.
pub fn question(partition: Partition, key: ItemKey, ask: Ask) -> StrictItem {
    StrictItem { partition, key, ask, attempt: None, timeout_ms: PATIENCE_MS }
}

/// Converts a rejection or an unexpected response type into a DynamoDB error.
pub fn refused(response: Response) -> Error {
    match response {
        Response::Refused(refusal) => refusal.into(),
        _ => error::internal("a node answered with something else than it was asked for"),
    }
}

/// Returns the SHA-256 hash of `parts`, each prefixed with its length.
pub fn hash(parts: &[&[u8]]) -> [u8; 32] {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    hash.finalize().into()
}

impl Context<'_> {
    /// Returns the DynamoDB table called `name`, or `None` if there is none. Does not check
    /// permissions.
    pub fn find(&self, name: &str) -> Option<Known> {
        self.node.tables().get(name).and_then(Known::of)
    }

    /// Looks up the table for an item operation. Fails if the table is hidden from the caller,
    /// missing or unavailable. Per-item permissions are checked later.
    pub fn table(&self, name: &str, action: Action) -> Result<Known> {
        if !self.call.caller.sees(name) {
            self.may(action, name)?;
        }
        let table = self.find(name).ok_or_else(error::no_table)?;
        taking::anything(&table).map_err(|problem| error::not_yet(problem.detail()))?;
        Ok(table)
    }

    /// Fails unless the caller has permission for `action` on the whole table.
    pub fn may(&self, action: Action, table: &str) -> Result<()> {
        Ok(self.call.caller.may(action, Scope::Table(table))?)
    }

    /// Fails unless the caller has permission for `action` on the items with this partition key.
    pub fn may_at(&self, action: Action, table: &Table, partition_key: &[u8]) -> Result<()> {
        let scope = Scope::Items(&table.name, partition_key);
        Ok(self.call.caller.may(action, scope)?)
    }

    /// Fails if `usage` exceeds the rate limits of the table or of the caller's access key.
    pub fn admit(&self, table: &Table, usage: Usage) -> Result<()> {
        Ok(Share::of(self.call.caller, table).admit(self.node, usage)?)
    }

    /// Charges the rate limits for usage beyond the amount that the request was admitted with.
    pub fn charge(&self, table: &Table, usage: Usage) {
        Share::of(self.call.caller, table).charge(self.node, usage);
    }

    /// Returns the caller's access key id. With authentication off, all clients share the all-zero
    /// id.
    pub fn account(&self) -> [u8; 10] {
        self.call.caller.key_id().map_or([0; 10], |id| id.0)
    }

    /// Identifies the SDK call for deduplication. Returns `None` if the request has no
    /// `amz-sdk-invocation-id` header.
    pub fn invocation(&self) -> Option<Invocation> {
        let id = header(self.call, "amz-sdk-invocation-id")?;
        let target = header(self.call, "x-amz-target").unwrap_or_default();
        let mut said = header(self.call, "amz-sdk-request").unwrap_or_default().split(';');
        Some(Invocation {
            hash: hash(&[id.as_bytes(), &self.account(), target.as_bytes(), self.body]),
            is_first: said.any(|part| part.trim() == "attempt=1"),
        })
    }

    /// Returns the ARN of a table, using the region of the request's signature.
    pub fn arn(&self, table: &str) -> String {
        let region = signature::region(self.call);
        format!("arn:aws:dynamodb:{region}:000000000000:table/{table}")
    }
}
