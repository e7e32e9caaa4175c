//! Creates the target table of a copy, or reuses an existing empty table, and closes it to clients.

use kinfold_causality::id::{ItemKey, TableId};
use kinfold_cluster::catalog::consistency::{self, EVENTUAL_ONLY_SETTINGS};
use kinfold_cluster::catalog::settings::COPY_SOURCE_PREFIX;
use kinfold_cluster::catalog::{TableDefinition, table_changes};
use serde_json::{Map, Value, json};

use super::{CHANGE_FEED_RETENTION, fail_as_unsupported};
use crate::BackupError;
use crate::cluster_client::{ClusterClient, ClusterInfo, TableInfo};
use crate::resolver::{ModuleCache, ReconcilerModule, ValueResolver};
use crate::table_setup::is_table_empty;

/// Name of the counter reconciler for eventually consistent tables. A table copy gives the target
/// table `STRICT_COUNTER` instead.
const EVENTUAL_COUNTER: &str = "pn-counter";
const STRICT_COUNTER: &str = "counter";
/// Table settings that the target table does not inherit from the source table.
const NON_INHERITED_SETTINGS: [&str; 5] =
    ["name", "folds_with", "restoring", "moved_to", consistency::CONSISTENCY_SETTING];

/// The destination table of a table copy.
pub struct CopyTarget {
    pub name: String,
    /// Id of this copy run, stored in the table's `restoring` setting.
    pub run_id: String,
    /// Whether an earlier, interrupted table copy has already written to the target table.
    pub resumed: bool,
    /// The settings of the source table that the target table does not share.
    pub dropped_settings: Vec<String>,
    pub conversion: ItemConversion,
    /// Resolves the source table's siblings to the values that clients see.
    pub resolver: ValueResolver,
}

/// How an item of the source table is converted for the target table.
pub enum ItemConversion {
    /// Copy the resolved value that clients see.
    Value,
    /// Copy the item's internal CRDT state, because the source and target tables have the same data
    /// type.
    State,
    /// Parse the value as an integer and apply it as a `set` operation of the target's data type.
    Number(Box<ValueResolver>),
}

/// Creates or reuses the target table. The table stays closed to clients until its `restoring`
/// setting is cleared.
pub fn prepare_target(
    cluster_client: &ClusterClient,
    cluster: &ClusterInfo,
    source_table: &TableInfo,
    existing_table: Option<&TableInfo>,
    name: &str,
    run_id: &str,
) -> Result<CopyTarget, BackupError> {
    if source_table.name == name {
        return fail_as_unsupported(
            "a table cannot be copied to itself: choose another name".to_owned(),
        );
    }
    if source_table.definition.restoring.is_some() {
        return fail_as_unsupported(format!(
            "{} is itself still being restored or copied into",
            source_table.name
        ));
    }
    let module = cluster_client.download_table_module(source_table)?;
    let resumed = match existing_table {
        None => {
            cluster_client
                .put_table(name, &target_definition(source_table, module.as_ref(), run_id))?;
            false
        }
        Some(existing_table) => {
            reuse_existing_table(cluster_client, cluster, source_table, existing_table, run_id)?
        }
    };
    let tables = cluster_client.tables()?;
    let target_table = tables.iter().find(|table| table.name == name);
    let target_table =
        target_table.ok_or_else(|| BackupError::NoSuchTable(name.to_owned(), "in the cluster"))?;
    let mut module_cache = ModuleCache::default();
    let conversion = choose_conversion(
        cluster_client,
        source_table,
        module.as_ref(),
        target_table,
        &mut module_cache,
    )?;
    let resolver = ValueResolver::new(
        &source_table.name,
        source_table.definition.clone(),
        module.as_ref(),
        &mut module_cache,
    )?;
    Ok(CopyTarget {
        name: name.to_owned(),
        run_id: run_id.to_owned(),
        resumed,
        dropped_settings: dropped_settings(
            &source_table.definition,
            &target_table.definition,
            resumed,
        ),
        conversion,
        resolver,
    })
}

/// Returns the names of the source table's non-default settings that differ in the target table.
fn dropped_settings(
    source: &TableDefinition,
    target: &TableDefinition,
    resumed: bool,
) -> Vec<String> {
    let target_settings = target.to_json();
    let mut settings = table_changes::diff(&TableDefinition::default(), source);
    settings.retain(|name, value| {
        // The first run enables the source's change feed after it has created the target.
        let is_set_by_copy = resumed && name == "changes" && *value == CHANGE_FEED_RETENTION;
        !is_set_by_copy
            && !NON_INHERITED_SETTINGS.contains(&name.as_str())
            && target_settings.get(name).unwrap_or(&Value::Null) != value
    });
    settings.into_iter().map(|(name, _)| name).collect()
}

