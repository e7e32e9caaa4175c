//! Evaluates a compiled schema on a value, within a budget.
//!
//! With references, a small schema can take exponential time, so every step is charged. A union skips
//! the branches whose tags differ from the value's, which makes recursive tagged unions linear.
//!
//! Guarantees: the cost depends only on the schema and the value, so every node gives the same result.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::failure::{BranchFailures, Failure};
use super::graph::{
    Graph, Keyword, MAX_DEPTH, Members, ROOT, ResourceId, Rule, SubschemaId, comparison_cost,
    type_name,
};
use super::numbers::{self, LongNumbers};

/// The cost of applying one subschema to one element. A unit is about one byte comparison, or one
/// state transition of a pattern.
pub(super) const STEP_COST: usize = 32;

/// The budget or the stack would not suffice.
pub(super) struct TooComplex;

/// The cost that an evaluation may still incur.
pub(super) struct Budget(pub usize);

impl Budget {
    /// Subtracts a cost before it is incurred.
    pub fn charge(&mut self, cost: usize) -> Result<(), TooComplex> {
        self.0 = self.0.checked_sub(cost).ok_or(TooComplex)?;
        Ok(())
    }
}

/// Why an evaluation has stopped.
pub(super) enum Stop<'g> {
    Invalid(Failure<'g>),
    /// Has the innermost keyword that was being checked, if any.
    TooComplex(Option<Failure<'g>>),
}

impl Stop<'_> {
    /// Converts the result of a member or item, to which the keyword `name` applied a subschema.
    fn in_child(self, name: &'static str, position: usize) -> Self {
        match self {
            Stop::Invalid(failure) => Stop::Invalid(failure.in_child(name, position)),
            Stop::TooComplex(place) => {
                Stop::TooComplex(place.map(|place| place.in_child(name, position)))
            }
        }
    }
}

impl From<TooComplex> for Stop<'_> {
    fn from(_: TooComplex) -> Self {
        Stop::TooComplex(None)
    }
}

type Outcome<'g> = Result<(), Stop<'g>>;
/// For each member or item of a value, whether a keyword has evaluated it. Empty unless an
/// `unevaluated*` keyword needs to know.
type Evaluated = [bool];

/// How much a value violates each keyword, which is identified by its subschema and position.
pub(super) type Violations = BTreeMap<(SubschemaId, usize), f64>;

struct Evaluator<'g, 'j> {
    graph: &'g Graph,
    long_numbers: LongNumbers<'j>,
    budget: Budget,
    /// The resource of each subschema that is being applied, outermost first.
    scope: Vec<ResourceId>,
    /// If present, a failed keyword is recorded here instead of stopping the evaluation.
    violations: Option<Violations>,
    /// The number of enclosing subschemas that may fail, within which nothing is recorded.
    branch_depth: usize,
}

/// Evaluates the root schema. `value` is the parsed form of `json`.
pub(super) fn evaluate<'g>(
    graph: &'g Graph,
    json: &[u8],
    value: &Value,
    budget: Budget,
) -> Outcome<'g> {
    Evaluator::new(graph, json, budget).apply(ROOT, value, &mut [])
}

/// Like [`evaluate`], but finds all violations. Returns `None` if that is too complex.
pub(super) fn measure(
    graph: &Graph,
    json: &[u8],
    value: &Value,
    budget: Budget,
) -> Option<Violations> {
    let mut evaluator = Evaluator::new(graph, json, budget);
    evaluator.violations = Some(Violations::new());
    evaluator.apply(ROOT, value, &mut []).ok().and(evaluator.violations)
}

/// Returns how much a value violates a rule that it has failed: 1, plus its distance from a limit.
#[inline(never)]
fn violation_size(rule: &Rule, value: &Value) -> f64 {
    1.0 + match rule {
        Rule::Bound { limit, .. } => {
            value.as_f64().zip(limit.as_f64()).map_or(0.0, |(value, limit)| (value - limit).abs())
        }
        Rule::Length { limit, .. } => length(value).abs_diff(*limit) as f64,
        Rule::Required { names, .. } => {
            names.iter().filter(|name| value.get(name).is_none()).count() as f64
        }
        _ => 0.0,
    }
}

/// Returns the number of characters, items or members.
fn length(value: &Value) -> u64 {
    value.as_str().map_or_else(|| child_count(value), |text| text.chars().count()) as u64
}

