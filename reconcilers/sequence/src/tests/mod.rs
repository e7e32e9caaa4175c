//! What people do with texts and lists, one case each. `editors.rs` has random ones.

mod editors;
mod model;

use std::collections::BTreeSet;

use kinfold_reconciler::testing::{event, item, join, sibling, view};
use kinfold_reconciler::{Change, DataType, Dice, Editable, Span};
use proptest::prelude::*;

use self::model::Write;
use crate::draft::Draft;
use crate::run::Unit;
use crate::{List, Sequence, Text};

/// A node's state, and the writes that it has.
#[derive(Clone, Default)]
struct Node<const IS_LIST: bool> {
    actor: u8,
    state: Option<Vec<u8>>,
    writes: BTreeSet<Write>,
}

impl<const IS_LIST: bool> Node<IS_LIST> {
    fn new(actor: u8) -> Self {
        Node { actor, ..Node::default() }
    }

    fn unseen(&self, seen: &BTreeSet<Write>) -> Vec<Span> {
        let span = |&(actor, counter): &Write| Span {
            actor: event(actor, counter).dot.actor,
            first: counter,
            last: counter,
        };
        self.writes.difference(seen).map(span).collect()
    }

    fn edit(
        &mut self,
        seen: &BTreeSet<Write>,
        body: &str,
        is_whole: bool,
    ) -> Result<Write, String> {
        let last = self.writes.range((self.actor, 0)..(self.actor + 1, 0)).next_back();
        let write = (self.actor, last.map_or(1, |(_, counter)| counter + 1));
        let change = Change { body: body.into(), is_whole, unseen: self.unseen(seen) };
        let (state, event) = (self.state.as_deref(), event(write.0, write.1));
        self.state = Some(Sequence::<IS_LIST>::edit(&item(), state, &change, &event)?);
        self.writes.insert(write);
        Ok(write)
    }

    /// Edits what the node has now.
    fn does(&mut self, body: &str, is_whole: bool) {
        self.edit(&self.writes.clone(), body, is_whole).expect("it is taken");
    }

    fn hear(&mut self, other: &Self) {
        let states: Vec<&[u8]> =
            [&self.state, &other.state].into_iter().flatten().map(|it| &it[..]).collect();
        self.state = (!states.is_empty()).then(|| join::<Sequence<IS_LIST>>(&states));
        self.writes.extend(&other.writes);
    }

    fn view(&self) -> String {
        self.state.as_deref().map_or_else(String::new, view::<Sequence<IS_LIST>>)
    }

    fn units(&self) -> Vec<String> {
        match IS_LIST && self.state.is_some() {
            true => serde_json::from_str(&self.view()).expect("an array of texts"),
            false => self.view().chars().map(String::from).collect(),
        }
    }

    /// The version with these writes.
    fn as_seen(&self, seen: &BTreeSet<Write>) -> Vec<String> {
        let (unit, dot) = (if IS_LIST { Unit::Value } else { Unit::Letter }, event(9, 1).dot);
        let draft = Draft::open(self.state.as_deref(), unit, &dot, &self.unseen(seen));
        let shown = draft.expect("it is a state").shown();
        match IS_LIST {
            true => shown.lines().map(|it| serde_json::from_str(it).expect("a text")).collect(),
            false => shown.chars().map(String::from).collect(),
        }
    }
}

/// What comes of two changes of one version: the same whether one node gets both, or two nodes one each.
fn both<const IS_LIST: bool>(start: &str, changes: [&str; 2], are_whole: bool) -> String {
    let mut one = Node::<IS_LIST>::new(1);
    one.does(start, true);
    let (seen, mut other) = (one.writes.clone(), Node { actor: 2, ..one.clone() });
    one.does(changes[0], are_whole);
    other.does(changes[1], are_whole);
    other.hear(&one);
    one.edit(&seen, changes[1], are_whole).expect("it is taken");
    assert_eq!(one.view(), other.view());
    one.view()
}

