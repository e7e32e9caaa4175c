//! Tests quorum scans of one partition with scripted replica responses: merging, truncation,
//! failures and invalid responses.

use super::super::super::id::TableId;
use super::super::super::samples;
use super::*;

const ME: NodeId = NodeId(1);

fn key(name: &str) -> ItemKey {
    ItemKey::new(TableId(7), name.as_bytes(), None)
}

fn rows(names: &[&str], done: bool) -> Rows {
    let set = samples::foreign_set(1, "theirs");
    let rows = names.iter().map(|name| Row {
        key: key(name),
        state: set.hash(),
        set: Some(set.clone()),
        until_us: None,
    });
    Rows { rows: rows.collect(), done }
}

/// Creates a scan of a partition whose primaries are the first three of five nodes.
fn run(r: usize, strict: bool, down: &[u64]) -> Run {
    let preference: Vec<NodeId> = (1..=5).map(NodeId).collect();
    Run::new(&preference, 3, r, strict, ME, |node| !down.contains(&node.0))
}

fn nodes(numbers: &[u64]) -> Vec<NodeId> {
    numbers.iter().map(|number| NodeId(*number)).collect()
}

fn asked(run: &mut Run) -> Vec<NodeId> {
    run.next().into_iter().map(|(node, _)| node).collect()
}

fn give(run: &mut Run, node: u64, names: &[&str], done: bool) {
    run.on_rows(NodeId(node), &KeyRange::default(), false, rows(names, done));
}

/// Returns the keys of the merged items and the last key that the scan covered.
fn joined(run: Run) -> (Vec<String>, Option<String>) {
    let name = |key: &ItemKey| String::from_utf8(key.parts().1).expect("text");
    let joined = run.join(false);
    let names = joined.rows.iter().map(|row| name(&row.key)).collect();
    (names, joined.reached.as_ref().map(name))
}

#[test]
fn items_are_believed_up_to_the_least_last_key() {
    let mut run = run(2, false, &[]);
    assert_eq!(asked(&mut run), nodes(&[1, 2]));
    give(&mut run, 1, &["a", "c"], false);
    assert_eq!(run.state(), RunState::Waiting);
    give(&mut run, 2, &["a", "b", "d"], false);
    assert_eq!(run.state(), RunState::Met);
    // The state hashes differ, so full rows are fetched from both replicas.
    assert!(run.differ());
    assert_eq!(run.next(), [(NodeId(2), false)]);
    give(&mut run, 2, &["a", "b", "d"], false);
    assert_eq!(run.state(), RunState::Met);
    assert!(!run.differ());
    let (names, reached) = joined(run);
    assert_eq!(names, ["a", "b", "c"]);
    assert_eq!(reached.as_deref(), Some("c"));
}

#[test]
fn states_will_do_where_they_are_equal() {
    for (names, done, differ) in [
        (&["a", "b"][..], true, false),
        (&["a", "b"], false, false),
        (&["a"], false, false),
        (&["a"], true, true),
        (&["a", "c"], true, true),
        (&["a", "b", "c"], true, true),
    ] {
        let mut run = run(2, false, &[]);
        assert_eq!(run.next(), [(ME, false), (NodeId(2), true)]);
        give(&mut run, 1, &["a", "b"], true);
        give(&mut run, 2, names, done);
        assert_eq!(run.differ(), differ, "{names:?}");
    }
}

#[test]
fn who_wants_states_gets_rows_only_where_they_differ() {
    let both = [(ME, true), (NodeId(2), true)];
    let mut run = run(2, false, &[]).of_states();
    assert_eq!(run.next(), both);
    give(&mut run, 1, &["a", "b"], true);
    give(&mut run, 2, &["a", "b"], true);
    assert!(!run.differ());
    assert_eq!(joined(run).0, ["a", "b"]);

    let mut run = self::run(2, false, &[]).of_states();
    assert_eq!(run.next(), both);
    give(&mut run, 1, &["a"], true);
    give(&mut run, 2, &["a", "b"], true);
    assert!(run.differ());
    assert_eq!(run.next(), [(ME, false), (NodeId(2), false)]);
    give(&mut run, 1, &["a"], true);
    give(&mut run, 2, &["a", "b"], true);
    assert!(!run.differ());
    assert_eq!(joined(run).0, ["a", "b"]);

    // A fallback node holds an item that the primaries do not have.
    let mut run = self::run(2, false, &[3]).of_states();
    assert_eq!(run.next().len(), 3);
    give(&mut run, 1, &["a"], true);
    give(&mut run, 2, &["a"], true);
    give(&mut run, 4, &["b"], true);
    assert!(run.differ());
}

