//! The table's `reconciler_options`.

use std::borrow::Cow;

use kinfold_reconciler::json::text;

use crate::patch::parse_pointer;
use crate::state::parse_json;
use crate::tree::{Container, Key, unquote};

const POLICIES: &str = r#""latest", "sum", "max", "min", "set", "text", "whole", "index", {"key": field} or {"order": [first, second, …]}"#;
/// The fields that identify an array element without a policy, as JSON.
const DEFAULT_KEYS: [&str; 3] = [r#""id""#, r#""_id""#, r#""uuid""#];

/// The fields that identify the elements of an array.
#[derive(Clone, Copy)]
pub enum ElementKey<'k> {
    Default,
    /// The name of a field, as JSON.
    Field(&'k str),
    /// Only the index does.
    None,
}

/// Returns whether the value of a field can identify an element.
pub fn is_label(json: &str) -> bool {
    json != "null" && Container::of(json).is_none()
}

impl ElementKey<'_> {
    /// Returns the names of the fields as JSON. An earlier one takes precedence.
    pub fn fields(&self) -> &[&str] {
        match self {
            ElementKey::Default => &DEFAULT_KEYS,
            ElementKey::Field(name) => std::slice::from_ref(name),
            ElementKey::None => &[],
        }
    }

    /// Returns the key of an element as canonical JSON, or `None` unless it is an object that has one.
    pub fn of(self, element: &str) -> Option<Cow<'_, str>> {
        Container::of(element).filter(|kind| *kind == Container::Object)?;
        let rank = |name| self.fields().iter().position(|field| *field == name);
        let labels = text::members(element).filter(|(_, value)| is_label(value));
        let (_, key) = labels.filter_map(|(name, value)| Some((rank(name)?, value))).min()?;
        Some(text::normalized(key))
    }

    /// Returns false if unpacking gives each element in `json` its default key. It knows only `id`, and
    /// accepts any value for that.
    pub fn may_differ_in(json: &str) -> bool {
        let other_keys = [DEFAULT_KEYS[1], DEFAULT_KEYS[2], r#""id":{"#];
        json.contains('[') && other_keys.iter().any(|name| json.contains(name))
    }
}

/// How concurrent changes of a field merge.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Policy {
    Latest,
    Sum,
    Max,
    Min,
    /// The permitted values as canonical JSON, from first to furthest.
    Order(Vec<String>),
    /// The name of the field that identifies an array's elements, as canonical JSON.
    Key(String),
    Set,
    Text,
    Whole,
    /// An array in which each index is a place, like a grid or a tuple.
    Index,
}

impl Policy {
    /// Returns what identifies the elements of an array with this policy.
    pub fn key(&self) -> ElementKey<'_> {
        match self {
            Policy::Key(name) => ElementKey::Field(name),
            Policy::Index => ElementKey::None,
            _ => ElementKey::Default,
        }
    }

    fn parse(json: &str) -> Result<Policy, String> {
        Ok(match json {
            r#""latest""# => Policy::Latest,
            r#""sum""# => Policy::Sum,
            r#""max""# => Policy::Max,
            r#""min""# => Policy::Min,
            r#""set""# => Policy::Set,
            r#""text""# => Policy::Text,
            r#""whole""# => Policy::Whole,
            r#""index""# => Policy::Index,
            _ if json.starts_with(r#"{"key":"#) && text::members(json).count() == 1 => {
                let name = text::members(json).map(|(_, name)| name).next().unwrap_or_default();
                if !name.starts_with('"') || name.starts_with("\"/") {
                    return Err(r#"a key is the name of one field, like {"key": "sku"}"#.into());
                }
                Policy::Key(name.into())
            }
            _ if json.starts_with(r#"{"order":["#) && text::members(json).count() == 1 => {
                let list = text::members(json).flat_map(|(_, list)| text::items(list));
                let values = Vec::from_iter(list.map(str::to_owned));
                let is_invalid = |(index, value): (usize, &String)| {
                    values[..index].contains(value) || Container::of(value).is_some()
                };
                if values.is_empty() || values.iter().enumerate().any(is_invalid) {
                    return Err(
                        "an order lists one or more strings, numbers or booleans, each once".into(),
                    );
                }
                Policy::Order(values)
            }
            _ => return Err(format!("{} is no policy; use {POLICIES}", text::clipped(json))),
        })
    }
}

