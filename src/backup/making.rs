//! Recreates a backed-up table in a cluster. The table stays closed to clients until its items are
//! loaded.

use serde_json::{Map, Value, json};

use crate::BackupError;
use crate::file::File;
use crate::join::Latest;
use crate::reconcile::registry::is_built_in;
use crate::source::{Cluster, Found as There, Part, Source, definition};
use crate::verify;
use crate::view::Module;

/// Value of the `restoring` setting while an empty table is about to be dropped and recreated. It
/// matches no run id, so no restore writes to the table.
pub const CLOSED: &str = "closed, to be made anew";

/// Returns the majority quorum for replication factor `n`, capped by the cluster size.
pub fn majority(n: u32, cluster: &Cluster) -> u32 {
    n.min(cluster.members) / 2 + 1
}

/// Builds a majority-quorum scan of a segment that returns keys and state hashes only.
pub fn states<'a>(cluster: &Cluster, table: &'a str, n: u32, segment: (u32, u32)) -> Part<'a> {
    Part { table, segment, r: majority(n, cluster), states: true, buckets: None }
}

/// Returns true if the table has no items.
pub fn is_empty(source: &Source, cluster: &Cluster, there: &There) -> Result<bool, BackupError> {
    let part = states(cluster, &there.name, there.definition.n, (1, 1));
    let mut cursor = None;
    loop {
        let (pieces, rest, _) = source.page(&part, cursor.as_deref())?;
        if !pieces.is_empty() || rest.is_none() {
            return Ok(pieces.is_empty());
        }
        cursor = rest;
    }
}

/// Drops an empty table, whose tombstones would otherwise conflict with the restored items. The
/// table is closed before the final emptiness check, so that no client write is lost.
pub fn end_empty(source: &Source, cluster: &Cluster, there: &There) -> Result<(), BackupError> {
    source.change_table(&there.name, &json!({"restoring": CLOSED}))?;
    if !is_empty(source, cluster, there)? {
        source.change_table(&there.name, &json!({"restoring": null}))?;
        return Err(BackupError::Unfit(format!(
            "somebody writes to the table {}, and it was not restored",
            there.name
        )));
    }
    source.delete_table(&there.name)
}

/// Describes a table to create for a restore.
pub struct Wanted<'a> {
    pub name: &'a str,
    /// The table's metadata from the backup.
    pub latest: &'a Latest,
    /// Id of the restore run that will load the table.
    pub run: &'a str,
    /// Whether this is the only table being restored.
    pub is_alone: bool,
}

/// Creates the table, closed to clients, and uploads its module if necessary.
pub fn make(
    file: &File<'_>,
    source: &Source,
    cluster: &Cluster,
    wanted: &Wanted<'_>,
) -> Result<(), BackupError> {
    let mut json = wanted.latest.json();
    if let Some((_, n)) = fewer_copies(&json, cluster)? {
        json.insert("n".to_owned(), json!(n));
        for quorum in ["r", "w"] {
            // A numeric quorum may exceed the cluster size. A symbolic one such as `majority`
            // always fits.
            if json.get(quorum).is_some_and(Value::is_number) {
                json.remove(quorum);
            }
        }
    }
    let module = wanted.latest.module.as_ref();
    let module = module.map(|digest| verify::module(file, digest)).transpose()?;
    let reconciler = json.get("reconciler").and_then(Value::as_str);
    match module.flatten().zip(reconciler.map(str::to_owned)) {
        // The table had no reconciler, or it had been deleted before the backup.
        None => {
            json.remove("reconciler");
            json.remove("reconciler_digest");
        }
        // Every node has this built-in reconciler, with the same merge behaviour, so there is no
        // need to pin it.
        Some((module, name)) if module.built_in && is_built_in(&name) => {
            json.remove("reconciler_digest");
        }
        Some((module, name)) => {
            // The cluster may have the same module under another name.
            let module = Module { name, ..module };
            let known = source.digests(&module.name)?;
            let has_it = known.as_ref().is_some_and(|(_, all)| all.contains(&module.digest));
            if !has_it {
                source.add_module(&module)?;
            }
            let is_current = known.is_none_or(|(current, _)| current == module.digest);
            if !is_current {
                json.insert("reconciler_digest".to_owned(), json!(module.digest));
            }
        }
    }
    if wanted.is_alone {
        // The table was requested by name, so make it writable even if a copy had replaced it.
        json.remove("moved_to");
    }
    json.insert("restoring".to_owned(), json!(wanted.run));
    source.set_table(wanted.name, &json)
}

/// Returns the original and the reduced replication factor if the cluster is too small for the
/// table's quorums, otherwise `None`.
pub fn fewer_copies(
    json: &Map<String, Value>,
    cluster: &Cluster,
) -> Result<Option<(u32, u32)>, BackupError> {
    let definition = definition(json)?;
    let n = definition.n;
    let needed = [definition.r, definition.w].map(|quorum| quorum.resolve(n).unwrap_or(n));
    let is_enough = needed.iter().all(|needed| *needed <= cluster.members);
    // Strict tables use as many replicas as there are nodes, and add more when nodes join.
    let is_enough = is_enough || definition.is_strict();
    Ok((!is_enough).then_some((n, cluster.members)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_gets_as_many_copies_as_there_are_nodes_to_read_them() {
        let fewer = |table: Value, members: u32| {
            let cluster = Cluster { members, ..Cluster::default() };
            let json = table.as_object().expect("an object").clone();
            fewer_copies(&json, &cluster).expect("a definition")
        };
        assert_eq!(fewer(json!({"n": 3}), 3), None);
        assert_eq!(fewer(json!({"n": 3}), 2), None, "two are a majority");
        assert_eq!(fewer(json!({"n": 3}), 1), Some((3, 1)));
        assert_eq!(fewer(json!({"n": 3, "r": 1, "w": 1}), 1), None);
        assert_eq!(fewer(json!({"n": 3, "w": "all"}), 2), Some((3, 2)));
    }
}