#[test]
fn somebody_gives_rows_whoever_fails() {
    let mut run = run(2, false, &[]);
    run.next();
    give(&mut run, 2, &["a"], true);
    run.on_failure(ME);
    assert_eq!(run.next(), [(NodeId(3), false)]);
    let mut run = self::run(1, false, &[]);
    run.next();
    run.on_hedge();
    assert_eq!(run.next(), [(NodeId(2), true)]);
    give(&mut run, 2, &["a"], true);
    assert!(run.differ());
    assert_eq!(run.next(), [(NodeId(2), false)]);
}

#[test]
fn an_owner_that_is_through_holds_nobody_back() {
    let mut run = run(2, false, &[]);
    run.next();
    give(&mut run, 1, &[], true);
    give(&mut run, 2, &["a", "b"], false);
    assert!(run.differ());
    run.next();
    give(&mut run, 2, &["a", "b"], false);
    assert_eq!(joined(run), (vec!["a".into(), "b".into()], Some("b".into())));
}

#[test]
fn one_that_fails_is_replaced_and_too_few_are_no_run() {
    let mut run = run(2, true, &[]);
    run.next();
    run.on_failure(NodeId(2));
    assert_eq!(asked(&mut run), nodes(&[3]));
    give(&mut run, 1, &["a"], true);
    run.on_failure(NodeId(3));
    assert_eq!(asked(&mut run), nodes(&[]));
    assert_eq!(run.state(), RunState::Unmet(1));
}

#[test]
fn stand_ins_are_joined_and_do_not_count() {
    let mut run = run(2, false, &[3]);
    assert_eq!(asked(&mut run), nodes(&[1, 2, 4]));
    give(&mut run, 4, &["b"], true);
    give(&mut run, 1, &["a"], true);
    assert_eq!(run.state(), RunState::Waiting);
    give(&mut run, 2, &["a"], true);
    assert_eq!(run.state(), RunState::Met);
    assert_eq!(joined(run).0, ["a", "b"]);
    // With two of three primaries down, the scan cannot know which items are missing.
    let mut run = self::run(2, false, &[2, 3]);
    assert_eq!(asked(&mut run), nodes(&[1, 2, 4, 5]));
    give(&mut run, 1, &["a"], true);
    give(&mut run, 4, &["a"], true);
    give(&mut run, 5, &["a"], true);
    run.on_failure(NodeId(2));
    assert_eq!(asked(&mut run), nodes(&[3]));
    run.on_failure(NodeId(3));
    assert_eq!(run.state(), RunState::Unmet(1));
}

#[test]
fn a_slow_owner_gets_company() {
    let mut run = run(1, false, &[2]);
    assert_eq!(asked(&mut run), nodes(&[1, 4]));
    give(&mut run, 1, &["a"], true);
    assert_eq!(run.state(), RunState::Waiting);
    run.on_hedge();
    assert_eq!(run.state(), RunState::Met);
    let mut run = self::run(1, false, &[]);
    assert_eq!(asked(&mut run), nodes(&[1]));
    run.on_hedge();
    assert_eq!(asked(&mut run), nodes(&[2]));
    give(&mut run, 2, &["a"], true);
    assert_eq!(run.state(), RunState::Met);
}

#[test]
fn a_peer_cannot_make_a_page_go_round_in_circles() {
    let range = KeyRange::after(Some(&key("b")));
    for (names, done) in [(vec!["a"], true), (vec!["d", "c"], true), (vec![], false)] {
        let mut run = run(1, true, &[2, 3]);
        run.next();
        run.on_rows(ME, &range, false, rows(&names, done));
        assert_eq!(asked(&mut run), nodes(&[2]), "{names:?}");
    }
}
