//! Decides when an eventual table of carts, counters, sets or maps accepts arrays of operations.
//!
//! A node of release 0.8 can store the resulting states. But it drops the context of an array that it
//! forwards, and counts a cart's array twice if two replicas have each applied an attempt. A strict table
//! needs no check, because only its leader runs the module.

use kinfold_causality::lineage::LINEAGE_FORMAT_VERSION;
use kinfold_cluster::catalog::Table;

use crate::message::Rejection;

/// Fails if `operation` is an array that a node or linked site with the table's items would misread.
pub fn check_supported(table: &Table, operation: &[u8]) -> Result<(), Rejection> {
    if table.item_format_version() < LINEAGE_FORMAT_VERSION
        && table.has_built_in(&["or-cart", "or-set", "lww-map", "pn-counter"])
        && operation.trim_ascii_start().starts_with(b"[")
    {
        return Err(Rejection::BadOperation(
            "this table accepts an array of operations once all nodes and linked sites run release \
             0.9; until then, send one operation per request"
                .to_owned(),
        ));
    }
    Ok(())
}
