//! Plans a delete that depends on the item's state: one without a context, or one in a table whose
//! versions can [combine](deletion::may_combine_writes) what its client has read with later writes.
//!
//! Guarantees: a delete removes what its client has read, and nothing else. If the item that the
//! coordinator has read shows that this is impossible, the delete is rejected and changes nothing.

use kinfold_causality::context::Context;
use kinfold_causality::lifecycle::{ConflictRule, ItemState, Lifecycle};
use kinfold_cluster::catalog::Table;

use super::change::Change;
use super::envelope::Target;
use super::operations::PlannedOperation;
use super::rendering::absent_response;
use super::validation;
use crate::editing::deletion::{self, leaves_contents};
use crate::editing::{has_unseen_writes, newest_missing_write_us};
use crate::io::Io;
use crate::message::{ItemOperation, Rejection, Response};
use crate::replica::{MintParams, Row, plan_write};
use crate::write_validation::{CheckStep, has_rules};

/// Returns the context of a delete, or `None` if it has none.
pub(super) fn read_of(change: &Change) -> Option<&Context> {
    match &change.operation {
        ItemOperation::Delete { client_context } => client_context.as_ref(),
        operation => unreachable!("{operation:?} is no delete"),
    }
}

/// Returns whether the module must clear the item: to separate a cart's later additions from those that
/// were read, or to compute the state that a counter's tombstone records.
pub(super) fn needs_clear(
    (change, Target { table, .. }): (&Change, &Target),
    item: &Lifecycle<'_>,
) -> bool {
    let Some(read) = read_of(change) else {
        return deletion::clears_counter(table) && item.exists();
    };
    let max_actors = table.definition.max_actors as usize;
    if deletion::clears_counter(table) {
        // Otherwise a plain tombstone supersedes the versions that have yet to arrive.
        let has_read_writes = newest_missing_write_us(read, item.context(), max_actors).is_none();
        return has_read_writes && (item.exists() || item.state() == ItemState::Deleted);
    }
    deletion::sums_additions(table) && item.exists() && has_unseen_writes(read, item.context())
}

/// Returns the context that a delete supersedes in an item that exists, or `None` if its tombstone would
/// remove too little or too much.
fn superseded_writes(table: &Table, row: &Row, read: &Context) -> Option<Context> {
    let (mut read, current) = (read.clone(), row.set.context());
    let is_separable = if table.lifecycle_rules().conflict_rule == ConflictRule::DeleteWins {
        // A client whose context lists nothing means the current item.
        if read.is_empty() {
            read.record_incarnation(current.incarnation());
        }
        !read.incarnation().has_ended_before(current.incarnation())
    } else if table.is_data_type() {
        // A state that the client has saved can also contain edits that it has never read.
        !has_unseen_writes(&read, current)
    } else {
        !leaves_contents(table, &row.set, &read)
    };
    is_separable.then_some(read)
}

/// Plans a delete that does not [need a clear](needs_clear). Returns it with the first step of its
/// validation, if the table has rules, or else the response that changes nothing.
#[expect(clippy::result_large_err, reason = "the planned row is larger")]
pub(super) fn plan(
    io: &Io<'_>,
    (change, target): (&Change, &Target),
    row: &Row,
    mint_params: MintParams,
) -> Result<(PlannedOperation, Option<CheckStep>), Response> {
    let (table, set) = (&target.table, &row.set);
    let item = table.lifecycle(set, io.cluster_time_us());
    let superseded = match read_of(change) {
        None if item.exists() => set.context().clone(),
        None => return Err(absent_response(table, set, item)),
        Some(read) if item.exists() => superseded_writes(table, row, read)
            .ok_or(Response::Rejected(Rejection::VersionTooOld))?,
        Some(read) => read.clone(),
    };
    let delete = change.client_write(io, table, superseded);
    let (mut row, applied_write) = plan_write(row.clone(), &delete, &mint_params);
    let applied_key = change.idempotency.map(|key| (key, row.set.newest_us()));
    row.set.truncate(io.cluster.context_limits(&target.key));
    let context = match read_of(change) {
        Some(_) => change.response_context(&applied_write),
        None => row.set.context().clone(),
    };
    let first_check =
        has_rules(table).then(|| validation::first_step(io, target, None, None, None));
    Ok((
        PlannedOperation { row, applied_key, response: Response::Written { context } },
        first_check,
    ))
}
