//! Clients create and delete items during and between incremental backups.
//!
//! Checks that a backup has each item in a state that it had during the backup. Once writes have
//! stopped, a restore of one more incremental backup must equal the table.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use crate::backup_tool::BackupTool;
use crate::client::{Request, eventually};
use crate::site::Site;

const TABLES: [&str; 2] = ["backups_eventual", "backups_strict"];
/// How much the maximum gap between writes grows with each write during a backup. Some writes thus
/// fall between the requests of a fast tool, and a slow one costs little CPU time.
const WRITE_GAP_STEP_MS: u64 = 4;
/// Tombstones last for about three times `reap_after`, which is at most 15 seconds.
const PURGE_TIME: Duration = Duration::from_secs(50);

/// Runs the activity.
pub async fn run(site: Site) {
    let settings = [json!({"quorum": "strict"}), json!({"consistency": "strict"})];
    for (table, mut settings) in TABLES.into_iter().zip(settings) {
        // A change feed replaces the comparison of bucket hashes.
        if site.one_in(4) {
            settings["changes"] = "1h".into();
        }
        site.create_table(table, settings).await;
    }
    let tool = BackupTool::new(&site);
    let mut writers = TABLES.map(|table| Writer { table, ..Writer::default() });

    let mut backups = Vec::new();
    while backups.is_empty() || site.is_active() {
        for writer in &mut writers {
            for _ in 0..site.cluster.random(6) {
                writer.write(&site).await;
            }
        }
        backups.extend(back_up_under_load(&site, &tool, &mut writers).await);
        site.sleep_up_to_ms(20_000).await;
        if site.one_in(3) {
            site.choose(&backups).check(&site, &tool, &format!("restored_{}", backups.len())).await;
        }
    }

    for writer in &mut writers {
        for _ in 0..writer.live_items.len() * 3 / 4 {
            writer.delete(&site).await;
        }
    }
    site.settled().await;
    if !site.one_in(4) {
        sleep(PURGE_TIME).await;
    }
    check_final_backup(&site, &tool).await;
}

/// The only client of a table. It forgets a key once the outcome of a write is unknown.
#[derive(Clone, Default)]
struct Writer {
    table: &'static str,
    write_count: u64,
    /// The latest value of each item. Values increase.
    live_items: BTreeMap<String, u64>,
    deleted_keys: BTreeSet<String>,
}

impl Writer {
    /// Creates, overwrites or deletes an item.
    async fn write(&mut self, site: &Site) {
        self.write_count += 1;
        let existing_key = match site.cluster.random(6) {
            0 => return self.delete(site).await,
            1 => self.take_live_key(site),
            _ => None,
        };
        let key = existing_key.unwrap_or_else(|| format!("k{}", self.write_count));
        let request = self.request("PUT", &key).json(self.write_count.into());
        if is_acknowledged(site, &request).await {
            self.live_items.insert(key, self.write_count);
        }
    }

    async fn delete(&mut self, site: &Site) {
        if let Some(key) = self.take_live_key(site)
            && is_acknowledged(site, &self.request("DELETE", &key)).await
        {
            self.deleted_keys.insert(key);
        }
    }

    async fn write_until(&mut self, site: &Site, is_done: &Cell<bool>) {
        for count in (1..).take_while(|_| !is_done.get()) {
            self.write(site).await;
            site.sleep_up_to_ms(count * WRITE_GAP_STEP_MS).await;
        }
    }

    fn take_live_key(&mut self, site: &Site) -> Option<String> {
        let index = site.cluster.random(self.live_items.len().max(1) as u64);
        let key = self.live_items.keys().nth(index as usize)?.clone();
        self.live_items.remove(&key).map(|_| key)
    }

    fn request(&self, method: &'static str, key: &str) -> Request {
        Request::new(method, format!("/v1/tables/{}/items/{key}", self.table))
    }
}

async fn is_acknowledged(site: &Site, request: &Request) -> bool {
    site.send(site.any_node(), request).await.is_ok_and(|response| response.is_success())
}

/// What one backup of a table must contain.
#[derive(Clone)]
struct ExpectedBackup {
    table: &'static str,
    finished_us: u64,
    /// The items that existed throughout the backup, with their values at its start and end.
    present_items: BTreeMap<String, RangeInclusive<u64>>,
    absent_keys: BTreeSet<String>,
}

