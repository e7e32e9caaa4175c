//! Computes the capacity units that a request would consume on AWS. The units are returned if the
//! client sets `ReturnConsumedCapacity`, but never enforced.

use std::collections::BTreeMap;

use kinfold_attributes::item_write::WriteCapacity;
use kinfold_attributes::schema::Index;
use serde_json::{Value, json};

use crate::context::DynamoTable;
use crate::error::Result;
use crate::params::{ParamValidator, Params};
use crate::reply::JsonObject;

/// Number of bytes covered by one read capacity unit.
const READ_UNIT_BYTES: usize = 4 << 10;

/// The capacity units that one request consumed, per table.
#[derive(Debug, Default)]
pub struct ConsumedCapacity {
    /// The value of `ReturnConsumedCapacity`, or `None` if it is absent or `NONE`.
    detail_level: Option<&'static str>,
    /// The response field that reports a transaction's units: `ReadCapacityUnits` or
    /// `WriteCapacityUnits`. `None` if the request is not a transaction.
    transaction_units_field: Option<&'static str>,
    tables: BTreeMap<String, TableCapacity>,
}

#[derive(Debug, Default)]
struct TableCapacity {
    table_units: f64,
    /// Capacity units per index, keyed by response field (local or global indexes) and index name.
    index_units: BTreeMap<(&'static str, String), f64>,
}

impl ConsumedCapacity {
    pub fn from_request(validator: &mut ParamValidator, request: &Params<'_>) -> Result<Self> {
        let detail_level = validator.enum_value(
            request,
            "ReturnConsumedCapacity",
            &["INDEXES", "TOTAL", "NONE"],
        )?;
        Ok(ConsumedCapacity {
            detail_level: detail_level.filter(|detail_level| *detail_level != "NONE"),
            ..ConsumedCapacity::default()
        })
    }

    /// Marks the request as a read or write transaction, which doubles its table capacity units.
    pub fn for_transaction(mut self, is_write: bool) -> Self {
        self.transaction_units_field =
            Some(if is_write { "WriteCapacityUnits" } else { "ReadCapacityUnits" });
        self
    }

    pub fn is_requested(&self) -> bool {
        self.detail_level.is_some()
    }

    fn add_units(&mut self, table: &DynamoTable, index: Option<&Index>, units: f64) {
        if !self.is_requested() {
            return;
        }
        let usage = self.tables.entry(table.name.to_string()).or_default();
        let Some(index) = index else {
            usage.table_units +=
                units * if self.transaction_units_field.is_some() { 2.0 } else { 1.0 };
            return;
        };
        let index_kind =
            if index.is_local { "LocalSecondaryIndexes" } else { "GlobalSecondaryIndexes" };
        *usage.index_units.entry((index_kind, index.name.clone())).or_default() += units;
    }

    /// Records a read of `bytes` bytes. An eventually consistent read costs half.
    pub fn record_read(
        &mut self,
        table: &DynamoTable,
        index: Option<&Index>,
        bytes: usize,
        is_consistent: bool,
    ) {
        let units = bytes.div_ceil(READ_UNIT_BYTES).max(1) as f64;
        self.add_units(table, index, if is_consistent { units } else { units / 2.0 });
    }

    /// Records the capacity units of a write to a table and its indexes.
    pub fn record_write(&mut self, table: &DynamoTable, cost: &WriteCapacity) {
        self.add_units(table, None, cost.table.max(1) as f64);
        for (name, units) in &cost.indexes {
            let index = table.shape().indexes.iter().find(|index| index.name == *name);
            self.add_units(table, index, *units as f64);
        }
    }

    /// Records the retry of an already committed transaction, which is charged as one read per
    /// item.
    pub fn record_replayed_transaction<'t>(
        &mut self,
        tables: impl Iterator<Item = &'t DynamoTable>,
    ) {
        self.transaction_units_field = Some("ReadCapacityUnits");
        tables.for_each(|table| self.record_read(table, None, 0, true));
    }

    fn table_entries(&self) -> impl Iterator<Item = Value> {
        let units = |units: f64| {
            let mut object = json!({ "CapacityUnits": units });
            if let Some(field) = self.transaction_units_field {
                object[field] = json!(units);
            }
            object
        };
        self.tables.iter().map(move |(name, usage)| {
            let mut entry = units(usage.table_units + usage.index_units.values().sum::<f64>());
            entry["TableName"] = json!(name);
            if self.detail_level == Some("INDEXES") {
                entry["Table"] = units(usage.table_units);
                for ((index_kind, index), usage) in &usage.index_units {
                    entry[index_kind][index] = units(*usage);
                }
            }
            entry
        })
    }

    /// Adds `ConsumedCapacity` to the response of a single-table operation, if the client requested
    /// it.
    pub fn add_to_response(&self, reply: JsonObject) -> JsonObject {
        match self.table_entries().next() {
            Some(entry) => reply.with("ConsumedCapacity", entry),
            None => reply,
        }
    }

    /// Adds the per-table `ConsumedCapacity` list to a batch or transaction response, if the client
    /// requested it.
    pub fn add_list_to_response(&self, reply: JsonObject) -> JsonObject {
        let table_entries = self.is_requested().then(|| self.table_entries().collect::<Vec<_>>());
        reply.with("ConsumedCapacity", table_entries)
    }
}