fn require(keyword: &Keyword, is_met: bool) -> Outcome<'_> {
    if is_met { Ok(()) } else { Err(Stop::Invalid(Failure::of(keyword))) }
}

/// Iterates over the members of an object or the items of an array.
fn children(value: &Value) -> impl Iterator<Item = &Value> {
    value
        .as_object()
        .into_iter()
        .flat_map(Map::values)
        .chain(value.as_array().into_iter().flatten())
}

fn child_count(value: &Value) -> usize {
    value.as_object().map(Map::len).or(value.as_array().map(Vec::len)).unwrap_or(0)
}

fn mark(evaluated: &mut Evaluated, position: usize) {
    if let Some(is_evaluated) = evaluated.get_mut(position) {
        *is_evaluated = true;
    }
}

impl<'g, 'j> Evaluator<'g, 'j> {
    fn new(graph: &'g Graph, json: &'j [u8], budget: Budget) -> Self {
        let long_numbers =
            if graph.has_multiple_of { LongNumbers::find(json) } else { LongNumbers::default() };
        Evaluator {
            graph,
            long_numbers,
            budget,
            scope: Vec::new(),
            violations: None,
            branch_depth: 0,
        }
    }

    fn apply(&mut self, id: SubschemaId, value: &Value, evaluated: &mut Evaluated) -> Outcome<'g> {
        let schema = &self.graph.subschemas[id];
        self.budget.charge(STEP_COST + schema.keywords.len())?;
        if self.scope.len() == MAX_DEPTH {
            return Err(TooComplex.into());
        }
        if schema.is_nullable && value.is_null() {
            return Ok(());
        }

