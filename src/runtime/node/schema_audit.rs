//! Reports the stored JSON Schemas that this release cannot use, or reads differently than another.
//!
//! Guarantees: each node logs a table's problems once after it starts, and once after the schema
//! changes, even if the table receives no write.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use kinfold_cluster::catalog::JsonSchema;
use tokio::runtime::Handle;
use tracing::field::Empty;

use crate::{Node, Tables, host, lock};

/// Interval between checks for a changed catalog. A check compares two pointers.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

struct AuditedSchema {
    schema: JsonSchema,
    is_usable: bool,
}

/// The last audited schema of each table.
#[derive(Default)]
pub struct SchemaAudit(Mutex<BTreeMap<Arc<str>, AuditedSchema>>);

impl SchemaAudit {
    /// Returns whether a table's schema is usable, or `None` if it has not been audited yet.
    pub fn is_usable(&self, table: &str, schema: &JsonSchema) -> Option<bool> {
        let audited = lock(&self.0);
        audited.get(table).filter(|last| last.schema == *schema).map(|last| last.is_usable)
    }

    async fn update(&self, tables: &Tables) {
        let schemas = tables
            .values()
            .filter_map(|table| Some((&table.name, table.definition.json_schema.as_ref()?)));
        let schemas: BTreeMap<_, _> = schemas.collect();
        lock(&self.0).retain(|table, _| schemas.contains_key(table));
        for (table, schema) in schemas {
            let is_usable = match self.is_usable(table, schema) {
                Some(is_usable) => is_usable,
                None => audit(table, schema.clone()).await,
            };
            lock(&self.0)
                .insert(table.clone(), AuditedSchema { schema: schema.clone(), is_usable });
        }
    }
}

/// Logs the problems of a schema, and returns whether it is usable. The field `unlogged` turns off the
/// log's rate limit, which would omit tables.
async fn audit(table: &str, schema: JsonSchema) -> bool {
    let result = match host::spawn_blocking(&Handle::current(), move || schema.audit()).await {
        Ok(result) => result,
        // The node is shutting down.
        Err(error) if error.is_cancelled() => return true,
        Err(error) => Err(error.to_string()),
    };
    for warning in result.iter().flatten() {
        tracing::warn!(unlogged = Empty, "table {table}: {warning}");
    }
    if let Err(error) = &result {
        tracing::error!(
            %error,
            unlogged = Empty,
            "table {table} rejects all values, because its json_schema is invalid; replace it with \
             `kinfold table set {table} --json-schema FILE`"
        );
    }
    result.is_ok()
}

/// Audits new and changed schemas, one at a time, until the node is dropped.
pub(crate) async fn run(node: Weak<Node>) {
    let mut audited_tables = Weak::new();
    while let Some((audit, tables)) =
        node.upgrade().map(|node| (node.schema_audit.clone(), node.tables()))
    {
        if !audited_tables.ptr_eq(&Arc::downgrade(&tables)) {
            audit.update(&tables).await;
            audited_tables = Arc::downgrade(&tables);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
