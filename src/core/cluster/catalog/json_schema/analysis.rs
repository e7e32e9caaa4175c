//! Examines a compiled schema as a whole: its cycles, the tags of its unions, and likely mistakes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::graph::{Graph, MAX_DEPTH, ROOT, Rule, SubschemaId, Tag};

/// Maximum number of subschemas that references may apply to one value.
const MAX_EXPANSION: usize = 1 << 20;
/// Maximum number of tags per branch. Any one of them is enough to skip the branch.
const MAX_TAGS: usize = 16;
/// Maximum number of unknown keywords that a warning lists.
pub(super) const MAX_REPORTED_KEYWORDS: usize = 10;

/// Fails if references lead back to the same value, or multiply beyond any budget.
pub(super) fn check_expansion(graph: &Graph) -> Result<(), String> {
    let mut sizes = vec![None; graph.subschemas.len()];
    (0..sizes.len()).try_for_each(|id| expansion(graph, id, 0, &mut sizes).map(drop)).ok_or_else(
        || {
            "the references form a cycle on the same value, or expand to too many subschemas"
                .to_owned()
        },
    )
}

/// Counts the subschemas that a subschema may apply to the same value. Returns `None` at a limit.
fn expansion(
    graph: &Graph,
    id: SubschemaId,
    depth: usize,
    sizes: &mut [Option<usize>],
) -> Option<usize> {
    if sizes[id].is_none() && depth < MAX_DEPTH {
        let mut size = 1;
        for keyword in &graph.subschemas[id].keywords {
            for child in graph.in_place(&keyword.rule) {
                size = expansion(graph, child, depth + 1, sizes)?.saturating_add(size);
            }
        }
        sizes[id] = Some(size);
    }
    sizes[id].filter(|size| *size <= MAX_EXPANSION)
}

/// Returns the subschemas that a validation may apply.
pub(super) fn reachable(graph: &Graph) -> BTreeSet<SubschemaId> {
    let dynamic_targets = graph.dynamic_anchors.values().flat_map(BTreeMap::values).copied();
    let (mut reached, mut pending) =
        (BTreeSet::new(), Vec::from_iter(dynamic_targets.chain([ROOT])));
    while let Some(id) = pending.pop() {
        if reached.insert(id) {
            let keywords = graph.subschemas[id].keywords.iter();
            pending.extend(keywords.flat_map(|keyword| graph.children(&keyword.rule)));
        }
    }
    reached
}

/// Finds the tags of each branch of each union.
pub(super) fn find_tags(graph: &Graph) -> BTreeMap<SubschemaId, Vec<Tag>> {
    let rules = |id: SubschemaId| graph.subschemas[id].keywords.iter().map(|keyword| &keyword.rule);
    let find_enum = |member| {
        graph
            .with_implied(member)
            .into_iter()
            .find_map(|id| Some((id, rules(id).position(|rule| matches!(rule, Rule::Enum(..)))?)))
    };
    let ids = 0..graph.subschemas.len();
    let enums: Vec<_> = ids.clone().map(find_enum).collect();
    let tags_of = |branch| {
        let members =
            graph.with_implied(branch).into_iter().flat_map(rules).flat_map(|rule| match rule {
                Rule::Members(members) => Some(&members.named),
                _ => None,
            });
        let tags = members.flatten().filter_map(|(name, id)| Some((name, enums[*id]?)));
        tags.take(MAX_TAGS).map(|(name, keyword)| Tag { name: name.clone(), keyword }).collect()
    };
    let branches = ids.flat_map(rules).flat_map(|rule| match rule {
        Rule::Union { branches, .. } => &branches[..],
        _ => &[],
    });
    branches.map(|branch| (*branch, tags_of(*branch))).collect()
}

/// Returns what the author of a valid schema has probably not intended.
pub(super) fn warnings(
    graph: &Graph,
    document: &Value,
    unknown_keywords: &[String],
) -> Vec<String> {
    let mut keywords =
        graph.with_implied(ROOT).into_iter().flat_map(|id| &graph.subschemas[id].keywords);
    if keywords.all(|keyword| !graph.implied(&keyword.rule).is_empty()) {
        let has = |name| document.get(name).is_some();
        let advice = if has("$jsonSchema") || has("validator") {
            "; use the contents of MongoDB's $jsonSchema, with type instead of bsonType"
        } else if has("openapi") || has("swagger") || has("components") {
            "; to select a schema of an OpenAPI file, add \"$ref\": \"#/components/schemas/NAME\""
        } else if has("$defs") || has("definitions") {
            "; to select one of its definitions, add a $ref"
        } else if !unknown_keywords.is_empty() {
            ", because its keywords are unknown; list an object's members under properties"
        } else {
            ""
        };
        return vec![format!("json_schema enforces nothing except that values are JSON{advice}")];
    }
    if unknown_keywords.is_empty() {
        return Vec::new();
    }
    let listed = unknown_keywords.iter().take(MAX_REPORTED_KEYWORDS);
    let listed: Vec<String> = listed.map(|pointer| format!("{pointer:?}")).collect();
    let more = if unknown_keywords.len() > listed.len() { " and more" } else { "" };
    vec![format!(
        "json_schema ignores the unknown keywords at {}{more}; check their spelling, or prefix them with x-",
        listed.join(", ")
    )]
}
