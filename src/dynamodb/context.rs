//! What all operations have at hand: the node, the client, and the tables that it may use.
//!
//! Promises: a client learns nothing of a table for which its key has no grant, not even whether it exists.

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

/// How long a request waits for a leader, in milliseconds. SDKs do not wait: their four attempts are over
/// within a tenth of a second.
pub const PATIENCE_MS: u64 = 5_000;

/// One request.
pub struct Context<'a> {
    pub service: &'a Service,
    pub node: &'a Node,
    pub call: &'a Call<'a>,
    pub body: &'a [u8],
}

/// A table of this API.
#[derive(Clone, Debug)]
pub struct Known {
    table: Arc<Table>,
    pub schema: Arc<Schema>,
}

/// One call of an SDK, which may send it several times.
pub struct Invocation {
    /// A hash of its id, its credentials and its body.
    pub hash: [u8; 32],
    /// Whether the SDK says that it has not sent it before.
    pub is_first: bool,
}

impl Deref for Known {
    type Target = Table;

    fn deref(&self) -> &Table {
        &self.table
    }
}

impl Known {
    /// None for a table of kinfold's own API.
    pub fn of(table: &Arc<Table>) -> Option<Self> {
        let schema = table.definition.schema.clone()?;
        let table = table.clone();
        Some(Known { table, schema })
    }

    pub fn shape(&self) -> &Shape {
        &self.schema.shape
    }

    /// A question to a group that is about this table, and no single item.
    pub fn about(&self, partition: u32, ask: Ask) -> StrictItem {
        // Any key of the table does.
        question(Partition(partition), ItemKey::new(self.id, &[0], None), ask)
    }
}

/// A question to a group, which the node names.
pub fn question(partition: Partition, key: ItemKey, ask: Ask) -> StrictItem {
    StrictItem { partition, key, ask, attempt: None, timeout_ms: PATIENCE_MS }
}

/// The error for an answer that is not the one that was hoped for.
pub fn refused(response: Response) -> Error {
    match response {
        Response::Refused(refusal) => refusal.into(),
        _ => error::internal("a node answered with something else than it was asked for"),
    }
}

/// A hash of these parts.
pub fn hash(parts: &[&[u8]]) -> [u8; 32] {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    hash.finalize().into()
}

impl Context<'_> {
    /// The table of this name, if there is one.
    pub fn find(&self, name: &str) -> Option<Known> {
        self.node.tables().get(name).and_then(Known::of)
    }

    /// The table with whose items the client wants to do this. Its right to each item is checked later.
    pub fn table(&self, name: &str, action: Action) -> Result<Known> {
        if !self.call.caller.sees(name) {
            self.may(action, name)?;
        }
        let table = self.find(name).ok_or_else(error::no_table)?;
        taking::anything(&table).map_err(|problem| error::not_yet(problem.detail()))?;
        Ok(table)
    }

    /// Refuses a client that may not do this with the whole table.
    pub fn may(&self, action: Action, table: &str) -> Result<()> {
        Ok(self.call.caller.may(action, Scope::Table(table))?)
    }

    /// Refuses a client that may not do this with the items of a partition key.
    pub fn may_at(&self, action: Action, table: &Table, partition_key: &[u8]) -> Result<()> {
        let scope = Scope::Items(&table.name, partition_key);
        Ok(self.call.caller.may(action, scope)?)
    }

    /// Refuses a request that is over the limits of the table or of the client's key.
    pub fn admit(&self, table: &Table, usage: Usage) -> Result<()> {
        Ok(Share::of(self.call.caller, table).admit(self.node, usage)?)
    }

    /// Counts what a request used beyond what it was admitted for.
    pub fn charge(&self, table: &Table, usage: Usage) {
        Share::of(self.call.caller, table).charge(self.node, usage);
    }

    /// The id of the client's key; zeros on an open cluster, where all clients are one.
    pub fn account(&self) -> [u8; 10] {
        self.call.caller.key_id().map_or([0; 10], |id| id.0)
    }

    /// Which call this is; none if the client does not say so.
    pub fn invocation(&self) -> Option<Invocation> {
        let id = header(self.call, "amz-sdk-invocation-id")?;
        let target = header(self.call, "x-amz-target").unwrap_or_default();
        let mut said = header(self.call, "amz-sdk-request").unwrap_or_default().split(';');
        Some(Invocation {
            hash: hash(&[id.as_bytes(), &self.account(), target.as_bytes(), self.body]),
            is_first: said.any(|part| part.trim() == "attempt=1"),
        })
    }

    /// The ARN of a table, in the client's region.
    pub fn arn(&self, table: &str) -> String {
        let region = signature::region(self.call);
        format!("arn:aws:dynamodb:{region}:000000000000:table/{table}")
    }
}
