//! Restores the items of one partition key into a live table, using ordinary client writes.
//!
//! Each backed-up item is compared with the current item and written if it differs. The write
//! carries the current causal context, so it replaces the current value while concurrent writes
//! survive as siblings. Items created since the backup are kept. CRDT state is never written back
//! directly, because it includes old causal metadata. Instead, the restore applies operations that
//! reproduce the backed-up value, and reports an item whose later changes they cannot undo.
//!
//! Guarantees: nothing is deleted, unchanged items are not written, and a dry run writes nothing.

use std::path::PathBuf;

use bytes::Bytes;
use kinfold_api::indexes;
use kinfold_base::logging;
use kinfold_client::{Found as ItemContent, Item as LiveItem, Key};
use serde_json::Value;

use crate::clocks::ClusterClock;
use crate::cluster_client::{ClusterClient, check_endpoints, parse_definition};
use crate::commit::TableBackup;
use crate::file::BackupFile;
use crate::item::{BackupItem, TextOrBytes, parse_time_us};
use crate::operations::RestoreOperations;
use crate::resolver::{ModuleCache, ValueResolver};
use crate::restore::{CLUSTER_CHECK_TIMEOUT, select_table};
use crate::verify::{CheckedRow, load_module, read_partition_key};
use crate::{BackupError, ProgressCallback, expiry, history, operations, standby, versions};

/// Options for restoring individual items into a live table.
#[derive(Clone, Debug, Default)]
pub struct LiveRestorePlan {
    pub file: PathBuf,
    pub table: String,
    pub partition_key: Vec<u8>,
    /// If set, only the item with this sort key is restored.
    pub sort_key: Option<Vec<u8>>,
    pub target_table: String,
    /// Time to restore to. A table without history uses the latest run that finished by then.
    pub at_us: Option<u64>,
    pub never_expires: bool,
    pub skip_corrupt: bool,
    /// Whether to only report the changes, without writing them.
    pub dry_run: bool,
}

/// The action taken for one item, or the action that a dry run would take.
#[derive(Clone, Debug)]
pub struct ItemRestoreResult {
    pub name: String,
    pub action: RestoreAction,
    /// Whether the restored item expires within [`expiry::WARNING_HOURS`].
    pub is_expiring: bool,
}

/// Outcome of restoring one item into a live table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreAction {
    /// The item is unchanged since the backup.
    Unchanged,
    /// The item was restored with ordinary writes. Holds the number of sibling values written.
    Written(usize),
    /// These CRDT operations, formatted for people, were applied.
    OperationsApplied(String),
    /// These CRDT operations were applied, but the item keeps changes made since the backup.
    PartlyRestored(String),
    /// The document was written, but a field has kept its later value. Holds the node's explanation.
    FieldKept(String),
    /// Nothing was written, because no operation undoes the changes made since the backup.
    NotRestored,
    /// The item has expired since the backup.
    Expired,
    /// The item is corrupt in the backup file, for the given reason.
    Corrupt(String),
}

impl RestoreAction {
    /// Returns whether the item still differs from the backup because of later changes.
    pub fn keeps_later_changes(&self) -> bool {
        matches!(
            self,
            RestoreAction::PartlyRestored(_)
                | RestoreAction::FieldKept(_)
                | RestoreAction::NotRestored
        )
    }
}

