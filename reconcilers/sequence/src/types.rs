//! The data types `text` and `list`. They differ in their units and in their views.
//!
//! A tombstone of the whole item contributes nothing, and only tombstones leave the item deleted.

use kinfold_reconciler::{
    Change, DataType, Dice, Editable, Event, Item, Outcome, Sibling, Strict, View,
};

use crate::change;
use crate::draft::Draft;
use crate::run::Unit;
use crate::state::{State, join};

/// A sequence of values, or of letters.
pub struct Sequence<const OF_VALUES: bool>;

/// What a table calls `text`.
pub type Text = Sequence<false>;
/// What a table calls `list`.
pub type List = Sequence<true>;

impl<const OF_VALUES: bool> Sequence<OF_VALUES> {
    const UNIT: Unit = if OF_VALUES { Unit::Value } else { Unit::Letter };

    fn unreadable(fault: &str) -> String {
        let name = if OF_VALUES { "list" } else { "text" };
        format!("this is not the state of a {name}: {fault}")
    }
}

impl<const OF_VALUES: bool> DataType for Sequence<OF_VALUES> {
    const SUMMARY: &str = match OF_VALUES {
        true => "A list of JSON values in an order of their own, which several people edit",
        false => "A text that several people edit: all their changes stay",
    };

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        let mut states = siblings.iter().filter_map(|it| it.value.as_deref());
        let Some(first) = states.next() else {
            return Ok(Outcome::Deleted);
        };
        let join = |one: &[u8], other| join(one, other, Self::UNIT).map_err(Self::unreadable);
        let two = join(first, states.next().unwrap_or(first))?;
        let all = states.try_fold(two, |so_far, next| join(&so_far, next));
        all.map(Outcome::Merged)
    }

    fn apply(
        item: &Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
    ) -> Result<Vec<u8>, String> {
        let change = Change { body: operation.to_vec(), is_whole: false, unseen: Vec::new() };
        Self::edit(item, state, &change, event)
    }

    fn render(state: &[u8]) -> Result<View, String> {
        let content = State::open(state, Self::UNIT).and_then(State::view);
        let content = content.map_err(Self::unreadable)?;
        Ok(match OF_VALUES {
            true => View {
                body: format!("[{}]", content.trim_end_matches('\n').replace('\n', ",")).into(),
                content_type: "application/json",
            },
            false => View { body: content.into(), content_type: "text/plain; charset=utf-8" },
        })
    }

    /// Operations near the start, so that they meet.
    fn operations(seed: u64, count: u32) -> Vec<Vec<u8>> {
        let mut dice = Dice::new(seed);
        let mut operation = || {
            let (at, to, word) = (dice.below(3), dice.below(3), dice.pick(&["a", "bc", "ñ"]));
            match dice.below(6) {
                0 | 1 => format!(r#"{{"insert":"{word}"}}"#),
                2 | 3 => format!(r#"{{"at":{at},"insert":"{word}"}}"#),
                4 => format!(r#"{{"at":{at},"delete":{to}}}"#),
                _ => format!(r#"{{"at":{at},"move":1,"to":{to}}}"#),
            }
        };
        (0..count).map(|_| operation().into_bytes()).collect()
    }
}

impl<const OF_VALUES: bool> Editable for Sequence<OF_VALUES> {
    fn edit(
        _: &Item,
        state: Option<&[u8]>,
        change: &Change,
        event: &Event,
    ) -> Result<Vec<u8>, String> {
        let unit = Self::UNIT;
        let (copy, steps);
        let draft = Draft::open(state, unit, &event.dot, &change.unseen);
        let mut draft = draft.map_err(Self::unreadable)?;
        if change.is_whole {
            copy = change::copy(&change.body, unit)?;
            match unit {
                Unit::Letter => change::save_text(&mut draft, &copy),
                Unit::Value => change::save_list(&mut draft, &copy),
            }
        } else {
            steps = change::steps(&change.body, unit)?;
            change::operate(&mut draft, &steps, unit)?;
        }
        Ok(draft.finish())
    }
}

impl<const OF_VALUES: bool> Strict for Sequence<OF_VALUES> {
    fn check(operation: &[u8]) -> Result<(), String> {
        change::steps(operation, Self::UNIT).map(drop)
    }
}