/// Derives the definition of the strict target table from the source table's definition.
fn target_definition(
    source_table: &TableInfo,
    module: Option<&ReconcilerModule>,
    run_id: &str,
) -> Map<String, Value> {
    let mut table_settings = source_table.json.clone();
    let is_inherited = |key: &String| {
        !NON_INHERITED_SETTINGS.contains(&&**key) && !EVENTUAL_ONLY_SETTINGS.contains(&&**key)
    };
    table_settings.retain(|key, _| is_inherited(key));
    if module.is_none_or(|module| module.is_data_type) {
        // Only a merge module checks values.
        table_settings.remove("check_values");
    }
    match module {
        Some(module) if module.built_in && module.name == EVENTUAL_COUNTER => {
            table_settings.insert("reconciler".to_owned(), json!(STRICT_COUNTER));
            table_settings.remove("reconciler_digest");
        }
        Some(module) if module.is_data_type || source_table.definition.check_values => {}
        // Remove a merge module that checks no values: a strict table has no siblings to merge.
        _ => {
            table_settings.remove("reconciler");
            table_settings.remove("reconciler_digest");
            table_settings.remove("reconciler_options");
        }
    }
    table_settings.insert(consistency::CONSISTENCY_SETTING.to_owned(), json!("strict"));
    table_settings.insert("restoring".to_owned(), json!(run_id));
    table_settings
}

/// Blocks client access to an existing table so that items can be copied into it. Returns true if
/// the table belongs to an interrupted copy of the same source table.
fn reuse_existing_table(
    cluster_client: &ClusterClient,
    cluster: &ClusterInfo,
    source_table: &TableInfo,
    existing_table: &TableInfo,
    run_id: &str,
) -> Result<bool, BackupError> {
    let name = &existing_table.name;
    if !existing_table.definition.is_strict()
        || existing_table.definition.sort_keys != source_table.definition.sort_keys
    {
        return fail_as_unsupported(format!(
            "table {name} already exists and is {}; choose another name",
            if existing_table.definition.is_strict() {
                "incompatible: only one of the two tables has sort keys"
            } else {
                "not a strict table"
            }
        ));
    }
    let close_to_clients = || cluster_client.patch_table(name, &json!({ "restoring": run_id }));
    match &existing_table.definition.restoring {
        Some(earlier_run_id)
            if earlier_run_id
                .starts_with(&format!("{COPY_SOURCE_PREFIX}{},", source_table.name)) =>
        {
            // Store this copy's run id in the table settings, which fences off any earlier table
            // copy that is still running.
            close_to_clients()?;
            return Ok(true);
        }
        Some(_) => {
            return fail_as_unsupported(format!(
                "the table {name} is being loaded from another source; choose another name"
            ));
        }
        None if existing_table.definition.read_only => {
            return fail_as_unsupported(format!(
                "the table {name} is read-only; choose another name"
            ));
        }
        None => {}
    }
    let has_items =
        || is_table_empty(cluster_client, cluster, existing_table).map(|is_empty| !is_empty);
    let mut is_in_use = has_items()?;
    if !is_in_use {
        close_to_clients()?;
        // Check for items again: a client may have written between the first check and the closing
        // of the table.
        is_in_use = has_items()?;
        if is_in_use {
            cluster_client.patch_table(name, &json!({"restoring": null}))?;
        }
    }
    if is_in_use {
        fail_as_unsupported(format!(
            "table {name} already has items, so nothing was copied; choose another name"
        ))
    } else {
        Ok(false)
    }
}

/// Chooses how to convert items, based on the reconciler modules of the source and target tables.
fn choose_conversion(
    cluster_client: &ClusterClient,
    source_table: &TableInfo,
    module: Option<&ReconcilerModule>,
    target_table: &TableInfo,
    module_cache: &mut ModuleCache,
) -> Result<ItemConversion, BackupError> {
    let Some(target_module) =
        cluster_client.download_table_module(target_table)?.filter(|module| module.is_data_type)
    else {
        return Ok(ItemConversion::Value);
    };
    let is_same_data_type =
        |module: &&ReconcilerModule| module.is_data_type && module.name == target_module.name;
    let resolver = ValueResolver::new(
        &target_table.name,
        target_table.definition.clone(),
        Some(&target_module),
        module_cache,
    )?;
    if resolver.has_documents()
        && module.is_none_or(|module| !module.is_data_type || is_same_data_type(&module))
    {
        return Ok(ItemConversion::Value);
    }
    if module.filter(is_same_data_type).is_some() {
        return Ok(ItemConversion::State);
    }
    let probe_key = ItemKey::new(TableId(0), b"any", None);
    if resolver.value_after_operations(&probe_key, &[json!({"set": 7})]) == Some(json!(7)) {
        Ok(ItemConversion::Number(Box::new(resolver)))
    } else {
        fail_as_unsupported(format!(
            "the items of {} cannot be copied to {}, whose data type is {}: specify a table of \
             the same data type, or one without a reconciler",
            source_table.name, target_table.name, target_module.name
        ))
    }
}
