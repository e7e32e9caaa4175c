//! Rejects invalid operations that a released built-in module would accept.
//!
//! Existing catalogs refer to built-in modules by digest, so their bytes cannot change with a
//! server release. Missing validation is therefore done here, before the module is called, with the
//! same response as for any invalid operation.
//!
//! Guarantees: operations are never modified, and each rule affects only one module.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use kinfold_cluster::catalog::Digest;
use serde_json::value::RawValue;

use crate::registry::built_ins;

/// The digest of the built-in `or-cart` module.
static OR_CART_DIGEST: LazyLock<Option<Digest>> = LazyLock::new(|| {
    let cart = built_ins().iter().find(|(name, _)| *name == "or-cart");
    cart.map(|(_, bytes)| Digest::of(bytes))
});

/// Returns the reason for rejecting `operation`, or `None` if it may be passed to the module.
pub fn rejection_reason(module: Digest, operation: &[u8]) -> Option<&'static str> {
    let has_null = operation.windows(4).any(|text| text == b"null");
    if !has_null || Some(module) != *OR_CART_DIGEST {
        return None;
    }
    let fields: BTreeMap<String, &RawValue> = serde_json::from_slice(operation).ok()?;
    (fields.get("quantity")?.get() == "null").then_some(
        "the quantity is null; leave it out to add one. JavaScript writes null for a number that \
         is not one (NaN)",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_quantity_is_rejected_only_for_or_cart() {
        let cart_digest = OR_CART_DIGEST.expect("it is built in");
        for invalid_operation in
            [r#"{"add": "apple", "quantity": null}"#, r#"{"quantity":null,"set":"apple"}"#]
        {
            assert!(
                rejection_reason(cart_digest, invalid_operation.as_bytes()).is_some(),
                "{invalid_operation}"
            );
            assert_eq!(
                rejection_reason(Digest::of(b"another"), invalid_operation.as_bytes()),
                None
            );
        }
        for allowed_operation in [
            r#"{"add":"apple"}"#,
            r#"{"add":"null","quantity":2}"#,
            r#"{"add":"quantity","x":null}"#,
            "null",
            "no JSON null",
        ] {
            assert_eq!(
                rejection_reason(cart_digest, allowed_operation.as_bytes()),
                None,
                "{allowed_operation}"
            );
        }
    }
}