/// Restores the items that the plan selects and returns the outcome for each.
pub fn restore_items(
    plan: &LiveRestorePlan,
    cluster_clients: &[ClusterClient],
    on_progress: ProgressCallback<'_>,
) -> Result<Vec<ItemRestoreResult>, BackupError> {
    let cluster_client = &cluster_clients[0];
    let cluster = cluster_client.fetch_cluster_info()?;
    let clock = check_endpoints(cluster_clients, &cluster.id, CLUSTER_CHECK_TIMEOUT)?;
    clock.warn_if_skewed();
    let expiry_policy = ExpiryPolicy { clock, never_expires: plan.never_expires };
    let file = BackupFile::open(&plan.file, false)?;
    let (items, corrupt_items) = select_items(plan, &file)?;
    let tables = cluster_client.tables()?;
    let target_table = tables.iter().find(|table| table.name == plan.target_table);
    let target_table = target_table
        .ok_or_else(|| BackupError::NoSuchTable(plan.target_table.clone(), "in the cluster"))?;
    standby::reject_as_target(target_table)?;
    if items.iter().any(|item| item.sort_key.is_some() != target_table.definition.sort_keys) {
        return Err(BackupError::Unsupported(format!(
            "the items and the table {} do not match: only one of them has sort keys",
            plan.target_table
        )));
    }
    let module =
        cluster_client.download_table_module(target_table)?.filter(|module| module.is_data_type);
    let resolver = |module| {
        let definition = target_table.definition.clone();
        ValueResolver::new(
            &target_table.name,
            definition,
            Some(&module),
            &mut ModuleCache::default(),
        )
    };
    let data_type_resolver =
        module.map(resolver).transpose()?.filter(|resolver| !resolver.has_documents());
    if !target_table.definition.indexes.is_empty() && target_table.definition.reconciler.is_none() {
        for item in &items {
            let Some(value) = &item.value else { continue };
            indexes::check_value(
                value.as_bytes(),
                item.content_type.as_deref().unwrap_or_default(),
            )
            .map_err(|problem| {
                BackupError::Unsupported(format!(
                    "nothing was restored: {}: {}",
                    item.name(),
                    problem.detail()
                ))
            })?;
        }
    }
    let is_original = plan.table == plan.target_table && versions::is_backup_of(&file, &cluster)?;
    if target_table.definition.is_strict() && !is_original && !plan.dry_run {
        let name = &plan.target_table;
        match versions::raise_above_backup(&file, cluster_client, &cluster, clock, name) {
            // The writes themselves do not need the `define` permission.
            Err(BackupError::Rejected { problem, .. }) if problem.status == 403 => {
                logging::print_to_stderr(&format!(
                    "kinfold: warning: {name} may issue lower versions than the backup: {problem}"
                ));
            }
            result => result?,
        }
    }
    let mut results = corrupt_items;
    for item in &items {
        let action = match &data_type_resolver {
            Some(resolver) => {
                restore_with_operations(plan, cluster_client, expiry_policy, item, resolver)?
            }
            None => restore_values(plan, cluster_client, expiry_policy, item)?,
        };
        let expires_at_us = expiry_policy
            .restored_expiry(item.expires_at.as_deref())
            .and_then(|expiry| parse_time_us(expiry.0?));
        let is_expiring =
            expires_at_us.is_some_and(|at_us| expiry::is_imminent(at_us, clock.now_us()));
        let name = crate::item::item_name(&plan.target_table, &item.key());
        results.push(ItemRestoreResult { name, action, is_expiring });
        on_progress(&crate::Progress {
            stage: plan.target_table.clone(),
            items: results.len() as u64,
            bytes: 0,
        });
    }
    Ok(results)
}

/// Returns the backed-up items that the plan selects, and the corrupt items with the same partition
/// key.
fn select_items(
    plan: &LiveRestorePlan,
    file: &BackupFile<'_>,
) -> Result<(Vec<BackupItem>, Vec<ItemRestoreResult>), BackupError> {
    let (_, backup) = select_table(file, &plan.table, plan.at_us)?;
    for warning in &backup.warnings {
        logging::print_to_stderr(&format!("kinfold: warning: {}: {warning}", plan.target_table));
    }
    let mut items = Vec::new();
    let mut corrupt_items = Vec::new();
    for row in read_partition_key(file, &plan.table, &plan.partition_key)? {
        match row {
            CheckedRow::Corrupt { name, reason, .. } => corrupt_items.push(ItemRestoreResult {
                name,
                action: RestoreAction::Corrupt(reason),
                is_expiring: false,
            }),
            CheckedRow::Intact(stored_item) if stored_item.existed_in_run(backup.run_number) => {
                items.push(stored_item.item)
            }
            CheckedRow::Intact(_) => {}
        }
    }
    if history::is_rewound(file, &plan.table, &backup, &plan.partition_key)? {
        items = rewound_items(plan, file, &backup)?;
    }
    if let Some(sort_key) = plan.sort_key.as_deref() {
        items.retain(|item| item.sort_key.as_ref().map(TextOrBytes::as_bytes) == Some(sort_key));
    }
    if let (Some(first_corrupt_item), false) = (corrupt_items.first(), plan.skip_corrupt) {
        return Err(BackupError::Corrupt(format!(
            "nothing was written, because {} is damaged in the file; --skip-damaged skips it",
            first_corrupt_item.name
        )));
    }
    if items.is_empty() && corrupt_items.is_empty() {
        let escaped_key = plan.partition_key.escape_ascii();
        return Err(BackupError::NoSuchItem(format!("{}/{escaped_key}", plan.table)));
    }
    Ok((items, corrupt_items))
}