impl ExpectedBackup {
    /// Restores the backup as the table `target`, and checks its items.
    async fn check(&self, site: &Site, tool: &BackupTool, target: &str) {
        let table = self.table;
        tool.restore_table(table, target, Some(self.finished_us)).await;
        let items = scan(site, target, "").await;
        for (key, allowed) in &self.present_items {
            let value = items.get(key).and_then(BTreeSet::last);
            assert!(
                value.is_some_and(|value| allowed.contains(value)),
                "a restore of {table}/{key} has {value:?}, not one of {allowed:?}"
            );
        }
        let deleted = &self.absent_keys & &items.into_keys().collect();
        assert!(deleted.is_empty(), "a restore of {table} has the deleted items {deleted:?}");
    }
}

async fn back_up_under_load(
    site: &Site,
    tool: &BackupTool,
    writers: &mut [Writer; 2],
) -> Vec<ExpectedBackup> {
    let (writers_before, is_done) = (writers.clone(), Cell::new(false));
    let backup = async {
        let report = tool.back_up(&TABLES, site.one_in(2)).await;
        is_done.set(true);
        report
    };
    let [eventual, strict] = writers.each_mut().map(|writer| writer.write_until(site, &is_done));
    let (report, (), ()) = tokio::join!(backup, eventual, strict);
    let expected = writers_before.into_iter().zip(writers).map(|(before, after)| ExpectedBackup {
        table: before.table,
        finished_us: report.finished_us,
        present_items: before
            .live_items
            .iter()
            .filter_map(|(key, first)| Some((key.clone(), *first..=*after.live_items.get(key)?)))
            .collect(),
        absent_keys: before.deleted_keys,
    });
    expected.collect()
}

async fn check_final_backup(site: &Site, tool: &BackupTool) {
    // A failed write may still be on one replica only, so the table changes until it is repaired.
    let contents = eventually("the replicas converge", async || {
        let items = scan(site, TABLES[0], "&r=all").await;
        for node in site.nodes() {
            anyhow::ensure!(try_scan(site, node, TABLES[0], "&r=1").await? == items, "node {node}");
        }
        Ok([items, scan(site, TABLES[1], "").await])
    })
    .await;

    tool.back_up(&TABLES, false).await;
    tool.verify().await;
    for (table, live) in TABLES.into_iter().zip(contents) {
        let target = format!("{table}_restored");
        tool.restore_table(table, &target, None).await;
        let restored = scan(site, &target, "").await;
        for key in live.keys().chain(restored.keys()) {
            assert_eq!(restored.get(key), live.get(key), "the restore differs from {table}/{key}");
        }
    }
}

/// The values of each item's siblings, by key.
type Items = BTreeMap<String, BTreeSet<u64>>;

async fn scan(site: &Site, table: &str, options: &str) -> Items {
    eventually(table, async || try_scan(site, site.any_node(), table, options).await).await
}

async fn try_scan(site: &Site, node: usize, table: &str, options: &str) -> anyhow::Result<Items> {
    let (mut items, mut position) = (Items::new(), String::new());
    loop {
        let path = format!("/v1/tables/{table}/items?limit=1000{options}{position}");
        let response = site.send(node, &Request::get(path)).await?;
        anyhow::ensure!(response.is_success(), "{response}");
        let page = response.json();
        for item in page["items"].as_array().expect("a page has items") {
            let siblings = item["conflict"].as_array().into_iter().flatten().chain([item]);
            let values =
                BTreeSet::from_iter(siblings.filter_map(|sibling| sibling["value"].as_u64()));
            assert!(!values.is_empty(), "an item has no value: {item}");
            items.insert(item["partition_key"].as_str().expect("a key").to_owned(), values);
        }
        let Value::String(cursor) = &page["cursor"] else { return Ok(items) };
        position = format!("&cursor={cursor}");
    }
}

mod tests {
    use kinfold_backup::planted_bugs::PlantedBug;
    use kinfold_simulated_host::Seeds;

    use crate::cluster::simulate;
    use crate::scenario::run_only;

    #[test]
    #[ignore = "planted bug"]
    fn finds_deleted_items_in_an_incremental_backup() {
        let run =
            |seed| simulate(seed, |cluster| run_only(cluster, |site| Box::pin(super::run(site))));
        let command = "cargo test --test node_simulation backups -- --include-ignored --nocapture";
        Seeds { run, command }.assert_finds(
            PlantedBug::BackupHashesUnverified,
            "the restore differs",
            0..40,
        );
    }
}
