//! Property tests that compare expression evaluation with a reference model and feed random input
//! to the parsers. End-to-end tests with the AWS SDKs are in `tests/dynamodb`.

mod naive;

use kinfold_attributes::condition::Condition;
use kinfold_attributes::path::project;
use kinfold_attributes::{Attributes, Fault, json};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use crate::error::Result;
use crate::expression::Expressions;
use crate::members::Members;
use crate::partiql::statements::Statement;

/// Parses `text` as the expression parameter `param`, with the reference model's values defined as
/// placeholders.
fn parse<T>(
    member: &str,
    text: &str,
    read: impl Fn(&mut Expressions<'_, '_>) -> Result<T>,
) -> Result<T> {
    let values: Value =
        naive::values().into_iter().zip(0..).map(|(it, nth)| (format!(":v{nth}"), it)).collect();
    let names = json!({"#a": "a"});
    let request = json!({member: text, "ExpressionAttributeValues": values, "ExpressionAttributeNames": names});
    let request = request.to_string();
    let request = Members::parse(request.as_bytes())?;
    read(&mut Expressions::of(&request, &[], &[member])?)
}

fn condition(text: &str) -> Result<Condition> {
    let parsed = parse("FilterExpression", text, |it| it.condition("FilterExpression", ""));
    parsed.map(|condition| condition.expect("there is one"))
}

fn item(json: &Value) -> Attributes {
    json::read_item(json.to_string().as_bytes()).expect("an item")
}

fn updated(text: &str, old: &Value) -> std::result::Result<Attributes, Fault> {
    let update = parse("UpdateExpression", text, |it| it.update()).expect(text);
    update.apply(&item(old))
}

/// Generates random sequences of valid and invalid tokens.
fn soup() -> impl Strategy<Value = String> {
    let words = "a b #a #x :v0 :v3 :v7 :x ( ) ( ) [ ] [0] . , , = <> <= + - AND OR NOT IN BETWEEN SET REMOVE ADD \
        DELETE size( contains( list_append( if_not_exists( attribute_exists( SELECT * FROM WHERE INSERT INTO VALUE \
        UPDATE { } : << >> ? ' '' 'x' \" \"t\" 1 1e 1.5e- é # IS MISSING ORDER BY RETURNING EXISTS( ;";
    let words: Vec<&str> = words.split_whitespace().collect();
    let word = (prop::sample::select(words), prop::sample::select(&["", " ", " "][..]));
    prop::collection::vec(word, 0..12)
        .prop_map(|all| all.into_iter().flat_map(<[&str; 2]>::from).collect())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 3_000,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_condition_holds_where_the_naive_one_does(test in naive::test(), stored in naive::item()) {
        let text = test.text(0);
        let parsed = condition(&text).map_err(|error| TestCaseError::fail(format!("{text}: {error:?}")))?;
        prop_assert_eq!(parsed.holds(&item(&stored)), test.holds(&stored), "{}", text);
    }

    #[test]
    fn an_update_makes_what_the_naive_one_does(changes in naive::changes(), stored in naive::item()) {
        let text = naive::update_text(&changes);
        let expected = naive::update(&changes, &stored).map(|new| item(&new));
        prop_assert_eq!(updated(&text, &stored).ok(), expected, "{}", text);
    }

    #[test]
    fn no_text_makes_a_parser_panic(text in soup(), stored in naive::item()) {
        let stored = item(&stored);
        let _ = condition(&text).map(|it| it.holds(&stored));
        let _ = parse("ProjectionExpression", &text, |it| it.projection()).map(|it| project(&stored, it.iter().flatten()));
        for first in ["", "SET a = ", "REMOVE "] {
            let _ = parse("UpdateExpression", &format!("{first}{text}"), |it| it.update()).map(|it| it.apply(&stored));
        }
        for first in ["", "SELECT * FROM t WHERE ", "INSERT INTO t VALUE {'a': ", "UPDATE t SET a = "] {
            let _ = Statement::parse(&format!("{first}{text}"), Vec::new());
        }
    }
}

#[test]
fn no_text_takes_a_parser_too_deep() {
    for open in ["(", "NOT ", "size("] {
        let refused = condition(&open.repeat(4_096 / open.len())).expect_err(open);
        assert!(refused.message.contains("too many operators"), "{refused:?}");
    }
    assert!(
        Statement::parse(&format!("INSERT INTO t VALUE {}", "[".repeat(8_000)), Vec::new())
            .is_err()
    );
    // Client libraries nest parentheses like this when they chain 290 conditions.
    let chain = format!("{}a=b{}", "(".repeat(290), " OR a=b)".repeat(290));
    assert!(condition(&chain).is_ok());
}

#[test]
fn the_gravest_flaw_is_told() {
    for (text, why) in [
        ("name = :x AND", r#"Syntax error; token: "<EOF>", near: "AND""#),
        ("a = :x AND name = :v0", "reserved keyword: name"),
        ("a = a AND b = :x", "not defined; attribute value: :x"),
        ("_a = :v0", r#"token: "_""#),
        ("((a = :v0))", "redundant parentheses"),
        ("a = #a", "must be distinct"),
        ("a BETWEEN :v3 AND :v2", "upper bound to be greater"),
        ("begins_with(a, :v2)", "operator or function: begins_with, operand type: N"),
        ("Contains(a, :v0)", "Invalid function name; function: Contains"),
        ("size(a)", "not allowed to be used this way"),
    ] {
        let refused = condition(text).expect_err(text).message;
        assert!(
            refused.starts_with("Invalid FilterExpression: ") && refused.contains(why),
            "{refused}"
        );
    }
}

#[test]
fn places_in_a_list_are_those_of_the_old_list() {
    let list = |all: &[&str]| json!({"l": {"L": all.iter().map(|it| json!({"S": it})).collect::<Vec<_>>()}});
    for (text, left) in [
        ("REMOVE l[0], l[2]", &["y"][..]),
        ("SET l[9] = :v1, l[5] = :v0 REMOVE l[3]", &["x", "y", "z", "a", "ab"]),
        ("REMOVE l[0] SET l[1] = l[2], l[2] = l[1]", &["z", "y"]),
    ] {
        assert_eq!(updated(text, &list(&["x", "y", "z"])), Ok(item(&list(left))), "{text}");
    }
}
