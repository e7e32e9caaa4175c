//! Samples of the messages and records that release 0.4 added or extended.

use std::sync::Arc;

use kinfold_causality::id::{ItemKey, NodeId, TableId};
use kinfold_causality::merkle::MerkleHash;
use kinfold_cluster::catalog::{
    Catalog, CatalogChange, ChangeOrigin, Digest, LawCheckResult, ModuleInfo, ModuleInterfaces,
    ModuleKind, TableDefinition,
};
use kinfold_cluster::membership::MembershipRecord;

use crate::effect::BucketHashes;
use crate::format::backup_stream::{self, BackupRecord, PartitionHashes};
use crate::format::record::{self, ConfigTables};
use crate::format::samples;
use crate::hot_keys::{HotKeysReport, HotKeysRequest, KeyCounts};
use crate::message::{Message, MessageId};
use crate::module_logs::{LogEntry, LogKind, ModuleLogRequest};
use crate::replication_reports::ReplicationReport;
use crate::rpc::{PeerRequest, PeerResponse};

/// Returns tables that use every setting of format version 6.
pub(super) fn tables() -> ConfigTables {
    let json = br#"{
        "accounts": {
            "consistency": "strict", "history": "1h", "reconciler": "account", "check_values": true,
            "validator": "rules", "standby": "east", "read_only": true
        },
        "notes": {"deletion_protection": true, "json_schema": {"type": "object"}}
    }"#;
    record::read_config_tables(&[&[0, 6][..], json].concat()).expect("valid tables")
}

/// Returns a catalog with a validator, a module that migrates states, and a settings log.
fn catalog() -> Catalog {
    let upload = |name: &str, kind, interfaces| CatalogChange::SetReconciler {
        name: name.into(),
        module: ModuleInfo {
            digest: Digest::of(name.as_bytes()),
            size_bytes: 300,
            kind,
            eager: false,
            summary: "summary".into(),
            version: "1.0".into(),
            law_check: LawCheckResult::Unchecked,
            built_in: false,
            interfaces,
            is_law_check_cut_short: false,
        },
    };
    let uploads = [
        upload(
            "rules",
            ModuleKind::Validator,
            ModuleInterfaces { validate: true, ..Default::default() },
        ),
        upload(
            "account",
            ModuleKind::StrictType,
            ModuleInterfaces { migration: true, ..Default::default() },
        ),
    ];
    // Changing a table that has a history adds an entry to its settings log.
    let changed = TableDefinition { max_value_bytes: 1_000, ..tables()["accounts"].clone() };
    let definitions = tables().into_iter().chain([("accounts".to_owned(), changed)]);
    let table_changes = definitions.map(|(name, definition)| CatalogChange::SetTable {
        name: name.into(),
        definition,
        base: None,
        file_edit: None,
    });
    let mut catalog = Catalog::default();
    for (at_us, change) in (1_000_000..).zip(uploads.into_iter().chain(table_changes)) {
        let origin = ChangeOrigin { at_us, node_name: Arc::from("a") };
        catalog.apply(&change, &origin).expect("a valid change");
    }
    catalog.require_format_version(6);
    catalog
}

/// Returns a membership record that only format version 6 and later can represent.
pub(super) fn persisted_membership() -> MembershipRecord {
    MembershipRecord { catalog: catalog(), ..samples::persisted_membership() }
}

/// Returns messages that only format version 6 and later can carry.
pub(super) fn messages() -> Vec<Message> {
    let (id, digest) = (MessageId(1), Digest::of(b"module"));
    let log = [LogKind::Output, LogKind::Rejection, LogKind::Failure].map(|kind| LogEntry {
        at_us: 2,
        digest,
        table: "carts".into(),
        key: ItemKey::new(TableId(3), b"alice", None),
        kind,
        text: "text".into(),
    });
    let counts =
        KeyCounts { partition_key: "alice".into(), reads: 4, writes: 5, leader: Some(NodeId(6)) };
    let requests = [
        PeerRequest::ModuleLogs(ModuleLogRequest { digests: vec![digest] }),
        PeerRequest::ReplicationReport(ReplicationReport("report".into())),
        PeerRequest::HotKeys(HotKeysRequest { table: TableId(3) }),
    ];
    let responses = [
        PeerResponse::ModuleLogs(Ok(log.into())),
        PeerResponse::ReplicationReport(Ok(())),
        PeerResponse::HotKeys(Ok(HotKeysReport { window_ms: 7, total: 300, keys: vec![counts] })),
    ];
    let mut messages = vec![Message::CatalogUpdate { id, catalog: Box::new(catalog()) }];
    messages.extend(requests.map(|request| Message::PeerRequest { id, request: request.into() }));
    messages.extend(responses.map(|response| Message::PeerResponse { id, response }));
    messages
}

/// Returns a backup stream with one record of each kind.
pub(super) fn backup_stream() -> Vec<u8> {
    let (key, set) = (ItemKey::new(TableId(0), b"alice", None), samples::expiring_set());
    let hashes =
        BucketHashes { hashes: [0, 5, 6, 0].map(MerkleHash).into(), divergent_buckets: [3].into() };
    let mut stream = Vec::new();
    for record in [
        BackupRecord::ItemHash(key.clone(), set.hash()),
        BackupRecord::Item(key, set.hash(), set),
        BackupRecord::BucketHashes(PartitionHashes::new(TableId(7), 8, hashes)),
        BackupRecord::BucketFilter(4, [1, 2].into()),
        BackupRecord::End(Some("cursor".to_owned())),
        BackupRecord::End(None),
    ] {
        backup_stream::write(record, &mut stream);
    }
    stream
}
