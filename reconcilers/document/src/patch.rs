//! Applies JSON Merge Patch (RFC 7396) and JSON Patch (RFC 6902) to JSON with sorted keys.
//!
//! A patch also yields the fields that it names, and what it does to array elements. Writing a field resolves
//! its conflict, even if the value stays the same.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::BTreeMap;

use kinfold_reconciler::document::WriteError;
use kinfold_reconciler::json::text::{self, MAX_DEPTH};

use crate::sum;
use crate::tree::{Container, unquote};

/// Maximum number of operations in a JSON Patch. Each can take time linear in the document.
const MAX_OPERATIONS: usize = 1_000;
/// Maximum total size of the values that a JSON Patch copies or tests. The result is built
/// twice, and must fit the sandbox's memory.
const MAX_COPIED_BYTES: usize = 2 << 20;

/// Where an element of a new array comes from. An index is that of an element in the client's version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Source {
    New,
    /// It is that element, perhaps edited.
    Kept(usize),
    /// The same, and the client has moved it.
    Moved(usize),
    /// It takes the place of that element, and no concurrent edit of that one applies to it.
    Replaces(usize),
    /// The same, if both are scalars without a policy. Such a value needs no new register.
    Overwrites(usize),
    /// It is new, and part of a block that replaces a shorter one.
    Extends,
}

impl Source {
    pub fn index(self) -> Option<usize> {
        match self {
            Source::New | Source::Extends => None,
            Source::Kept(index)
            | Source::Moved(index)
            | Source::Replaces(index)
            | Source::Overwrites(index) => Some(index),
        }
    }
}

/// What a write says about a value, beyond its difference from the client's version.
#[derive(Debug)]
pub enum Intent<'a> {
    /// Nothing.
    None,
    /// The value is inside an assigned one, so its conflicts are resolved.
    Resolve,
    /// The value is assigned or removed.
    Assign,
    /// Some fields have an intent.
    Fields(Vec<(Cow<'a, str>, Intent<'a>)>),
    /// A JSON Patch has changed the array of the client's version.
    Elements { elements: Vec<(Source, Intent<'a>)>, withdrawn: Vec<Withdrawn<'a>> },
}

/// A value that a JSON Patch has added to an array, and then removed. That names a removed element.
#[derive(Clone, Copy, Debug)]
pub struct Withdrawn<'a> {
    pub json: &'a str,
    /// The index of the next element in the client's version, or `None` if there is none.
    pub next: Option<usize>,
}

impl Intent<'_> {
    fn inherited(&self) -> &Self {
        match self {
            Intent::Resolve | Intent::Assign => &Intent::Resolve,

            _ => &Intent::None,
        }
    }

    pub fn of_field(&self, name: &str) -> &Self {
        let Intent::Fields(fields) = self else { return self.inherited() };
        let index = fields.binary_search_by(|(other, _)| (**other).cmp(name));
        index.map_or(&Intent::None, |index| &fields[index].1)
    }

    /// Returns the intent of the element at `index`, if that stems from `source`.
    pub fn of_element(&self, index: usize, source: Source) -> &Self {
        let Intent::Elements { elements, .. } = self else { return self.inherited() };
        let (stated, intent) = &elements[index];
        // The indexes inside an intent refer to the stated source.
        if stated.index() == source.index() || intent.resolves() { intent } else { &Intent::None }
    }

    /// Returns whether the write names the element at `index`.
    pub fn names_element(&self, index: usize) -> bool {
        matches!(self, Intent::Elements { elements, .. } if matches!(elements[index].1, Intent::Assign))
    }

    /// Returns whether the write decides among the value's concurrent versions.
    pub fn resolves(&self) -> bool {
        matches!(self, Intent::Resolve | Intent::Assign)
    }
}

/// A value that is parsed only as far as the patch reaches into it.
#[derive(Clone)]
enum Draft<'a> {
    Json {
        json: &'a str,
        is_assigned: bool,
    },
    /// `None` is a removed field.
    Object(BTreeMap<Cow<'a, str>, Option<Draft<'a>>>),
    /// The sources are those of the client's version, unless the array is assigned.
    Array {
        elements: Vec<(Source, Draft<'a>)>,
        withdrawn: Vec<Withdrawn<'a>>,
        is_assigned: bool,
    },
}