/// The key of a node, and its index if it is an array element.
pub type Step<'a> = (Key<'a>, usize);

/// Returns a path as a JSON Pointer.
pub fn pointer(path: &[Step<'_>]) -> String {
    let token = |step: &Step<'_>| match step {
        (Key::Field(name), _) => format!("/{}", name.replace('~', "~0").replace('/', "~1")),
        (_, index) => format!("/{index}"),
    };
    path.iter().map(token).collect()
}

fn matches(pattern: &[String], path: &[Step<'_>]) -> bool {
    pattern.iter().zip(path).all(|(token, step)| match step {
        _ if token == "*" => true,
        (Key::Field(name), _) => token == name,
        (_, index) => token.parse() == Ok(*index),
    })
}

/// The parsed options.
#[derive(Debug, Default)]
pub struct Options {
    pub delete_wins: bool,
    /// At the first token in which two patterns differ, a name precedes `*`.
    fields: Vec<(Vec<String>, Policy)>,
}

impl Options {
    /// Returns the options of the table that this call is for.
    pub fn current() -> Result<Options, String> {
        kinfold_reconciler::options::get()
            .map_or(Ok(Options::default()), |json| Options::parse(&json))
    }

    pub fn parse(json: &[u8]) -> Result<Options, String> {
        let (json, mut options) = (parse_json(json)?, Options::default());
        let json = text::normalized(&json);
        if Container::of(&json) != Some(Container::Object) {
            return Err("expected an object with on_delete or fields".into());
        }
        for (name, value) in text::members(&json) {
            match (&*unquote(name), value) {
                ("on_delete", r#""edit-wins""#) => {}
                ("on_delete", r#""delete-wins""#) => options.delete_wins = true,
                ("on_delete", _) => {
                    let value = text::clipped(value);
                    return Err(format!(
                        r#"on_delete is {value}; use "edit-wins" or "delete-wins""#
                    ));
                }
                ("fields", _) if value.starts_with('{') => {
                    for (path, policy) in text::members(value) {
                        let locate = |error| format!("fields: {}: {error}", text::clipped(path));
                        let pattern = parse_pointer(&unquote(path)).map_err(locate)?;
                        options.fields.push((pattern, Policy::parse(policy).map_err(locate)?));
                    }
                }
                ("fields", _) => {
                    return Err(
                        r#"fields maps JSON Pointers to policies, like {"/coins": "sum"}"#.into()
                    );
                }
                _ => {
                    return Err(format!(
                        "unknown key {}; use on_delete or fields",
                        text::clipped(name)
                    ));
                }
            }
        }
        options.fields.sort_by(|one, other| {
            let is_wildcard = |token: &String| token == "*";
            one.0.iter().map(is_wildcard).cmp(other.0.iter().map(is_wildcard))
        });
        Ok(options)
    }

    /// Returns the policy of the value at `path`. The rows of a grid inherit `index`.
    pub fn policy(&self, path: &[Step<'_>]) -> &Policy {
        let mut fields = self.fields.iter();
        let field =
            fields.find(|(pattern, _)| pattern.len() == path.len() && matches(pattern, path));
        match (field, path.split_last()) {
            (Some((_, policy)), _) => policy,
            (None, Some(((key, _), parent)))
                if key.is_element() && *self.policy(parent) == Policy::Index =>
            {
                &Policy::Index
            }
            _ => &Policy::Latest,
        }
    }

    /// Returns the values that any policy `order` permits.
    pub fn ordered_values(&self) -> impl Iterator<Item = &String> {
        self.fields.iter().flat_map(|(_, policy)| match policy {
            Policy::Order(values) => &values[..],
            _ => &[],
        })
    }

    /// Returns whether a value inside the one at `path` has a policy that `is_wanted` accepts.
    pub fn has_below(&self, path: &[Step<'_>], is_wanted: impl Fn(&Policy) -> bool) -> bool {
        self.fields.iter().any(|(pattern, policy)| {
            is_wanted(policy) && pattern.len() > path.len() && matches(pattern, path)
        })
    }

    /// Returns whether a policy affects how a value inside the one at `path` is recorded.
    pub fn has_policy_below(&self, path: &[Step<'_>]) -> bool {
        self.has_below(path, |policy| {
            !matches!(policy, Policy::Latest | Policy::Max | Policy::Min | Policy::Text)
        })
    }
}
