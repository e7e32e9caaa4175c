//! Collects the real tables, keys, options and values for a module's law check.
//!
//! A module may choose its merge by the start of a key, so items are grouped by their leading letters,
//! and cases are generated for one item of each of the largest groups.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kinfold_causality::random::Rng;
use kinfold_cluster::catalog::{CatalogChange, LawCheckResult, ModuleInfo, Table, TableDefinition};
use kinfold_protocol::machine::module_siblings;
use kinfold_reconcile::cancellation::{self, LAW_CHECK_TIMEOUT};
use kinfold_reconcile::laws::{ItemSamples, StoredItem, TableSamples};

use super::sampling::{ItemSample, SampleRequest, SampledRow, in_test_order, round_robin};
use crate::admin::error::map_join_error;
use crate::dry_run::Preflight;
use crate::{AdminError, UploadCheck, host};

/// Time budget for reading stored values; see [`Preflight::sample_items`].
const SAMPLING_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of tested items, over all tables. With more, each would get too few cases.
const MAX_ITEMS: usize = 12;
/// Maximum number of values from an item's group, from the rest of its table, and from the schema.
const MAX_VALUES_PER_SOURCE: usize = 16;
/// Maximum size of a value. Larger ones would spend the check's fuel on a few cases.
const MAX_VALUE_BYTES: usize = 16 << 10;

impl Preflight {
    /// Returns items of `tables`, with values that they could have. A table need not exist yet.
    pub(crate) async fn sample_for_law_check(&self, tables: &[Arc<Table>]) -> TableSamples {
        let existing = self.cluster.tables();
        let exists = |table: &&Arc<Table>| existing.contains_key(&table.name);
        let (stored, new): (Vec<_>, Vec<_>) = tables.iter().partition(exists);
        let requests = Vec::from_iter(
            stored.iter().map(|table| SampleRequest { table: table.id, is_exhaustive: false }),
        );
        let samples = self.sample_items(&requests, SAMPLING_TIMEOUT).await;
        let new = new.into_iter().map(|table| (table, ItemSample::default()));
        let mut tables = Vec::from_iter(stored.into_iter().zip(samples).chain(new));
        tables.sort_by_key(|(_, sample)| Reverse(sample.item_count()));
        let by_table = Vec::from_iter(
            tables.iter().take(MAX_ITEMS).map(|(table, sample)| table_items(table, sample)),
        );
        let items = round_robin(by_table.iter().map(Vec::as_slice));
        let items = items.take(MAX_ITEMS).map(|(_, item)| item.clone()).collect();
        let (tables, samples): (Vec<_>, Vec<_>) = tables.into_iter().unzip();
        let stored = in_test_order(&samples).map(|(index, (_, key, set))| StoredItem {
            table: tables[index].name.clone(),
            options: tables[index].definition.reconciler_options.clone(),
            key: key.clone(),
            siblings: module_siblings(set),
        });
        TableSamples { items, stored: stored.collect() }
    }

    /// Runs the law check for a table that gets another uploaded module, or other options, and returns
    /// its warnings. A confirmation does not skip this check.
    pub(crate) async fn check_first_use(
        &self,
        change: &CatalogChange,
        may_quote_items: bool,
    ) -> Result<Vec<String>, AdminError> {
        let catalog = self.cluster.catalog();
        let CatalogChange::SetTable { name, definition, .. } = change else {
            return Ok(Vec::new());
        };
        let reconciler = definition.reconciler.as_ref().and_then(|name| catalog.reconciler(name));
        let module = reconciler.and_then(|reconciler| {
            reconciler.module(definition.reconciler_digest.unwrap_or(reconciler.current))
        });
        let Some(module) = module else { return Ok(Vec::new()) };
        if !is_first_use(self.cluster.tables().get(name).map(Arc::as_ref), module, definition) {
            return Ok(Vec::new());
        }

        let mut after = (*catalog).clone();
        after.apply(change, &self.origin())?;
        let items = self.sample_for_law_check(after.resolve().remove(name).as_slice()).await;
        let check = UploadCheck { accept_unlawful: false, items, may_quote_items };
        let (modules, digest) = (self.registry.clone(), module.digest);
        let task = host::spawn_compilation(&self.runtime, move || {
            let Some(bytes) = modules.bytes(digest)? else {
                return Ok(vec![
                    "the module has not arrived on this node, so the law check was not run with this \
                     table; `kinfold reconciler dry-run` runs it"
                        .to_owned(),
                ]);
            };
            let inspect = || modules.inspect_use(&bytes, &check);
            Ok(cancellation::run_cancellable(LAW_CHECK_TIMEOUT, || true, inspect)?)
        });
        map_join_error(task.await)?
    }
}

