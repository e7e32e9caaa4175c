//! The table's `reconciler_options`.

use kinfold_reconciler::json::text;

use crate::patch::parse_pointer;
use crate::state::parse_json;
use crate::tree::{Container, Key, unquote};

const POLICIES: &str = r#""latest", "sum", "max", "min", "set", "text", "whole", {"key": field} or {"order": [first, second, …]}"#;
/// The fields that identify an array element without a policy, as JSON. The first that it has counts.
const DEFAULT_KEYS: [&str; 3] = [r#""id""#, r#""_id""#, r#""uuid""#];

/// The field that identifies the elements of an array.
#[derive(Clone, Copy)]
pub struct ElementKey<'k>(Option<&'k str>);

impl ElementKey<'_> {
    /// Returns the key of an element, or `None` unless it is an object whose key is not null.
    #[inline]
    pub fn of(self, element: &str) -> Option<&str> {
        if Container::of(element) == Some(Container::Object) {
            self.of_object(element)
        } else {
            None
        }
    }

    fn of_object(self, element: &str) -> Option<&str> {
        let names = self.0.as_ref().map_or(&DEFAULT_KEYS[..], std::slice::from_ref);
        let keys = text::members(element).filter(|(_, value)| *value != "null");
        let keys = keys
            .filter_map(|(name, value)| Some((names.iter().position(|it| *it == name)?, value)));
        keys.min().map(|(_, value)| value)
    }

    /// Returns the key for comparing these elements: `_id` or `uuid`, if all have that and only some have an `id`.
    /// An element thus keeps its identity when a client adds or drops its `id`.
    pub fn common_to<'e>(self, elements: impl Iterator<Item = &'e str> + Clone) -> Self {
        let is_common = |name: &&'static str| {
            elements.clone().all(|element| ElementKey(Some(name)).of(element).is_some())
        };
        let [id, others @ ..] = DEFAULT_KEYS;
        let other = others.into_iter().filter(|_| self.0.is_none()).find(is_common);
        other.filter(|_| !is_common(&id)).map_or(self, |name| ElementKey(Some(name)))
    }

    /// Returns false if no array in `json` has an element with a default key other than `id`.
    pub fn may_occur_in(json: &str) -> bool {
        json.contains('[') && DEFAULT_KEYS[1..].iter().any(|name| json.contains(name))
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
}

impl Policy {
    /// Returns what identifies the elements of an array with this policy.
    pub fn key(&self) -> ElementKey<'_> {
        ElementKey(if let Policy::Key(name) = self { Some(name) } else { None })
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

    /// Returns the policy of the value at `path`.
    pub fn policy(&self, path: &[Step<'_>]) -> &Policy {
        let mut fields = self.fields.iter();
        let field =
            fields.find(|(pattern, _)| pattern.len() == path.len() && matches(pattern, path));
        field.map_or(&Policy::Latest, |(_, policy)| policy)
    }

    /// Returns the values that any policy `order` permits.
    pub fn ordered_values(&self) -> impl Iterator<Item = &String> {
        self.fields.iter().flat_map(|(_, policy)| match policy {
            Policy::Order(values) => &values[..],
            _ => &[],
        })
    }

    /// Returns whether a value inside the one at `path` has the policy `sum`.
    pub fn has_sum_below(&self, path: &[Step<'_>]) -> bool {
        self.fields.iter().any(|(pattern, policy)| {
            *policy == Policy::Sum && pattern.len() > path.len() && matches(pattern, path)
        })
    }

    /// Returns whether a policy affects how a value inside the one at `path` is recorded.
    pub fn has_policy_below(&self, path: &[Step<'_>]) -> bool {
        self.fields.iter().any(|(pattern, policy)| {
            !matches!(policy, Policy::Latest | Policy::Max | Policy::Min | Policy::Text)
                && pattern.len() > path.len()
                && matches(pattern, path)
        })
    }
}
