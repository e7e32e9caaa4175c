//! Recognizes the operations on a cart, counter, set or map that take a causal context in an eventual
//! table: those that remove something.

use kinfold_causality::client_base::ClientBase;
use kinfold_causality::context::Context;
use kinfold_causality::lineage::LINEAGE_FORMAT_VERSION;
use kinfold_cluster::catalog::Table;
use kinfold_protocol::editing::removal_scope::Removal;
use kinfold_reconcile::built_in_updates::supports_clear;

use crate::problem::{ErrorCode, Problem};

/// Returns whether the table's data type has removals that take a context.
pub fn are_supported(table: &Table) -> bool {
    table.module.as_ref().is_some_and(|module| supports_clear(module.digest))
}

/// Returns the kind of `operation`, or `None` unless it is a removal that takes a context in this table.
pub fn recognize(table: &Table, operation: &[u8]) -> Option<Removal> {
    // A coordinator of the previous release would take any of them for a `clear`.
    let is_known = |removal: &Removal| {
        *removal == Removal::Everything || table.cluster_format >= LINEAGE_FORMAT_VERSION
    };
    are_supported(table).then(|| Removal::of(operation))?.filter(is_known)
}

/// Fails if a delete or a removal has the context of a response without a value, and so could remove nothing.
pub fn check_context(table: &Table, read: Option<&Context>) -> Result<(), Problem> {
    if read.is_some_and(|read| ClientBase::of(read) == ClientBase::None) && are_supported(table) {
        return Err(Problem::new(
            ErrorCode::InvalidContext,
            "this Kinfold-Context is from a response without the item, so the request would remove \
             nothing; send the context of a read, or none to remove what the item has now",
        ));
    }
    Ok(())
}
