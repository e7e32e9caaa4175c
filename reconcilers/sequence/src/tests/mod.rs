//! Example-based tests of `text` and `list`. The submodules have the randomized tests.

mod editors;
mod list_saves;
mod model;
mod text_saves;

use std::collections::BTreeSet;

use kinfold_reconciler::testing::{event, item, join, sibling, view};
use kinfold_reconciler::{Change, DataType, Editable, SampleRng, Span, VERSION_TOO_OLD};
use proptest::prelude::*;

use self::model::WriteId;
use crate::change::parse_document;
use crate::draft::Draft;
use crate::run::ElementKind;
use crate::{List, Sequence, Text};

/// A simulated replica: its state and the writes that it has seen.
#[derive(Clone, Default)]
struct Node<const IS_LIST: bool> {
    actor: u8,
    state: Option<Vec<u8>>,
    writes: BTreeSet<WriteId>,
}

impl<const IS_LIST: bool> Node<IS_LIST> {
    fn new(actor: u8) -> Self {
        Node { actor, ..Node::default() }
    }

    fn unseen(&self, seen: &BTreeSet<WriteId>) -> Vec<Span> {
        let span = |&(actor, counter): &WriteId| Span {
            actor: event(actor, counter).dot.actor,
            first: counter,
            last: counter,
        };
        self.writes.difference(seen).map(span).collect()
    }

    fn edit(
        &mut self,
        seen: &BTreeSet<WriteId>,
        body: &str,
        is_document: bool,
    ) -> Result<WriteId, String> {
        let last = self.writes.range((self.actor, 0)..(self.actor + 1, 0)).next_back();
        let write = (self.actor, last.map_or(1, |(_, counter)| counter + 1));
        let change = Change { body: body.into(), is_whole: is_document, unseen: self.unseen(seen) };
        let (state, event) = (self.state.as_deref(), event(write.0, write.1));
        self.state = Some(Sequence::<IS_LIST>::edit(&item(), state, &change, &event)?);
        self.writes.insert(write);
        Ok(write)
    }

    /// Applies an edit relative to the node's current version.
    fn edit_latest(&mut self, body: &str, is_document: bool) {
        self.edit(&self.writes.clone(), body, is_document).expect("the edit is valid");
    }

    fn merge_from(&mut self, other: &Self) {
        let states: Vec<&[u8]> =
            [&self.state, &other.state].into_iter().flatten().map(|state| &state[..]).collect();
        self.state = (!states.is_empty()).then(|| join::<Sequence<IS_LIST>>(&states));
        self.writes.extend(&other.writes);
    }

    fn view(&self) -> String {
        self.state.as_deref().map_or_else(String::new, view::<Sequence<IS_LIST>>)
    }

    fn elements(&self) -> Vec<String> {
        match IS_LIST && self.state.is_some() {
            true => serde_json::from_str(&self.view()).expect("an array of texts"),
            false => self.view().chars().map(String::from).collect(),
        }
    }

    /// Returns the elements of the version that consists of the writes in `seen`.
    fn elements_at(&self, seen: &BTreeSet<WriteId>) -> Vec<String> {
        let (kind, dot) =
            (if IS_LIST { ElementKind::Value } else { ElementKind::Char }, event(9, 1).dot);
        let draft = Draft::open(self.state.as_deref(), kind, &dot, &self.unseen(seen));
        let content = draft.expect("the state is valid").visible_content().expect("it is retained");
        match IS_LIST {
            true => {
                content.lines().map(|line| serde_json::from_str(line).expect("a string")).collect()
            }
            false => content.chars().map(String::from).collect(),
        }
    }
}

/// Applies two concurrent edits and returns the result. Asserts that it is the same whether they go
/// to one node or two.
fn merge_concurrent<const IS_LIST: bool>(
    start: &str,
    changes: [&str; 2],
    are_documents: bool,
) -> String {
    let mut one = Node::<IS_LIST>::new(1);
    one.edit_latest(start, true);
    let (seen, mut other) = (one.writes.clone(), Node { actor: 2, ..one.clone() });
    one.edit_latest(changes[0], are_documents);
    other.edit_latest(changes[1], are_documents);
    other.merge_from(&one);
    one.edit(&seen, changes[1], are_documents).expect("the edit is valid");
    assert_eq!(one.view(), other.view());
    one.view()
}

