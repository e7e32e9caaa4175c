//! Reads and writes items through a node, as the HTTP handlers do.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use kinfold_causality::id::ItemKey;
use kinfold_causality::restore::rewrite_for_restore;
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::request::{
    Condition, ExpiryPolicy, Item, RequestKind, Response as StrictResponse, WriteOutcome,
};
use kinfold_strict::transactions::{Transaction, TransactionPart};

/// Timeout of a request. It is short, so that one unavailable partition does not stop a client.
const TIMEOUT_MS: u64 = 1_000;
const CONTENT_TYPE: &str = "text/plain";

/// Identifies an item at every site.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ItemId {
    pub table: &'static str,
    pub key: u32,
}

impl fmt::Debug for ItemId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.table, self.key)
    }
}

/// The result of reading an item.
#[derive(Clone, PartialEq, Debug)]
pub struct ItemState {
    /// The values of all siblings.
    pub values: BTreeSet<u64>,
    /// Whether the item is absent, or has a tombstone among its siblings.
    pub is_deleted: bool,
    /// The version of a strict item, and otherwise 0.
    pub version: u64,
}

/// The items that were read from one site.
pub type Contents = BTreeMap<ItemId, ItemState>;

const ABSENT: ItemState = ItemState { values: BTreeSet::new(), is_deleted: true, version: 0 };

fn encode(value: u64) -> Vec<u8> {
    value.to_string().into_bytes()
}

fn decode(bytes: &[u8]) -> u64 {
    String::from_utf8_lossy(bytes).parse().expect("clients write only numbers")
}

/// Returns a table, or fails if the node does not have it.
pub fn table(node: &Node, name: &str) -> Result<Arc<Table>> {
    node.tables().get(name).cloned().with_context(|| format!("the table {name} does not exist"))
}

/// Returns whether a node accepts client writes to a table.
pub fn is_writable(node: &Node, name: &str) -> bool {
    !node.readiness.is_shutting_down()
        && node.tables().get(name).is_some_and(|table| !table.definition.read_only)
}

/// Builds a request for an item of a strict table.
pub fn strict_request(node: &Node, item: ItemId, kind: RequestKind) -> Result<StrictItemRequest> {
    let table = table(node, item.table)?;
    let key = ItemKey::new(table.id, &encode(item.key.into()), None);
    Ok(StrictItemRequest {
        timeout_ms: TIMEOUT_MS,
        ..node.strict().item_request(&table, &key, kind)
    })
}

/// Builds a request that reads from all replicas, or writes to a majority.
pub fn eventual_request(
    node: &Node,
    item: ItemId,
    operation: ItemOperation,
) -> Result<ItemRequest> {
    let table = table(node, item.table)?;
    let key = encode(item.key.into());
    let replicas = table.definition.n.min(node.cluster.strict_replica_counts().0);
    Ok(ItemRequest {
        table: table.id,
        partition: node.cluster.partition(item.table, &key),
        key: ItemKey::new(table.id, &key, None),
        operation,
        r: replicas,
        w: replicas / 2 + 1,
        strict_quorum: true,
        timeout_ms: TIMEOUT_MS,
        idempotency: None,
        expires: Default::default(),
    })
}

/// Reads items of strict tables.
pub async fn read_strict(node: &Node, items: &[ItemId]) -> Result<Vec<Option<Item>>> {
    let requests = items.iter().map(|item| strict_request(node, *item, RequestKind::Get));
    Ok(node.strict().get_all(requests.collect::<Result<_>>()?).await?)
}

/// Reads items of the eventual table.
pub async fn read_eventual(node: &Node, items: &[ItemId]) -> Result<Vec<SiblingSet>> {
    let requests =
        items.iter().map(|item| eventual_request(node, *item, ItemOperation::Get { raw: true }));
    let responses = node.requests.execute_items(requests.collect::<Result<_>>()?).await;
    let sets = responses.into_iter().map(|response| match response.split_warnings().0 {
        Response::Absent { .. } => Ok(SiblingSet::new()),
        Response::Siblings { set, .. } => Ok(set),
        response => bail!("a read failed: {response:?}"),
    });
    sets.collect()
}

