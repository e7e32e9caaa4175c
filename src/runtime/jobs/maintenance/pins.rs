//! Pins the job positions that release 0.5 saves. They are JSON, so renaming a field or a job would
//! silently restart the job after an upgrade.

use serde_json::{Value, json};

use super::index_backfill::IndexBackfill;
use super::index_cleanup::IndexCleanup;
use super::index_verification::IndexVerification;
use super::module_migration::ModuleMigration;
use super::ttl_backfill::TtlBackfill;
use crate::TableJob;

#[track_caller]
fn assert_pinned<J: TableJob>(name: &str, pinned: &Value) {
    assert_eq!(J::NAME, name);
    let position: J = serde_json::from_str(&pinned.to_string()).expect("the position decodes");
    assert_eq!(json!(position), *pinned);
}

fn pager() -> Value {
    json!({
        "table": 1,
        "range": {"start": [0, 0, 0, 0, 0, 0, 0, 1], "end": [0, 0, 0, 0, 0, 0, 0, 2]},
        "pending": [[2, [0, 0, 0, 0, 0, 0, 0, 1, 107, 0, 1]], [3, null]],
    })
}

#[test]
fn positions_of_index_jobs_keep_their_encoding() {
    let backfill = json!({
        "built_count": 1, "unbuilt_count": 2,
        "current": {
            "name": "by_state", "index": [1, 2, 3, 4, 5, 6, 7, 8], "pager": pager(),
            "last_versions": {"4": 5}, "scanned": [4],
        },
    });
    assert_pinned::<IndexBackfill>("index_backfill", &backfill);
    assert_pinned::<IndexCleanup>("index_cleanup", &json!([1, pager()]));
    for position in [
        json!("Unscheduled"),
        json!({"Scheduled": {"at_us": 1}}),
        json!({"Scanning": {"number": 1, "pager": pager(), "repaired": 2}}),
    ] {
        assert_pinned::<IndexVerification>("index_verification", &position);
    }
}

#[test]
fn position_of_a_module_migration_keeps_its_encoding() {
    let position = json!({
        "deployment_id": "d", "scan": [pager(), 4],
        "progress": {"partitions_done": 1, "items": 2, "failed_items": 3},
    });
    assert_pinned::<ModuleMigration>("module_migration", &position);
}

#[test]
fn position_of_a_ttl_backfill_keeps_its_encoding() {
    let position =
        json!({"pager": pager(), "is_final": true, "failed_groups": [4], "is_retry": false});
    assert_pinned::<TtlBackfill>("ttl_backfill", &position);
}