/// Sends the saves of up to three users to one node, and returns the result. Each user reads only
/// `start`. Asserts that the writes that a user has seen reproduce that user's copy.
fn save_in_turn<const IS_LIST: bool>(start: &str, saves: &[(usize, &str)]) -> String {
    let kind = if IS_LIST { ElementKind::Value } else { ElementKind::Char };
    let (mut node, dot) = (Node::<IS_LIST>::new(1), event(9, 1).dot);
    node.edit_latest(start, true);
    let mut users = vec![(node.writes.clone(), start); 3];
    for &(user, copy) in saves {
        let mut replica = node.clone();
        let write = node.edit(&users[user].0, copy, true).expect("the edit is valid");
        users[user].0.insert(write);
        users[user].1 = copy;
        replica.merge_from(&node);
        assert!(replica.state == node.state, "the new state includes the old one");
        for (seen, copy) in &users {
            let draft = Draft::open(node.state.as_deref(), kind, &dot, &node.unseen(seen));
            let expected = parse_document(copy.as_bytes(), kind).expect("a valid document");
            assert_eq!(
                draft.expect("the state is valid").visible_content().as_deref(),
                Some(&*expected)
            );
        }
    }
    node.view()
}

#[test]
fn concurrent_saves_keep_both_changes() {
    for (start, saved, merged) in [
        ("a brown fox", ["a big brown fox", "a red fox"], "a big red fox"),
        ("helo wrld", ["hello wrld", "helo world"], "hello world"),
        ("abcdefghij", ["aXbcdefghiYj", "abcdeZfghij"], "aXbcdeZfghiYj"),
        ("one\ntwo\n", ["one\r\ntwo\r\n", "one\ntoo\n"], "one\r\ntoo\r\n"),
        ("one two three", ["one three", "one two three four"], "one three four"),
        ("今日は晴れです", ["今日は雨です", "明日は晴れです"], "明日は雨です"),
        ("tea", ["\u{feff}tea", "green tea"], "green tea"),
        ("a brown fox", ["a blue fox", "a black fox"], "a black blue fox"),
    ] {
        assert_eq!(merge_concurrent::<false>(start, saved, true), merged, "{saved:?}");
    }
}

