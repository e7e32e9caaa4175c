//! Compares the CRDT with the reference model, using random editors on three nodes that sync
//! occasionally. Editors rarely read, so most edits are based on stale versions.

use std::collections::BTreeSet;

use kinfold_reconciler::testing::{check_siblings, join, sibling};
use kinfold_reconciler::{DataType, SampleRng, VERSION_TOO_OLD};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::model::{RgaModel, Step, WriteId};
use super::{Node, Sequence};

const ELEMENTS: [&str; 6] = ["a", "1", " ", "ñ", "🍎", "\n"];
/// Elements that form no words. The model has no separators.
const SYMBOLS: [&str; 6] = ["*", "#", " ", "§", "🍎", "\n"];

/// What the editors of a history send.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Edits {
    /// Operations whose results the model predicts.
    Modelled,
    Operations,
    Documents,
}

/// A simulated client: its local document and the writes that it has seen.
#[derive(Clone, Default)]
struct Editor {
    seen: BTreeSet<WriteId>,
    document: Vec<String>,
    caret: usize,
}

fn body(elements: &[String], is_list: bool) -> String {
    match is_list {
        true => json!(elements).to_string(),
        false => elements.concat(),
    }
}

impl Editor {
    /// Makes a random local edit, usually one keystroke at the caret so that runs form.
    fn step(&mut self, rng: &mut SampleRng, elements: [&str; 6]) -> Step {
        let mut below = |end: usize| rng.below(end as u64) as usize;
        let len = self.document.len();
        let caret = if below(4) == 0 { below(len + 1) } else { self.caret.min(len) };
        let selection_len = below((len - caret).min(6) + 1);
        let (at, count, insert_count, to) = match below(10) {
            0..4 => (caret, 0, 1, None),
            4 | 5 if caret > 0 => (caret - 1, 1, 0, None),
            6 => (caret, selection_len.min(1), 0, None),
            7 => (caret, selection_len, 0, Some(below(len - selection_len + 1))),
            _ => (caret, selection_len, below(5), None),
        };
        let insert: Vec<String> =
            (0..insert_count).map(|_| elements[below(elements.len())].into()).collect();
        let removed: Vec<String> = self.document.splice(at..at + count, insert.clone()).collect();
        if let Some(to) = to {
            self.document.splice(to..to, removed);
        }
        self.caret = at + insert_count;
        Step { at, count, insert, to }
    }
}

fn operation(steps: &[Step], is_list: bool) -> String {
    let to_json = |Step { at, count, insert, to }: &Step| match (to, is_list) {
        (Some(to), _) => json!({"at": at, "move": count, "to": to}),
        (None, true) => json!({"at": at, "delete": count, "insert_all": insert}),
        (None, false) => json!({"at": at, "delete": count, "insert": insert.concat()}),
    };
    steps.iter().map(to_json).collect::<Value>().to_string()
}

/// Runs one random history, and checks that each editor's version is reproducible and that nodes
/// converge.
fn run_history<const IS_LIST: bool>(seed: u64, edits: Edits) {
    let send_documents = edits == Edits::Documents;
    let elements = if edits == Edits::Modelled { SYMBOLS } else { ELEMENTS };
    let mut rng = SampleRng::new(seed);
    let mut nodes = [1, 2, 3].map(|actor| (Node::<IS_LIST>::new(actor), RgaModel::default()));
    let mut editors = vec![Editor::default(); 4];
    let mut states = Vec::new();
    let (mut node_index, mut editor_index) = (0, 0);
    for _ in 0..120 {
        if rng.below(4) == 0 {
            (node_index, editor_index) = (rng.below(3) as usize, rng.below(4) as usize);
        }
        let editor = &mut editors[editor_index];
        for other in nodes.clone() {
            // A node must have every write that the editor has seen before it applies the edit.
            if !editor.seen.is_subset(&nodes[node_index].0.writes) || rng.below(25) == 0 {
                nodes[node_index].0.merge_from(&other.0);
                nodes[node_index].1.merge_from(&other.1);
            }
        }
        let (node, tree) = &mut nodes[node_index];
        // The last editor almost never reads.
        if rng.below([3, 8, 20, 100][editor_index]) == 0 {
            (editor.seen, editor.document) = (node.writes.clone(), node.elements());
        }
        let count = if rng.below(5) == 0 { 3 } else { 1 };
        let steps: Vec<Step> = (0..count).map(|_| editor.step(&mut rng, elements)).collect();
        let request = match send_documents {
            true => body(&editor.document, IS_LIST),
            false => operation(&steps, IS_LIST),
        };
        let write = match node.edit(&editor.seen, &request, send_documents) {
            Err(error) if IS_LIST && error == VERSION_TOO_OLD && editor.seen != node.writes => {
                (editor.seen, editor.document) = (node.writes.clone(), node.elements());
                continue;
            }
            result => result.expect("the edit is valid"),
        };
        if edits == Edits::Modelled {
            tree.edit(write, &editor.seen, &steps, IS_LIST);
            assert_eq!(node.elements(), tree.view(&tree.writes), "after {request}");
        }
        editor.seen.insert(write);
        assert_eq!(node.elements_at(&editor.seen), editor.document, "after {request}");
        states.extend(node.state.clone());
    }
    let last = nodes.iter().filter_map(|(node, _)| node.state.as_deref());
    let all = join::<Sequence<IS_LIST>>(&last.collect::<Vec<_>>());
    let one_by_one = (states.iter().rev())
        .fold(states[0].clone(), |joined, state| join::<Sequence<IS_LIST>>(&[&joined, state]));
    assert_eq!(all, one_by_one, "equal states are equal bytes");
    let siblings =
        (1..=4).map(|n| sibling(Some(&states[rng.below(states.len() as u64) as usize]), 1, n, 1));
    let siblings: Vec<_> = siblings.collect();
    assert_eq!(check_siblings(Sequence::<IS_LIST>::fold, &siblings), Ok(()));
}

proptest! {
    #[test]
    fn text_matches_reference_model(seed: u64) {
        run_history::<false>(seed, Edits::Modelled);
    }

    #[test]
    fn list_matches_reference_model(seed: u64) {
        run_history::<true>(seed, Edits::Modelled);
    }

    #[test]
    fn edited_words_round_trip(seed: u64) {
        run_history::<false>(seed, Edits::Operations);
    }

    #[test]
    fn saved_texts_round_trip(seed: u64) {
        run_history::<false>(seed, Edits::Documents);
    }

    #[test]
    fn saved_lists_round_trip(seed: u64) {
        run_history::<true>(seed, Edits::Documents);
    }
}
