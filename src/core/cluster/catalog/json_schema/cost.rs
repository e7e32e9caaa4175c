//! Bounds the cost of validating a value against a schema.
//!
//! With references, a small schema can take exponential time or overflow the stack, and the library
//! cannot be interrupted. So each value is first traversed with every subschema that might apply to
//! it, under a budget.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;
use serde_json::Value;

use super::patterns::PatternBudget;

/// The cost of applying one subschema to one element. A unit is about one byte comparison, or one
/// state transition of a pattern.
const STEP_COST: usize = 32;
/// The budget of one validation. It bounds how long other requests wait, and how many failures the
/// library collects.
const MAX_COST: usize = STEP_COST << 20;
/// Maximum number of nested subschema applications, so that the library's recursion fits the stack.
const MAX_DEPTH: usize = 256;
const DRAFT_URL: &str = "https://json-schema.org/draft/2020-12/schema";

/// A subschema's own cost, and the indexes of the subschemas that it applies.
#[derive(Default)]
struct Subschema {
    /// The cost of keywords that hold lists, such as `enum`.
    fixed_cost: usize,
    /// The cost per byte of a string.
    string_cost: usize,
    /// The cost per byte of a member name.
    name_cost: usize,
    has_unique_items: bool,
    /// Applied to the same element, like `allOf` and `$ref`.
    in_place: Vec<usize>,
    properties: BTreeMap<String, usize>,
    /// Applied to the members that `properties` does not list.
    other_members: Vec<usize>,
    all_members: Vec<usize>,
    member_names: Vec<usize>,
    prefix_items: Vec<usize>,
    all_items: Vec<usize>,
}

/// The graph of a schema's subschemas. The root has index 0.
pub(super) struct CostModel(Vec<Subschema>);

impl CostModel {
    /// Analyzes a schema. Fails if it refers to another document, or if its references alone exceed
    /// the limits.
    pub fn new(document: &Value) -> Result<Self, String> {
        let mut builder = GraphBuilder::default();
        builder.add(document)?;
        while let Some((source, reference)) = builder.unresolved.pop() {
            let target = builder.resolve(document, reference)?;
            builder.subschemas[source].in_place.push(target);
        }
        let (model, mut budget) = (CostModel(builder.subschemas), MAX_COST);
        (0..model.0.len())
            .try_for_each(|index| model.charge(index, &Value::Null, 0, &mut budget))
            .ok_or(
                "the references form a cycle on the same value, or expand to too many subschemas",
            )?;
        Ok(model)
    }

    /// Returns whether validating `value` is certain to stay within the limits.
    pub fn is_within_limits(&self, value: &Value) -> bool {
        let mut budget = MAX_COST;
        self.charge(0, value, 0, &mut budget).is_some()
    }

    /// Subtracts the cost of applying a subschema from `budget`. Returns `None` at a limit.
    fn charge(&self, index: usize, value: &Value, depth: usize, budget: &mut usize) -> Option<()> {
        let schema = &self.0[index];
        let value_cost = match value {
            Value::String(text) => text.len().saturating_mul(schema.string_cost),
            Value::Array(_) if schema.has_unique_items => comparison_cost(value),
            Value::Array(items) => items.len(),
            Value::Object(members) => {
                let name_bytes: usize = members.keys().map(|name| name.len() + 1).sum();
                name_bytes.saturating_mul(schema.name_cost + 1)
            }
            _ => 0,
        };
        // Each failure holds a copy of its path, so deeper steps cost more.
        let cost = value_cost.saturating_add(STEP_COST + 4 * depth + schema.fixed_cost);
        *budget = budget.checked_sub(cost).filter(|_| depth < MAX_DEPTH)?;
        let mut apply = |indexes: &[usize], value: &Value| {
            for index in indexes {
                self.charge(*index, value, depth + 1, budget)?;
            }
            Some(())
        };
        for (name, member) in value.as_object().into_iter().flatten() {
            let property = schema.properties.get(name).map(std::slice::from_ref);
            apply(property.unwrap_or(&schema.other_members), member)?;
            apply(&schema.all_members, member)?;
            if !schema.member_names.is_empty() {
                apply(&schema.member_names, &Value::from(name.as_str()))?;
            }
        }
        for (position, item) in value.as_array().into_iter().flatten().enumerate() {
            apply(schema.prefix_items.get(position..=position).unwrap_or_default(), item)?;
            apply(&schema.all_items, item)?;
        }
        apply(&schema.in_place, value)
    }
}

/// Returns the cost of hashing or comparing a value.
fn comparison_cost(value: &Value) -> usize {
    1 + match value {
        Value::String(text) => text.len() / 8,
        Value::Array(items) => items.iter().map(comparison_cost).sum(),
        Value::Object(members) => {
            members.iter().map(|(name, member)| name.len() + comparison_cost(member)).sum()
        }
        _ => 0,
    }
}