#[test]
fn two_people_who_save_a_text_keep_both_changes() {
    for (start, saved, merged) in [
        ("a brown fox", ["a big brown fox", "a red fox"], "a big red fox"),
        ("helo wrld", ["hello wrld", "helo world"], "hello world"),
        ("abcdefghij", ["aXbcdefghiYj", "abcdeZfghij"], "aXbcdeZfghiYj"),
        ("one\ntwo\n", ["one\r\ntwo\r\n", "one\ntoo\n"], "one\r\ntoo\r\n"),
        ("one two three", ["one three", "one two three four"], "one three four"),
        ("今日は晴れです", ["今日は雨です", "明日は晴れです"], "明日は雨です"),
        ("tea", ["\u{feff}tea", "green tea"], "green tea"),
        ("a brown fox", ["a blue fox", "a black fox"], "a blackblue fox"),
    ] {
        assert_eq!(both::<false>(start, saved, true), merged, "{saved:?}");
    }
}

#[test]
fn a_value_that_two_people_move_is_there_once() {
    let moves = [r#"{"at":0,"move":1,"to":1}"#, r#"{"at":0,"move":1,"to":2}"#];
    assert_eq!(both::<true>("[1,2,3]", moves, false), "[2,3,1]");
    assert_eq!(both::<true>("[1,2,3,4]", ["[2,3,1,4]", "[2,3,4,1]"], true), "[2,3,4,1]");
    let gone = [r#"{"at":0,"delete":1}"#, moves[1]];
    assert_eq!(both::<true>("[1,2,3]", gone, false), "[2,3,1]", "it was still wanted");
}

#[test]
fn words_that_are_typed_at_one_place_stay_whole() {
    let mut node = Node::<false>::new(1);
    let mut seen = [BTreeSet::new(), BTreeSet::new()];
    for (at, letters) in "cat".chars().zip("dog".chars()).enumerate() {
        for (seen, letter) in seen.iter_mut().zip(<[char; 2]>::from(letters)) {
            let typed = format!(r#"{{"at":{at},"insert":"{letter}"}}"#);
            seen.insert(node.edit(seen, &typed, false).expect("it is taken"));
        }
    }
    assert_eq!(node.view(), "dogcat");
}

#[test]
fn a_deleted_chapter_comes_back_with_an_old_copy_only_after_it_is_forgotten() {
    let chapter: String = (0..4_000).map(|number| format!("w{number} ")).collect();
    let mut node = Node::<false>::new(1);
    node.does(&format!("start {chapter}end"), true);
    let seen = node.writes.clone();
    node.does("start end", true);
    let late = |node: &Node<false>, change: &str, is_whole| {
        let mut node = node.clone();
        node.edit(&seen, change, is_whole).expect("it is taken");
        node.view()
    };
    let copy = format!("Start {chapter}end");
    for _ in 0..998 {
        node.does(r#"{"at":9,"delete":0}"#, false);
        node.does(r#"[{"insert":"."},{"at":9,"delete":1}]"#, false);
    }
    assert_eq!(late(&node, &copy, true), "Start end");
    assert!(node.state.as_ref().is_some_and(|it| it.len() > chapter.len()));
    (0..2).for_each(|_| node.does(r#"{"insert":"."}"#, false));
    assert!(node.state.as_ref().is_some_and(|it| it.len() < chapter.len() / 2));
    assert_eq!(late(&node, &copy, true), format!("{copy}.."));
    let behind = format!(r#"{{"at":{},"insert":"the "}}"#, 6 + chapter.len());
    assert_eq!(late(&node, &behind, false), "start the end..", "positions never go stale");
}

/// A writer like that of a long article: mostly at the caret, with bursts of backspace, and now and then
/// elsewhere. `sessions/` has real ones.
#[test]
fn many_keys_take_three_times_the_text_at_most() {
    let (mut dice, mut state) = (Dice::new(1), None::<Vec<u8>>);
    let (mut len, mut caret, mut keys) = (0, 0, 0);
    while keys < 10_000 {
        if dice.below(4) == 0 {
            caret = dice.below(len + 1);
        }
        let (typed, taken_back) = (1 + dice.below(30), dice.below(9));
        for key in 0..typed + taken_back.min(typed) {
            let operation = match key < typed {
                true => format!(r#"{{"at":{caret},"insert":"x"}}"#),
                false => format!(r#"{{"at":{},"delete":1}}"#, caret - 1),
            };
            (caret, len) = if key < typed { (caret + 1, len + 1) } else { (caret - 1, len - 1) };
            keys += 1;
            state =
                Text::apply(&item(), state.as_deref(), operation.as_bytes(), &event(1, keys)).ok();
        }
    }
    let state = state.expect("all were taken");
    assert_eq!(view::<Text>(&state).len() as u64, len);
    assert!(state.len() as u64 <= 3 * len, "{} bytes for {len} letters", state.len());
}

#[test]
fn a_refusal_says_what_would_have_been_right() {
    let mut text = Node::<false>::new(1);
    text.does("tea", true);
    let many = format!("[{}]", [r#"{"insert":"a"}"#; 1_001].join(","));
    for (operation, words) in [
        (r#"{"at":4,"insert":"x"}"#, "there are 3 code points"),
        (r#"{"at":2,"delete":2}"#, "reaches to position 4"),
        (r#"{"at":0,"move":2,"to":2}"#, "reaches to position 4"),
        (r#"{"at":-1,"insert":"x"}"#, r#""at" takes a whole number from 0, not -1"#),
        (r#"{"at":0,"insert":1}"#, "takes a text"),
        (r#"{"delete":1}"#, r#"{"at":0,"delete":3}"#),
        (r#"{"pos":1}"#, r#"there is no "pos""#),
        ("tea", "an operation on a text is"),
        (&many, "more than 1000 steps"),
    ] {
        let refusal = text.edit(&text.writes.clone(), operation, false).expect_err("refused");
        assert!(refusal.contains(words), "{refusal}");
    }
    let utf16 = Change { body: vec![0xff, 0xfe, b't', 0], is_whole: true, unseen: Vec::new() };
    let refusal = Text::edit(&item(), None, &utf16, &event(1, 1)).expect_err("refused");
    assert!(refusal.contains("save it as UTF-8"), "{refusal}");
    let refusal = Node::<true>::new(1).edit(&BTreeSet::new(), "{}", true).expect_err("refused");
    assert!(refusal.contains("a list is a JSON array"), "{refusal}");
    assert!(List::render(text.state.as_ref().expect("a state")).is_err());
}

#[test]
fn the_law_check_finds_nothing() {
    kinfold_histories::the_law_check_finds_nothing::<Text>();
    kinfold_histories::the_law_check_finds_nothing::<List>();
    kinfold_histories::tombstones_contribute_nothing::<Text>(r#"{"insert":"a"}"#);
}

proptest! {
    #[test]
    fn damaged_states_are_read_without_a_panic(seed: u64, damage: [(prop::sample::Index, u8); 2]) {
        let mut node = Node::<true>::new(1);
        for operation in List::operations(seed, 20) {
            let operation = String::from_utf8(operation).expect("JSON");
            let _refused = node.edit(&node.writes.clone(), &operation, false);
        }
        let whole = node.state.clone().expect("some were taken");
        let state = node.state.as_mut().expect("some were taken");
        for (place, byte) in damage {
            *place.get_mut(state) = byte;
        }
        let _either = List::render(state);
        let _either = List::fold(&item(), &[sibling(Some(state), 1, 1, 1), sibling(Some(&whole), 1, 2, 1)]);
        let _either = node.edit(&BTreeSet::from([(1, 1), (1, 3)]), r#"["a",1]"#, true);
    }
}
