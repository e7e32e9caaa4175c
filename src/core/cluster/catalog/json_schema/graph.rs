//! A compiled schema: a graph of subschemas, each with a list of keywords.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Number, Value};

use super::patterns::Pattern;

/// The index of a subschema in its [`Graph`].
pub(super) type SubschemaId = usize;
/// The index of a schema resource: the root, or a subschema with an `$id`.
pub(super) type ResourceId = usize;

/// The id of the root schema.
pub(super) const ROOT: SubschemaId = 0;
/// Maximum number of nested subschema applications, so that the recursion fits the stack.
pub(super) const MAX_DEPTH: usize = 512;

/// The subschemas of one document.
#[derive(Default)]
pub(super) struct Graph {
    pub subschemas: Vec<Subschema>,
    /// The target of each [`Rule::Reference`].
    pub targets: Vec<Target>,
    pub dynamic_anchors: BTreeMap<String, BTreeMap<ResourceId, SubschemaId>>,
    /// For each subschema that is a branch of a union, the members that identify it.
    pub tags: BTreeMap<SubschemaId, Vec<Tag>>,
    pub has_multiple_of: bool,
    /// Describes each way in which a release reads the document differently, with its first location.
    pub compatibility_warnings: BTreeMap<&'static str, String>,
    /// What the author has probably not intended.
    pub warnings: Vec<String>,
}

/// A schema object, or `true` or `false`.
#[derive(Default)]
pub(super) struct Subschema {
    /// In the order of evaluation: assertions first, and `unevaluated*` last.
    pub keywords: Vec<Keyword>,
    pub resource: ResourceId,
    /// Whether OpenAPI's `nullable` allows null regardless of the keywords.
    pub is_nullable: bool,
    /// The annotations from which samples are generated.
    pub format: Option<String>,
    pub examples: Vec<Value>,
}

/// The subschema that a reference names.
#[derive(Clone, Default)]
pub(super) struct Target {
    pub id: SubschemaId,
    /// Set if an outer resource can override the target with a dynamic anchor of this name.
    pub dynamic_anchor: Option<String>,
}

/// A member whose value must satisfy a `const` or an `enum`.
pub(super) struct Tag {
    pub name: String,
    /// The subschema that has this keyword, and its position there.
    pub keyword: (SubschemaId, usize),
}

/// A rule, with the name under which its failure is reported.
pub(super) struct Keyword {
    pub name: &'static str,
    pub rule: Rule,
}

/// What a keyword demands, together with the keywords that modify it.
pub(super) enum Rule {
    /// The schema `false`.
    Never,
    /// The value has one of these types.
    Type(Vec<&'static str>),
    /// The value is one of these. Comparing it with all of them has this cost.
    Enum(Vec<Value>, usize),
    /// A number lies on this side of the limit.
    Bound {
        limit: Number,
        side: Ordering,
        is_exclusive: bool,
    },
    MultipleOf(Number),
    /// The length of a value of this type is the limit, or lies on this side of it.
    Length {
        type_name: &'static str,
        limit: u64,
        side: Ordering,
    },
    /// An object has these members. With `trigger`, only if it has that one.
    Required {
        trigger: Option<String>,
        names: Vec<String>,
    },
    Pattern(Arc<Pattern>),
    UniqueItems,
    Members(Members),
    MemberNames(SubschemaId),
    Items {
        prefix: Vec<SubschemaId>,
        rest: Option<SubschemaId>,
    },
    Contains {
        schema: SubschemaId,
        min: u64,
        max: u64,
        /// Whether `unevaluatedItems` skips the matching items, as it does from draft 2020-12 on.
        marks_items: bool,
    },
    /// An index into [`Graph::targets`].
    Reference(usize),
    AllOf(Vec<SubschemaId>),
    /// `anyOf`, or `oneOf` if it is exclusive.
    Union {
        branches: Vec<SubschemaId>,
        is_exclusive: bool,
    },
    Not(SubschemaId),
    If {
        condition: SubschemaId,
        then: Option<SubschemaId>,
        otherwise: Option<SubschemaId>,
    },
    /// An object that has this member matches the subschema.
    Dependent(String, SubschemaId),
    /// Applies to the members or items, of a value of this type, that no other keyword has evaluated.
    Unevaluated(&'static str, SubschemaId),
}

/// `properties`, `patternProperties` and `additionalProperties`.
#[derive(Default)]
pub(super) struct Members {
    pub named: BTreeMap<String, SubschemaId>,
    pub matching: Vec<(Arc<Pattern>, SubschemaId)>,
    pub others: Option<SubschemaId>,
}

impl Graph {
    /// Returns the subschemas that `rule` may apply to a value or its parts.
    pub fn children(&self, rule: &Rule) -> Vec<SubschemaId> {
        match rule {
            Rule::Members(Members { named, matching, others }) => {
                let matching = matching.iter().map(|(_, id)| id);
                named.values().chain(matching).chain(others).copied().collect()
            }
            Rule::Items { prefix, rest } => prefix.iter().chain(rest).copied().collect(),
            Rule::MemberNames(id)
            | Rule::Contains { schema: id, .. }
            | Rule::Unevaluated(_, id) => vec![*id],
            _ => self.in_place(rule),
        }
    }

    /// Returns the subschemas that every value which matches `rule` must match too.
    pub fn implied<'g>(&'g self, rule: &'g Rule) -> &'g [SubschemaId] {
        match rule {
            Rule::AllOf(ids) => ids,
            Rule::Reference(index) if self.targets[*index].dynamic_anchor.is_none() => {
                std::slice::from_ref(&self.targets[*index].id)
            }
            _ => &[],
        }
    }

    /// Returns the subschemas that `rule` may apply to the same value.
    pub fn in_place(&self, rule: &Rule) -> Vec<SubschemaId> {
        match rule {
            Rule::Reference(index) => vec![self.targets[*index].id],
            Rule::AllOf(ids) | Rule::Union { branches: ids, .. } => ids.clone(),
            Rule::Not(id) | Rule::Dependent(_, id) => vec![*id],
            Rule::If { condition, then, otherwise } => {
                [Some(*condition), *then, *otherwise].into_iter().flatten().collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns a subschema and the first few of those that it implies.
    pub fn with_implied(&self, id: SubschemaId) -> Vec<SubschemaId> {
        /// More than generators emit for an inheritance chain.
        const MAX_IMPLIED: usize = 16;
        let (mut ids, mut next) = (vec![id], 0);
        while let Some(id) = ids.get(next) {
            let keywords = self.subschemas[*id].keywords.iter();
            let implied = keywords.flat_map(|keyword| self.implied(&keyword.rule));
            ids.extend(implied.take(MAX_IMPLIED - ids.len()));
            next += 1;
        }
        ids
    }
}

/// Returns the name of a value's type. An integer is a `number`.
pub(super) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Returns the cost of hashing or comparing a value.
pub(super) fn comparison_cost(value: &Value) -> usize {
    1 + match value {
        Value::String(text) => text.len() / 8,
        Value::Array(items) => items.iter().map(comparison_cost).sum(),
        Value::Object(members) => {
            members.iter().map(|(name, member)| name.len() + comparison_cost(member)).sum()
        }
        _ => 0,
    }
}
