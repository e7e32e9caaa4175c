//! The module's interface.
//!
//! A tombstone wins over concurrent states only if the table's deletes win.

use std::cell::Cell;
use std::marker::PhantomData;

use kinfold_reconciler::document::{
    Base, Details, DocumentType, DocumentView, Format, Report, Write, WriteError,
};
use kinfold_reconciler::json::text;
use kinfold_reconciler::options::Configurable;
use kinfold_reconciler::{
    Change, DataType, Editable, Event, Item, Outcome, SampleRng, SemanticEq, Sibling, View,
};
use serde_json::Value;

use crate::conflicts::Conflicts;
use crate::digests::Retention;
use crate::options::Options;
use crate::orphans::keep_conflict_values;
use crate::state::{State, Stored, invalid_state};
use crate::version::Version;
use crate::view::{self, RuleFn};

/// Merges the concurrent values of a field that no policy merges.
pub trait Rule {
    /// A one-line description of the module.
    const SUMMARY: &'static str;
    /// False only for [`Json`], which then needs no code to convert values.
    #[doc(hidden)]
    const IS_USED: bool = true;

    /// Returns the value of the field at the JSON Pointer `path`, or `None` to leave the conflict. There
    /// are at least two different `values`, newest first.
    ///
    /// Reads call this function, and no state stores its result. It need only be deterministic. If it
    /// panics, the node leaves all conflicts of the document, and reports the failure.
    fn resolve(path: &str, values: &[Value]) -> Option<Value>;
}

thread_local! {
    static IS_RULE_DISABLED: Cell<bool> = const { Cell::new(false) };
}

/// Implements the WIT interface `rule`.
pub fn disable_rule() {
    IS_RULE_DISABLED.set(true);
}

/// The rule of the built-in type, which leaves every conflict.
pub struct Json;

impl Rule for Json {
    const SUMMARY: &str = "A JSON document: concurrent edits of different fields all stay";
    const IS_USED: bool = false;

    fn resolve(_: &str, _: &[Value]) -> Option<Value> {
        None
    }
}

/// The data type of JSON documents with the rule `R`.
pub struct Document<R>(PhantomData<R>);

impl<R: Rule> Document<R> {
    const RULE: Option<RuleFn> = if R::IS_USED { Some(Self::call_rule) } else { None };

    fn call_rule(path: &str, values: &[String]) -> Option<String> {
        if IS_RULE_DISABLED.get() {
            return None;
        }
        let parsed: Vec<Value> =
            values.iter().map(|json| serde_json::from_str(json).ok()).collect::<Option<_>>()?;
        let result = R::resolve(path, &parsed)?;
        // Keep the digits of a chosen value, which a `Value` may have rounded.
        let chosen =
            parsed.iter().position(|value| *value == result).map(|index| values[index].clone());
        chosen.or_else(|| text::spelled_exact(&serde_json::to_vec(&result).ok()?).ok())
    }

    /// Calls `read` with a decoded state and a function that creates views of it.
    fn with_state<T>(
        bytes: &[u8],
        read: impl for<'a> FnOnce(
            &'a State<'a>,
            &dyn Fn() -> view::View<'a, 'a>,
        ) -> Result<T, &'static str>,
    ) -> Result<T, String> {
        let (options, version, stored) =
            (&Options::current()?, &Version::default(), Stored::new(bytes)?);
        let state = &stored.open(0).map_err(invalid_state)?;
        let (rule, actors) = (Self::RULE, &state.actors[..]);
        let view = || view::View {
            options,
            rule,
            actors,
            version,
            is_json_patch: false,
            path: Vec::new(),
        };
        read(state, &view).map_err(invalid_state)
    }

    fn write_simply(
        state: Option<&[u8]>,
        body: &[u8],
        format: Format,
        base: Base,
        event: &Event,
    ) -> Result<Vec<u8>, String> {
        let write = Write { body: body.to_vec(), format, base, ..Write::default() };
        Self::write(state, &write, event).map_err(|error| error.to_string())
    }
}

