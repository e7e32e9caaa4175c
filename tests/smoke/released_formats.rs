//! Pins the encodings that releases use for admission checks and backups. They are sent over
//! HTTP or stored outside the versioned formats, which the protocol and strict crates pin.

use kinfold_api::history_records::HistoryWatermark;
use kinfold_causality::format;
use kinfold_cluster::catalog::SettingsLog;
use kinfold_cluster::membership::admission::PeerReport;
use kinfold_cluster::membership::lease::HeartbeatLease;
use kinfold_cluster::membership::origin::{ClusterOrigin, ORIGIN_RECORD};
use kinfold_strict::derived::KeyPrefix;
use kinfold_strict::request::Version;
use serde::Serialize;
use serde::de::DeserializeOwned;

#[track_caller]
fn assert_json_is_pinned<T: Serialize + DeserializeOwned>(pinned: &str) {
    let decoded: T = serde_json::from_str(pinned).expect("the pinned form decodes");
    assert_eq!(serde_json::to_string(&decoded).expect("JSON"), pinned);
}

#[test]
fn admission_formats_are_pinned() {
    for status in ["Joining", "Up", "Leaving", "Removed"] {
        let report = concat!(
            r#"{"name":"a","life":{"id":1,"moved":true,"began_us":2},"serves":true,"cluster":3,"#,
            r#""would_join":["b:8101"],"oldest":6,"known":{"address":"c:8101","status":"STATUS","#,
            r#""is_up":true,"born":4,"incarnation":5,"heartbeat":7,"before":[8,9]},"#,
            r#""could_refill":true}"#,
        );
        assert_json_is_pinned::<PeerReport>(&report.replace("STATUS", status));
    }
    let lease = HeartbeatLease { incarnation: 1, heartbeat: 2, alive_us: 3 };
    let pinned = br#"{"incarnation":1,"heartbeat":2,"alive_us":3}"#;
    assert_eq!(lease.to_bytes(), pinned);
    assert_eq!(HeartbeatLease::from_bytes(pinned), Some(lease));
}

#[test]
fn cluster_origin_is_pinned() {
    let pinned =
        r#"{"cluster":1,"bootstrap_node":2,"bootstrapped_at_us":3,"missing_seeds":["b:8101"]}"#;
    let origin: ClusterOrigin = serde_json::from_str(pinned).expect("the pinned form decodes");
    assert_eq!(origin.to_bytes(), pinned.as_bytes());
    assert_eq!(ORIGIN_RECORD, "origin");

    let report = concat!(
        r#"{"name":"a","life":{"id":1,"moved":false,"began_us":2},"serves":true,"cluster":1,"would_join":["b:8101"],"oldest":7,"#,
        r#""known":null,"could_refill":true,"origin":ORIGIN,"abandoned":[4]}"#,
    );
    assert_json_is_pinned::<PeerReport>(&report.replace("ORIGIN", pinned));
}

#[test]
fn sole_replicas_are_pinned() {
    assert_json_is_pinned::<PeerReport>(concat!(
        r#"{"name":"a","life":{"id":1,"moved":false,"began_us":2},"serves":true,"cluster":1,"would_join":["b:8101"],"oldest":10,"newest":11,"#,
        r#""known":null,"could_refill":false,"sole_replicas":{"tables":[2],"partitions":[3]}}"#,
    ));
}

#[test]
fn history_backup_formats_are_pinned() {
    assert_json_is_pinned::<SettingsLog>(concat!(
        r#"{"settings":{"history":"1h"},"undo_log":{"complete_since_us":1,"#,
        r#""changes":[{"at_us":2,"old_values":{"/history":"2h"}}]}}"#,
    ));
    let pinned = b"prefix01\x02\x03\x04\x05";
    let watermark: HistoryWatermark = format::decode(pinned, 6).expect("the pinned form decodes");
    assert_eq!(watermark.key_prefix, KeyPrefix(*b"prefix01"));
    assert_eq!(watermark.end_positions, [Version(3), Version(4)]);
    assert_eq!(watermark.complete_since_us, 5);
    assert_eq!(format::encode(&watermark, 6), Ok(pinned.to_vec()));
}
