//! Records the cluster's partition checksums at the start of a backup run. The next run compares
//! them to find changes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};

use serde_json::json;

use crate::BackupError;
use crate::file::File;
use crate::making::majority;
use crate::protocol::format::copies::PartitionSums;
use crate::reading::Table;
use crate::run::SEGMENTS;
use crate::source::{Cluster, Part, Source};

/// Partition checksums, keyed by replication factor and partition.
pub type AllSums = BTreeMap<(u32, u32), PartitionSums>;

/// Fetches the checksums of all partitions into the staging file. Must be called before the scan,
/// so that the next run detects changes made during it. A resumed run keeps its original checksums.
pub fn ask_sums(
    tables: &[Table],
    cluster: &Cluster,
    sources: &[Source],
    new: &File<'_>,
) -> Result<(), BackupError> {
    // Skip tables read from less than a majority: the items may not match the checksums, and the
    // next run would miss the difference.
    let tables = tables
        .iter()
        // Tables backed up through their change feed need no checksums, and strict tables have
        // none.
        .filter(|table| !table.found.definition.is_strict())
        .filter(|table| table.since.is_none())
        .filter(|table| table.r >= majority(table.found.definition.n, cluster));
    let asked: BTreeMap<u32, &Table> =
        tables.clone().map(|table| (table.found.definition.n, table)).collect();
    let segments = cluster.partitions.min(SEGMENTS);
    let all = Mutex::new(AllSums::new());
    for (&copies, table) in &asked {
        let next = AtomicU32::new(0);
        // Only a primary has a partition's checksums, so try each client in turn: each prefers a
        // different node.
        let ask = |first: usize| -> Result<(), BackupError> {
            loop {
                let segment = next.fetch_add(1, Ordering::Relaxed);
                if segment >= segments {
                    return Ok(());
                }
                let border = |at: u32| at * cluster.partitions / segments;
                let part = Part {
                    table: &table.found.name,
                    segment: (segment + 1, segments),
                    r: table.r,
                    states: false,
                    buckets: None,
                };
                let mut known = BTreeMap::new();
                for turn in 0..sources.len() {
                    let source = &sources[(first + turn) % sources.len()];
                    for sums in source.sums(&part)? {
                        known.entry((copies, sums.partition)).or_insert(sums);
                    }
                    if known.len() as u32 == border(segment + 1) - border(segment) {
                        break;
                    }
                }
                all.lock().unwrap_or_else(PoisonError::into_inner).extend(known);
            }
        };
        std::thread::scope(|scope| {
            let ask = &ask;
            let asking = (0..sources.len()).map(|first| scope.spawn(move || ask(first)));
            let asking: Vec<_> = asking.collect();
            asking.into_iter().try_for_each(|asked| match asked.join() {
                Ok(asked) => asked,
                Err(panic) => std::panic::resume_unwind(panic),
            })
        })?;
    }
    let all = all.into_inner().unwrap_or_else(PoisonError::into_inner);
    new.run("BEGIN")?;
    keep_sums(new, &all)?;
    let of = tables.filter_map(|table| Some((&table.found.name, table.id?.0)));
    let of: BTreeMap<_, _> = of.collect();
    new.set_note("sums_of", &json!(of).to_string())?;
    new.run("COMMIT")
}

fn keep_sums(new: &File<'_>, all: &AllSums) -> Result<(), BackupError> {
    for ((copies, partition), sums) in all {
        let set = new.connection.execute(
            "INSERT INTO sums (copies, partition, sums) VALUES (?1, ?2, ?3)",
            (copies, partition, sums.to_bytes()),
        );
        new.read(set)?;
    }
    Ok(())
}

/// Loads the partition checksums stored in a backup or staging file.
pub fn kept_sums(file: &File<'_>) -> Result<AllSums, BackupError> {
    let read = || -> rusqlite::Result<AllSums> {
        let mut sums = file.connection.prepare("SELECT copies, partition, sums FROM sums")?;
        let mut rows = sums.query([])?;
        let mut all = AllSums::new();
        while let Some(row) = rows.next()? {
            if let Some(sums) = PartitionSums::from_bytes(row.get_ref(2)?.as_blob()?) {
                all.insert((row.get(0)?, row.get(1)?), sums);
            }
        }
        Ok(all)
    };
    file.read(read())
}
