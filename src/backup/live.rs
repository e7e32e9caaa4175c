//! Restores the items of one partition key into a live table, using ordinary client writes.
//!
//! Each backed-up item is compared with the current item and written if it differs. The write
//! carries the current causal context, so it replaces the current value while concurrent writes
//! survive as siblings. Items created since the backup are kept. CRDT state is never written back
//! directly, because it includes old causal metadata. Instead, the restore applies operations that
//! reproduce the backed-up value.
//!
//! Guarantees: nothing is deleted, unchanged items are not written, and a dry run writes nothing.

use std::path::PathBuf;

use kinfold_client::{Found as Seen, Item as There, Key};
use serde_json::Value;

use crate::clocks::ClusterClock;
use crate::file::File;
use crate::item::{Field, Item, time_us};
use crate::operations::Way;
use crate::restore::{PATIENCE, backup_at};
use crate::source::{Source, check_clusters};
use crate::verify::{Found, of_key};
use crate::view::{Ready, View};
use crate::{BackupError, Watcher};

/// Options for restoring individual items into a live table.
#[derive(Clone, Debug, Default)]
pub struct LiveRestorePlan {
    pub file: PathBuf,
    pub table: String,
    pub partition_key: Vec<u8>,
    /// If set, only the item with this sort key is restored.
    pub sort_key: Option<Vec<u8>>,
    pub into: String,
    /// Restore from the latest backup run that finished by this time.
    pub at_us: Option<u64>,
    pub never_expires: bool,
    pub skip_damaged: bool,
    /// Whether to only report the changes, without writing them.
    pub dry_run: bool,
}

/// The action taken for one item, or the action that a dry run would take.
#[derive(Clone, Debug)]
pub struct Done {
    pub name: String,
    pub deed: Deed,
}

/// Outcome of restoring one item into a live table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Deed {
    /// The item is unchanged since the backup.
    Same,
    /// The given number of sibling values were written.
    Written(usize),
    /// These CRDT operations, formatted as JSON, were applied.
    Operated(String),
    /// The item has expired since the backup.
    Expired,
    /// The item is corrupt in the backup file, for the given reason.
    Damaged(String),
}

/// Restores the items that the plan selects and returns the outcome for each.
pub fn write(
    plan: &LiveRestorePlan,
    sources: &[Source],
    watch: Watcher<'_>,
) -> Result<Vec<Done>, BackupError> {
    let source = &sources[0];
    let clock = check_clusters(sources, &source.cluster()?.id, PATIENCE)?;
    clock.tell();
    let ends = Ends { clock, never: plan.never_expires };
    let file = File::open(&plan.file, false)?;
    let (items, damaged) = wanted(plan, &file)?;
    let tables = source.tables()?;
    let into = tables.iter().find(|there| there.name == plan.into);
    let into = into.ok_or_else(|| BackupError::NoSuchTable(plan.into.clone(), "in the cluster"))?;
    if items.iter().any(|item| item.sort_key.is_some() != into.definition.sort_keys) {
        return Err(BackupError::Unfit(format!(
            "the items have sort keys and the table {} has none, or the other way round",
            plan.into
        )));
    }
    let module = source.module_of(into)?.filter(|module| module.is_data_type);
    let view = |module| {
        let definition = into.definition.clone();
        View::new(&into.name, definition, Some(&module), &mut Ready::default())
    };
    let data_type = module.map(view).transpose()?;
    let mut done = damaged;
    for item in &items {
        let deed = match &data_type {
            Some(view) => operate(plan, source, ends, item, view)?,
            None => put(plan, source, ends, item)?,
        };
        done.push(Done { name: item.name(), deed });
        watch(&crate::Progress { what: plan.into.clone(), items: done.len() as u64, bytes: 0 });
    }
    Ok(done)
}

/// Returns the backed-up items that the plan selects, and the corrupt items with the same partition
/// key.
fn wanted(plan: &LiveRestorePlan, file: &File<'_>) -> Result<(Vec<Item>, Vec<Done>), BackupError> {
    let (backup, _) = backup_at(file, plan.at_us)?;
    let mut items = Vec::new();
    let mut damaged = Vec::new();
    for found in of_key(file, &plan.table, &plan.partition_key)? {
        match found {
            Found::Damaged { name, why, .. } => {
                damaged.push(Done { name, deed: Deed::Damaged(why) })
            }
            Found::Whole(kept) => {
                let sort_key = kept.item.sort_key.as_ref().map(Field::as_bytes);
                let is_wanted = plan.sort_key.is_none() || plan.sort_key.as_deref() == sort_key;
                if kept.was_there(backup) && is_wanted {
                    items.push(kept.item);
                }
            }
        }
    }
    if let (Some(first), false) = (damaged.first(), plan.skip_damaged) {
        return Err(BackupError::Damaged(format!(
            "nothing was written, because {} is damaged in the file; --skip-damaged leaves it out",
            first.name
        )));
    }
    if items.is_empty() && damaged.is_empty() {
        let key = plan.partition_key.escape_ascii();
        return Err(BackupError::NoSuchItem(format!("{}/{key}", plan.table)));
    }
    Ok((items, damaged))
}

