//! Removes disabled DynamoDB streams from the catalog when their retention period has ended.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kinfold_attributes::schema::StreamSettings;
use kinfold_cluster::catalog::{STREAM_RETENTION_MS, Table, TableDefinition};

use crate::{Cluster, Job, Policy, Step};

/// The job.
pub(super) struct StreamCleanup(pub Cluster);

impl Job for StreamCleanup {
    const NAME: &'static str = "stream_cleanup";
    const POLICY: Policy = Policy { poll_interval: Duration::from_secs(10), ..Policy::DEFAULT };
    type Target = Arc<Table>;
    type State = ();

    fn targets(&self) -> BTreeMap<String, Arc<Table>> {
        let (tables, now_us) = (self.0.tables(), self.0.now_us());
        let tables = tables
            .values()
            .filter(|table| without_expired_streams(&table.definition, now_us).is_some());
        tables.map(|table| (table.name.to_string(), table.clone())).collect()
    }

    async fn step(&self, table: &Arc<Table>, (): &mut ()) -> anyhow::Result<Step> {
        let now_us = self.0.now_us();
        self.0
            .edit_table(&table.name, |definition| without_expired_streams(definition, now_us))
            .await?;
        Ok(Step::Idle(Self::POLICY.poll_interval))
    }
}

/// Returns true if the stream is disabled and its records are no longer retained.
fn has_expired(definition: &TableDefinition, stream: &StreamSettings, now_us: u64) -> bool {
    stream.ended_us.is_some_and(|ended_us| {
        definition.history.is_none()
            || now_us.saturating_sub(ended_us) >= STREAM_RETENTION_MS * 1_000
    })
}

/// Returns the streams that clients can see, newest first. A table has none while it is restored.
pub fn visible_streams(
    definition: &TableDefinition,
    now_us: u64,
) -> impl Iterator<Item = &StreamSettings> {
    let streams = definition.schema.iter().flat_map(|schema| schema.streams());
    streams.filter(move |stream| {
        definition.restoring.is_none() && !has_expired(definition, stream, now_us)
    })
}

/// Returns the definition without its expired streams, or `None` if it has none. Also disables a
/// history that only the streams needed.
fn without_expired_streams(definition: &TableDefinition, now_us: u64) -> Option<TableDefinition> {
    let is_expired = |stream: &StreamSettings| has_expired(definition, stream, now_us);
    let schema = definition.schema.as_deref().filter(|schema| schema.streams().any(is_expired));
    let mut schema = schema?.clone();
    schema.stream.take_if(|stream| is_expired(stream));
    schema.closed_streams.retain(|stream| !is_expired(stream));
    let history = definition
        .history
        .filter(|history| *history != STREAM_RETENTION_MS || schema.has_readable_stream());
    Some(TableDefinition { history, schema: Some(Arc::new(schema)), ..definition.clone() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn disabled_stream_is_removed_after_a_day_with_its_history() {
        let stream = |ended_us: u64| json!({"view": "KEYS_ONLY", "begun_us": 0, "is_on": false, "is_late": false, "ended_us": ended_us});
        let schema = json!({
            "shape": {"keys": {"partition": {"name": "id", "type": "S"}}, "indexes": []},
            "created_us": 0, "is_protected": false, "tags": {}, "expiry_changed_us": 0, "shown": {},
            "stream": stream(20), "closed_streams": [stream(10)],
        });
        let schema = Some(Arc::new(serde_json::from_value(schema).expect("a schema")));
        let day = STREAM_RETENTION_MS;
        for (history, after_us, expected) in [
            (day, 9, None),
            (day, 10, Some((1, Some(day)))),
            (day, 20, Some((0, None))),
            (7 * day, 20, Some((0, Some(7 * day)))),
        ] {
            let definition = TableDefinition {
                history: Some(history),
                schema: schema.clone(),
                ..TableDefinition::default()
            };
            let cleaned = without_expired_streams(&definition, day * 1_000 + after_us);
            assert_eq!(
                cleaned.map(|table| (visible_streams(&table, 0).count(), table.history)),
                expected
            );
        }
    }
}
