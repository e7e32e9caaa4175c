//! The members of a request, and the bounds that the API's model sets for them.
//!
//! Promises: `null` is a member that is missing; an unknown member is ignored, as newer SDKs may send one; a
//! member of the wrong JSON type is a `SerializationException`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;

use kinfold_attributes::{Attributes, Value, json};
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::error::{self, Error, Result};

/// How much of a value an error repeats, in characters.
const SHOWN: usize = 1_000;

/// A JSON object, whose members are read when they are asked for.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Members<'j>(#[serde(borrow)] BTreeMap<String, &'j RawValue>);

impl<'j> Members<'j> {
    pub fn parse(body: &'j [u8]) -> Result<Self> {
        serde_json::from_slice(body).map_err(error::malformed)
    }

    /// A member's JSON.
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

    /// An item or a key.
    pub fn item(&self, name: &str) -> Result<Option<Attributes>> {
        let item = self.json(name).map(|it| json::read_item(it.as_bytes()));
        Ok(item.transpose()?)
    }

    pub fn value(&self, name: &str) -> Result<Option<Value>> {
        let value = self.json(name).map(|it| json::read_value(it.as_bytes()));
        Ok(value.transpose()?)
    }

    /// A list of values; empty if it is missing.
    pub fn values(&self, name: &str) -> Result<Vec<Value>> {
        let all: Vec<&RawValue> = self.get(name)?.unwrap_or_default();
        let read = |value: &&RawValue| Ok(json::read_value(value.get().as_bytes())?);
        all.iter().map(read).collect()
    }

    /// The table of a request about items, by its name or ARN. A wrong one is reported alone.
    pub fn table(&self) -> Result<String> {
        let name = self.text("TableName")?;
        let mut bounds = Bounds::default();
        bounds.require(self, "TableName");
        bounds.done()?;
        table_name(&name.unwrap_or_default(), "tableName")
    }
}

/// Checks the name of a table, or takes it from an ARN.
pub fn table_name(name: &str, place: &str) -> Result<String> {
    let name = table_of_arn(name).unwrap_or(name);
    let mut bounds = Bounds::default();
    match name.is_empty() {
        true => bounds.length(place, name, 0, 1..=1),
        false => bounds.name(place, name),
    }
    bounds.done().map(|()| name.to_owned())
}

/// The name of the table in an ARN. Region and account do not count.
pub fn table_of_arn(arn: &str) -> Option<&str> {
    // Answers to batches repeat it as it is.
    let is_plain =
        |rest: &&str| rest.bytes().all(|it| it.is_ascii_graphic() && !b"\"\\".contains(&it));
    let resource = arn.strip_prefix("arn:").filter(is_plain)?.splitn(5, ':').nth(4)?;
    resource.strip_prefix("table/")?.split('/').next()
}

/// Collects the members that are out of their bounds, so that one error names them all.
#[derive(Debug, Default)]
pub struct Bounds {
    broken: Vec<String>,
    /// Where in the request the members are, like `keySchema.1.member.`.
    pub within: String,
}

impl Bounds {
    /// Notes that a value breaks a constraint. `place` may be a member's name, whose first letter is made small.
    pub fn add(&mut self, value: Option<impl Display>, place: &str, constraint: Error) {
        let shown = |value: String| format!("'{}' ", value.chars().take(SHOWN).collect::<String>());
        let value = value.map_or("null ".to_owned(), |value| shown(value.to_string()));
        let (first, rest) = place.split_at(1);
        let place = format!("{}{}{rest}", self.within, first.to_ascii_lowercase());
        self.broken.push(error::breaks(value, place, constraint.message).message);
    }

    /// The same in the form that some operations have, without the value.
    pub fn add_unshown(&mut self, place: &str, constraint: Error) {
        self.broken.push(error::breaks("", place, constraint.message).message);
    }

    pub fn require(&mut self, members: &Members<'_>, name: &str) {
        if !members.has(name) {
            self.add(None::<&str>, name, error::is_null());
        }
    }

    /// Reads a member that is one of these words.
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

    /// Reads a member that is a whole number.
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

    /// Reads a text that has to be there.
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

    /// Reads a list of objects that has to be there.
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

    /// Checks the name of a table or an index.
    pub fn name(&mut self, place: &str, name: &str) {
        let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
        if !name.bytes().all(fits) {
            self.add(Some(name), place, error::bad_letters());
        }
        self.length(place, name, name.len(), 3..=255);
    }

    /// Has `read` read the members of an object that lies at this place.
    pub fn at<T>(&mut self, place: impl Display, read: impl FnOnce(&mut Self) -> T) -> T {
        let outside = self.within.len();
        self.within += &format!("{place}.");
        let read = read(self);
        self.within.truncate(outside);
        read
    }

    /// Refuses the request if anything was out of its bounds.
    pub fn done(self) -> Result<()> {
        let all = self.broken.join("; ");
        match self.broken.len() {
            0 => Ok(()),
            1 => Err(error::out_of_bounds(1, "error", all)),
            count => Err(error::out_of_bounds(count, "errors", all)),
        }
    }
}

/// A JSON list as an error repeats it.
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
