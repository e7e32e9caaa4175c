//! Recognizes `{"clear":true}`, the only operation on a cart, counter, set or map that takes a
//! causal context in an eventual table.

use std::collections::BTreeMap;

use kinfold_causality::context::Context;
use kinfold_cluster::catalog::Table;
use kinfold_reconcile::built_in_updates::supports_clear;

/// The number of each actor's latest additions of a product that an `or-cart` keeps separate.
const CART_SEPARATE_ADDITIONS: u64 = 8;

fn has_type(table: &Table, name: &str) -> bool {
    table.definition.reconciler.as_deref() == Some(name)
}

/// Returns whether the table's data type has the operation.
pub fn is_supported(table: &Table) -> bool {
    table.module.as_ref().is_some_and(|module| supports_clear(module.digest))
}

/// Returns whether `operation` is a clear of the table's data type.
pub fn recognize(table: &Table, operation: &[u8]) -> bool {
    is_supported(table) && is_clear(operation)
}

/// Returns whether the table's type is a cart, which sums an actor's older additions so that its
/// state stays bounded. A clear cannot split that sum.
pub fn sums_additions(table: &Table) -> bool {
    has_type(table, "or-cart") && is_supported(table)
}

/// Returns whether a cart may have summed an addition that was `read` with a later one. The other
/// contexts are those of the clear's response, and of the item now.
pub fn may_have_summed(read: &Context, cleared: &Context, current: &Context) -> bool {
    let clear = cleared.iter().find(|(actor, counters)| {
        !actor.is_idempotency_key() && counters.newest_us == cleared.newest_us()
    });
    current.iter().any(|(actor, counters)| {
        let last_read = read.max_counter(actor);
        let has_cleared = clear.is_some_and(|(coordinator, _)| coordinator == actor);
        let later =
            counters.max_counter().saturating_sub(last_read).saturating_sub(has_cleared.into());
        !actor.is_idempotency_key() && last_read > 0 && later >= CART_SEPARATE_ADDITIONS
    })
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
