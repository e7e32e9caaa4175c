//! Tests of the operation validation that modules provide for strict tables.

use super::*;

#[test]
fn what_is_no_operation_is_told_from_what_the_state_forbids() {
    let (counter, sum) = (built_in("counter"), built_in("pn-counter"));
    // An extra custom section changes the digest, so the released binary runs. It does not export
    // the `strict` interface.
    let silent = [sum, &[0, 2, 1, b'x']].concat();
    let workers = workers(&[counter, sum, &silent]);
    let stock = operation(r#"{"set":2,"min":0}"#, 1);
    let (stock, view) = operate(&workers, counter, vec![], stock);
    assert_eq!(&view.body[..], b"2");
    let is_wrong = |module: &[u8], siblings: Vec<GuestSibling>, text: &str| {
        let mut asked = request(module, siblings);
        asked.operation = Some(operation(text, 2));
        match ask(&workers, asked) {
            GuestReply::BadOperation { is_wrong, .. } => is_wrong,
            other => panic!("{text}: {other:?}"),
        }
    };
    let stock = || vec![state(&stock, 1, 1)];
    assert!(!is_wrong(counter, stock(), r#"{"add":-3}"#));
    assert!(is_wrong(counter, stock(), r#"{"add":"one"}"#));
    assert!(is_wrong(sum, vec![], r#"{"add":"one"}"#));
    assert!(!is_wrong(&silent, vec![], r#"{"add":"one"}"#));
}