impl<R: Rule> DataType for Document<R> {
    const SUMMARY: &str = R::SUMMARY;

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        let values = siblings
            .iter()
            .filter_map(|sibling| Some((sibling.value.as_deref()?, sibling.written_at)));
        let size_hint = values.clone().map(|(value, _)| value.len()).max().unwrap_or(0);
        let stored = values.map(|(value, time)| Ok((Stored::new(value)?, time)));
        let stored = stored.collect::<Result<Vec<_>, String>>()?;
        let deletes_win = Options::current()?.delete_wins;
        if stored.len() < siblings.len() && deletes_win {
            return Ok(Outcome::Deleted);
        }
        let open = || stored.iter().map(|(stored, time)| stored.open(*time));
        let mut states = open().map(|state| state.map_err(invalid_state));
        let Some(mut joined) = states.next().transpose()? else { return Ok(Outcome::Deleted) };
        for state in states {
            joined.join(state?, deletes_win, Retention::of(Self::RULE)).map_err(invalid_state)?;
        }
        keep_conflict_values(&mut joined, || open().collect(), None).map_err(invalid_state)?;
        Ok(Outcome::Merged(joined.encode(size_hint)))
    }

    fn apply(
        _: &Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
    ) -> Result<Vec<u8>, String> {
        Self::write_simply(state, operation, Format::Patch, Base::Current, event)
    }

    fn render(state: &[u8]) -> Result<View, String> {
        Ok(View { body: Self::read(state)?.body, content_type: "application/json" })
    }

    /// Generates patches of a few fields, which change their types too.
    fn operations(seed: u64, count: u32) -> Vec<Vec<u8>> {
        const VALUES: &[&str] = &[
            "1",
            "2",
            r#""a""#,
            r#""a b""#,
            "null",
            "[1,2]",
            r#"[{"id":1,"a":1},{"id":2}]"#,
            r#"{"a":1}"#,
            r#"{"b":[2]}"#,
        ];
        let mut rng = SampleRng::new(seed);
        let mut operation = || {
            let (name, value) = (rng.pick(&["a", "b", "c"]), rng.pick(VALUES));
            match rng.below(6) {
                0 => format!(r#"[{{"op":"add","path":"/{name}/0","value":{value}}}]"#),
                1 => format!(r#"[{{"op":"remove","path":"/{name}/0"}}]"#),
                _ => format!(r#"{{"{name}":{value}}}"#),
            }
        };
        (0..count).map(|_| operation().into_bytes()).collect()
    }
}

impl<R: Rule> Editable for Document<R> {
    fn edit(
        _: &Item,
        state: Option<&[u8]>,
        change: &Change,
        event: &Event,
    ) -> Result<Vec<u8>, String> {
        let format = if change.is_whole { Format::Whole } else { Format::Patch };
        Self::write_simply(state, &change.body, format, Base::Read(change.unseen.clone()), event)
    }
}

impl<R: Rule> DocumentType for Document<R> {
    fn write(state: Option<&[u8]>, write: &Write, event: &Event) -> Result<Vec<u8>, WriteError> {
        Ok(Self::write_with_details(state, write, &Details::default(), event)?.state)
    }

    fn write_with_details(
        state: Option<&[u8]>,
        write: &Write,
        details: &Details,
        event: &Event,
    ) -> Result<Report, WriteError> {
        crate::write::apply(state, (write, details), event, Self::RULE).map_err(|failure| failure.0)
    }

    fn read(bytes: &[u8]) -> Result<DocumentView, String> {
        Self::with_state(bytes, |state, view| {
            let mut body = Vec::with_capacity(bytes.len().saturating_sub(state.history.size()));
            view().put(&mut body, &state.root)?;
            if body.is_empty() {
                body.extend_from_slice(b"null");
            }
            Ok(DocumentView { body, conflicts: Conflicts::count(view(), state)? })
        })
    }

    fn conflicts(bytes: &[u8]) -> Result<Vec<u8>, String> {
        Self::with_state(bytes, |state, view| Conflicts::list(view(), state))
    }
}

impl<R: Rule> SemanticEq for Document<R> {
    fn equal(one: &[u8], other: &[u8]) -> bool {
        let retention = Retention::of(Self::RULE);
        let normalized = |bytes| Stored::new(bytes).ok()?.open(0).ok()?.normalized(retention).ok();
        normalized(one).is_some_and(|one| Some(one) == normalized(other))
    }
}

impl<R: Rule> Configurable for Document<R> {
    fn check_options(options: &[u8]) -> Result<(), String> {
        Options::parse(options).map(drop)
    }
}
