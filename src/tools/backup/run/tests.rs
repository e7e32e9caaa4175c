//! Tests that an incremental backup of a quiet cluster equals a full one, whatever happened before.
//! `KINFOLD_SEED` sets the first seed of the random histories, and `KINFOLD_RUNS` their number.

mod server;

use std::collections::BTreeSet;
use std::fs;

use kinfold_base::clock::SeededRng;
use kinfold_causality::limits::{Limit, Limits, with_limits};
use kinfold_causality::merkle::MIN_WIDTH;
use serde_json::Value;
use tempfile::TempDir;

use self::server::{BeforePage, Change, Server};
use super::*;
use crate::planted_bugs::PlantedBug;

const TABLES: [&str; 2] = ["jobs", "users"];
/// Number of keys per table. With 32 buckets, some share a bucket and others have their own.
const KEY_COUNT: u64 = 12;
const STEPS_PER_HISTORY: usize = 6;
const DEFAULT_RUNS: u64 = 3;

/// Runs a test on one thread, so that it can pause time and narrow the nodes' Merkle trees.
fn block_on<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let limits = Limits::PRODUCTION.with(Limit::TreeWidth, MIN_WIDTH as usize);
    with_limits(limits, || runtime.expect("a runtime").block_on(test))
}

/// A cluster and its backup file.
struct Fixture {
    server: Arc<Server>,
    dir: TempDir,
    plan: BackupPlan,
}

impl Fixture {
    /// Starts a cluster with `settings` for [`TABLES`].
    async fn start(settings: [Value; 2], bug: Option<PlantedBug>) -> Self {
        let server = Server::start(&Vec::from_iter(TABLES.into_iter().zip(settings)), bug).await;
        let dir = tempfile::tempdir().expect("a directory");
        let plan = BackupPlan { file: dir.path().join("all.backup"), ..BackupPlan::default() };
        Fixture { server, dir, plan }
    }

    async fn backup(&self) -> BackupReport {
        self.server.backup(&self.plan, Vec::new()).await.expect("backs up")
    }

    /// Backs up items that are created during the scan, then deletes and purges them.
    async fn back_up_short_lived_items(&self) {
        let keys = Vec::from_iter(100..110);
        let script = vec![BeforePage::Apply(vec![Change::Put("jobs", keys.clone())])];
        self.server.backup(&self.plan, script).await.expect("backs up");
        self.server.apply(&[Change::Delete("jobs", keys), Change::Purge]).await;
    }

    /// Returns the rows that are only in one more backup or only in a full one. Works on a copy of
    /// the files, so that it does not correct them.
    async fn differences(&self) -> Vec<String> {
        let scratch = tempfile::tempdir().expect("a directory");
        for entry in fs::read_dir(self.dir.path()).expect("a directory") {
            let entry = entry.expect("an entry");
            fs::copy(entry.path(), scratch.path().join(entry.file_name())).expect("copies");
        }
        let mut contents = Vec::new();
        for name in ["all.backup", "full.backup"] {
            let plan = BackupPlan { file: scratch.path().join(name), ..self.plan.clone() };
            self.server.backup(&plan, Vec::new()).await.expect("backs up");
            contents.push(rows(&plan.file));
        }
        contents[0].symmetric_difference(&contents[1]).cloned().collect()
    }
}

/// Returns the name, state hash and checksum of each item in a backup.
fn rows(path: &Path) -> BTreeSet<String> {
    let file = BackupFile::open(path, false).expect("opens");
    let sql = "SELECT concat_ws(' ', table_name, partition_key, hex(state), hex(checksum))
               FROM items JOIN stored USING (id)";
    let mut statement = file.connection.prepare(sql).expect("valid SQL");
    let rows = statement.query_map([], |row| row.get(0)).expect("reads");
    rows.collect::<Result<_, _>>().expect("reads")
}

fn random_changes(rng: &mut SeededRng) -> Vec<Change> {
    let table = TABLES[rng.next_u64() as usize % TABLES.len()];
    let keys = Vec::from_iter((0..KEY_COUNT).filter(|_| rng.next_u64().is_multiple_of(2)));
    match rng.next_u64() % 6 {
        0..=3 => vec![Change::Put(table, keys)],
        4 => vec![Change::Delete(table, keys)],
        _ => vec![Change::Delete(table, keys), Change::Purge],
    }
}

/// Returns changes that delete and purge what `script` writes, as the consumer of a queue would.
fn consume_writes(script: &[BeforePage]) -> Vec<Change> {
    let changes = script.iter().flat_map(|event| match event {
        BeforePage::Apply(changes) => &changes[..],
        BeforePage::Reject => &[],
    });
    let deletions = changes.filter_map(|change| match change {
        Change::Put(table, keys) => Some(Change::Delete(table, keys.clone())),
        _ => None,
    });
    deletions.chain([Change::Purge]).collect()
}

