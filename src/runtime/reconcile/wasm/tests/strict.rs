//! Tests of the operation validation that modules provide for strict tables.

use super::*;

#[test]
fn malformed_operation_is_distinguished_from_constraint_violation() {
    let (counter, pn_counter) = (built_in_module("counter"), built_in_module("pn-counter"));
    // Test the originally released `pn-counter` binary, which lacks the `strict` interface.
    // Appending a custom section changes its digest, so that the sandbox does not substitute the
    // latest build.
    let legacy_counter = [pn_counter, &[0, 2, 1, b'x']].concat();
    let workers = start_worker_pool(&[counter, pn_counter, &legacy_counter]);
    let stock = operation(r#"{"set":2,"min":0}"#, 1);
    let (stock, view) = apply_operation(&workers, counter, vec![], stock);
    assert_eq!(&view.body[..], b"2");
    let is_malformed = |module: &[u8], siblings: Vec<ModuleSibling>, text: &str| {
        let mut module_request = request(module, siblings);
        module_request.operation = Some(operation(text, 2));
        match submit_and_wait(&workers, module_request) {
            ModuleResponse::BadOperation { fault, .. } => {
                fault == kinfold_protocol::effect::OperationFault::Malformed
            }
            other => panic!("{text}: {other:?}"),
        }
    };
    let stock = || vec![state_sibling(&stock, 1, 1)];
    assert!(!is_malformed(counter, stock(), r#"{"add":-3}"#));
    assert!(is_malformed(counter, stock(), r#"{"add":"one"}"#));
    assert!(is_malformed(pn_counter, vec![], r#"{"add":"one"}"#));
    assert!(!is_malformed(&legacy_counter, vec![], r#"{"add":"one"}"#));
}
