//! Checks whether a table currently accepts requests, writes, plain values or operations.
//!
//! All checks except [`ensure_not_replaced`] run before the request has any effect.

use hyper::header::{ALLOW, HeaderValue};

use super::problem::{Code, Problem};
use crate::node::Node;
use crate::protocol::catalog::Table;
use crate::protocol::catalog::settings::COPY_OF;

/// The `Allow` header for items in a table of plain values.
const ALLOW_VALUES: &str = "GET, HEAD, PUT, DELETE";
const ALLOW_OPERATIONS: &str = "GET, HEAD, DELETE";

/// Returns the HTTP methods that this table's items support.
pub fn methods(table: &Table) -> &'static str {
    match table.is_data_type() && !table.is_edited() {
        true => ALLOW_OPERATIONS,
        false => ALLOW_VALUES,
    }
}

/// Rejects requests to a table that is still being restored or copied from another table.
pub fn anything(table: &Table) -> Result<(), Problem> {
    let Some(run) = &table.definition.restoring else {
        return Ok(());
    };
    let old = run.strip_prefix(COPY_OF).and_then(|run| run.split_once(','));
    let detail = match old {
        None => {
            "the table is being restored, and can be used when that is done; if it broke off, the \
                 same `kinfold restore` goes on"
                .to_owned()
        }
        Some((old, _)) => format!(
            "the table is being filled from {old}, and can be used after `kinfold table copy {old} \
             {} --consistency strict --switch`",
            table.name
        ),
    };
    Err(Problem::new(Code::NotReady, detail))
}

/// Rejects writes to a table that belongs to the DynamoDB API or has been replaced by another
/// table.
pub fn writes(table: &Table) -> Result<(), Problem> {
    if table.definition.schema.is_some() {
        return Err(Problem::method_not_allowed(
            "GET, HEAD",
            "this table belongs to the DynamoDB API, which checks its keys and indexes: write it with \
             PutItem, UpdateItem or DeleteItem, at the path / of this node",
        ));
    }
    match &table.definition.moved_to {
        None => Ok(()),
        Some(new) => Err(moved(table, new)),
    }
}

/// Fails if the table was replaced while a write was in flight, because the new table may lack that
/// write. Call this after storing the write and before acknowledging it.
pub fn still(service: &Node, table: &Table) -> Result<(), Problem> {
    let tables = service.tables();
    let now = tables.get(&table.name).filter(|now| now.id == table.id);
    match now.and_then(|now| now.definition.moved_to.as_ref()) {
        None => Ok(()),
        Some(new) => Err(Problem::new(
            Code::QuorumUnmetOfWrite,
            format_args!(
                "the table {new} took the place of {} while this was written, and may lack it: read \
                 the item there before you send it again",
                table.name
            ),
        )
        .perhaps_stored()),
    }
}

fn moved(table: &Table, new: &str) -> Problem {
    let detail = format!(
        "{} takes no more writes, since the table {new} has taken its place: send this there",
        table.name
    );
    Problem::new(Code::Moved, detail).with_member("moved_to", new.into())
}

/// Rejects a PUT if the table accepts only operations or its reconciler was deleted.
pub fn values(table: &Table) -> Result<(), Problem> {
    if table.is_data_type() && !table.is_edited() {
        return Err(Problem::new(
            Code::OperationsOnly,
            "the table's reconciler is a data type, which keeps a state of its own: POST an \
             operation to …/{key}/operations",
        )
        .with(ALLOW, HeaderValue::from_static(ALLOW_OPERATIONS)));
    }
    if table.is_orphaned {
        // The deleted reconciler may have been a data type, whose internal state clients must not
        // overwrite.
        return Err(Problem::new(
            Code::NotReady,
            "the table's reconciler was deleted: upload it again, or give the table another",
        ));
    }
    Ok(())
}

/// Rejects an operation unless the table's reconciler is a data type.
pub fn operations(table: &Table) -> Result<(), Problem> {
    if !table.is_data_type() {
        let definition = &table.definition;
        if table.module.is_none() && definition.reconciler.is_some() {
            return Err(Problem::new(
                Code::NotReady,
                "this node does not know the table's reconciler yet",
            ));
        }
        return Err(Problem::method_not_allowed(
            "",
            "the table's reconciler is no data type, so it takes no operations; PUT the value",
        ));
    }
    Ok(())
}
