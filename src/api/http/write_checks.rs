//! Checks whether a table currently accepts requests, writes, plain values or operations.
//!
//! All checks except [`ensure_still_writable`] run before the request has any effect.

use hyper::header::{ALLOW, HeaderValue};
use kinfold_cluster::catalog::Table;
use kinfold_cluster::catalog::settings::COPY_SOURCE_PREFIX;
use kinfold_node::Node;

use crate::problem::{ErrorCode, Problem};

/// The `Allow` header for items in a table of plain values.
const VALUE_TABLE_METHODS: &str = "GET, HEAD, PUT, DELETE";
const DOCUMENT_METHODS: &str = "GET, HEAD, PUT, PATCH, DELETE";
const DATA_TYPE_METHODS: &str = "GET, HEAD, DELETE";

/// Returns the HTTP methods that this table's items support.
pub fn allowed_methods(table: &Table) -> &'static str {
    if table.has_documents() {
        DOCUMENT_METHODS
    } else if table.is_data_type() && !table.is_editable() {
        DATA_TYPE_METHODS
    } else {
        VALUE_TABLE_METHODS
    }
}

/// Rejects requests to a table that is still being restored or copied from another table.
pub fn ensure_not_restoring(table: &Table) -> Result<(), Problem> {
    let Some(restore_id) = &table.definition.restoring else {
        return Ok(());
    };
    let source_table = restore_id
        .strip_prefix(COPY_SOURCE_PREFIX)
        .and_then(|restore_id| restore_id.split_once(','));
    let detail = match source_table {
        None => "the table is being restored, and can be used when that is done; if it was \
             interrupted, run the same `kinfold restore` to resume"
            .to_owned(),
        Some((source_table, _)) => format!(
            "the table is being copied from {source_table}, and can be used after `kinfold table copy {source_table} \
             {} --consistency strict --switch`",
            table.name
        ),
    };
    Err(Problem::new(ErrorCode::NotReady, detail))
}

/// Rejects a write through the HTTP API if the table does not accept one.
pub fn ensure_writable(table: &Table) -> Result<(), Problem> {
    ensure_not_read_only(table)?;
    ensure_native_and_not_moved(table)
}

/// Rejects writes to a table that has the `read_only` setting.
pub fn ensure_not_read_only(table: &Table) -> Result<(), Problem> {
    if !table.definition.read_only {
        return Ok(());
    }
    let detail = format!(
        "the table {} is read-only; if it is a standby, write to the primary cluster or promote \
         it, and otherwise set read_only to false",
        table.name
    );
    Err(Problem::new(ErrorCode::ReadOnly, detail))
}

/// Rejects writes and condition checks on a table that belongs to the DynamoDB API or has been
/// replaced by another table.
pub fn ensure_native_and_not_moved(table: &Table) -> Result<(), Problem> {
    if table.definition.schema.is_some() {
        return Err(Problem::method_not_allowed(
            "GET, HEAD",
            "this table belongs to the DynamoDB API, which checks its keys and indexes: write it with \
             PutItem, UpdateItem or DeleteItem, at the path / of this node",
        ));
    }
    match &table.definition.moved_to {
        None => Ok(()),
        Some(successor) => Err(moved_error(table, successor)),
    }
}

/// Fails if the table was replaced or became read-only while a write was in flight, because the new
/// table or the promoted standby may lack that write. Call this after storing the write and before
/// acknowledging it.
pub fn ensure_still_writable(node: &Node, table: &Table) -> Result<(), Problem> {
    let tables = node.tables();
    let current_table =
        tables.get(&table.name).filter(|current_table| current_table.id == table.id);
    if !table.definition.read_only
        && current_table.is_some_and(|current| current.definition.read_only)
    {
        let detail = format!(
            "the table {} became read-only during this write, which may have been applied: read \
             the item before you retry",
            table.name
        );
        return Err(Problem::new(ErrorCode::WriteOutcomeUnknown, detail).with_unknown_outcome());
    }
    match current_table.and_then(|current_table| current_table.definition.moved_to.as_ref()) {
        None => Ok(()),
        Some(successor) => Err(Problem::new(
            ErrorCode::WriteOutcomeUnknown,
            format_args!(
                "the table {successor} replaced {} during this write, and may lack it: read the \
                 item there before you retry",
                table.name
            ),
        )
        .with_unknown_outcome()),
    }
}

/// Adapts an error of [`ensure_writable`] to a write that may be a retry. Neither the successor of a table nor
/// a promoted standby has its idempotency keys, so they would apply the write again.
pub fn for_possible_retry(problem: Problem) -> Problem {
    let detail = format!(
        "{}; if an earlier attempt may have been stored, read the item before you send it elsewhere, where it \
         would count again",
        problem.detail()
    );
    match problem.code() {
        ErrorCode::TableMoved => problem.with_detail(detail).with_unknown_outcome(),
        ErrorCode::ReadOnly => problem.with_detail(detail),
        _ => problem,
    }
}

fn moved_error(table: &Table, successor: &str) -> Problem {
    let detail = format!(
        "{} is read-only because the table {successor} has replaced it: send writes there",
        table.name
    );
    Problem::new(ErrorCode::TableMoved, detail).with_field("moved_to", successor.into())
}

/// Rejects a PUT if the table accepts only operations or its reconciler was deleted.
pub fn ensure_accepts_values(table: &Table) -> Result<(), Problem> {
    if table.is_data_type() && !table.is_editable() && !table.has_documents() {
        return Err(Problem::new(
            ErrorCode::OperationsOnly,
            "the table's reconciler is a data type, which keeps a state of its own: POST an \
             operation to …/{key}/operations",
        )
        .with_header(ALLOW, HeaderValue::from_static(DATA_TYPE_METHODS)));
    }
    if table.reconciler_deleted {
        // Reject the PUT: the deleted reconciler may have been a data type, whose internal state
        // clients must not overwrite.
        return Err(Problem::new(
            ErrorCode::NotReady,
            "the table's reconciler was deleted: upload it again, or give the table another",
        ));
    }
    Ok(())
}

/// Rejects an operation unless the table's reconciler is a data type.
pub fn ensure_accepts_operations(table: &Table) -> Result<(), Problem> {
    if !table.is_data_type() {
        let definition = &table.definition;
        if table.module.is_none() && definition.reconciler.is_some() {
            return Err(Problem::new(
                ErrorCode::NotReady,
                "this node does not know the table's reconciler yet",
            ));
        }
        return Err(Problem::method_not_allowed(
            "",
            "the table's reconciler is not a data type, so it takes no operations; PUT the value",
        ));
    }
    Ok(())
}