impl<'a> Draft<'a> {
    fn assigned(json: &'a str) -> Self {
        Draft::Json { json, is_assigned: true }
    }

    fn open(&mut self) -> &mut Self {
        if let Draft::Json { json, is_assigned } = *self {
            let child = |json| Draft::Json { json, is_assigned };
            match Container::of(json) {
                Some(Container::Object) => {
                    let fields =
                        text::members(json).map(|(name, json)| (unquote(name), Some(child(json))));
                    *self = Draft::Object(fields.collect());
                }
                Some(Container::Array) => {
                    let elements = (0..).map(Source::Kept).zip(text::items(json).map(child));
                    let (elements, withdrawn) = (elements.collect(), Vec::new());
                    *self = Draft::Array { elements, withdrawn, is_assigned };
                }
                None => {}
            }
        }
        self
    }

    /// Marks a value that is moved to another parent, whose old value it has nothing to do with.
    fn into_assigned(mut self) -> Self {
        match &mut self {
            Draft::Json { is_assigned, .. } | Draft::Array { is_assigned, .. } => {
                *is_assigned = true
            }
            Draft::Object(object) => {
                object
                    .values_mut()
                    .for_each(|field| *field = field.take().map(Draft::into_assigned));
            }
        }
        self
    }

    /// Appends the JSON, and returns the intents.
    fn finish(self, out: &mut Vec<u8>) -> Intent<'a> {
        let (intent, end) = match self {
            Draft::Json { json, is_assigned } => {
                out.extend_from_slice(json.as_bytes());
                return if is_assigned { Intent::Assign } else { Intent::None };
            }
            Draft::Object(object) => {
                out.push(b'{');
                let mut fields = Vec::new();
                for (name, value) in object {
                    let mut intent = Intent::Assign;
                    if let Some(value) = value {
                        text::put_string(out, &name);
                        out.push(b':');
                        intent = value.finish(out);
                        out.push(b',');
                    }
                    if !matches!(intent, Intent::None) {
                        fields.push((name, intent));
                    }
                }
                (Intent::Fields(fields), b'}')
            }
            Draft::Array { elements, withdrawn, is_assigned } => {
                out.push(b'[');
                let mut intents = Vec::with_capacity(elements.len());
                for (source, value) in elements {
                    intents.push((source, value.finish(out)));
                    out.push(b',');
                }
                let intent = Intent::Elements { elements: intents, withdrawn };
                (if is_assigned { Intent::Assign } else { intent }, b']')
            }
        };
        out.pop_if(|last| *last == b',');
        out.push(end);
        intent
    }

    /// Returns the size of the JSON, apart from escapes in the names of opened objects.
    fn size(&self) -> usize {
        match self {
            Draft::Json { json, .. } => json.len(),
            Draft::Object(object) => {
                let fields =
                    object.iter().filter_map(|(name, it)| Some(name.len() + it.as_ref()?.size()));
                2 + fields.map(|size| size + r#""":,"#.len()).sum::<usize>()
            }
            Draft::Array { elements, .. } => {
                2 + elements.iter().map(|(_, it)| it.size() + 1).sum::<usize>()
            }
        }
    }

    fn into_patched(self) -> Patched<'a> {
        let mut out = Vec::with_capacity(self.size());
        let intent = self.finish(&mut out);
        (String::from_utf8(out).expect("it consists of UTF-8 pieces"), intent)
    }

    /// Returns how many arrays and objects enclose the deepest value.
    fn depth(&self) -> usize {
        match self {
            Draft::Json { json, .. } => text::depth(json),
            Draft::Object(object) => {
                object.values().flatten().map(|value| 1 + value.depth()).max().unwrap_or(0)
            }
            Draft::Array { elements, .. } => {
                elements.iter().map(|(_, value)| 1 + value.depth()).max().unwrap_or(0)
            }
        }
    }

    fn merge(&mut self, patch: &'a str) {
        if !patch.starts_with('{') {
            return *self = Draft::assigned(patch);
        }
        if !matches!(self.open(), Draft::Object(_)) {
            *self = Draft::Object(BTreeMap::new());
        }
        let Draft::Object(object) = self else { unreachable!("it was just replaced") };
        for (name, value) in text::members(patch) {
            let field = object.entry(unquote(name)).or_default();
            if value == "null" {
                *field = None;
            } else {
                field.get_or_insert(Draft::assigned("null")).merge(value);
            }
        }
    }

    fn get(&mut self, path: &[String]) -> Option<&mut Self> {
        path.iter().try_fold(self, |parent, token| match parent.open() {
            Draft::Object(object) => object.get_mut(&token[..])?.as_mut(),
            Draft::Array { elements, .. } => Some(&mut elements.get_mut(parse_index(token)?)?.1),
            _ => None,
        })
    }

    /// Adds a value. `source` counts only if it becomes an array element.
    fn add(&mut self, path: &[String], source: Source, value: Draft<'a>) -> Option<()> {
        let Some((token, parent)) = path.split_last() else {
            *self = value;
            return Some(());
        };
        match self.get(parent)?.open() {
            Draft::Object(object) => drop(object.insert(token.clone().into(), Some(value))),
            Draft::Array { elements, .. } => {
                let index = if token == "-" { elements.len() } else { parse_index(token)? };
                (index <= elements.len()).then(|| elements.insert(index, (source, value)))?;
            }
            _ => return None,
        }
        Some(())
    }

    /// Removes a value. Its source is [`Source::New`] unless it is an element of the client's version.
    fn remove(&mut self, path: &[String]) -> Option<(Source, Draft<'a>)> {
        let (token, parent) = path.split_last()?;
        match self.get(parent)?.open() {
            Draft::Object(object) => Some((Source::New, object.get_mut(&token[..])?.take()?)),
            Draft::Array { elements, .. } => parse_index(token)
                .filter(|index| *index < elements.len())
                .map(|index| elements.remove(index)),
            _ => None,
        }
    }

    /// Like [`Self::remove`], for a value that the patch does not use again.
    fn discard(&mut self, path: &[String]) -> Option<()> {
        let ((source, value), (token, parent)) = (self.remove(path)?, path.split_last()?);
        if let (Source::New, Draft::Json { json, .. }) = (source, value)
            && let Draft::Array { elements, withdrawn, .. } = self.get(parent)?
        {
            let next = elements[parse_index(token)?..].iter().find_map(|(it, _)| it.index());
            withdrawn.push(Withdrawn { json, next });
        }
        Some(())
    }

    fn replace(&mut self, path: &[String], value: Draft<'a>) -> Option<()> {
        let source = match path {
            [] => None,
            _ => self.remove(path)?.0.index(),
        };
        self.add(path, source.map_or(Source::New, Source::Replaces), value)
    }
}