#[test]
fn concurrently_moved_value_appears_once() {
    let moves = [r#"{"at":0,"move":1,"to":1}"#, r#"{"at":0,"move":1,"to":2}"#];
    assert_eq!(merge_concurrent::<true>("[1,2,3]", moves, false), "[2,3,1]");
    assert_eq!(
        merge_concurrent::<true>("[1,2,3,4]", ["[2,3,1,4]", "[2,3,4,1]"], true),
        "[2,3,4,1]"
    );
}

#[test]
fn concurrent_typing_does_not_interleave() {
    let mut node = Node::<false>::new(1);
    let mut seen = [BTreeSet::new(), BTreeSet::new()];
    for (at, pair) in "cat".chars().zip("dog".chars()).enumerate() {
        for (seen, character) in seen.iter_mut().zip(<[char; 2]>::from(pair)) {
            let typed = format!(r#"{{"at":{at},"insert":"{character}"}}"#);
            seen.insert(node.edit(seen, &typed, false).expect("the edit is valid"));
        }
    }
    assert_eq!(node.view(), "dogcat");
}

#[test]
fn stale_save_is_rejected_once_its_deleted_text_is_purged() {
    let chapter: String = (0..4_000).map(|number| format!("w{number} ")).collect();
    let mut node = Node::<false>::new(1);
    node.edit_latest(&format!("start {chapter}end"), true);
    let seen = node.writes.clone();
    node.edit_latest("start end", true);
    let apply_stale = |node: &Node<false>, change: &str, is_document| {
        let mut node = node.clone();
        node.edit(&seen, change, is_document).expect("the edit is valid");
        node.view()
    };
    let document = format!("Start {chapter}end");
    for _ in 0..998 {
        node.edit_latest(r#"{"at":9,"delete":0}"#, false);
        node.edit_latest(r#"[{"insert":"."},{"at":9,"delete":1}]"#, false);
    }
    assert_eq!(apply_stale(&node, &document, true), "Start end");
    assert!(node.state.as_ref().is_some_and(|state| state.len() > chapter.len()));
    (0..2).for_each(|_| node.edit_latest(r#"{"insert":"."}"#, false));
    assert!(node.state.as_ref().is_some_and(|state| state.len() < chapter.len() / 2));
    assert_eq!(node.clone().edit(&seen, &document, true), Err(VERSION_TOO_OLD.into()));
    let insert_after = format!(r#"{{"at":{},"insert":"the "}}"#, 6 + chapter.len());
    assert_eq!(
        apply_stale(&node, &insert_after, false),
        "start the end..",
        "positions never go stale"
    );
}

/// Simulates writing a long article: typing at the caret, with bursts of backspace and occasional
/// jumps. `kinfold-sessions` replays real traces.
#[test]
fn state_is_at_most_three_times_text_size() {
    let (mut rng, mut state) = (SampleRng::new(1), None::<Vec<u8>>);
    let (mut len, mut caret, mut keystrokes) = (0, 0, 0);
    while keystrokes < 10_000 {
        if rng.below(4) == 0 {
            caret = rng.below(len + 1);
        }
        let (typed, backspaces) = (1 + rng.below(30), rng.below(9));
        for key in 0..typed + backspaces.min(typed) {
            let operation = match key < typed {
                true => format!(r#"{{"at":{caret},"insert":"x"}}"#),
                false => format!(r#"{{"at":{},"delete":1}}"#, caret - 1),
            };
            (caret, len) = if key < typed { (caret + 1, len + 1) } else { (caret - 1, len - 1) };
            keystrokes += 1;
            state =
                Text::apply(&item(), state.as_deref(), operation.as_bytes(), &event(1, keystrokes))
                    .ok();
        }
    }
    let state = state.expect("all edits are valid");
    assert_eq!(view::<Text>(&state).len() as u64, len);
    assert!(state.len() as u64 <= 3 * len, "{} bytes for {len} letters", state.len());
}

#[test]
fn errors_describe_expected_input() {
    let mut text = Node::<false>::new(1);
    text.edit_latest("tea", true);
    let many = format!("[{}]", [r#"{"insert":"a"}"#; 1_001].join(","));
    for (operation, expected) in [
        (r#"{"at":4,"insert":"x"}"#, "there are 3 code points"),
        (r#"{"at":2,"delete":2}"#, "position 4 is out of range"),
        (r#"{"at":0,"move":2,"to":2}"#, "position 4 is out of range"),
        (r#"{"at":-1,"insert":"x"}"#, r#""at" takes a non-negative integer, not -1"#),
        (r#"{"at":0,"insert":1}"#, "takes a string"),
        (r#"{"delete":1}"#, r#"{"at":0,"delete":3}"#),
        (r#"{"pos":1}"#, r#"unknown key "pos""#),
        ("tea", "an operation on a text is"),
        (&many, "more than 1000 steps"),
    ] {
        let error =
            text.edit(&text.writes.clone(), operation, false).expect_err("the edit is invalid");
        assert!(error.contains(expected), "{error}");
    }
    let utf16 = Change { body: vec![0xff, 0xfe, b't', 0], is_whole: true, unseen: Vec::new() };
    let error = Text::edit(&item(), None, &utf16, &event(1, 1)).expect_err("the edit is invalid");
    assert!(error.contains("save it as UTF-8"), "{error}");
    let error =
        Node::<true>::new(1).edit(&BTreeSet::new(), "{}", true).expect_err("the edit is invalid");
    assert!(error.contains("a list is a JSON array"), "{error}");
    assert!(List::render(text.state.as_ref().expect("a state")).is_err());
}

#[test]
fn passes_law_check() {
    kinfold_histories::passes_law_check::<Text>();
    kinfold_histories::passes_law_check::<List>();
    kinfold_histories::merge_ignores_tombstones::<Text>(r#"{"insert":"a"}"#);
}

proptest! {
    #[test]
    fn corrupt_states_do_not_panic(seed: u64, corruption: [(prop::sample::Index, u8); 2]) {
        let mut node = Node::<true>::new(1);
        for operation in List::operations(seed, 20) {
            let operation = String::from_utf8(operation).expect("JSON");
            let _result = node.edit(&node.writes.clone(), &operation, false);
        }
        let original = node.state.clone().expect("some edits are valid");
        let state = node.state.as_mut().expect("some edits are valid");
        for (index, byte) in corruption {
            *index.get_mut(state) = byte;
        }
        let _result = List::render(state);
        let _result = List::fold(&item(), &[sibling(Some(state), 1, 1, 1), sibling(Some(&original), 1, 2, 1)]);
        let _result = node.edit(&BTreeSet::from([(1, 1), (1, 3)]), r#"["a",1]"#, true);
    }
}

#[test]
fn saves_obey_the_laws() {
    kinfold_reconciler::testing::check_editable::<Text>();
    kinfold_reconciler::testing::check_editable::<List>();
}
