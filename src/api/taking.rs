//! Checks what a table accepts: values, operations, or nothing yet, or no more.
//!
//! Promises: a request that is refused here has changed nothing.

use hyper::header::{ALLOW, HeaderValue};

use super::problem::{Code, Problem};
use crate::node::Node;
use crate::protocol::catalog::Table;
use crate::protocol::catalog::settings::COPY_OF;

/// The methods of an item in a table of values, and in one of a data type.
const ALLOW_VALUES: &str = "GET, HEAD, PUT, DELETE";
const ALLOW_OPERATIONS: &str = "GET, HEAD, DELETE";

/// The methods that an item of this table takes.
pub fn methods(table: &Table) -> &'static str {
    match table.is_data_type() && !table.is_edited() {
        true => ALLOW_OPERATIONS,
        false => ALLOW_VALUES,
    }
}

/// Refuses requests for a table that is still being filled by a restore, or from another table.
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

/// Refuses writes to a table of the DynamoDB API, and to one whose place another one has taken.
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

/// Called when a write was stored, before its client is told: refuses to call it done if another
/// table has taken this one's place meanwhile. That one may lack the write.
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

/// Refuses values for a table that accepts none.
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
        // The reconciler may have been a data type, whose states clients must not write.
        return Err(Problem::new(
            Code::NotReady,
            "the table's reconciler was deleted: upload it again, or give the table another",
        ));
    }
    Ok(())
}

/// Refuses operations for a table that accepts none.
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