fn key(item: &Item) -> Key {
    let partition_key = item.partition_key.as_bytes();
    match &item.sort_key {
        Some(sort_key) => Key::sorted(partition_key, sort_key.as_bytes()),
        None => Key::from(partition_key),
    }
}

fn present(plan: &LiveRestorePlan, source: &Source, item: &Item) -> Result<There, BackupError> {
    let table = source.client().table(&plan.into);
    Ok(source.wait(table.get(key(item)).into_future())?)
}

/// Overwrites the current item with the backed-up values, unless they are equal or expired.
fn put(
    plan: &LiveRestorePlan,
    source: &Source,
    ends: Ends,
    item: &Item,
) -> Result<Deed, BackupError> {
    let set = item.set().unwrap_or_default();
    // Write the value that clients saw: the merged value if there is one, otherwise every sibling.
    let values: Vec<_> = match &item.value {
        Some(value) => {
            let content_type = item.content_type.clone().unwrap_or_default();
            let bytes = value.as_bytes().to_vec();
            vec![(bytes, content_type, item.expires.clone())]
        }
        None => {
            let versions = set.siblings().map(|(_, version)| version);
            let versions = versions.filter_map(|version| {
                let ends = kinfold_api::siblings::end(version.ends_us());
                Some((version.value.as_ref()?.to_vec(), version.content_type.to_string(), ends))
            });
            versions.collect()
        }
    };
    let values = values.iter().filter_map(|(value, content_type, expires)| {
        Some((value, content_type, ends.of(expires.as_deref())?))
    });
    let values: Vec<_> = values.collect();
    if values.is_empty() {
        return Ok(Deed::Expired);
    }
    let there = present(plan, source, item)?;
    if let (Seen::Value(now), [(value, content_type, end)]) = (&there.found, &values[..])
        && now.bytes == **value
        && now.content_type == **content_type
        && end.is_that_of(&there)
    {
        return Ok(Deed::Same);
    }
    if plan.dry_run {
        return Ok(Deed::Written(values.len()));
    }
    let table = source.client().table(&plan.into);
    for (place, (value, content_type, end)) in values.iter().enumerate() {
        source.write(|| {
            let call = table.put(key(item), value.to_vec());
            let call = call.content_type(content_type).expires(end.text());
            match place {
                0 => call.context(there.context()),
                _ => call,
            }
        })?;
    }
    Ok(Deed::Written(values.len()))
}

/// Applies the operations that return a CRDT item to its backed-up value.
fn operate(
    plan: &LiveRestorePlan,
    source: &Source,
    ends: Ends,
    item: &Item,
    view: &View,
) -> Result<Deed, BackupError> {
    let Some(end) = ends.of(item.expires.as_deref()) else {
        return Ok(Deed::Expired);
    };
    let parsed = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).unwrap_or_default();
    let then = item.value.as_ref().map_or(Value::Null, |value| parsed(value.as_bytes()));
    let there = present(plan, source, item)?;
    let now = match &there.found {
        Seen::Value(value) => parsed(&value.bytes),
        _ => Value::Null,
    };
    let is_written = there.found == Seen::Absent || !end.is_that_of(&there);
    let way = Way::to(&then, |operations| view.made_of(&item.key(), operations));
    let operations = way.and_then(|way| way.from(&then, &now, is_written));
    let operations = operations.ok_or_else(|| {
        BackupError::Unfit(format!(
            "the data type of {} takes none of the operations that would bring {} back: name a \
             table of its kind; if that is one of your own, only you know what leads back: restore a \
             new table with --as, and bring over what you need",
            plan.into,
            item.name()
        ))
    })?;
    if operations.is_empty() {
        return Ok(Deed::Same);
    }
    let table = source.client().table(&plan.into);
    for operation in operations.iter().filter(|_| !plan.dry_run) {
        let operation = operation.to_string();
        source.write(|| {
            let call = table.operate(key(item), operation.clone());
            call.expires(end.text())
        })?;
    }
    let texts: Vec<String> = operations.iter().map(Value::to_string).collect();
    Ok(Deed::Operated(texts.join(" ")))
}

/// Expiry time of a restored item, or `None` for never. Always sent explicitly, because a write
/// without it would inherit the table's or the current item's expiry.
struct End<'a>(Option<&'a str>);

/// Determines the expiry time of restored items.
#[derive(Clone, Copy)]
struct Ends {
    clock: ClusterClock,
    /// Whether to remove the expiry time from restored items.
    never: bool,
}

impl Ends {
    /// Returns the expiry to write for a backed-up item, or `None` if the item has already expired.
    fn of(self, expires: Option<&str>) -> Option<End<'_>> {
        let expires = expires.filter(|_| !self.never);
        let ends_us = expires.and_then(time_us);
        let has_passed = ends_us.is_some_and(|ends_us| ends_us <= self.clock.now_us());
        (!has_passed).then_some(End(expires))
    }
}

impl End<'_> {
    /// Returns the value for the `expires` parameter of a write.
    fn text(&self) -> &str {
        self.0.unwrap_or("never")
    }

    /// Returns true if the current item has the same expiry time.
    fn is_that_of(&self, there: &There) -> bool {
        let of = |text: Option<&str>| text.and_then(time_us);
        of(self.0) == of(there.expires.as_deref())
    }
}