/// Returns the items with the plan's partition key, as of the restore point of `backup`.
fn rewound_items(
    plan: &LiveRestorePlan,
    file: &BackupFile<'_>,
    backup: &TableBackup,
) -> Result<Vec<BackupItem>, BackupError> {
    let module = backup.module.as_ref().map(|digest| load_module(file, digest)).transpose()?;
    let definition = parse_definition(&backup.settings())?;
    let resolver = ValueResolver::new(
        &plan.table,
        definition,
        module.flatten().as_ref(),
        &mut ModuleCache::default(),
    )?;
    let mut items = Vec::new();
    history::for_each_item(file, &plan.table, backup, &mut |key, set| {
        let (_, partition_key, _) = key.parts();
        if partition_key == plan.partition_key {
            items.push(resolver.backup_item(&key, set.hash(), set));
        }
        Ok(())
    })?;
    items.sort_by_key(BackupItem::key);
    Ok(items)
}

fn client_key(item: &BackupItem) -> Key {
    let partition_key = item.partition_key.as_bytes();
    match &item.sort_key {
        Some(sort_key) => Key::sorted(partition_key, sort_key.as_bytes()),
        None => Key::from(partition_key),
    }
}

fn fetch_current_item(
    plan: &LiveRestorePlan,
    cluster_client: &ClusterClient,
    item: &BackupItem,
) -> Result<LiveItem, BackupError> {
    let table = cluster_client.client().table(&plan.target_table);
    Ok(cluster_client.block_on(table.get(client_key(item)).into_future())?)
}

/// Overwrites the live item with its backed-up values, unless those values have expired or the item
/// is unchanged since the backup.
fn restore_values(
    plan: &LiveRestorePlan,
    cluster_client: &ClusterClient,
    expiry_policy: ExpiryPolicy,
    item: &BackupItem,
) -> Result<RestoreAction, BackupError> {
    let sibling_set = item.sibling_set().unwrap_or_default();
    // Write the value that clients saw: the merged value if there is one, otherwise every sibling.
    let values: Vec<_> = match &item.value {
        Some(value) => {
            let content_type = item.content_type.clone().unwrap_or_default();
            let bytes = value.as_bytes().to_vec();
            vec![(bytes, content_type, item.expires_at.clone())]
        }
        None => {
            let versions = sibling_set.siblings().map(|(_, version)| version);
            let versions = versions.filter_map(|version| {
                let expiry_time = kinfold_api::siblings::format_expiry(version.expires_at_us());
                Some((
                    version.value.as_ref()?.to_vec(),
                    version.content_type.to_string(),
                    expiry_time,
                ))
            });
            versions.collect()
        }
    };
    let values = values.iter().filter_map(|(value, content_type, expires)| {
        Some((value, content_type, expiry_policy.restored_expiry(expires.as_deref())?))
    });
    let values: Vec<_> = values.collect();
    if values.is_empty() {
        return Ok(RestoreAction::Expired);
    }
    let current_item = fetch_current_item(plan, cluster_client, item)?;
    if let (ItemContent::Value(current_value), [(value, content_type, expiry)]) =
        (&current_item.found, &values[..])
        && current_value.bytes == **value
        && current_value.content_type == **content_type
        && expiry.matches(&current_item)
    {
        return Ok(RestoreAction::Unchanged);
    }
    if plan.dry_run {
        return Ok(RestoreAction::Written(values.len()));
    }
    let table = cluster_client.client().table(&plan.target_table);
    let mut action = RestoreAction::Written(values.len());
    for (index, (value, content_type, expiry)) in values.iter().enumerate() {
        let written = cluster_client.write(|| {
            let put_request = table.put(client_key(item), value.to_vec());
            let put_request = put_request.content_type(content_type).expires(expiry.as_parameter());
            match index {
                0 => put_request.context(current_item.context()),
                _ => put_request,
            }
        })?;
        if let Some(reason) = written.warning().and_then(|text| text.strip_prefix("not_changed: "))
        {
            action = RestoreAction::FieldKept(reason.to_owned());
        }
    }
    Ok(action)
}

