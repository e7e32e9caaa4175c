//! Writes items of a backup into a live table, by ordinary client writes.
//!
//! A partition key's items in the backup are compared with its present ones, and written where they
//! differ. Each write carries the token of the present item, so it replaces that, and values that
//! other clients write at the same time stay beside it. Items that came since the backup stay. The
//! state of a data type is never written back itself, since that would bring along what it had
//! seen; operations lead back to the old view instead.
//!
//! Promises: nothing is deleted; a dry run writes nothing; unchanged items are not written.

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

/// What the operator asks for.
#[derive(Clone, Debug, Default)]
pub struct LiveRestorePlan {
    pub file: PathBuf,
    pub table: String,
    pub partition_key: Vec<u8>,
    /// Only the item with this sort key.
    pub sort_key: Option<Vec<u8>>,
    pub into: String,
    /// The time of the backup: the newest one that was finished by then counts.
    pub at_us: Option<u64>,
    pub never_expires: bool,
    pub skip_damaged: bool,
    /// Whether nothing is written.
    pub dry_run: bool,
}

/// What was done, or would be done, to an item.
#[derive(Clone, Debug)]
pub struct Done {
    pub name: String,
    pub deed: Deed,
}

/// What was done to an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Deed {
    /// The item is unchanged since the backup.
    Same,
    /// This many values were written.
    Written(usize),
    /// This operation was applied.
    Operated(String),
    /// The item has expired since the backup.
    Expired,
    /// The item is damaged in the file.
    Damaged(String),
}

/// Writes the items.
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

/// The items that the operator asks for, and the damaged ones of their partition key.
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

/// Writes an item's values in place of the present ones.
fn put(
    plan: &LiveRestorePlan,
    source: &Source,
    ends: Ends,
    item: &Item,
) -> Result<Deed, BackupError> {
    let set = item.set().unwrap_or_default();
    // The values are those that people see: if a module folds the siblings, its result is written.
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

/// Applies operations that lead a data type back to its earlier view.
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

/// When a written item ends. A write without this gets the end that its table gives, or the one
/// that the item has.
struct End<'a>(Option<&'a str>);

/// Decides when restored items end.
#[derive(Clone, Copy)]
struct Ends {
    clock: ClusterClock,
    /// Whether items are restored without their ends.
    never: bool,
}

impl Ends {
    /// The item's end in the backup, or "never" if the operator asks for that; none if the end has
    /// passed.
    fn of(self, expires: Option<&str>) -> Option<End<'_>> {
        let expires = expires.filter(|_| !self.never);
        let ends_us = expires.and_then(time_us);
        let has_passed = ends_us.is_some_and(|ends_us| ends_us <= self.clock.now_us());
        (!has_passed).then_some(End(expires))
    }
}

impl End<'_> {
    /// The end in the format of a write.
    fn text(&self) -> &str {
        self.0.unwrap_or("never")
    }

    /// Whether the present item ends at this time.
    fn is_that_of(&self, there: &There) -> bool {
        let of = |text: Option<&str>| text.and_then(time_us);
        of(self.0) == of(there.expires.as_deref())
    }
}
