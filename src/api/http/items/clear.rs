//! Recognizes `{"clear":true}`, the only operation on a cart, set or map that takes a causal
//! context in an eventual table.

use std::collections::BTreeMap;

use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_reconcile::built_in_updates::supports_clear;

use crate::problem::Problem;

/// The first format version whose built-in modules have the operation.
const CLEAR_MIN_VERSION: u32 = 8;

/// Returns whether the table's data type has the operation.
pub fn is_supported(table: &Table) -> bool {
    table.module.as_ref().is_some_and(|module| supports_clear(module.digest))
}

/// Returns whether `operation` is a clear. Fails if it is one, and a node could not coordinate it.
pub fn recognize(node: &Node, table: &Table, operation: &[u8]) -> Result<bool, Problem> {
    let is_clear = is_supported(table) && is_clear(operation);
    if is_clear {
        node.cluster.require_format(CLEAR_MIN_VERSION, "clear operations")?;
    }
    Ok(is_clear)
}

/// Must accept every spelling that the modules accept, or they would clear without the context.
fn is_clear(operation: &[u8]) -> bool {
    // Avoid parsing other operations.
    let members = operation.trim_ascii_end().strip_suffix(b"}");
    members.is_some_and(|members| members.trim_ascii_end().ends_with(b"true"))
        && serde_json::from_slice::<BTreeMap<String, bool>>(operation)
            .is_ok_and(|members| members.keys().eq(["clear"]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_every_spelling_and_nothing_else() {
        for clear in [r#"{"clear":true}"#, " {\n\"clear\" : true\t}\r\n", r#"{"\u0063lear":true}"#]
        {
            assert!(is_clear(clear.as_bytes()), "{clear}");
        }
        for other in
            [r#"{"clear":false}"#, r#"{"add":true}"#, r#"{"a":true,"clear":true}"#, "[true]"]
        {
            assert!(!is_clear(other.as_bytes()), "{other}");
        }
    }
}
