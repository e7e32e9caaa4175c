//! What a request would have cost at Amazon. It is told to clients that ask, and limits nothing.

use std::collections::BTreeMap;

use kinfold_attributes::edit::Cost;
use kinfold_attributes::schema::Index;
use serde_json::{Value, json};

use crate::context::Known;
use crate::error::Result;
use crate::members::{Bounds, Members};
use crate::reply::Reply;

/// How many bytes one unit of reads pays for.
const READ_UNIT_BYTES: usize = 4 << 10;

/// The units that one request has used, by tables.
#[derive(Debug, Default)]
pub struct Bill {
    /// `ReturnConsumedCapacity`, unless it is `NONE`.
    detail: Option<&'static str>,
    /// In transactions, where everything costs twice: the member that says which kind of units they are.
    transacts: Option<&'static str>,
    tables: BTreeMap<String, Used>,
}

#[derive(Debug, Default)]
struct Used {
    table: f64,
    /// By the member that lists them, and their names.
    indexes: BTreeMap<(&'static str, String), f64>,
}

impl Bill {
    pub fn of(bounds: &mut Bounds, request: &Members<'_>) -> Result<Self> {
        let detail =
            bounds.word(request, "ReturnConsumedCapacity", &["INDEXES", "TOTAL", "NONE"])?;
        Ok(Bill { detail: detail.filter(|detail| *detail != "NONE"), ..Bill::default() })
    }

    /// The same for a transaction that writes, or that reads.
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

    /// Adds a read of so many bytes.
    pub fn read(&mut self, table: &Known, index: Option<&Index>, bytes: usize, is_strong: bool) {
        let units = bytes.div_ceil(READ_UNIT_BYTES).max(1) as f64;
        self.add(table, index, if is_strong { units } else { units / 2.0 });
    }

    /// Adds a write.
    pub fn write(&mut self, table: &Known, cost: &Cost) {
        self.add(table, None, cost.table.max(1) as f64);
        for (name, units) in &cost.indexes {
            let index = table.shape().indexes.iter().find(|index| index.name == *name);
            self.add(table, index, *units as f64);
        }
    }

    /// A transaction of these tables' items had happened already. That costs as reading them does.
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

    /// Adds it to the answer of a request that is about one table.
    pub fn add_to(&self, reply: Reply) -> Reply {
        match self.lines().next() {
            Some(line) => reply.with("ConsumedCapacity", line),
            None => reply,
        }
    }

    /// Adds it to the answer of a batch or a transaction.
    pub fn list_in(&self, reply: Reply) -> Reply {
        let lines = self.is_wanted().then(|| self.lines().collect::<Vec<_>>());
        reply.with("ConsumedCapacity", lines)
    }
}