/// A patched document, and what the patch has named.
pub type Patched<'a> = (String, Intent<'a>);

fn too_deep() -> WriteError {
    WriteError::Invalid(format!("the patched document nests more than {MAX_DEPTH} deep"))
}

/// Applies a JSON Merge Patch.
pub fn merge_patch<'a>(json: &'a str, patch: &'a str) -> Patched<'a> {
    let mut draft = Draft::Json { json, is_assigned: false };
    draft.merge(patch);
    draft.into_patched()
}

/// Splits a JSON Pointer (RFC 6901) into its tokens.
pub fn parse_pointer(pointer: &str) -> Result<Vec<String>, String> {
    if !pointer.is_empty() && !pointer.starts_with('/') {
        return Err("a JSON Pointer starts with /, like \"/name\"".into());
    }
    if pointer.split('~').skip(1).any(|escaped| !escaped.starts_with(['0', '1'])) {
        return Err("in a JSON Pointer, write ~ as ~0, and / as ~1".into());
    }
    Ok(pointer
        .split('/')
        .skip(1)
        .map(|token| token.replace("~1", "/").replace("~0", "~"))
        .collect())
}

fn parse_index(token: &str) -> Option<usize> {
    let is_canonical = token == "0" || token.starts_with(|first| ('1'..='9').contains(&first));
    token.parse().ok().filter(|_| is_canonical)
}

fn is_number(json: &str) -> bool {
    json.starts_with(|first: char| first == '-' || first.is_ascii_digit())
}

