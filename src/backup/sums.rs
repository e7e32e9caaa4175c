//! Asks for the checksums of the cluster's partitions when a run begins. The next run finds the
//! changes by them.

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

/// The checksums of partitions, by the tables' number of replicas and the partition.
pub type AllSums = BTreeMap<(u32, u32), PartitionSums>;

/// Asks for the checksums of all partitions before anything is read, so that later changes show in
/// the next run. A run that is continued has asked when it began.
pub fn ask_sums(
    tables: &[Table],
    cluster: &Cluster,
    sources: &[Source],
    new: &File<'_>,
) -> Result<(), BackupError> {
    // If fewer owners are read, their items may differ from the checksums, and the next run would
    // miss those.
    let tables = tables
        .iter()
        // Tables whose changes are followed need no checksums, and strict ones have none.
        .filter(|table| !table.found.definition.is_strict())
        .filter(|table| table.since.is_none())
        .filter(|table| table.r >= majority(table.found.definition.n, cluster));
    let asked: BTreeMap<u32, &Table> =
        tables.clone().map(|table| (table.found.definition.n, table)).collect();
    let segments = cluster.partitions.min(SEGMENTS);
    let all = Mutex::new(AllSums::new());
    for (&copies, table) in &asked {
        let next = AtomicU32::new(0);
        // Only an owner knows the checksums, and each source prefers another node.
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

/// The checksums in a file.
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
