//! Generates candidate values from a schema, for the law check of a table's reconciler.
//!
//! The generator follows the common keywords and ignores the rest, so the caller must validate each
//! value. Its pools are small, which makes the values collide.

use std::cmp::Ordering;

use regex_syntax::hir::{Class, Hir, HirKind};
use serde_json::{Map, Number, Value};

use super::graph::{Graph, ROOT, Rule, Subschema, SubschemaId};

const WORDS: [&str; 4] = ["fig", "nut", "pear", "plum"];
/// Below this depth, collections are as small as possible, so that recursion ends.
const FULL_DEPTH: usize = 3;
/// Maximum number of elements, characters and branches in one value.
const MAX_PARTS: usize = 512;
const MAX_DEPTH: usize = 32;

struct Generator<'a> {
    graph: &'a Graph,
    below: &'a mut dyn FnMut(usize) -> usize,
    parts_left: usize,
}

/// Generates one value, or `None` if it would be too large. `below` returns a random number below its
/// argument.
pub(super) fn generate(graph: &Graph, below: &mut dyn FnMut(usize) -> usize) -> Option<Value> {
    Generator { graph, below, parts_left: MAX_PARTS }.value(Some(ROOT), 0)
}

impl<'a> Generator<'a> {
    fn pick<'c, T>(&mut self, choices: &'c [T]) -> Option<&'c T> {
        choices.get((self.below)(choices.len().max(1)))
    }

    fn add_part(&mut self) -> Option<()> {
        self.parts_left = self.parts_left.checked_sub(1)?;
        Some(())
    }

    /// Returns the subschemas that a value must match, after choosing one branch of each union.
    fn choose_subschemas(&mut self, id: Option<SubschemaId>) -> Option<Vec<&'a Subschema>> {
        let (graph, mut pending, mut schemas) = (self.graph, Vec::from_iter(id), Vec::new());
        while let Some(id) = pending.pop() {
            self.add_part()?;
            schemas.push(&graph.subschemas[id]);
            for keyword in &graph.subschemas[id].keywords {
                match &keyword.rule {
                    Rule::Union { branches, .. } => pending.extend(self.pick(branches)),
                    rule => pending.extend(graph.implied(rule)),
                }
            }
        }
        Some(schemas)
    }

    fn value(&mut self, id: Option<SubschemaId>, depth: usize) -> Option<Value> {
        self.add_part().filter(|()| depth < MAX_DEPTH)?;
        let schemas = self.choose_subschemas(id)?;
        let examples = Vec::from_iter(schemas.iter().flat_map(|schema| &schema.examples));
        if !examples.is_empty() && (self.below)(2) == 0 {
            return self.pick(&examples).copied().cloned();
        }
        let keywords = schemas.iter().flat_map(|schema| &schema.keywords);
        let rules = Vec::from_iter(keywords.map(|keyword| &keyword.rule));
        let mut type_name = "string";
        for rule in rules.iter().rev() {
            match rule {
                Rule::Enum(values, _) => return self.pick(values).cloned(),
                Rule::Type(names) => type_name = self.pick(names)?,
                Rule::Members(_) | Rule::Required { .. } => type_name = "object",
                Rule::Items { .. } => type_name = "array",
                _ => {}
            }
        }
        let format = schemas.iter().find_map(|schema| schema.format.as_deref());
        Some(match type_name {
            "null" => Value::Null,
            "boolean" => ((self.below)(2) == 0).into(),
            "integer" | "number" => self.number(&rules)?.into(),
            "array" => self.array(&rules, depth)?.into(),
            "object" => self.object(&rules, depth)?.into(),
            _ => self.string(&rules, format)?.into(),
        })
    }

    fn number(&mut self, rules: &[&Rule]) -> Option<Number> {
        let mut number = (self.below)(5) as f64;
        for rule in rules {
            match rule {
                Rule::Bound { limit, side, .. }
                    if number.partial_cmp(&limit.as_f64()?) != Some(*side) =>
                {
                    number = limit.as_f64()? + f64::from(*side as i8) * (self.below)(5) as f64;
                }
                Rule::MultipleOf(divisor) => {
                    let divisor = divisor.as_f64()?;
                    number = (number / divisor).ceil() * divisor;
                }
                _ => {}
            }
        }
        if number.fract() == 0.0 { Some((number as i64).into()) } else { Number::from_f64(number) }
    }

    /// Returns a length of at least the minimum in `rules`.
    fn length(&mut self, rules: &[&Rule], depth: usize) -> usize {
        let minimums = rules.iter().map(|rule| match rule {
            Rule::Length { limit, side: Ordering::Greater, .. } => {
                (*limit).min(MAX_PARTS as u64) as usize
            }
            _ => 0,
        });
        minimums.fold(if depth < FULL_DEPTH { (self.below)(4) } else { 0 }, usize::max)
    }

    fn string(&mut self, rules: &[&Rule], format: Option<&str>) -> Option<String> {
        let (word, digit) = (*self.pick(&WORDS)?, 1 + (self.below)(4));
        let pattern = rules.iter().find_map(|rule| match rule {
            Rule::Pattern(pattern) => Some(pattern),
            _ => None,
        });
        Some(match (format, pattern) {
            (Some("date-time"), _) => format!("2030-01-0{digit}T12:00:00Z"),
            (Some("date"), _) => format!("2030-01-0{digit}"),
            (Some("email"), _) => format!("{word}@example.com"),
            (Some("uri"), _) => format!("https://example.com/{word}"),
            (Some("uuid"), _) => format!("00000000-0000-4000-8000-00000000000{digit}"),
            (_, Some(pattern)) => self.matching(&regex_syntax::parse(&pattern.regular).ok()?)?,
            _ => format!("{word:x<0$}", self.length(rules, FULL_DEPTH)),
        })
    }

    /// Returns a text that matches a regular expression.
    fn matching(&mut self, hir: &Hir) -> Option<String> {
        self.add_part()?;
        match hir.kind() {
            HirKind::Literal(literal) => String::from_utf8(literal.0.to_vec()).ok(),
            HirKind::Class(Class::Unicode(class)) => {
                let printable = ('!'..='~').filter(|character| {
                    class.iter().any(|range| (range.start()..=range.end()).contains(character))
                });
                let choices = Vec::from_iter(printable.take(4));
                Some(
                    self.pick(&choices)
                        .copied()
                        .or(class.iter().next().map(|range| range.start()))?
                        .into(),
                )
            }
            HirKind::Repetition(repetition) => {
                let count = repetition.min.saturating_add((self.below)(3) as u32);
                (0..count.min(repetition.max.unwrap_or(count)))
                    .map(|_| self.matching(&repetition.sub))
                    .collect()
            }
            HirKind::Capture(capture) => self.matching(&capture.sub),
            HirKind::Concat(parts) => parts.iter().map(|part| self.matching(part)).collect(),
            HirKind::Alternation(choices) => {
                self.pick(choices).and_then(|choice| self.matching(choice))
            }
            _ => Some(String::new()),
        }
    }

    fn array(&mut self, rules: &[&Rule], depth: usize) -> Option<Vec<Value>> {
        let items = rules.iter().find_map(|rule| match rule {
            Rule::Items { prefix, rest } => Some((&prefix[..], *rest)),
            _ => None,
        });
        let (prefix, rest) = items.unwrap_or_default();
        let length = if prefix.is_empty() { self.length(rules, depth) } else { prefix.len() };
        (0..length)
            .map(|index| self.value(prefix.get(index).copied().or(rest), depth + 1))
            .collect()
    }

    fn object(&mut self, rules: &[&Rule], depth: usize) -> Option<Map<String, Value>> {
        let is_required = |name: &String| {
            rules
                .iter()
                .any(|rule| matches!(rule, Rule::Required { names, .. } if names.contains(name)))
        };
        let mut object = Map::new();
        for rule in rules {
            let Rule::Members(members) = rule else { continue };
            for (name, id) in &members.named {
                if is_required(name) || depth < FULL_DEPTH && (self.below)(2) == 0 {
                    object.insert(name.clone(), self.value(Some(*id), depth + 1)?);
                }
            }
            if members.named.is_empty() {
                let id = members.matching.first().map(|(_, id)| *id).or(members.others);
                for _ in 0..self.length(rules, depth) {
                    object.insert((*self.pick(&WORDS)?).to_owned(), self.value(id, depth + 1)?);
                }
            }
        }
        Some(object)
    }
}