/// Says whether `incr` is permitted at a path.
pub type IncrementRule<'r> = &'r dyn Fn(&[String]) -> bool;

enum Action<'a> {
    Add(&'a str),
    Remove,
    Replace(&'a str),
    Move(Vec<String>),
    Copy(Vec<String>),
    Test(&'a str),
    Increment(&'a str),
}

/// One operation of a JSON Patch.
struct Operation<'a> {
    action: Action<'a>,
    path: Vec<String>,
    json: &'a str,
    /// The value that the operation has read or computed, which the draft then borrows.
    result: OnceCell<String>,
}

impl<'a> Operation<'a> {
    fn member(json: &'a str, name: &str) -> Result<&'a str, String> {
        let member = text::members(json).find(|(other, _)| unquote(other) == name);
        member.map(|(_, value)| value).ok_or_else(|| format!("{name} is missing"))
    }

    fn parse(json: &'a str) -> Result<Self, String> {
        if !json.starts_with('{') {
            return Err(r#"expected an object, like {"op":"add","path":"/name","value":1}"#.into());
        }
        let pointer = |name| {
            let value = Operation::member(json, name)?;
            let tokens = if value.starts_with('"') {
                parse_pointer(&unquote(value))
            } else {
                Err("expected a string".into())
            };
            tokens.map_err(|error| format!("{name} {}: {error}", text::clipped(value)))
        };
        let (path, value) = (pointer("path")?, || Operation::member(json, "value"));
        let action = match Operation::member(json, "op")? {
            r#""add""# => Action::Add(value()?),
            r#""remove""# => Action::Remove,
            r#""replace""# => Action::Replace(value()?),
            r#""move""# => Action::Move(pointer("from")?),
            r#""copy""# => Action::Copy(pointer("from")?),
            r#""test""# => Action::Test(value()?),
            r#""incr""# if is_number(value()?) => Action::Increment(value()?),
            r#""incr""# => return Err("the value of incr must be a number".into()),
            op => {
                return Err(format!(
                    "op is {}; use add, remove, replace, move, copy, test or incr",
                    text::clipped(op)
                ));
            }
        };
        match &action {
            Action::Remove if path.is_empty() => {
                Err("to remove the whole document, DELETE the item".into())
            }
            Action::Move(from) if from.len() < path.len() && path.starts_with(from) => {
                Err("a value cannot move into itself".into())
            }
            _ => Ok(Operation { action, path, json, result: OnceCell::new() }),
        }
    }

    fn apply(
        &'a self,
        draft: &mut Draft<'a>,
        copied_bytes: &mut usize,
        can_increment: IncrementRule<'_>,
    ) -> Result<(), WriteError> {
        let Operation { action, path, json, result } = self;
        let describe = |member, problem: &str| {
            let pointer = text::clipped(Operation::member(json, member).unwrap_or_default());
            format!("{member} {pointer} {problem}")
        };
        let conflict = |member, problem| WriteError::Conflict(describe(member, problem));
        let missing = |member| conflict(member, "does not exist in the document");
        let mut read = |value: &Draft<'a>| {
            *copied_bytes += value.size();
            if *copied_bytes > MAX_COPIED_BYTES {
                let limit = MAX_COPIED_BYTES >> 20;
                return Err(WriteError::Invalid(format!(
                    "the patch copies or tests more than {limit} MiB"
                )));
            }
            Ok(match value {
                Draft::Json { json, .. } => *json,
                _ => result.get_or_init(|| value.clone().into_patched().0),
            })
        };
        let (source, value) = match action {
            Action::Add(value) => (Source::New, Draft::assigned(value)),
            Action::Remove => return draft.discard(path).ok_or_else(|| missing("path")),
            Action::Replace(value) if path.len() + text::depth(value) > MAX_DEPTH => {
                return Err(too_deep());
            }
            Action::Replace(value) => {
                return draft.replace(path, Draft::assigned(value)).ok_or_else(|| missing("path"));
            }
            Action::Move(from) if from == path => {
                return draft.get(from).map(drop).ok_or_else(|| missing("from"));
            }
            Action::Move(from) => {
                let (source, value) = draft.remove(from).ok_or_else(|| missing("from"))?;
                let [old_parent, parent] = [from, path].map(|it| it.split_last().map(|(_, it)| it));
                match source {
                    Source::Kept(index) | Source::Moved(index) if old_parent == parent => {
                        (Source::Moved(index), value)
                    }
                    Source::Replaces(_) if old_parent == parent => (source, value),
                    _ => (Source::New, value.into_assigned()),
                }
            }
            Action::Copy(from) => {
                let value = draft.get(from).ok_or_else(|| missing("from"))?;
                (Source::New, Draft::assigned(read(value)?))
            }
            Action::Increment(_) if !can_increment(path) => {
                let problem = "needs the policy \"sum\" for incr, or a concurrent change would be lost; \
                               add it to the table's reconciler_options";
                return Err(WriteError::Unprocessable(describe("path", problem)));
            }
            Action::Increment(amount) => {
                let old = draft.get(path).map(|old| read(old)).transpose()?;
                let number = old.filter(|old| *old != "null").unwrap_or("0");
                if !is_number(number) {
                    return Err(conflict("path", "is not a number"));
                }
                let problem = || format!("cannot be incremented exactly; use {}", sum::EXACT_RANGE);
                let total = sum::add_exactly(number, amount)
                    .ok_or_else(|| WriteError::Unprocessable(describe("path", &problem())))?;
                let value = Draft::assigned(result.get_or_init(|| total));
                let Some(old) = draft.get(path) else {
                    let parent = draft.get(&path[..path.len() - 1]).map(Draft::open);
                    let is_field = matches!(parent, Some(Draft::Object(_)));
                    let added = if is_field { draft.add(path, Source::New, value) } else { None };
                    return added
                        .ok_or_else(|| conflict("path", "is not in an object of the document"));
                };
                *old = value;
                return Ok(());
            }
            Action::Test(value) => {
                let actual = read(draft.get(path).ok_or_else(|| missing("path"))?)?;
                let is_equal = text::is_equal(actual, value);
                return is_equal.then_some(()).ok_or_else(|| conflict("path", "fails its test"));
            }
        };
        if path.len() + value.depth() > MAX_DEPTH {
            return Err(too_deep());
        }
        draft.add(path, source, value).ok_or_else(|| {
            conflict("path", "has no parent in the document, or is past an array's end")
        })
    }
}

/// A parsed JSON Patch.
pub struct JsonPatch<'a>(Vec<Operation<'a>>);

fn locate(index: usize, message: &str) -> String {
    format!("operation {index} of the patch: {message}")
}

impl<'a> JsonPatch<'a> {
    pub fn parse(patch: &'a str) -> Result<Self, WriteError> {
        if !patch.starts_with('[') || text::items(patch).nth(MAX_OPERATIONS).is_some() {
            return Err(WriteError::Invalid(format!(
                "a JSON Patch is an array of at most {MAX_OPERATIONS} operations"
            )));
        }
        let operations = text::items(patch).enumerate().map(|(index, json)| {
            Operation::parse(json).map_err(|error| WriteError::Invalid(locate(index, &error)))
        });
        operations.collect::<Result<_, _>>().map(JsonPatch)
    }

    /// Returns the paths of all values that the patch reads or changes.
    pub fn paths(&self) -> impl Iterator<Item = &[String]> {
        let sources = self.0.iter().filter_map(|operation| match &operation.action {
            Action::Move(from) | Action::Copy(from) => Some(&from[..]),
            _ => None,
        });
        self.0.iter().map(|operation| &operation.path[..]).chain(sources)
    }

    pub fn apply(
        &'a self,
        json: &'a str,
        can_increment: IncrementRule<'_>,
    ) -> Result<Patched<'a>, WriteError> {
        let (mut draft, mut copied_bytes) = (Draft::Json { json, is_assigned: false }, 0);
        for (index, operation) in self.0.iter().enumerate() {
            operation.apply(&mut draft, &mut copied_bytes, can_increment).map_err(|error| {
                match error {
                    WriteError::Unprocessable(message) => {
                        WriteError::Unprocessable(locate(index, &message))
                    }
                    WriteError::Conflict(message) => WriteError::Conflict(locate(index, &message)),
                    error => error,
                }
            })?;
        }
        Ok(draft.into_patched())
    }
}
