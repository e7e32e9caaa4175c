//! Tests how PartiQL statements are planned, paginated and rejected.

use serde_json::{Value, json};

use crate::{TestTable, assert_invalid, call, key, merge_objects};

/// Returns the keys that a statement selects, such as `a1`, and the number of pages.
fn select(mut request: Value) -> (String, usize) {
    let mut keys = Vec::new();
    for pages in 1.. {
        let mut page = call("ExecuteStatement", request.clone());
        for item in page["Items"].as_array().expect("items") {
            let parts = [&item["pk"]["S"], &item["sk"]["N"]];
            keys.push(parts.map(|part| part.as_str().expect("a key")).concat());
        }
        request["NextToken"] = page["NextToken"].take();
        if request["NextToken"].is_null() {
            return (keys.join(" "), pages);
        }
    }
    unreachable!("the pages end")
}

#[test]
fn conditions_on_the_sort_key_read_only_their_items() {
    let table = TestTable::create("planned", json!({}));
    (0..20).for_each(|sk| ["a", "b"].into_iter().for_each(|pk| table.put(key(pk, sk))));
    for (condition, expected) in [
        ("pk = 'a' AND sk >= 9 AND sk < 11", "a9 a10"),
        ("pk = 'a' AND sk > 1 AND sk <= 19 AND 17 < sk", "a18 a19"),
        ("pk = 'a' AND sk >= 5 AND sk <= 5", "a5"),
        ("pk = 'a' AND sk IN [12, 3, 12, 'text', 99]", "a3 a12"),
        ("pk IN ['b', 'a'] AND sk IN [7, 15] ORDER BY pk DESC, sk DESC", "b15 b7 a15 a7"),
        ("(pk = 'b' AND sk = 4) OR (pk = 'a' AND sk = 16) OR (sk = 2 AND pk = 'b')", "a16 b2 b4"),
    ] {
        let request = json!({"Statement": format!("SELECT * FROM planned WHERE {condition}")});
        assert_eq!(select(request.clone()), (expected.to_owned(), 1));
        // Each page reads one item, whether it matches or not.
        let (keys, pages) = select(merge_objects(request, json!({"Limit": 1})));
        assert_eq!(keys, expected);
        assert!(pages <= keys.split(' ').count() + 1, "{condition}: {pages} pages");
    }
    for (condition, expected) in [
        ("pk = 'a' AND sk > 9 AND sk < 3", ""),
        ("pk = 'a' AND (sk = 1 OR sk > 18)", "a1 a19"),
        ("(pk = 'a' AND sk = 1) OR (pk = 'b' AND sk < 1)", "a1 b0"),
    ] {
        let statement = format!("SELECT * FROM planned WHERE {condition}");
        assert_eq!(select(json!({"Statement": statement, "Limit": 7})).0, expected);
    }
}

#[test]
fn next_token_belongs_to_its_statement() {
    let table = TestTable::create("page_tokens", json!({}));
    (0..6).for_each(|sk| table.put(key("a", sk)));
    let request = |condition: &str, number: &str, token: &Value| {
        let statement = format!("SELECT * FROM page_tokens WHERE pk = 'a' AND {condition}");
        json!({"Statement": statement, "Parameters": [{"N": number}], "Limit": 2, "NextToken": token})
    };
    let token = call("ExecuteStatement", request("sk > ?", "0", &Value::Null))["NextToken"].take();
    assert_eq!(select(request("sk > ?", "0", &token)).0, "a3 a4 a5");
    for other in [request("sk >= ?", "0", &token), request("sk > ?", "1", &token)] {
        assert_invalid("ExecuteStatement", other, "NextToken does not match");
    }
}

#[test]
fn conditions_can_be_compared() {
    let table = TestTable::create("booleans", json!({}));
    for (sk, is_big) in [(1, true), (2, false), (11, true), (12, false)] {
        table.put(merge_objects(key("a", sk), json!({"big": {"BOOL": is_big}})));
    }
    table.put(key("a", 20));
    let request = |condition: &str| json!({"Statement": format!("SELECT * FROM booleans WHERE pk = 'a' AND {condition}")});
    for (condition, expected) in [
        ("big = (sk > 10)", "a2 a11"),
        ("(sk > 10) <> big", "a1 a12 a20"),
        ("(sk > 10) = (sk IN [2, 11])", "a1 a11"),
    ] {
        assert_eq!(select(request(condition)).0, expected, "{condition}");
    }
    let nested = format!("{}sk > 1{}", "big = (".repeat(40), ")".repeat(40));
    assert_invalid("ExecuteStatement", request(&nested), "operators");
}

#[test]
fn returning_is_rejected_in_a_transaction() {
    let table = TestTable::create("returning_table", json!({}));
    table.put(key("a", 1));
    let statement = "DELETE FROM returning_table WHERE pk = 'a' AND sk = 1 RETURNING ALL OLD *";
    let request = json!({"TransactStatements": [{"Statement": statement}]});
    assert_invalid("ExecuteTransaction", request, "RETURNING");
    assert_eq!(table.get(key("a", 1)), key("a", 1));
}
