//! What users do to a document, and the requests that express it.
//!
//! Every string that an action writes is a new *token*, and the test records which element owns it. An
//! element thus has an identity that the engine cannot see.

use std::collections::BTreeMap;

use kinfold_reconciler::SampleRng;
use kinfold_reconciler::document::Format;
use serde_json::{Map, Value, json};

pub const STATUSES: [&str; 3] = ["placed", "paid", "shipped"];
/// The fields that a typed model sets to null if they are missing.
const OPTIONAL_FIELDS: [&str; 2] = ["email", "phone"];
/// The arrays of records and of scalars.
pub const ARRAYS: [&str; 2] = ["rows", "seats"];

/// The first token of an element.
pub type Identity = String;

/// What one history holds constant.
#[derive(Debug)]
pub struct Schema {
    /// The field that identifies a row, if there is one.
    pub key: Option<&'static str>,
    /// The field that says who a row is. kinfold does not know all of them.
    pub label: &'static str,
    /// Whether clients number the rows, which changes many of them in one save.
    pub has_positions: bool,
    pub has_whole_rows: bool,
    /// Whether the log keeps only digests of the tokens.
    pub has_long_tokens: bool,
}

impl Schema {
    /// Returns whether the manual's rule identifies the rows.
    pub fn identifies_rows(&self) -> bool {
        self.key.is_some() || self.label != "user"
    }

    /// Returns the table's policies.
    pub fn fields(&self) -> Value {
        let mut fields = json!({
            "/at": "whole", "/best": "max", "/low": "min", "/bio": "text", "/coins": "sum",
            "/status": {"order": STATUSES}, "/tags": "set",
        });
        match self.has_whole_rows {
            true => fields["/rows/*"] = json!("whole"),
            false => fields["/rows/*/stock"] = json!("sum"),
        }
        if self.key == Some("sku") {
            fields["/rows"] = json!({"key": "sku"});
        }
        fields
    }
}

