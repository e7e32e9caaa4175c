//! Pins the formats that other clusters, other nodes and later releases read, and tests scheduling.

use std::collections::BTreeMap;

use bytes::Bytes;
use kinfold_base::secret::Secrets;
use kinfold_causality::id::NodeId;
use kinfold_cluster::access::{KeyId, Secret, Token};
use kinfold_protocol::replication_reports::ReplicationReport;
use kinfold_protocol::rpc::PeerRequest;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::definition::Replication;
use crate::description::{FORMAT_VERSION, TableDescription};
use crate::scheduler::owner;
use crate::settings::Ttl;
use crate::source_key::SourceKey;
use crate::status::{Progress, Report, State};
use crate::worker::StoredCheckpoint;

#[track_caller]
fn assert_pinned<T: Serialize + DeserializeOwned>(pinned: &Value) -> T {
    let decoded: T = serde_json::from_str(&pinned.to_string()).expect("the pinned form decodes");
    assert_eq!(json!(decoded), *pinned);
    decoded
}

#[test]
fn description_is_pinned_and_tolerates_later_settings() {
    let mut pinned = json!({
        "format": 1, "cluster": "00000000000000ab", "generation": 2, "partitions": 8, "time_us": 9,
        "definition": {
            "n": 3, "r": "quorum", "w": 1, "reconciler": "mine", "max_value_bytes": 1000,
            "max_siblings": 100, "max_actors": 20, "quorum": "sloppy", "sort_keys": true,
            "check_values": true, "changes": "1h",
        },
        "module": {"digest": "sha256:00", "is_unlawful": false}, "validator": null,
        "inbound": [{"source_cluster": "cd", "state": "failed", "lag_ms": 5, "gap_at_us": 7}],
    });
    assert_eq!(assert_pinned::<TableDescription>(&pinned).format, FORMAT_VERSION);
    pinned["read_only_version"] = json!(3);
    pinned["successor"] = json!("00000000000000cd");
    pinned["nodes"] = json!(5);
    assert_pinned::<TableDescription>(&pinned);
    pinned["definition"]["from_a_later_release"] = json!(1);
    serde_json::from_value::<TableDescription>(pinned).expect("unknown settings are ignored");
}

#[test]
fn stored_and_broadcast_formats_are_pinned() {
    assert_pinned::<Replication>(&json!({
        "from": ["https://east"], "ca": null, "source_cluster": "ab", "source_partitions": 8,
        "key": {"id": "a", "nonce": vec![1; 16], "secret": {"00000001": "b"}}, "paused": false,
        "tables": [{
            "name": "t", "id": 1, "worker_id": 2, "mode": "standby", "generation": 3,
            "source_generation": 4, "added_us": 5, "source_added_us": 6, "is_copied": true,
            "failure": {"reason": "gap", "gap_at_us": 7},
        }],
    }));
    assert_pinned::<Report>(&json!({"version": 1, "progress": {"2": {
        "updated_us": 3, "applied_until_us": 4, "is_copying": false, "is_paused": true,
        "error": "e", "warning": null,
    }}}));
    let bytes = Bytes::from_static(&[9]);
    let checkpoint =
        StoredCheckpoint::V1 { applied_until_us: [(2, 3)].into(), state: Some(bytes.clone()) };
    assert_eq!(postcard::to_vec(&checkpoint), Ok(vec![0, 1, 2, 3, 1, 1, 9]));
    assert_eq!(
        postcard::from_bytes(&[4, 1, 9]),
        Ok(PeerRequest::ReplicationReport(ReplicationReport(bytes)))
    );
}

#[tokio::test(start_paused = true)]
async fn fields_that_release_0_4_lacks_are_pinned() {
    assert_pinned::<Replication>(&json!({
        "from": [], "ca": null, "source_cluster": "ab", "source_partitions": 8, "key": null,
        "paused": true, "cluster": "cd", "is_inherited": true,
        "tables": [{
            "name": "t", "id": 1, "worker_id": 2, "mode": "standby", "generation": 3,
            "source_generation": 4, "added_us": 5, "source_added_us": 6, "is_copied": true,
            "failure": null, "has_created_table": true, "timeline": 7,
            "comparison": {
                "settings": ["history"], "source_ttl": null, "superseded": "s", "warning": "w",
            },
        }],
    }));
    assert_pinned::<Progress>(&json!({
        "updated_us": 3, "applied_until_us": 4, "is_copying": false, "is_paused": false,
        "error": "e", "warning": null, "is_blocked": true, "stalled_ms": 5,
    }));
    assert_pinned::<Ttl>(&json!({"expire_after": 1, "attribute": "expires"}));
    assert_pinned::<State>(&json!("promoted"));
}

#[test]
fn source_key_needs_the_cluster_secret_and_never_reuses_a_pad() {
    let (token, secrets) =
        (Token { id: KeyId([1; 10]), secret: Secret([2; 32]) }, Secrets::from_bytes([3; 32]));
    let [first, second] = [(); 2].map(|()| SourceKey::encrypt(&token, &secrets));
    assert_ne!(json!(first)["secret"], json!(second)["secret"]);
    assert_eq!(first.decrypt(&secrets), Some(token));
    assert_eq!(first.decrypt(&Secrets::from_bytes([4; 32])), None);
}

#[test]
fn workers_are_spread_and_only_those_of_a_lost_node_move() {
    let members = |names: &[&str]| -> BTreeMap<_, _> {
        names
            .iter()
            .map(|name| (NodeId::from_name(name), std::sync::Arc::<str>::from(*name)))
            .collect()
    };
    let (all, survivors) = (members(&["a", "b", "c"]), members(&["a", "b"]));
    for name in ["a", "b", "c"] {
        let workers: Vec<u64> = (0..300).filter(|id| owner(&all, *id) == Some(name)).collect();
        assert!(workers.len() > 70, "{name} has {}", workers.len());
        assert!(name == "c" || workers.iter().all(|id| owner(&survivors, *id) == Some(name)));
    }
}

#[test]
fn report_of_a_restarted_worker_does_not_reset_the_lag() {
    let advanced_at = Some(tokio::time::Instant::now());
    let old = Progress { updated_us: 5, applied_until_us: 4, advanced_at, ..Progress::default() };
    let new = Progress { updated_us: 6, error: Some("unreachable".into()), ..Progress::default() };
    for (mut merged, other) in [(old.clone(), new.clone()), (new.clone(), old)] {
        merged.merge(other, 1_000);
        assert_eq!(merged, Progress { applied_until_us: 4, advanced_at, ..new.clone() });
    }
}
