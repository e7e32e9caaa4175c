//! A table's busiest partition keys (see `docs/monitoring.md`).

use serde::Deserialize;

use crate::item_json::{decode_key, not_json};
use crate::path::segment;
use crate::{Call, ClientError, Reply, Request, Table};

/// A table's busiest partition keys, counted on all nodes.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct HotKeys {
    /// The hot keys that the access key may read, busiest first.
    pub keys: Vec<HotKey>,
    /// Nodes that did not respond, so their requests are not counted.
    pub unreachable_nodes: Vec<String>,
    /// Always empty, because every member of a cluster tracks hot keys.
    pub outdated_nodes: Vec<String>,
}

/// A partition key with its request rates and its replicas.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct HotKey {
    /// The partition key, which may be arbitrary bytes.
    pub partition_key: Vec<u8>,
    /// The partition key attribute in DynamoDB JSON. DynamoDB tables only.
    pub dynamodb_key: Option<serde_json::Value>,
    /// A lower bound of the read rate.
    pub reads_per_second: f64,
    /// A lower bound of the write rate.
    pub writes_per_second: f64,
    /// The number of the key's partition.
    pub partition: u32,
    /// The nodes that store the key, in preference order.
    pub primaries: Vec<String>,
    /// The partition's Raft leader. `None` if it is unknown or the table is eventual.
    pub leader: Option<String>,
}

#[derive(Deserialize)]
struct HotKeysJson {
    keys: Vec<HotKeyJson>,
    unreachable_nodes: Vec<String>,
    outdated_nodes: Vec<String>,
}

#[derive(Deserialize)]
struct HotKeyJson {
    partition_key: Option<String>,
    partition_key_base64: Option<String>,
    dynamodb_key: Option<serde_json::Value>,
    reads_per_second: f64,
    writes_per_second: f64,
    partition: u32,
    primaries: Vec<String>,
    leader: Option<String>,
}

impl Table {
    /// Returns the partition keys that got at least 1% of the table's recent requests. The
    /// [`Call::parameter`] `timeout_ms` limits the wait for each node.
    pub fn hot_keys(&self) -> Call<HotKeys> {
        let path = format!("/v1/tables/{}/hot-keys", segment(self.name.as_bytes()));
        Call::new(&self.client, Request::get(path), parse_hot_keys)
    }
}

fn parse_hot_keys(reply: Reply) -> Result<HotKeys, ClientError> {
    let HotKeysJson { keys, unreachable_nodes, outdated_nodes } = reply.success_json()?;
    let keys = keys.into_iter().map(parse_hot_key).collect::<Result<_, _>>()?;
    Ok(HotKeys { keys, unreachable_nodes, outdated_nodes })
}

fn parse_hot_key(json: HotKeyJson) -> Result<HotKey, ClientError> {
    let key = decode_key(json.partition_key.as_deref(), json.partition_key_base64.as_deref())?;
    Ok(HotKey {
        partition_key: key.ok_or_else(|| not_json("a hot key has no partition key"))?,
        dynamodb_key: json.dynamodb_key,
        reads_per_second: json.reads_per_second,
        writes_per_second: json.writes_per_second,
        partition: json.partition,
        primaries: json.primaries,
        leader: json.leader,
    })
}