#[derive(Default)]
struct GraphBuilder<'a> {
    subschemas: Vec<Subschema>,
    /// The index of each subschema, by its address in the document.
    indexes: BTreeMap<*const Value, usize>,
    anchors: BTreeMap<&'a str, usize>,
    /// The references to resolve, each with the subschema that contains it.
    unresolved: Vec<(usize, &'a str)>,
    patterns: PatternBudget,
}

impl<'a> GraphBuilder<'a> {
    /// Adds a subschema with its descendants, and returns its index. Malformed keywords are left
    /// for the library to report.
    fn add(&mut self, json: &'a Value) -> Result<usize, String> {
        let index = *self.indexes.entry(std::ptr::from_ref(json)).or_insert(self.subschemas.len());
        if index < self.subschemas.len() {
            return Ok(index);
        }
        self.subschemas.push(Subschema::default());
        let mut schema = Subschema::default();
        for (keyword, argument) in json.as_object().into_iter().flatten() {
            match (keyword.as_str(), argument) {
                ("$schema", Value::String(url)) if url.trim_end_matches('#') != DRAFT_URL => {
                    return Err(format!("$schema is {url:?}; remove it, or set it to {DRAFT_URL}"));
                }
                ("$id", _) if index > 0 => {
                    return Err("$id in a subschema embeds another document; use $anchor".into());
                }
                ("$anchor" | "$dynamicAnchor", Value::String(name)) => {
                    self.add_anchor(name, index)?
                }
                // Within one document, a dynamic reference resolves like a static one.
                ("$ref" | "$dynamicRef" | "$recursiveRef", Value::String(reference)) => {
                    self.unresolved.push((index, reference));
                }
                ("$defs" | "definitions", Value::Object(members)) => {
                    self.add_all(members.values())?;
                }
                ("contentSchema" | "additionalItems", _) => {
                    self.add(argument)?;
                }
                ("not" | "if" | "then" | "else", _) => schema.in_place.push(self.add(argument)?),
                ("allOf" | "anyOf" | "oneOf", Value::Array(branches)) => {
                    schema.in_place.extend(self.add_all(branches.iter())?);
                }
                ("dependentSchemas" | "dependencies", Value::Object(members)) => {
                    schema.fixed_cost += comparison_cost(argument);
                    schema.in_place.extend(self.add_all(members.values())?);
                }
                ("properties", Value::Object(members)) => {
                    let indexes = self.add_all(members.values())?;
                    schema.properties = members.keys().cloned().zip(indexes).collect();
                }
                ("patternProperties", Value::Object(members)) => {
                    schema.all_members = self.add_all(members.values())?;
                    for pattern in members.keys() {
                        schema.name_cost += self.patterns.add(pattern)?;
                    }
                }
                ("additionalProperties" | "unevaluatedProperties", _) => {
                    schema.other_members.push(self.add(argument)?);
                }
                ("propertyNames", _) => schema.member_names.push(self.add(argument)?),
                ("prefixItems", Value::Array(items)) => {
                    schema.prefix_items = self.add_all(items.iter())?;
                }
                ("items" | "contains" | "unevaluatedItems", _) => {
                    schema.all_items.push(self.add(argument)?);
                }
                ("pattern", Value::String(pattern)) => {
                    schema.string_cost += self.patterns.add(pattern)?;
                }
                ("minLength" | "maxLength", _) => schema.string_cost += 1,
                ("uniqueItems", Value::Bool(true)) => schema.has_unique_items = true,
                ("enum" | "const", _) => schema.fixed_cost += comparison_cost(argument),
                // A failure lists all missing names.
                ("required" | "dependentRequired", _) => {
                    schema.fixed_cost += 4 * comparison_cost(argument);
                }
                _ => {}
            }
        }
        self.subschemas[index] = schema;
        Ok(index)
    }

    fn add_all(&mut self, schemas: impl Iterator<Item = &'a Value>) -> Result<Vec<usize>, String> {
        schemas.map(|schema| self.add(schema)).collect()
    }

    fn add_anchor(&mut self, name: &'a str, index: usize) -> Result<(), String> {
        match self.anchors.insert(name, index) {
            Some(other) if other != index => Err(format!("the anchor {name:?} is defined twice")),
            _ => Ok(()),
        }
    }

    /// Returns the index of a reference's target.
    fn resolve(&mut self, document: &'a Value, reference: &str) -> Result<usize, String> {
        let (url, fragment) = reference.split_once('#').unwrap_or((reference, ""));
        let own_url = document["$id"].as_str().map(|id| id.trim_end_matches('#'));
        if !url.is_empty() && Some(url) != own_url {
            return Err(format!("{reference:?} refers to another document; copy it into $defs"));
        }
        let fragment = percent_decode_str(fragment).decode_utf8_lossy();
        if let Some(target) = document.pointer(&fragment) {
            return self.add(target);
        }
        let target = self.anchors.get(&*fragment).copied();
        target.ok_or_else(|| format!("the target of the reference {reference:?} does not exist"))
    }
}
