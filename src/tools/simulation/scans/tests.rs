//! Scan scenario in which only one primary has the latest write.

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_causality::id::{ItemKey, Partition, RingPosition};
use kinfold_protocol::effect::ScanPosition;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};

use super::{TABLE, page_request};
use crate::client_requests::put_text;
use crate::{SimSettings, Simulation};

/// Tests short read protection. Returns true if a quorum scan includes a write that only one of the
/// two queried replicas has.
///
/// That replica missed the deletion of other items, so its page fills up with deleted items and
/// ends before the written key.
pub fn scan_includes_write_on_single_primary() -> bool {
    const KEY_COUNT: usize = 10;
    let settings = SimSettings { partitions: 2, ..SimSettings::fault_free(3) };
    let mut sim = Simulation::new(1, settings);
    assert!(sim.run_until(60_000, Simulation::is_stable));
    let is_in_first_partition = |number: &usize| {
        let position = RingPosition::from_key(TABLE, format!("{number:03}").as_bytes());
        position.partition(2) == Partition(0)
    };
    let keys: Vec<String> = (0..1_000)
        .filter(is_in_first_partition)
        .take(KEY_COUNT)
        .map(|n| format!("{n:03}"))
        .collect();
    let put_or_delete = |sim: &mut Simulation, node, key: &str, value: Option<&'static str>, w| {
        let operation = match value {
            Some(value) => put_text(Context::new(), Bytes::from_static(value.as_bytes())),
            None => ItemOperation::Delete { client_context: None },
        };
        let id = sim.send_request(node, TABLE, key.as_bytes(), |request| ItemRequest {
            operation,
            w,
            strict_quorum: true,
            ..request
        });
        sim.run(2_000);
        let response = sim.responses.remove(&id);
        assert!(matches!(response, Some(Response::Written { .. })), "{response:?}");
    };
    for key in &keys {
        put_or_delete(&mut sim, 0, key, Some("old"), 3);
    }
    for other_node in [0, 1] {
        sim.cut_link(2, other_node);
        sim.cut_link(other_node, 2);
    }
    for key in &keys[..3] {
        put_or_delete(&mut sim, 0, key, None, 2);
    }
    let updated_key = &keys[6];
    put_or_delete(&mut sim, 2, updated_key, Some("new"), 1);
    sim.restore_links();
    let table = sim.table_id(TABLE).expect("the table exists");
    let mut operation = page_request(table, ScanPosition::default(), 4);
    operation.last_partition = Partition(0);
    let id = sim.request_page(2, operation);
    sim.run_until(2_000, |sim| sim.scan_responses.contains_key(&id));
    let page = sim.scan_responses.remove(&id).expect("a response").expect("a page");
    let item_key = ItemKey::new(table, updated_key.as_bytes(), None);
    page.items.iter().any(|entry| match &entry.response {
        Response::Siblings { set, .. } if entry.key == item_key => {
            let mut versions = set.siblings();
            versions.any(|(_, version)| version.value.as_deref() == Some(b"new"))
        }
        _ => false,
    })
}