/// Runs the history of one seed. Returns the differences at the first check that finds any.
async fn run_history(seed: u64, bug: Option<PlantedBug>) -> Vec<String> {
    // The backup covers all tables that share the buckets, excludes one, or uses its change feed.
    let users = if seed % 3 == 2 { json!({"changes": "1h"}) } else { json!({}) };
    let mut fixture = Fixture::start([json!({}), users], bug).await;
    fixture.plan.tables.extend((seed % 3 == 1).then(|| "jobs".to_owned()));
    let mut rng = SeededRng::from_seed(seed);
    for _ in 0..STEPS_PER_HISTORY {
        let mut script =
            Vec::from_iter((0..3).map(|_| BeforePage::Apply(random_changes(&mut rng))));
        let is_interrupted = rng.next_u64().is_multiple_of(3);
        if is_interrupted {
            script.insert(rng.next_u64() as usize % script.len(), BeforePage::Reject);
        }
        let later_changes = if rng.next_u64().is_multiple_of(3) {
            random_changes(&mut rng)
        } else {
            consume_writes(&script)
        };
        match fixture.server.backup(&fixture.plan, script).await {
            Err(BackupError::Rejected { problem, .. })
                if is_interrupted && problem.status == 403 => {}
            result => drop(result.expect("backs up")),
        }
        fixture.server.apply(&later_changes).await;
        let differences = fixture.differences().await;
        if !differences.is_empty() {
            return differences;
        }
    }
    Vec::new()
}

#[test]
fn one_more_backup_equals_a_full_one_after_any_history() {
    for seed in kinfold_test_support::seeds(0..DEFAULT_RUNS) {
        assert_eq!(block_on(run_history(seed, None)), [""; 0], "KINFOLD_SEED={seed}");
    }
}

#[test]
fn random_histories_detect_unverified_hashes() {
    let bug = Some(PlantedBug::BackupHashesUnverified);
    assert!((0..DEFAULT_RUNS).any(|seed| !block_on(run_history(seed, bug)).is_empty()));
}

#[test]
fn unchanged_buckets_are_not_read_again() {
    block_on(async {
        let mut fixture = Fixture::start([json!({}), json!({})], None).await;
        let changes = TABLES.map(|table| Change::Put(table, Vec::from_iter(0..KEY_COUNT)));
        fixture.server.apply(&changes).await;
        assert_eq!(fixture.backup().await.items_read, 2 * KEY_COUNT);
        assert_eq!(fixture.backup().await.items_read, 0);
        let changes = [Change::Put("jobs", vec![1, 100]), Change::Delete("jobs", vec![2])];
        fixture.server.apply(&changes).await;
        fixture.server.apply(&[Change::Purge]).await;
        let report = fixture.backup().await;
        assert_eq!((report.items_changed, report.items_deleted), (2, 1));
        assert_eq!(fixture.backup().await.items_read, 0);

        // A bucket that has rows of an excluded table is read once more.
        fixture.plan.tables.push("jobs".to_owned());
        fixture.server.apply(&changes[..1]).await;
        fixture.server.apply(&[Change::Put("users", Vec::from_iter(100..164))]).await;
        assert_eq!(fixture.backup().await.items_changed, 2);
        assert!(fixture.backup().await.items_read > 0);
        assert_eq!(fixture.backup().await.items_read, 0);
    });
}

#[test]
fn item_that_is_purged_before_the_scan_ends_is_removed() {
    block_on(async {
        let fixture = Fixture::start([json!({}), json!({})], None).await;
        let keys = Vec::from_iter(0..KEY_COUNT);
        let script = vec![
            BeforePage::Apply(vec![Change::Put("jobs", keys.clone())]),
            BeforePage::Apply(vec![Change::Delete("jobs", keys), Change::Purge]),
        ];
        assert!(fixture.server.backup(&fixture.plan, script).await.expect("backs up").items > 0);
        assert_eq!(fixture.backup().await.items, 0);
    });
}

#[test]
fn hashes_of_another_replication_factor_are_not_used() {
    block_on(async {
        let fixture = Fixture::start([json!({}), json!({"n": 4})], None).await;
        fixture.server.apply(&[Change::Put("jobs", vec![1])]).await;
        assert_eq!(fixture.backup().await.items, 1);
        let set_n = Change::Configure("jobs", json!({"n": 4}));
        fixture.server.apply(&[Change::Delete("jobs", vec![1]), Change::Purge, set_n]).await;
        assert_eq!(fixture.backup().await.items, 0);
    });
}

#[test]
fn next_backup_corrects_a_file_of_an_earlier_release() {
    for uses_feed in [false, true] {
        block_on(async {
            let bug = Some(PlantedBug::BackupHashesUnverified);
            let fixture = Fixture::start([json!({}), json!({})], bug).await;
            fixture.back_up_short_lived_items().await;
            if uses_feed {
                fixture.server.apply(&[Change::Configure("jobs", json!({"changes": "1h"}))]).await;
            }
            assert_eq!(fixture.backup().await.items, 10);

            // An earlier release leaves the note of an earlier run, or none.
            let file = BackupFile::open(&fixture.plan.file, true).expect("opens");
            file.set_metadata("checked run of jobs", "1").expect("writes");
            drop(file);
            assert_eq!(fixture.backup().await.items, 0);
        });
    }
}
