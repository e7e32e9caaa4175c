//! Reads request parameters and validates them against the constraints of the DynamoDB API model.
//!
//! Guarantees: `null` is treated as absent. Unknown parameters are ignored, because newer SDKs may
//! send them. A parameter of the wrong JSON type causes a `SerializationException`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;

use kinfold_attributes::{Attributes, Value, json};
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::error::{self, Error, Result};

/// Maximum number of characters of an invalid value that an error message quotes.
const SHOWN: usize = 1_000;

/// A JSON object of request parameters, each parsed lazily on access.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Members<'j>(#[serde(borrow)] BTreeMap<String, &'j RawValue>);

impl<'j> Members<'j> {
    pub fn parse(body: &'j [u8]) -> Result<Self> {
        serde_json::from_slice(body).map_err(error::malformed)
    }

    /// Returns a parameter's raw JSON, or `None` if it is absent or `null`.
    pub fn json(&self, name: &str) -> Option<&'j str> {
        let json = self.0.get(name).map(|member| member.get());
        json.filter(|json| *json != "null")
    }

    pub fn has(&self, name: &str) -> bool {
        self.json(name).is_some()
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub fn get<T: Deserialize<'j>>(&self, name: &str) -> Result<Option<T>> {
        let read = self.json(name).map(serde_json::from_str).transpose();
        read.map_err(|why| error::malformed(format_args!("{name}: {why}")))
    }

    pub fn text(&self, name: &str) -> Result<Option<String>> {
        self.get(name)
    }

    pub fn object(&self, name: &str) -> Result<Option<Members<'j>>> {
        self.get(name)
    }

    pub fn objects(&self, name: &str) -> Result<Option<Vec<Members<'j>>>> {
        self.get(name)
    }

    /// Parses a parameter as an attribute map (an item or a key). Returns `None` if it is absent.
    pub fn item(&self, name: &str) -> Result<Option<Attributes>> {
        let item = self.json(name).map(|it| json::read_item(it.as_bytes()));
        Ok(item.transpose()?)
    }

    pub fn value(&self, name: &str) -> Result<Option<Value>> {
        let value = self.json(name).map(|it| json::read_value(it.as_bytes()));
        Ok(value.transpose()?)
    }

    /// Parses a parameter as a list of attribute values. Returns an empty list if it is absent.
    pub fn values(&self, name: &str) -> Result<Vec<Value>> {
        let all: Vec<&RawValue> = self.get(name)?.unwrap_or_default();
        let read = |value: &&RawValue| Ok(json::read_value(value.get().as_bytes())?);
        all.iter().map(read).collect()
    }

    /// Returns the table name from `TableName`, which may be an ARN. An invalid name is reported on
    /// its own, without other validation errors.
    pub fn table(&self) -> Result<String> {
        let name = self.text("TableName")?;
        let mut bounds = Bounds::default();
        bounds.require(self, "TableName");
        bounds.done()?;
        table_name(&name.unwrap_or_default(), "tableName")
    }
}

/// Validates a table name, after extracting it from the ARN if `name` is one.
pub fn table_name(name: &str, place: &str) -> Result<String> {
    let name = table_of_arn(name).unwrap_or(name);
    let mut bounds = Bounds::default();
    match name.is_empty() {
        true => bounds.length(place, name, 0, 1..=1),
        false => bounds.name(place, name),
    }
    bounds.done().map(|()| name.to_owned())
}

/// Returns the table name in an ARN, ignoring region and account. Returns `None` if `arn` is not a
/// table ARN.
pub fn table_of_arn(arn: &str) -> Option<&str> {
    // Batch responses echo the ARN unescaped, so it must not contain characters that need JSON
    // escaping.
    let is_plain =
        |rest: &&str| rest.bytes().all(|it| it.is_ascii_graphic() && !b"\"\\".contains(&it));
    let resource = arn.strip_prefix("arn:").filter(is_plain)?.splitn(5, ':').nth(4)?;
    resource.strip_prefix("table/")?.split('/').next()
}

/// Collects parameter constraint violations, so that a single error reports all of them.
#[derive(Debug, Default)]
pub struct Bounds {
    broken: Vec<String>,
    /// Path of the nested object being validated, such as `keySchema.1.member.`.
    pub within: String,
}