/// Applies the operations that return a CRDT item to its backed-up value.
fn restore_with_operations(
    plan: &LiveRestorePlan,
    cluster_client: &ClusterClient,
    expiry_policy: ExpiryPolicy,
    item: &BackupItem,
    resolver: &ValueResolver,
) -> Result<RestoreAction, BackupError> {
    let Some(expiry) = expiry_policy.restored_expiry(item.expires_at.as_deref()) else {
        return Ok(RestoreAction::Expired);
    };
    let backup_value = item.value.as_ref().map_or(&[][..], TextOrBytes::as_bytes);
    let current_item = fetch_current_item(plan, cluster_client, item)?;
    let current_value = match &current_item.found {
        ItemContent::Value(value) => &value.bytes[..],
        _ => &[],
    };
    let force_write = current_item.found == ItemContent::Absent || !expiry.matches(&current_item);
    let (key, siblings) = (item.key(), item.sibling_set().unwrap_or_default());
    let state = siblings.siblings().find_map(|(_, version)| version.value.as_deref());
    let operations =
        state.and_then(|state| operations::for_bounded_counter(resolver, &key, state)).or_else(
            || operations::for_restore(resolver, &key, backup_value, current_value, force_write),
        );
    let RestoreOperations { operations, keeps_later_changes } = operations.ok_or_else(|| {
        BackupError::Unsupported(format!(
            "the data type of {} accepts none of the operations that would restore {}: specify a \
             table of the same type; for a custom data type, restore to a new table with --as \
             and copy the data that you need",
            plan.target_table,
            item.name()
        ))
    })?;
    if operations.is_empty() {
        return Ok(if keeps_later_changes {
            RestoreAction::NotRestored
        } else {
            RestoreAction::Unchanged
        });
    }
    let table = cluster_client.client().table(&plan.target_table);
    for operation in operations.iter().filter(|_| !plan.dry_run) {
        cluster_client.write(|| {
            let operation_request = table.operate(client_key(item), operation.clone());
            operation_request.expires(expiry.as_parameter())
        })?;
    }
    let describe = |operation: &Bytes| match serde_json::from_slice::<Value>(operation) {
        Ok(json) => json.to_string(),
        Err(_) => format!("an operation of {} bytes", operation.len()),
    };
    let description = Vec::from_iter(operations.iter().map(describe)).join(" ");
    Ok(if keeps_later_changes {
        RestoreAction::PartlyRestored(description)
    } else {
        RestoreAction::OperationsApplied(description)
    })
}

/// Expiry time of a restored item, or `None` if the item never expires. Always sent explicitly,
/// because the write would otherwise inherit the table's TTL or the live item's expiry time.
struct RestoredExpiry<'a>(Option<&'a str>);

/// Determines the expiry time of restored items.
#[derive(Clone, Copy)]
struct ExpiryPolicy {
    clock: ClusterClock,
    /// Whether to remove the expiry time from restored items.
    never_expires: bool,
}

impl ExpiryPolicy {
    /// Returns the expiry to write for a backed-up item, or `None` if the item has already expired.
    fn restored_expiry(self, expires: Option<&str>) -> Option<RestoredExpiry<'_>> {
        let expires = expires.filter(|_| !self.never_expires);
        let expires_at_us = expires.and_then(parse_time_us);
        let has_expired =
            expires_at_us.is_some_and(|expires_at_us| expires_at_us <= self.clock.now_us());
        (!has_expired).then_some(RestoredExpiry(expires))
    }
}

impl RestoredExpiry<'_> {
    /// Returns the value for the `expires` parameter of a write.
    fn as_parameter(&self) -> &str {
        self.0.unwrap_or("never")
    }

    /// Returns true if the current item has the same expiry time.
    fn matches(&self, current_item: &LiveItem) -> bool {
        let parse_expiry = |text: Option<&str>| text.and_then(parse_time_us);
        parse_expiry(self.0) == parse_expiry(current_item.expires.as_deref())
    }
}