/// Returns whether `module` needs a law check before `table`, if it exists, gets `definition`.
pub(in crate::dry_run) fn is_first_use(
    table: Option<&Table>,
    module: &ModuleInfo,
    definition: &TableDefinition,
) -> bool {
    let is_unchanged = table.is_some_and(|table| {
        table.module.as_ref().is_some_and(|current| current.digest == module.digest)
            && table.definition.reconciler_options == definition.reconciler_options
    });
    // A restore brings back a table that has used the module before.
    !(is_unchanged
        || module.built_in
        || definition.restoring.is_some()
        || matches!(module.law_check, LawCheckResult::Unlawful { .. }))
}

/// Returns one item for each of the largest groups of a table, or a generic one if it is empty.
fn table_items(table: &Table, sample: &ItemSample) -> Vec<ItemSamples> {
    let rows = Vec::from_iter(sample.conflicts.iter().chain(&sample.non_conflicts));
    let mut groups = BTreeMap::<_, Vec<&SampledRow>>::new();
    for row in &rows {
        let (_, partition_key, sort_key) = row.1.parts();
        let prefixes = (leading_letters(partition_key), sort_key.map(leading_letters));
        groups.entry(prefixes).or_default().push(row);
    }
    let mut groups = Vec::from_iter(groups.into_values());
    groups.sort_by_key(|rows| Reverse(rows.len()));
    groups.resize(groups.len().clamp(1, MAX_ITEMS), Vec::new());

    let shared_values = BTreeSet::from_iter(stored_values(&rows).chain(schema_values(table)));
    let to_item = |rows: &Vec<&SampledRow>| {
        let (partition_key, sort_key) = match rows.first().map(|row| row.1.parts()) {
            Some((_, partition_key, sort_key)) => (partition_key, sort_key),
            None => (b"k".to_vec(), table.definition.sort_keys.then(|| b"k".to_vec())),
        };
        let mut values = shared_values.clone();
        values.extend(stored_values(rows));
        ItemSamples {
            table: table.name.to_string(),
            partition_key,
            sort_key,
            options: table.definition.reconciler_options.clone(),
            values: values.into_iter().collect(),
        }
    };
    groups.iter().map(to_item).collect()
}

fn leading_letters(mut key: Vec<u8>) -> Vec<u8> {
    key.truncate(key.iter().take_while(|byte| byte.is_ascii_alphabetic()).count());
    key
}

fn stored_values(rows: &[&SampledRow]) -> impl Iterator<Item = Vec<u8>> {
    let siblings = rows.iter().flat_map(|(_, _, set)| set.siblings());
    let values = siblings.filter_map(|(_, version)| version.value.as_deref());
    let values = values.filter(|value| value.len() <= MAX_VALUE_BYTES);
    values.take(MAX_VALUES_PER_SOURCE).map(<[u8]>::to_vec)
}

fn schema_values(table: &Table) -> impl Iterator<Item = Vec<u8>> {
    // A fixed seed lets a repeated check find its cached result.
    let (schema, mut rng) = (table.definition.json_schema.as_ref(), Rng(1));
    // Not every generated value matches the schema.
    let generated = (0..4 * MAX_VALUES_PER_SOURCE)
        .filter_map(move |_| schema?.sample(&mut |bound| rng.below(bound as u64) as usize));
    generated.take(MAX_VALUES_PER_SOURCE).map(String::into_bytes)
}
