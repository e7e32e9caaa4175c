//! Encoding samples for the rows and fields that release 0.4 added. `standby/tests/pins.rs` covers
//! the messages between clusters and the standby's checkpoint.

use kinfold_attributes::schema::{Schema, StreamSettings};
use kinfold_causality::id::Partition;

use super::PinnedSamples;
use super::attributes::schema;
use super::requests::{KEY_PREFIX, TABLE, item, key};
use crate::derived::history::TrimState;
use crate::request::Version;
use crate::standby::batch::{BatchId, GroupBatch, ItemChange};
use crate::standby::messages::{Scan, ScanTarget};

pub(super) fn add_samples(golden_samples: &mut PinnedSamples) {
    let trim_state = TrimState {
        tracked_since_us: 2,
        has_untracked_past: true,
        last_trimmed: Version(3),
        last_trimmed_change: Version(4),
        trimmed_until_us: 5,
        retention_us: 6,
        updated_us: 7,
    };
    golden_samples.add_value("trim-state-row", &trim_state.to_row(Version(8), 9));
    golden_samples.add_bytes("trim-state-key", KEY_PREFIX.trim_state_key(TABLE).as_bytes());

    let batch_id = BatchId { standby_id: 10, sequence: 11, epoch: 12 };
    golden_samples.add_bytes("redo-log-key", batch_id.row_key(TABLE).as_bytes());
    golden_samples.add_value("redo-log-batch", &vec![ItemChange::copy_of(key(), item())]);
    let seal = GroupBatch::seal(10, Version(13));
    golden_samples.add_value("standby-seal", &seal);
    golden_samples.add_bytes("standby-watermark-key", seal.watermark_key(TABLE).as_bytes());
    golden_samples.add_variants("scan-target", &[ScanTarget::Items, ScanTarget::Transactions]);
    let scan = Scan { target: ScanTarget::Items, pending: vec![(Partition(14), Some(key()))] };
    golden_samples.add_value("standby-scan", &scan);

    let stream = schema().stream.expect("a stream");
    let closed_streams = vec![StreamSettings { is_on: false, ended_us: Some(15), ..stream }];
    let schema = Schema { closed_streams, ..schema() };
    let json = serde_json::to_string(&schema).expect("JSON");
    assert_eq!(serde_json::from_str(&json).ok(), Some(schema));
    golden_samples.add_text("schema-with-closed-stream", json);
}
