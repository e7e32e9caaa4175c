//! Random editors at three nodes that hear of each other now and then, held against the model. Editors
//! read seldom, so most of their edits are about versions that are long gone.

use std::collections::BTreeSet;

use kinfold_reconciler::testing::{check_siblings, join, sibling};
use kinfold_reconciler::{DataType, Dice};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::model::{Step, Tree, Write};
use super::{Node, Sequence};

const UNITS: [&str; 6] = ["a", "b", " ", "ñ", "🍎", "\n"];

/// An editor's copy, and what it has seen.
#[derive(Clone, Default)]
struct Editor {
    seen: BTreeSet<Write>,
    copy: Vec<String>,
    caret: usize,
}

fn body(units: &[String], is_list: bool) -> String {
    match is_list {
        true => json!(units).to_string(),
        false => units.concat(),
    }
}

impl Editor {
    /// Changes the copy: mostly by one key at the caret, so that runs come about.
    fn step(&mut self, dice: &mut Dice) -> Step {
        let mut below = |end: usize| dice.below(end as u64) as usize;
        let len = self.copy.len();
        let caret = if below(4) == 0 { below(len + 1) } else { self.caret.min(len) };
        let some = below((len - caret).min(6) + 1);
        let (at, count, new, to) = match below(10) {
            0..4 => (caret, 0, 1, None),
            4 | 5 if caret > 0 => (caret - 1, 1, 0, None),
            6 => (caret, some.min(1), 0, None),
            7 => (caret, some, 0, Some(below(len - some + 1))),
            _ => (caret, some, below(5), None),
        };
        let insert: Vec<String> = (0..new).map(|_| UNITS[below(UNITS.len())].into()).collect();
        let taken: Vec<String> = self.copy.splice(at..at + count, insert.clone()).collect();
        if let Some(to) = to {
            self.copy.splice(to..to, taken);
        }
        self.caret = at + new;
        Step { at, count, insert, to }
    }
}

fn operation(steps: &[Step], is_list: bool) -> String {
    let one = |Step { at, count, insert, to }: &Step| match (to, is_list) {
        (Some(to), _) => json!({"at": at, "move": count, "to": to}),
        (None, true) => json!({"at": at, "delete": count, "insert_all": insert}),
        (None, false) => json!({"at": at, "delete": count, "insert": insert.concat()}),
    };
    steps.iter().map(one).collect::<Value>().to_string()
}

/// Plays one history. With `saves`, editors send whole copies, whose changes the model does not know: then
/// each has to find its own copy again, and nodes have to agree.
fn play<const IS_LIST: bool>(seed: u64, saves: bool) {
    let mut dice = Dice::new(seed);
    let mut nodes = [1, 2, 3].map(|actor| (Node::<IS_LIST>::new(actor), Tree::default()));
    let mut editors = vec![Editor::default(); 4];
    let mut states = Vec::new();
    let (mut at, mut who) = (0, 0);
    for _ in 0..120 {
        if dice.below(4) == 0 {
            (at, who) = (dice.below(3) as usize, dice.below(4) as usize);
        }
        let editor = &mut editors[who];
        for other in nodes.clone() {
            // A node is only asked if it has what the editor saw.
            if !editor.seen.is_subset(&nodes[at].0.writes) || dice.below(25) == 0 {
                nodes[at].0.hear(&other.0);
                nodes[at].1.hear(&other.1);
            }
        }
        let (node, tree) = &mut nodes[at];
        // The last editor reads hardly ever.
        if dice.below([3, 8, 20, 100][who]) == 0 {
            (editor.seen, editor.copy) = (node.writes.clone(), node.units());
        }
        let count = if dice.below(5) == 0 { 3 } else { 1 };
        let steps: Vec<Step> = (0..count).map(|_| editor.step(&mut dice)).collect();
        let sent = match saves {
            true => body(&editor.copy, IS_LIST),
            false => operation(&steps, IS_LIST),
        };
        let write = node.edit(&editor.seen, &sent, saves).expect("it is taken");
        if !saves {
            tree.edit(write, &editor.seen, &steps, IS_LIST);
            assert_eq!(node.units(), tree.view(&tree.writes), "after {sent}");
        }
        editor.seen.insert(write);
        assert_eq!(node.as_seen(&editor.seen), editor.copy, "after {sent}");
        states.extend(node.state.clone());
    }
    let last = nodes.iter().filter_map(|(node, _)| node.state.as_deref());
    let all = join::<Sequence<IS_LIST>>(&last.collect::<Vec<_>>());
    let one_by_one = (states.iter().rev())
        .fold(states[0].clone(), |so_far, state| join::<Sequence<IS_LIST>>(&[&so_far, state]));
    assert_eq!(all, one_by_one, "equal states are equal bytes");
    let some = (1..=4).map(|n| sibling(Some(&states[dice.below(120) as usize]), 1, n, 1));
    let some: Vec<_> = some.collect();
    assert_eq!(check_siblings(Sequence::<IS_LIST>::fold, &some), Ok(()));
}

proptest! {
    #[test]
    fn a_text_does_as_the_model(seed: u64) {
        play::<false>(seed, false);
    }

    #[test]
    fn a_list_does_as_the_model(seed: u64) {
        play::<true>(seed, false);
    }

    #[test]
    fn whole_texts_are_found_again(seed: u64) {
        play::<false>(seed, true);
    }

    #[test]
    fn whole_lists_are_found_again(seed: u64) {
        play::<true>(seed, true);
    }
}
