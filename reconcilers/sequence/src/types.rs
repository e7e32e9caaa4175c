//! The `text` and `list` data types, which differ only in their element kind and rendering.
//!
//! Item tombstones are ignored unless all siblings are tombstones.

use kinfold_reconciler::{
    Change, DataType, Editable, Event, Item, Outcome, SampleRng, Sibling, Strict, VERSION_TOO_OLD,
    View,
};

use crate::draft::Draft;
use crate::run::ElementKind;
use crate::state::{StateReader, join};
use crate::{change, save};

/// A sequence CRDT of JSON values or characters.
pub struct Sequence<const IS_LIST: bool>;

/// The built-in `text` data type.
pub type Text = Sequence<false>;
/// The built-in `list` data type.
pub type List = Sequence<true>;

impl<const IS_LIST: bool> Sequence<IS_LIST> {
    const ELEMENT_KIND: ElementKind = if IS_LIST { ElementKind::Value } else { ElementKind::Char };

    fn decode_error(error: &str) -> String {
        let name = if IS_LIST { "list" } else { "text" };
        format!("invalid {name} state: {error}")
    }
}

impl<const OF_VALUES: bool> DataType for Sequence<OF_VALUES> {
    const SUMMARY: &str = match OF_VALUES {
        true => "A list of JSON values in an order of their own, which several people edit",
        false => "A text that several people edit: all their changes stay",
    };

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        let mut states = siblings.iter().filter_map(|sibling| sibling.value.as_deref());
        let Some(first) = states.next() else {
            return Ok(Outcome::Deleted);
        };
        let join =
            |one: &[u8], other| join(one, other, Self::ELEMENT_KIND).map_err(Self::decode_error);
        let first_join = join(first, states.next().unwrap_or(first))?;
        let result = states.try_fold(first_join, |joined, next| join(&joined, next));
        result.map(Outcome::Merged)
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
        let read = if OF_VALUES { StateReader::values } else { StateReader::text };
        let content = StateReader::open(state, Self::ELEMENT_KIND).and_then(read);
        let content = content.map_err(Self::decode_error)?;
        Ok(match OF_VALUES {
            true => View {
                body: format!("[{}]", content.trim_end_matches('\n').replace('\n', ",")).into(),
                content_type: "application/json",
            },
            false => View { body: content.into(), content_type: "text/plain; charset=utf-8" },
        })
    }

    /// Generates operations near the start of the sequence, so that they conflict.
    fn operations(seed: u64, count: u32) -> Vec<Vec<u8>> {
        let mut rng = SampleRng::new(seed);
        let mut operation = || {
            let (at, to, word) = (rng.below(3), rng.below(3), rng.pick(&["a", "bc", "ñ"]));
            match rng.below(6) {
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
        let kind = Self::ELEMENT_KIND;
        let open = || Draft::open(state, kind, &event.dot, &change.unseen);
        let (document, steps, mut draft);
        if change.is_whole {
            document = change::parse_document(&change.body, kind)?;
            let saved = save::apply_document::<OF_VALUES>(open, &document);
            draft = saved.map_err(|error| match error {
                VERSION_TOO_OLD => error.to_owned(),
                _ => Self::decode_error(error),
            })?;
        } else {
            draft = open().map_err(Self::decode_error)?;
            steps = change::parse_steps(&change.body, kind)?;
            change::apply_steps(&mut draft, &steps, kind)?;
        }
        match OF_VALUES {
            true => draft.finish_list(change.is_whole).ok_or_else(|| VERSION_TOO_OLD.to_owned()),
            false => Ok(draft.finish_text(change.is_whole)),
        }
    }
}

impl<const OF_VALUES: bool> Strict for Sequence<OF_VALUES> {
    fn check(operation: &[u8]) -> Result<(), String> {
        change::parse_steps(operation, Self::ELEMENT_KIND).map(drop)
    }
}
