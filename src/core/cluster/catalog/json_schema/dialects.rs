//! Finds the dialect of each subschema: that of the nearest `$schema` around it.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

/// The versions of the specification that differ in more than their keywords.
#[derive(Clone, Copy, PartialEq, Default)]
pub(super) enum Dialect {
    Draft4,
    /// Drafts 6 and 7.
    Draft7,
    Draft2019,
    Draft2020,
    /// Draft 2020-12 with the `nullable` of OpenAPI 3.0, whose schemas have no `$schema`.
    #[default]
    Undeclared,
}

impl Dialect {
    /// Parses the argument of `$schema`.
    pub fn from_url(url: &Value) -> Option<Self> {
        match url.as_str()?.split_once("://json-schema.org/")?.1.trim_end_matches('#') {
            "draft-04/schema" => Some(Dialect::Draft4),
            "draft-06/schema" | "draft-07/schema" => Some(Dialect::Draft7),
            "draft/2019-09/schema" => Some(Dialect::Draft2019),
            "draft/2020-12/schema" | "schema" => Some(Dialect::Draft2020),
            _ => None,
        }
    }

    /// Returns the keyword that holds a schema's URL.
    pub fn id_keyword(self) -> &'static str {
        if self == Dialect::Draft4 { "id" } else { "$id" }
    }

    /// Returns whether all of a subschema's keywords except `$ref` are ignored.
    pub fn is_only_reference(self, object: &Map<String, Value>) -> bool {
        matches!(self, Dialect::Draft4 | Dialect::Draft7) && object.contains_key("$ref")
    }
}

/// The dialects in a document. They are found in advance, because a reference can lead into the
/// middle of an embedded document.
pub(super) struct Dialects {
    pub root: Dialect,
    /// The objects that have a nested `$schema`, or another dialect than the root, by their address.
    embedded: BTreeMap<*const Map<String, Value>, Dialect>,
}

impl Dialects {
    /// Scans a document.
    pub fn find(document: &Value) -> Self {
        let root = Dialect::from_url(&document["$schema"]).unwrap_or_default();
        let mut dialects = Dialects { root, embedded: BTreeMap::new() };
        let members = document.as_object().into_iter().flat_map(Map::values);
        members.for_each(|member| dialects.scan(member, root));
        dialects
    }

    fn scan(&mut self, json: &Value, outer: Dialect) {
        let dialect = Dialect::from_url(&json["$schema"]).unwrap_or(outer);
        match json {
            Value::Array(items) => items.iter().for_each(|item| self.scan(item, dialect)),
            Value::Object(object) => {
                if dialect != self.root || json["$schema"].is_string() {
                    self.embedded.insert(object, dialect);
                }
                object.values().for_each(|member| self.scan(member, dialect));
            }
            _ => {}
        }
    }

    /// Returns whether the document has a nested `$schema`.
    pub fn has_embedded(&self) -> bool {
        !self.embedded.is_empty()
    }

    /// Returns the dialect of a subschema of the document.
    pub fn of(&self, object: &Map<String, Value>) -> Dialect {
        self.embedded.get(&std::ptr::from_ref(object)).copied().unwrap_or(self.root)
    }
}