/// Stores an item of the eventual table from a backup.
pub async fn restore_eventual(node: &Node, item: ItemId, set: &SiblingSet) -> Result<()> {
    let run_id = node.catalog().generation(item.table).to_string();
    let restore = ItemOperation::Restore { set: rewrite_for_restore(set, &run_id) };
    match node.requests.execute_item(eventual_request(node, item, restore)?).await {
        Response::Rejected(rejection) => Err(rejection.into()),
        _ => Ok(()),
    }
}

/// Reads items of one table. Fails if the table is dropped or the node crashes meanwhile.
pub async fn read(node: &Node, name: &str, items: Vec<ItemId>) -> Result<Contents> {
    let before = table(node, name)?;
    let states: Vec<_> = if before.definition.is_strict() {
        let state = |item: Item| ItemState {
            values: [decode(&item.value)].into(),
            is_deleted: false,
            version: item.version.0,
        };
        read_strict(node, &items)
            .await?
            .into_iter()
            .map(|item| item.map_or(ABSENT, state))
            .collect()
    } else {
        let state = |set: SiblingSet| ItemState {
            values: set
                .siblings()
                .filter_map(|(_, sibling)| sibling.value.as_deref())
                .map(decode)
                .collect(),
            is_deleted: set.is_absent()
                || set.siblings().any(|(_, sibling)| sibling.is_tombstone()),
            version: 0,
        };
        read_eventual(node, &items).await?.into_iter().map(state).collect()
    };
    ensure!(
        table(node, name)?.id == before.id && !node.readiness.is_shutting_down(),
        "the read was interrupted"
    );
    Ok(items.into_iter().zip(states).collect())
}

/// Atomically stores `value` in strict items, or deletes them. Returns their versions, with 0 for
/// the delete of an absent item.
pub async fn write_strict(node: &Node, items: &[ItemId], value: Option<u64>) -> Result<Vec<u64>> {
    let kind = match value {
        Some(value) => RequestKind::Put {
            value: encode(value).into(),
            content_type: CONTENT_TYPE.into(),
            expiry: ExpiryPolicy::Never,
            condition: Condition::None,
        },
        None => RequestKind::Delete { condition: Condition::None },
    };
    let mut request = strict_request(node, items[0], kind.clone())?;
    if items.len() > 1 {
        let parts = items.iter().map(|item| {
            let StrictItemRequest { partition, key, kind, .. } =
                strict_request(node, *item, kind.clone())?;
            Ok(TransactionPart { partition, key, kind })
        });
        request.kind =
            RequestKind::Transact(Box::new(Transaction { parts: parts.collect::<Result<_>>()? }));
    }

    let responses = match node.requests.execute_strict(request).await {
        StrictResponse::Transaction { is_committed: true, responses } => responses,
        response => vec![Some(response)],
    };
    let versions = responses.into_iter().map(|response| match response {
        Some(StrictResponse::Written { outcome: WriteOutcome::Done { version }, .. }) => {
            Ok(version.0)
        }
        Some(StrictResponse::Written { outcome: WriteOutcome::NotFound, .. }) => Ok(0),
        response => bail!("{response:?}"),
    });
    versions.collect()
}

/// Replaces the siblings that a majority of replicas has with `value`, or with a tombstone.
pub async fn write_eventual(node: &Node, item: ItemId, value: Option<u64>) -> Result<()> {
    let read = eventual_request(node, item, ItemOperation::Get { raw: true })?;
    let read = ItemRequest { r: read.w, ..read };
    let client_context = match node.requests.execute_item(read.clone()).await.split_warnings().0 {
        Response::Siblings { set, .. } => set.context().clone(),
        Response::Absent { context } => context.unwrap_or_default(),
        response => bail!("{response:?}"),
    };
    let operation = match value {
        Some(value) => ItemOperation::Put {
            client_context,
            value: encode(value).into(),
            content_type: CONTENT_TYPE.into(),
            return_item: false,
        },
        None => ItemOperation::Delete { client_context: Some(client_context) },
    };
    match node.requests.execute_item(ItemRequest { operation, ..read }).await {
        Response::Written { .. } => Ok(()),
        response => bail!("{response:?}"),
    }
}
