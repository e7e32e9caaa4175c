//! Computes the capacity units that a request would consume on AWS. They are reported on request
//! but never enforced.

use std::collections::BTreeMap;

use kinfold_attributes::edit::Cost;
use kinfold_attributes::schema::Index;
use serde_json::{Value, json};

use crate::context::Known;
use crate::error::Result;
use crate::members::{Bounds, Members};
use crate::reply::Reply;

/// Number of bytes covered by one read capacity unit.
const READ_UNIT_BYTES: usize = 4 << 10;

/// The capacity units that one request consumed, per table.
#[derive(Debug, Default)]
pub struct Bill {
    /// The value of `ReturnConsumedCapacity`, or `None` if it is absent or `NONE`.
    detail: Option<&'static str>,
    /// Set only for transactions, which cost double: the response field that reports the units,
    /// `ReadCapacityUnits` or `WriteCapacityUnits`.
    transacts: Option<&'static str>,
    tables: BTreeMap<String, Used>,
}

#[derive(Debug, Default)]
struct Used {
    table: f64,
    /// Capacity units per index, keyed by response field (local or global indexes) and index name.
    indexes: BTreeMap<(&'static str, String), f64>,
}

impl Bill {
    pub fn of(bounds: &mut Bounds, request: &Members<'_>) -> Result<Self> {
        let detail =
            bounds.word(request, "ReturnConsumedCapacity", &["INDEXES", "TOTAL", "NONE"])?;
        Ok(Bill { detail: detail.filter(|detail| *detail != "NONE"), ..Bill::default() })
    }

    /// Marks the request as a read or write transaction, which doubles its table capacity units.
    pub fn of_transaction(mut self, writes: bool) -> Self {
        self.transacts = Some(if writes { "WriteCapacityUnits" } else { "ReadCapacityUnits" });
        self
    }

    pub fn is_wanted(&self) -> bool {
        self.detail.is_some()
    }

    fn add(&mut self, table: &Known, index: Option<&Index>, units: f64) {
        if !self.is_wanted() {
            return;
        }
        let used = self.tables.entry(table.name.to_string()).or_default();
        let Some(index) = index else {
            used.table += units * if self.transacts.is_some() { 2.0 } else { 1.0 };
            return;
        };
        let list = match index.is_local {
            true => "LocalSecondaryIndexes",
            false => "GlobalSecondaryIndexes",
        };
        *used.indexes.entry((list, index.name.clone())).or_default() += units;
    }

    /// Records a read of `bytes` bytes. An eventually consistent read costs half.
    pub fn read(&mut self, table: &Known, index: Option<&Index>, bytes: usize, is_strong: bool) {
        let units = bytes.div_ceil(READ_UNIT_BYTES).max(1) as f64;
        self.add(table, index, if is_strong { units } else { units / 2.0 });
    }

    /// Records the capacity units of a write to a table and its indexes.
    pub fn write(&mut self, table: &Known, cost: &Cost) {
        self.add(table, None, cost.table.max(1) as f64);
        for (name, units) in &cost.indexes {
            let index = table.shape().indexes.iter().find(|index| index.name == *name);
            self.add(table, index, *units as f64);
        }
    }

    /// Records the retry of an already committed transaction, which is charged as one read per
    /// item.
    pub fn again<'t>(&mut self, tables: impl Iterator<Item = &'t Known>) {
        self.transacts = Some("ReadCapacityUnits");
        tables.for_each(|table| self.read(table, None, 0, true));
    }

    fn lines(&self) -> impl Iterator<Item = Value> {
        let units = |units: f64| {
            let mut shown = json!({ "CapacityUnits": units });
            if let Some(member) = self.transacts {
                shown[member] = json!(units);
            }
            shown
        };
        self.tables.iter().map(move |(name, used)| {
            let mut line = units(used.table + used.indexes.values().sum::<f64>());
            line["TableName"] = json!(name);
            if self.detail == Some("INDEXES") {
                line["Table"] = units(used.table);
                for ((list, index), used) in &used.indexes {
                    line[list][index] = units(*used);
                }
            }
            line
        })
    }

    /// Adds `ConsumedCapacity` to the response of a single-table operation, if the client requested
    /// it.
    pub fn add_to(&self, reply: Reply) -> Reply {
        match self.lines().next() {
            Some(line) => reply.with("ConsumedCapacity", line),
            None => reply,
        }
    }

    /// Adds the per-table `ConsumedCapacity` list to a batch or transaction response, if the client
    /// requested it.
    pub fn list_in(&self, reply: Reply) -> Reply {
        let lines = self.is_wanted().then(|| self.lines().collect::<Vec<_>>());
        reply.with("ConsumedCapacity", lines)
    }
}