impl Bounds {
    /// Records that `value` violates `constraint`. The first letter of `param_path` is lowercased
    /// in the message.
    pub fn add(&mut self, value: Option<impl Display>, place: &str, constraint: Error) {
        let shown = |value: String| format!("'{}' ", value.chars().take(SHOWN).collect::<String>());
        let value = value.map_or("null ".to_owned(), |value| shown(value.to_string()));
        let (first, rest) = place.split_at(1);
        let place = format!("{}{}{rest}", self.within, first.to_ascii_lowercase());
        self.broken.push(error::breaks(value, place, constraint.message).message);
    }

    /// Records a constraint violation without quoting the value, as AWS does for some operations.
    pub fn add_unshown(&mut self, place: &str, constraint: Error) {
        self.broken.push(error::breaks("", place, constraint.message).message);
    }

    pub fn require(&mut self, members: &Members<'_>, name: &str) {
        if !members.has(name) {
            self.add(None::<&str>, name, error::is_null());
        }
    }

    /// Reads an optional enum parameter. Records a violation and returns `None` if its value is not
    /// in `allowed`.
    pub fn word(
        &mut self,
        members: &Members<'_>,
        name: &str,
        words: &[&'static str],
    ) -> Result<Option<&'static str>> {
        let Some(given) = members.text(name)? else {
            return Ok(None);
        };
        let word = words.iter().copied().find(|word| *word == given);
        if word.is_none() {
            self.add(Some(given), name, error::not_among(words.join(", ")));
        }
        Ok(word)
    }

    /// Reads an optional integer parameter and records a violation if it is outside `range`.
    pub fn number(
        &mut self,
        members: &Members<'_>,
        name: &str,
        range: RangeInclusive<i64>,
    ) -> Result<Option<u64>> {
        let number: Option<i64> = members.get(name)?;
        if let Some(broken) = number.and_then(|number| outside("value", number, &range)) {
            self.add(number, name, broken);
        }
        Ok(number.map(i64::unsigned_abs))
    }

    pub fn length(&mut self, place: &str, shown: &str, length: usize, range: RangeInclusive<i64>) {
        if let Some(broken) = outside("length", length as i64, &range) {
            self.add(Some(shown), place, broken);
        }
    }

    /// Reads a required string parameter and checks its length.
    pub fn text(
        &mut self,
        members: &Members<'_>,
        name: &str,
        length: RangeInclusive<i64>,
    ) -> Result<String> {
        self.require(members, name);
        let text = members.text(name)?;
        if let Some(text) = &text {
            self.length(name, text, text.chars().count(), length);
        }
        Ok(text.unwrap_or_default())
    }

    /// Reads a required list of objects and checks its length.
    pub fn list<'j>(
        &mut self,
        members: &Members<'j>,
        name: &str,
        length: RangeInclusive<i64>,
    ) -> Result<Vec<Members<'j>>> {
        self.require(members, name);
        let list = members.objects(name)?;
        if let (Some(list), Some(json)) = (&list, members.json(name)) {
            self.length(name, &shortened(json), list.len(), length);
        }
        Ok(list.unwrap_or_default())
    }

    /// Checks the characters and length of a table or index name.
    pub fn name(&mut self, place: &str, name: &str) {
        let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
        if !name.bytes().all(fits) {
            self.add(Some(name), place, error::bad_letters());
        }
        self.length(place, name, name.len(), 3..=255);
    }

    /// Runs `read` on a nested object, prefixing the paths of its violations with `param_path`.
    pub fn at<T>(&mut self, place: impl Display, read: impl FnOnce(&mut Self) -> T) -> T {
        let outside = self.within.len();
        self.within += &format!("{place}.");
        let read = read(self);
        self.within.truncate(outside);
        read
    }

    /// Returns a `ValidationException` that lists all recorded violations, if there are any.
    pub fn done(self) -> Result<()> {
        let all = self.broken.join("; ");
        match self.broken.len() {
            0 => Ok(()),
            1 => Err(error::out_of_bounds(1, "error", all)),
            count => Err(error::out_of_bounds(count, "errors", all)),
        }
    }
}

/// Truncates a JSON list for use in an error message.
pub fn shortened(list: &str) -> String {
    match list.char_indices().nth(SHOWN / 2) {
        Some((end, _)) => format!("{}...]", &list[..end]),
        None => list.to_owned(),
    }
}

fn outside(what: &str, number: i64, range: &RangeInclusive<i64>) -> Option<Error> {
    match number < *range.start() {
        true => Some(error::below(what, range.start())),
        false => (number > *range.end()).then(|| error::above(what, range.end())),
    }
}
