//! Collects realistic values for the law check of a reconciler's new version.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use kinfold_causality::random::Rng;

use super::sampling::SampleRequest;
use crate::dry_run::Preflight;

/// Time budget for reading stored values; see [`Preflight::sample_items`].
const SAMPLING_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of tables that contribute stored values, and of schemas. More values than that
/// would not be used by the check's few cases.
const MAX_TABLES: usize = 4;
/// Maximum number of values from one table's items, and from its schema.
const MAX_VALUES_PER_SOURCE: usize = 24;
/// Maximum size of a value. Larger ones would spend the check's fuel on a few cases.
const MAX_VALUE_BYTES: usize = 16 << 10;

impl Preflight {
    /// Returns stored values of the tables that use the reconciler `name`, and values that match
    /// their schemas.
    pub(crate) async fn sample_table_values(&self, name: &str) -> Vec<Vec<u8>> {
        let tables = self.cluster.catalog().resolve().into_values().filter(|table| {
            table.definition.reconciler.as_deref() == Some(name) && !table.is_data_type()
        });
        let tables = Vec::from_iter(tables);
        let requests = Vec::from_iter(
            tables.iter().map(|table| SampleRequest { table: table.id, is_exhaustive: false }),
        );
        let mut samples = self.sample_items(&requests, SAMPLING_TIMEOUT).await;
        samples.sort_by_key(|sample| Reverse(sample.item_count()));
        let mut values = BTreeSet::new();
        for sample in samples.iter().take(MAX_TABLES) {
            let sets = sample.conflicts.iter().chain(&sample.non_conflicts);
            let stored = sets.flat_map(|(_, _, set)| set.siblings());
            let stored = stored.filter_map(|(_, version)| version.value.as_deref());
            let stored = stored.filter(|value| value.len() <= MAX_VALUE_BYTES);
            values.extend(stored.take(MAX_VALUES_PER_SOURCE).map(<[u8]>::to_vec));
        }

        let schemas = tables
            .iter()
            .filter_map(|table| Some((table.id, table.definition.json_schema.as_ref()?)));
        for (table, schema) in schemas.take(MAX_TABLES) {
            let mut rng = Rng(table.0);
            // Not every generated value matches the schema.
            let generated = (0..4 * MAX_VALUES_PER_SOURCE)
                .filter_map(|_| schema.sample(&mut |bound| rng.below(bound as u64) as usize));
            values.extend(generated.take(MAX_VALUES_PER_SOURCE).map(String::into_bytes));
        }
        values.into_iter().collect()
    }
}