        // The marks of a subschema that fails do not count, and it does not see those of its parent.
        let needs_marks = !evaluated.is_empty()
            || schema
                .keywords
                .last()
                .is_some_and(|last| matches!(last.rule, Rule::Unevaluated(..)));
        let mut marks = vec![false; if needs_marks { child_count(value) } else { 0 }];
        self.budget.charge(marks.len())?;
        self.scope.push(schema.resource);
        let outcome = schema.keywords.iter().enumerate().try_for_each(|(position, keyword)| {
            match self.check(keyword, value, &mut marks) {
                Err(Stop::Invalid(_)) if self.record((id, position), &keyword.rule, value) => {
                    Ok(())
                }
                Err(Stop::TooComplex(None)) => Err(Stop::TooComplex(Some(Failure::of(keyword)))),
                outcome => outcome,
            }
        });
        self.scope.pop();
        outcome?;
        evaluated.iter_mut().zip(marks).for_each(|(is_evaluated, mark)| *is_evaluated |= mark);
        Ok(())
    }

    /// Records a failed keyword. Returns false if the evaluation must stop instead.
    #[inline(never)]
    fn record(&mut self, keyword: (SubschemaId, usize), rule: &Rule, value: &Value) -> bool {
        let violations = self.violations.as_mut().filter(|_| self.branch_depth == 0);
        let Some(violations) = violations else { return false };
        *violations.entry(keyword).or_default() += violation_size(rule, value);
        true
    }

    /// Applies a subschema whose failure need not fail its parent. Returns that failure, if any.
    fn attempt(
        &mut self,
        id: SubschemaId,
        value: &Value,
        evaluated: &mut Evaluated,
    ) -> Result<Option<Failure<'g>>, Stop<'g>> {
        self.branch_depth += 1;
        let outcome = self.apply(id, value, evaluated);
        self.branch_depth -= 1;
        match outcome {
            Ok(()) => Ok(None),
            Err(Stop::Invalid(failure)) => Ok(Some(failure)),
            Err(too_complex) => Err(too_complex),
        }
    }

    /// Applies a subschema of the keyword `name` to a member or an item.
    fn apply_to_child(
        &mut self,
        (name, id): (&'static str, SubschemaId),
        (position, child): (usize, &Value),
        evaluated: &mut Evaluated,
    ) -> Outcome<'g> {
        mark(evaluated, position);
        self.apply(id, child, &mut []).map_err(|stop| stop.in_child(name, position))
    }

    fn check(
        &mut self,
        keyword: &'g Keyword,
        value: &Value,
        evaluated: &mut Evaluated,
    ) -> Outcome<'g> {
        match (&keyword.rule, value) {
            (Rule::Members(rule), Value::Object(members)) => {
                self.check_members(rule, members, evaluated)
            }
            (Rule::Items { prefix, rest }, Value::Array(items)) => {
                let ids = prefix.iter().chain(rest.iter().cycle());
                ids.zip(items.iter().enumerate())
                    .try_for_each(|(id, item)| self.apply_to_child(("items", *id), item, evaluated))
            }
            (Rule::Unevaluated(applies_to, id), _) if *applies_to == type_name(value) => {
                for child in children(value).enumerate() {
                    if !evaluated[child.0] {
                        self.apply_to_child((keyword.name, *id), child, evaluated)?;
                    }
                }
                Ok(())
            }
            (Rule::Reference(index), _) => {
                let id = self.resolve(*index)?;
                self.apply(id, value, evaluated)
            }
            (Rule::AllOf(ids), _) => {
                ids.iter().try_for_each(|id| self.apply(*id, value, evaluated))
            }
            (Rule::Union { branches, is_exclusive }, _) => {
                self.check_union(keyword, (branches, *is_exclusive), value, evaluated)
            }
            (Rule::Not(id), _) => require(keyword, self.attempt(*id, value, &mut [])?.is_some()),
            (Rule::If { condition, then, otherwise }, _) => {
                let failure = self.attempt(*condition, value, evaluated)?;
                let branch = if failure.is_none() { then } else { otherwise };
                branch.map_or(Ok(()), |id| self.apply(id, value, evaluated))
            }
            (Rule::Dependent(name, id), Value::Object(members)) => {
                self.budget.charge(STEP_COST + name.len())?;
                if members.contains_key(name) { self.apply(*id, value, evaluated) } else { Ok(()) }
            }
            (Rule::Contains { schema, min, max, marks_items }, Value::Array(items)) => {
                let evaluated = if *marks_items { evaluated } else { &mut [] };
                let count = self.count_matches(*schema, items, evaluated)?;
                require(keyword, (*min..=*max).contains(&count))
            }
            (Rule::MemberNames(id), Value::Object(members)) => {
                self.check_names(keyword, *id, members)
            }
            _ => require(keyword, self.is_satisfied(&keyword.rule, value)?),
        }
    }

    /// Checks a rule that has no subschemas. A rule for another type of value is satisfied.
    #[inline(never)]
    fn is_satisfied(&mut self, rule: &Rule, value: &Value) -> Result<bool, TooComplex> {
        Ok(match (rule, value) {
            (Rule::Never, _) => false,
            (Rule::Type(names), _) => {
                let is_integer = || value.as_f64().is_some_and(|number| number.fract() == 0.0);
                names.contains(&type_name(value)) || names.contains(&"integer") && is_integer()
            }
            (Rule::Enum(values, cost), _) => {
                self.budget.charge(*cost)?;
                values.contains(value)
            }
            (Rule::Bound { limit, side, is_exclusive }, Value::Number(number)) => {
                let ordering = numbers::compare(number, limit);
                ordering == *side || ordering == Ordering::Equal && !is_exclusive
            }
            (Rule::MultipleOf(divisor), Value::Number(number)) => {
                let text = self.long_numbers.text_of(number);
                self.budget.charge(STEP_COST * (4 + text.len() / 4))?;
                numbers::is_multiple(&text, divisor)
            }
            (Rule::Length { type_name: applies_to, limit, side }, _)
                if *applies_to == type_name(value) =>
            {
                self.budget.charge(value.as_str().map_or(0, str::len))?;
                length(value).cmp(limit) != side.reverse()
            }
            (Rule::Required { trigger, names }, Value::Object(members)) => {
                let costs = names.iter().chain(trigger).map(|name| STEP_COST / 4 + name.len());
                self.budget.charge(costs.sum())?;
                trigger.as_ref().is_some_and(|trigger| !members.contains_key(trigger))
                    || names.iter().all(|name| members.contains_key(name))
            }
            (Rule::Pattern(pattern), Value::String(text)) => {
                pattern.is_match(text, &mut self.budget)?
            }
            (Rule::UniqueItems, Value::Array(items)) => {
                self.budget.charge(comparison_cost(value) * STEP_COST / 4)?;
                items.iter().map(Value::to_string).collect::<BTreeSet<_>>().len() == items.len()
            }
            _ => true,
        })
    }

    fn resolve(&mut self, index: usize) -> Result<SubschemaId, TooComplex> {
        let target = &self.graph.targets[index];
        let anchors =
            target.dynamic_anchor.as_ref().and_then(|name| self.graph.dynamic_anchors.get(name));
        let Some(anchors) = anchors else {
            return Ok(target.id);
        };
        self.budget.charge(self.scope.len())?;
        Ok(self
            .scope
            .iter()
            .find_map(|resource| anchors.get(resource).copied())
            .unwrap_or(target.id))
    }

    fn check_members(
        &mut self,
        rule: &Members,
        members: &Map<String, Value>,
        evaluated: &mut Evaluated,
    ) -> Outcome<'g> {
        for (position, (name, member)) in members.iter().enumerate() {
            self.budget.charge(STEP_COST / 4 + name.len())?;
            let (child, mut is_listed) = ((position, member), false);
            if let Some(id) = rule.named.get(name) {
                is_listed = true;
                self.apply_to_child(("properties", *id), child, evaluated)?;
            }
            for (pattern, id) in &rule.matching {
                if pattern.is_match(name, &mut self.budget)? {
                    is_listed = true;
                    self.apply_to_child(("patternProperties", *id), child, evaluated)?;
                }
            }
            if let Some(id) = rule.others.filter(|_| !is_listed) {
                self.apply_to_child(("additionalProperties", id), child, evaluated)?;
            }
        }
        Ok(())
    }

    fn check_names(
        &mut self,
        keyword: &'g Keyword,
        id: SubschemaId,
        members: &Map<String, Value>,
    ) -> Outcome<'g> {
        for (position, name) in members.keys().enumerate() {
            self.budget.charge(name.len())?;
            if self.attempt(id, &name.as_str().into(), &mut [])?.is_some() {
                return Err(Stop::Invalid(Failure::of(keyword).in_child(keyword.name, position)));
            }
        }
        Ok(())
    }

    fn count_matches(
        &mut self,
        id: SubschemaId,
        items: &[Value],
        evaluated: &mut Evaluated,
    ) -> Result<u64, Stop<'g>> {
        let mut count = 0;
        for (position, item) in items.iter().enumerate() {
            let failure = self.attempt(id, item, &mut []);
            if failure.map_err(|stop| stop.in_child("contains", position))?.is_none() {
                count += 1;
                mark(evaluated, position);
            }
        }
        Ok(count)
    }

    fn check_union(
        &mut self,
        keyword: &'g Keyword,
        (branches, is_exclusive): (&[SubschemaId], bool),
        value: &Value,
        evaluated: &mut Evaluated,
    ) -> Outcome<'g> {
        let (mut match_count, mut failures) = (0, BranchFailures::default());
        for branch in branches {
            if !self.has_tags_of(*branch, value, &mut failures)? {
                continue;
            }
            match self.attempt(*branch, value, evaluated)? {
                Some(failure) => failures.add(failure),
                None if !is_exclusive && evaluated.is_empty() => return Ok(()),
                None => match_count += 1,
            }
        }
        match match_count {
            0 => {
                self.budget.charge(child_count(value))?;
                Err(Stop::Invalid(failures.into_closest(keyword, value)))
            }
            2.. if is_exclusive => Err(Stop::Invalid(Failure::ambiguous(keyword))),
            _ => Ok(()),
        }
    }

    /// Returns false if a tag rules out a branch, and then adds that to `failures`.
    fn has_tags_of(
        &mut self,
        branch: SubschemaId,
        value: &Value,
        failures: &mut BranchFailures<'g>,
    ) -> Result<bool, TooComplex> {
        let (graph, mut matching_count, mut wrong_tag) = (self.graph, 0, None);
        for tag in &graph.tags[&branch] {
            self.budget.charge(STEP_COST / 4 + tag.name.len())?;
            // A subschema on the way to the keyword may be nullable.
            let Some(member) = value.get(&tag.name).filter(|member| !member.is_null()) else {
                continue;
            };
            let keyword = &graph.subschemas[tag.keyword.0].keywords[tag.keyword.1];
            if self.is_satisfied(&keyword.rule, member)? {
                matching_count += 1;
            } else {
                wrong_tag.get_or_insert((&tag.name, keyword));
            }
        }
        if let Some((name, keyword)) = wrong_tag {
            failures.add_wrong_tag(name, keyword, matching_count);
        }
        Ok(wrong_tag.is_none())
    }
}