/// One thing that a user means to do.
#[derive(Clone, Debug)]
pub enum Action {
    Set(&'static str, Value),
    Unset(&'static str),
    AddCoins(i64),
    AppendWord(String),
    AddTag(String),
    RemoveTag(String),
    /// Appends a value that others append too.
    Rate,
    Insert(&'static str, Identity),
    Edit(Identity, &'static str, String),
    AddStock(Identity, i64),
    Replace {
        array: &'static str,
        old: Identity,
        new: Identity,
    },
    /// Moves an element to the start or the end.
    Move(Identity),
    Remove(&'static str, Identity),
}

/// Generates documents and actions.
pub struct Author {
    pub rng: SampleRng,
    pub schema: Schema,
    owners: BTreeMap<String, Identity>,
}

/// A client's changes to its copy, in each form of request.
pub struct Draft {
    base: Value,
    pub document: Value,
    operations: Vec<Value>,
    pub actions: Vec<Action>,
}

impl Draft {
    pub fn new(base: &Value) -> Self {
        Draft { base: base.clone(), document: base.clone(), operations: vec![], actions: vec![] }
    }

    fn set(&mut self, parent: &str, name: &str, value: Value) {
        self.operations
            .push(json!({"op": "add", "path": format!("{parent}/{name}"), "value": value}));
        self.document.pointer_mut(parent).unwrap()[name] = value;
    }

    fn add(&mut self, parent: &str, name: &str, amount: i64, is_increment: bool) {
        let old = self.document.pointer(parent).unwrap()[name].as_i64().unwrap_or(0);
        self.set(parent, name, json!(old + amount));
        if is_increment {
            *self.operations.last_mut().unwrap() =
                json!({"op": "incr", "path": format!("{parent}/{name}"), "value": amount});
        }
    }

    fn array(&mut self, name: &str) -> &mut Vec<Value> {
        self.document[name].as_array_mut().unwrap()
    }

    fn insert(&mut self, array: &str, index: usize, value: Value) {
        self.operations
            .push(json!({"op": "add", "path": format!("/{array}/{index}"), "value": value}));
        self.array(array).insert(index, value);
    }

    fn remove(&mut self, array: &str, index: usize) -> Value {
        self.operations.push(json!({"op": "remove", "path": format!("/{array}/{index}")}));
        self.array(array).remove(index)
    }

    /// Returns the body of the request. A PUT of a typed model has a null for each missing field.
    pub fn body(&self, format: Format, is_typed: bool) -> String {
        let (old, mut new) = (self.base.as_object().unwrap(), self.document.clone());
        match format {
            Format::JsonPatch => new = json!(self.operations),
            Format::MergePatch => {
                let names = old.keys().chain(self.document.as_object().unwrap().keys());
                let changed = names.filter(|name| self.base[name] != new[name]);
                new = Map::from_iter(changed.map(|name| (name.clone(), new[name].clone()))).into();
            }
            _ if is_typed => OPTIONAL_FIELDS.iter().for_each(|name| new[name] = new[name].take()),
            _ => {}
        }
        new.to_string()
    }
}

impl Author {
    pub fn new(seed: u64) -> Self {
        let mut rng = SampleRng::new(seed);
        let schema = Schema {
            key: rng.pick(&[None, None, None, Some("id"), Some("_id"), Some("uuid"), Some("sku")]),
            label: rng.pick(&["name", "title", "user", "user"]),
            has_positions: rng.below(2) == 0,
            has_whole_rows: rng.below(4) == 0,
            has_long_tokens: seed % 2 == 1,
        };
        Author { rng, schema, owners: BTreeMap::new() }
    }

    pub fn index(&mut self, length: usize) -> usize {
        self.rng.below(length as u64) as usize
    }

    /// Returns a new token of the element `owner`, or the identity of a new element.
    fn token(&mut self, owner: Option<&Identity>) -> String {
        let suffix = if self.schema.has_long_tokens { "x".repeat(40) } else { "x".into() };
        let token = format!("t{}{suffix}", self.owners.len());
        self.owners.insert(token.clone(), owner.unwrap_or(&token).clone());
        token
    }

    /// Returns the identity of an element. Fails if it has the values of several.
    pub fn identity(&self, element: &Value) -> Result<Identity, String> {
        let values = element.as_object().map_or(vec![element], |row| row.values().collect());
        let mut owners = values.into_iter().filter_map(|value| self.owners.get(value.as_str()?));
        let first = owners.next().ok_or_else(|| format!("{element} has no identity"))?;
        match owners.all(|owner| owner == first) {
            true => Ok(first.clone()),
            false => Err(format!("an edit has landed on another element: {element}")),
        }
    }

    /// Returns a new element of an array.
    pub fn element(&mut self, array: &str) -> (Identity, Value) {
        let identity = self.token(None);
        if array != "rows" {
            return (identity.clone(), json!(identity));
        }
        let note = self.token(Some(&identity));
        // A row's team is distinctive, but a successor keeps it.
        let team = format!("#{}", self.owners.len());
        let mut row =
            json!({self.schema.label: identity, "note": note, "role": "viewer", "stock": 10});
        (row["team_id"], row["office"]) = (json!(team), json!(format!("o{team}")));
        if let Some(key) = self.schema.key {
            row[key] = json!(self.token(Some(&identity)));
        }
        (identity, row)
    }

    /// Returns a new document.
    pub fn document(&mut self) -> Value {
        let mut draft = Draft::new(&json!({
            "at": {"x": self.token(None), "y": 0}, "best": 50, "low": 50, "bio": self.token(None),
            "coins": 100, "name": self.token(None), "ratings": [3], "status": STATUSES[0],
            "tags": [self.token(None)],
        }));
        for array in ARRAYS {
            let length = self.rng.pick(&[2, 3, 5, 12]);
            draft.document[array] = (0..length).map(|_| self.element(array).1).collect();
        }
        self.renumber(&mut draft);
        draft.document
    }

    fn renumber(&self, draft: &mut Draft) {
        for index in (0..draft.array("rows").len()).filter(|_| self.schema.has_positions) {
            if draft.document["rows"][index]["position"] != index {
                draft.set(&format!("/rows/{index}"), "position", json!(index));
            }
        }
    }

    /// Adds an action to a draft. `field` is the top-level field that it changes.
    pub fn act(&mut self, draft: &mut Draft, field: &'static str) {
        let (old, token) = (draft.document[field].clone(), self.token(None));
        let action = match field {
            "rows" | "seats" => self.change_array(draft, field),
            "name" | "email" | "phone" | "bio" | "coins"
                if !old.is_null() && self.index(5) == 0 =>
            {
                draft.document.as_object_mut().unwrap().remove(field);
                draft.operations.push(json!({"op": "remove", "path": format!("/{field}")}));
                Action::Unset(field)
            }
            "coins" => {
                let (amount, is_increment) = (self.rng.pick(&[-3, 5, 500]), self.index(2) == 0);
                draft.add("", field, amount, is_increment);
                Action::AddCoins(amount)
            }
            "bio" if old.is_string() => {
                draft.set("", field, json!(format!("{} {token}", old.as_str().unwrap())));
                Action::AppendWord(token)
            }
            "tags" if old[0].is_string() && self.index(2) == 0 => {
                Action::RemoveTag(draft.remove(field, 0).as_str().unwrap().into())
            }
            "tags" => {
                draft.insert(field, 0, json!(token));
                Action::AddTag(token)
            }
            "ratings" => {
                draft.insert(field, old.as_array().unwrap().len(), json!(5));
                Action::Rate
            }
            _ => {
                let value = match field {
                    "at" => json!({"x": token, "y": self.owners.len()}),
                    "best" | "low" => json!(self.owners.len() * 7919 % 10_007 + 100),
                    "status" => json!(self.rng.pick(&STATUSES)),
                    _ => json!(token),
                };
                draft.set("", field, value.clone());
                Action::Set(field, value)
            }
        };
        self.renumber(draft);
        draft.actions.push(action);
    }

    fn change_array(&mut self, draft: &mut Draft, array: &'static str) -> Action {
        let length = draft.array(array).len();
        let choice = if length < 2 { 0 } else { self.index(if array == "rows" { 9 } else { 5 }) };
        if choice < 2 {
            let (identity, value) = self.element(array);
            draft.insert(array, if choice == 0 { length } else { self.index(length) }, value);
            return Action::Insert(array, identity);
        }
        let index = self.index(length);
        let path = format!("/{array}/{index}");
        let identity = self.identity(&draft.document[array][index]).unwrap();
        match choice {
            2 => {
                draft.remove(array, index);
                Action::Remove(array, identity)
            }
            3 => {
                let (new, mut value) = self.element(array);
                for field in ["team_id", "office"].into_iter().filter(|_| array == "rows") {
                    value[field] = draft.document[array][index][field].clone();
                }
                draft.operations.push(json!({"op": "replace", "path": path, "value": value}));
                draft.document[array][index] = value;
                Action::Replace { array, old: identity, new }
            }
            4 => {
                let target = if 2 * index < length { length - 1 } else { 0 };
                let to = format!("/{array}/{target}");
                draft.operations.push(json!({"op": "move", "from": path, "path": to}));
                let value = draft.array(array).remove(index);
                draft.array(array).insert(target, value);
                Action::Move(identity)
            }
            5 => {
                let is_increment = !self.schema.has_whole_rows && self.index(2) == 0;
                draft.add(&path, "stock", 7, is_increment);
                Action::AddStock(identity, 7)
            }
            _ => {
                let (field, token) = (
                    self.rng.pick(&[self.schema.label, "note", "role"]),
                    self.token(Some(&identity)),
                );
                draft.set(&path, field, json!(token));
                Action::Edit(identity, field, token)
            }
        }
    }
}
