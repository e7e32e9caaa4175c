//! Tests the errors for invalid operations and malformed states.

use super::*;

#[test]
fn rejects_invalid_operation_with_expected_format() {
    for invalid in [
        "",
        "{}",
        "null",
        "{\"clear\":false}",
        "{\"clear\":null}",
        "{\"clear\":true,\"add\":null}",
        "{\"add\":1}",
        "{\"add\":null}",
        "{\"add\":\"a\",\"quantity\":0}",
        "{\"add\":\"a\",\"quantity\":-1}",
        "{\"add\":\"a\",\"quantity\":1.5}",
        "{\"add\":\"a\",\"quantity\":9007199254740992}",
        "{\"set\":\"a\"}",
        "{\"remove\":\"a\",\"quantity\":1}",
        "{\"add\":\"a\",\"remove\":\"b\"}",
        "{\"add\":\"a\",\"add\":\"b\"}",
        "{\"add\":\"a\",\"note\":1}",
        "{\"add\":\"a\"} x",
    ] {
        let error =
            OrCart::apply(&item(), None, invalid.as_bytes(), &event(1, 1)).expect_err(invalid);
        assert!(error.starts_with("an operation on a cart is {\"add\":"), "{error}");
    }
}

#[test]
fn rejects_malformed_states() {
    let (mut a, _) = two_replicas();
    a.does(r#"{"set":"apple","quantity":2}"#).does(r#"{"add":"apple"}"#);
    let valid = a.state().unwrap();
    for cut in 0..valid.len() {
        assert!(OrCart::render(&valid[..cut]).is_err(), "cut at {cut}");
    }
    let error = OrCart::render(b"{\"apple\":1}").unwrap_err();
    assert!(error.starts_with("invalid or-cart state: "), "{error}");
    assert!(OrCart::render(&[valid, &[0]].concat()).is_err(), "bytes left over");
    // Version 1, no actors, and an item count that exceeds the input.
    assert!(
        OrCart::render(&[1, 0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1]).is_err()
    );
}

/// Violates each encoding rule in turn.
#[test]
fn rejects_corrupt_states_with_reason() {
    // Actor `a` has counter 5. It set `x` to 2 with dot 1, then added 1 with each of dots 3 and 5.
    let valid = [1, 1, 1, b'a', 5, 1, 1, b'x', 1, 0, 5, 1, 2, 2, 1, 2, 1];
    assert_eq!(view::<OrCart>(&valid), r#"{"x":4}"#);
    for (at, byte, message) in [
        (0, 2, "unknown format version"),
        (4, 0, "actors are not in order"),
        (4, 4, "a dot is outside the causal context"),
        (7, 0xff, "a name is not UTF-8"),
        (8, 0, "items are not in order"),
        (9, 1, "an entry has an invalid actor index"),
        (10, 0, "an entry is empty"),
        (10, 19, "an entry has too many additions"),
        (10, 7, "unexpected end of input"),
        (10, 3, "trailing bytes"),
        (11, 0, "dots are not in order"),
        (12, 0, "a quantity is zero"),
        (13, 0, "dots are not in order"),
        (15, 0, "dots are not in order"),
        (16, 0, "a quantity is zero"),
        (16, 0x80, "unexpected end of input"),
    ] {
        let mut corrupt = valid;
        corrupt[at] = byte;
        let error = OrCart::render(&corrupt).expect_err(message);
        assert!(error.contains(message), "byte {at} as {byte}: {error}");
    }
    let twice = [1, 2, 1, b'a', 5, 1, b'a', 5, 0];
    assert!(OrCart::render(&twice).unwrap_err().contains("actors are not in order"));
    let huge = [1, 1, 1, b'a', 1, 1, 1, b'x', 1, 0, 3, 1, 1];
    let huge = [&huge[..], &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1, 1]].concat();
    assert!(OrCart::render(&huge).unwrap_err().contains("outside the causal context"));
}
