//! Checks the merge laws on one set of siblings.
//!
//! Reports the first violation, checking simple laws first. Exceeding a limit counts as a violation
//! only if the inputs are small.
//!
//! The exhaustive check tries every order and grouping, so it suits only a few siblings. The quick
//! check of a lawful merge makes at most eleven calls, however many siblings there are.

use crate::case::{SiblingSet, default_item};
use crate::finding::{Law, Side, Violation, Within, join_names, sibling_label};
use crate::subject::{
    Answer, Failure, Item, Outcome, Sibling, Subject, results_equivalent, stand_in,
};

pub(crate) type BoxedViolation = Box<Violation>;

/// The outcome of a test case that violated no law.
#[derive(Clone, Debug)]
pub(crate) enum CaseOutcome {
    /// The module resolved two or more siblings.
    Resolved(Option<Vec<u8>>),
    /// The case had at most one sibling, so it tested little.
    SingleSibling,
    Unresolved,
    /// The module rejected the input with this error.
    Rejected(String),
    /// A resource limit or host failure aborted the case.
    Aborted,
}

/// Returns whether two results are consistent. Any two errors match. Host failures, and limits
/// exceeded on large values, are inconclusive and match anything.
fn results_match(subject: &dyn Subject, left: &Answer, right: &Answer, is_large: bool) -> bool {
    let is_inconclusive = |result: &Answer| match result {
        Err(Failure::Unavailable(_)) => true,
        Err(Failure::Limit(..)) => is_large,
        _ => false,
    };
    match (left, right) {
        _ if is_inconclusive(left) || is_inconclusive(right) => true,
        (Err(_), Err(_)) => true,
        _ => results_equivalent(subject, left, right),
    }
}

/// Returns all permutations of `0..count`, starting with the identity.
fn permutations(count: usize) -> Vec<Vec<usize>> {
    let mut orders = vec![vec![]];
    for next in 0..count {
        orders = orders
            .into_iter()
            .flat_map(|order: Vec<usize>| {
                (0..=order.len()).rev().map(move |at| {
                    let mut longer = order.clone();
                    longer.insert(at, next);
                    longer
                })
            })
            .collect();
    }
    orders
}

/// An operand of a merge expression: an original sibling or the result of a nested merge.
#[derive(Clone)]
struct Operand {
    sibling: Sibling,
    formula: String,
    is_fold: bool,
    /// The merges that produced this operand, outermost last.
    subexpressions: Vec<Within>,
}

fn formula(operands: &[&Operand]) -> String {
    let operands: Vec<&str> = operands.iter().map(|operand| operand.formula.as_str()).collect();
    format!("fold({})", operands.join(", "))
}

fn names(operands: &[&Operand]) -> String {
    join_names(&operands.iter().map(|operand| operand.formula.clone()).collect::<Vec<_>>())
}

/// Sorts operands by dot, as a node does before it calls the module.
fn sorted_by_dot(mut operands: Vec<&Operand>) -> Vec<&Operand> {
    operands.sort_by(|one, other| one.sibling.dot.cmp(&other.sibling.dot));
    operands
}

struct MergeChecker<'a> {
    subject: &'a dyn Subject,
    item: &'a Item,
    operands: Vec<Operand>,
    is_large: bool,
}

/// Checks that merging these siblings is deterministic, commutative, associative, idempotent and
/// closed.
pub(crate) fn check_merge_laws(
    subject: &dyn Subject,
    values: &SiblingSet,
) -> Result<CaseOutcome, BoxedViolation> {
    if values.siblings.is_empty() {
        return Ok(CaseOutcome::SingleSibling);
    }
    MergeChecker::new(subject, values).check_all()
}

/// Merges the siblings reversed, repeated and regrouped. These are a few of the expressions that
/// [`check_merge_laws`] tries.
pub(crate) fn check_quickly(
    subject: &dyn Subject,
    values: &SiblingSet,
) -> Result<(), BoxedViolation> {
    if values.siblings.len() < 2 {
        return Ok(());
    }
    MergeChecker::new(subject, values).check_some()
}

impl<'a> MergeChecker<'a> {
    fn new(subject: &'a dyn Subject, values: &'a SiblingSet) -> Self {
        let operands = values.siblings.iter().enumerate().map(|(index, sibling)| Operand {
            sibling: sibling.clone(),
            formula: sibling_label(index),
            is_fold: false,
            subexpressions: vec![],
        });
        let operands = operands.collect();
        MergeChecker { subject, item: &values.item, operands, is_large: values.is_large }
    }
}

impl MergeChecker<'_> {
    fn check_some(&self) -> Result<(), BoxedViolation> {
        let all: Vec<&Operand> = self.operands.iter().collect();
        let (last, expected) = (all.len() - 1, self.fold(&all));
        if let Err(failure) = &expected {
            self.check_failure(failure, &all)?;
        }
        let reversed = Vec::from_iter(all.iter().rev().copied());
        self.check_equal(Law::OrderFree, &expected, &reversed, "in reverse order")?;

        let groupings: [&dyn Fn(usize) -> bool; 3] =
            [&|index| index < last, &|index| index > 0, &|index| index % 2 == 0];
        for is_member in groupings.into_iter().filter(|_| all.len() > 2) {
            let select = |is_wanted: bool| {
                let indexes = (0..=last).filter(|index| is_member(*index) == is_wanted);
                Vec::from_iter(indexes.map(|index| all[index]))
            };
            let (members, outside) = (select(true), select(false));
            let Some(group) = self.merge_operands(&members) else { continue };
            let description = format!("{} first, then {}", names(&members), names(&outside));
            let operands = sorted_by_dot([vec![&group], outside].concat());
            self.check_equal(Law::Regroupable, &expected, &operands, &description)?;
        }

        let value = match &expected {
            Ok(Outcome::Merged(value)) => Some(value.clone()),
            Ok(Outcome::Deleted) => None,
            Ok(Outcome::Unresolved) | Err(_) => return Ok(()),
        };
        let twice = [&all[..], &all[..]].concat();
        self.check_equal(Law::Idempotent, &expected, &twice, "everything twice")?;
        let folded = self.merged_operand(&all, value);
        for operand in [all[0], all[last]] {
            let description = format!("the result, merged with {} again", operand.formula);
            let pair = sorted_by_dot(vec![&folded, operand]);
            self.check_equal(Law::Idempotent, &expected, &pair, &description)?;
        }
        Ok(())
    }

    fn check_all(&self) -> Result<CaseOutcome, BoxedViolation> {
        let all: Vec<&Operand> = self.operands.iter().collect();
        let expected = self.fold(&all);
        self.check_deterministic(&expected, &all)?;
        if let Err(failure) = &expected {
            self.check_failure(failure, &all)?;
        }
        self.check_commutative(&expected)?;
        self.check_associative(&expected, &all)?;
        match expected {
            Ok(Outcome::Merged(value)) => {
                self.check_idempotent(Some(value.clone()), &all)?;
                Ok(self.resolved_outcome(Some(value)))
            }
            Ok(Outcome::Deleted) => {
                self.check_idempotent(None, &all)?;
                Ok(self.resolved_outcome(None))
            }
            Ok(Outcome::Unresolved) => Ok(CaseOutcome::Unresolved),
            Err(Failure::Refused(text) | Failure::Trapped(text)) => Ok(CaseOutcome::Rejected(text)),
            Err(Failure::Limit(..) | Failure::Unavailable(_)) => Ok(CaseOutcome::Aborted),
        }
    }

    fn resolved_outcome(&self, value: Option<Vec<u8>>) -> CaseOutcome {
        if self.operands.len() > 1 {
            CaseOutcome::Resolved(value)
        } else {
            CaseOutcome::SingleSibling
        }
    }

    fn fold(&self, operands: &[&Operand]) -> Answer {
        let siblings: Vec<&Sibling> = operands.iter().map(|operand| &operand.sibling).collect();
        self.subject.fold(self.item, &siblings)
    }

    /// Checks that repeating the merge gives the same result after an intervening merge of another
    /// item.
    fn check_deterministic(
        &self,
        expected: &Answer,
        all: &[&Operand],
    ) -> Result<(), BoxedViolation> {
        let mut other_item = default_item();
        other_item.table = "another-table".to_owned();
        other_item.partition_key = b"another item".to_vec();
        other_item.sort_key = Some(b"s".to_vec());
        // Merge another item and ignore the result, to expose a module that keeps data between
        // calls.
        let last = &all[all.len() - 1].sibling;
        drop(self.subject.fold(&other_item, &[last]));
        let repeated = self.fold(all);
        let is_unavailable = |result: &Answer| matches!(result, Err(Failure::Unavailable(_)));
        if *expected == repeated || is_unavailable(expected) || is_unavailable(&repeated) {
            return Ok(());
        }
        Err(self.violation(
            Law::Deterministic,
            self.side(all, "once", expected.clone()),
            self.side(all, "again, after another item", repeated),
        ))
    }

    /// Reports a trap or exceeded limit as a violation if the module accepts each sibling
    /// individually.
    fn check_failure(&self, failure: &Failure, all: &[&Operand]) -> Result<(), BoxedViolation> {
        let is_violation = match failure {
            Failure::Trapped(_) => true,
            Failure::Limit(..) => !self.is_large,
            Failure::Refused(_) | Failure::Unavailable(_) => false,
        };
        if !is_violation {
            return Ok(());
        }
        let right = self.side(all, "all at once", Err(failure.clone()));
        if let ([only], Failure::Limit(..)) = (all, failure) {
            let input = Side {
                formula: only.formula.clone(),
                words: "the written value".to_owned(),
                answer: Ok(only.sibling.value.clone().map_or(Outcome::Deleted, Outcome::Merged)),
                within: vec![],
            };
            return Err(self.violation(Law::Closed, input, right));
        }
        if all.len() < 2 {
            return Ok(());
        }
        let mut first = None;
        for operand in all {
            let single_result = self.fold(&[operand]);
            if single_result.is_err() {
                return Ok(());
            }
            first.get_or_insert_with(|| {
                self.side(&[operand], "each sibling alone is accepted", single_result)
            });
        }
        match first {
            Some(left) => Err(self.violation(Law::Closed, left, right)),
            None => Ok(()),
        }
    }

    fn check_commutative(&self, expected: &Answer) -> Result<(), BoxedViolation> {
        for order in permutations(self.operands.len()).iter().skip(1) {
            let operands: Vec<&Operand> =
                order.iter().map(|index| &self.operands[*index]).collect();
            self.check_equal(Law::OrderFree, expected, &operands, "in another order")?;
        }
        Ok(())
    }

    fn check_idempotent(
        &self,
        value: Option<Vec<u8>>,
        all: &[&Operand],
    ) -> Result<(), BoxedViolation> {
        let expected = Ok(value.clone().map_or(Outcome::Deleted, Outcome::Merged));
        for (index, operand) in all.iter().enumerate() {
            let mut repeated = all.to_vec();
            repeated.insert(index, operand);
            let description = format!("with {} twice", operand.formula);
            self.check_equal(Law::Idempotent, &expected, &repeated, &description)?;
        }
        if all.len() > 1 {
            let twice = [all, all].concat();
            self.check_equal(Law::Idempotent, &expected, &twice, "everything twice")?;
        }
        let folded = self.merged_operand(all, value);
        self.check_equal(Law::Closed, &expected, &[&folded], "the result, merged alone")?;
        let twice = [&folded, &folded];
        self.check_equal(Law::Idempotent, &expected, &twice, "the result, twice")?;
        let mut with_all = all.to_vec();
        with_all.push(&folded);
        let description = "the result, merged with its inputs";
        self.check_equal(Law::Idempotent, &expected, &sorted_by_dot(with_all), description)?;
        if all.len() > 1 {
            for operand in all {
                let description = format!("the result, merged with {} again", operand.formula);
                let pair = sorted_by_dot(vec![&folded, operand]);
                self.check_equal(Law::Idempotent, &expected, &pair, &description)?;
            }
        }
        Ok(())
    }

    /// Checks associativity: merges each subset of two or more siblings first (a node never merges
    /// a single one), then adds the rest, individually and merged. Also checks overlapping and
    /// nested subsets.
    fn check_associative(&self, expected: &Answer, all: &[&Operand]) -> Result<(), BoxedViolation> {
        let count = all.len();
        if count < 3 {
            return Ok(());
        }
        let full = (1usize << count) - 1;
        let members = |mask: usize| -> Vec<&Operand> {
            (0..count).filter(|index| mask & (1 << index) != 0).map(|index| all[index]).collect()
        };
        // Merge each subset once and cache the result.
        let groups: Vec<Option<Operand>> = (0..=full)
            .map(|mask| {
                (mask != full && mask.count_ones() >= 2)
                    .then(|| self.merge_operands(&members(mask)))
                    .flatten()
            })
            .collect();
        for mask in 1..full {
            let Some(group) = &groups[mask] else {
                continue;
            };
            let outside = members(full & !mask);
            let description = format!("{} first, then {}", names(&members(mask)), names(&outside));
            let mut operands = vec![group];
            operands.extend(&outside);
            self.check_equal(Law::Regroupable, expected, &sorted_by_dot(operands), &description)?;
            if let Some(others) = &groups[full & !mask]
                && mask < full & !mask
            {
                let description = format!(
                    "{} first, {} first, then both",
                    names(&members(mask)),
                    names(&outside)
                );
                let operands = sorted_by_dot(vec![group, others]);
                self.check_equal(Law::Regroupable, expected, &operands, &description)?;
            }
        }
        self.check_overlapping(expected, &groups, full, &members)?;
        self.check_nested(expected, all)
    }

    /// Checks merging the results of two subsets that share a sibling, as happens when two replicas
    /// merge independently. Both results may inherit that sibling's dot, so sorting by dot does not
    /// fix their order, and both orders are tried.
    fn check_overlapping<'a>(
        &self,
        expected: &Answer,
        groups: &[Option<Operand>],
        full: usize,
        members: &dyn Fn(usize) -> Vec<&'a Operand>,
    ) -> Result<(), BoxedViolation> {
        for left in 1..full {
            for right in left + 1..full {
                let overlap = left & right;
                // Five siblings have 180 overlapping pairs. Those that share exactly one sibling
                // suffice.
                if left | right != full || overlap.count_ones() != 1 {
                    continue;
                }
                let (Some(one), Some(other)) = (&groups[left], &groups[right]) else {
                    continue;
                };
                let description = format!(
                    "{} first, {} first, then both",
                    names(&members(left)),
                    names(&members(right))
                );
                self.check_equal(Law::Regroupable, expected, &[one, other], &description)?;
                self.check_equal(Law::Regroupable, expected, &[other, one], &description)?;
            }
        }
        Ok(())
    }

    /// Checks merging the siblings one at a time, from either end.
    fn check_nested(&self, expected: &Answer, all: &[&Operand]) -> Result<(), BoxedViolation> {
        if all.len() < 4 {
            return Ok(());
        }
        let mut backwards = all.to_vec();
        backwards.reverse();
        for order in [all.to_vec(), backwards] {
            let mut merged = order[0].clone();
            let (last, middle) = order[1..].split_last().expect("four or more");
            let mut all_resolved = true;
            for operand in middle {
                match self.merge_operands(&sorted_by_dot(vec![&merged, operand])) {
                    Some(next) => merged = next,
                    None => {
                        all_resolved = false;
                        break;
                    }
                }
            }
            if all_resolved {
                let description = format!("one at a time, {} last", last.formula);
                let operands = sorted_by_dot(vec![&merged, last]);
                self.check_equal(Law::Regroupable, expected, &operands, &description)?;
            }
        }
        Ok(())
    }

    /// Merges operands into a new operand. Returns `None` if the merge fails or is unresolved.
    fn merge_operands(&self, operands: &[&Operand]) -> Option<Operand> {
        match self.fold(operands) {
            Ok(Outcome::Merged(value)) => Some(self.merged_operand(operands, Some(value))),
            Ok(Outcome::Deleted) => Some(self.merged_operand(operands, None)),
            Ok(Outcome::Unresolved) | Err(_) => None,
        }
    }

    fn merged_operand(&self, operands: &[&Operand], value: Option<Vec<u8>>) -> Operand {
        let siblings: Vec<&Sibling> = operands.iter().map(|operand| &operand.sibling).collect();
        let formula = formula(operands);
        let mut subexpressions: Vec<Within> =
            operands.iter().flat_map(|operand| operand.subexpressions.clone()).collect();
        subexpressions.push(Within { formula: formula.clone(), value: value.clone() });
        Operand { sibling: stand_in(&siblings, value), formula, is_fold: true, subexpressions }
    }

    /// Checks that merging `operands` gives the `expected` result.
    fn check_equal(
        &self,
        law: Law,
        expected: &Answer,
        operands: &[&Operand],
        description: &str,
    ) -> Result<(), BoxedViolation> {
        let result = self.fold(operands);
        if results_match(self.subject, expected, &result, self.is_large) {
            return Ok(());
        }
        let is_crash =
            |result: &Answer| matches!(result, Err(Failure::Trapped(_) | Failure::Limit(..)));
        let has_merged_input = operands.iter().any(|operand| operand.is_fold);
        let law = match &result {
            _ if is_crash(&result) || is_crash(expected) => Law::Closed,
            Err(_) if has_merged_input => Law::Closed,
            _ if law == Law::Closed => Law::Idempotent,
            _ => law,
        };
        let all: Vec<&Operand> = self.operands.iter().collect();
        let left = self.side(&all, "all at once", expected.clone());
        Err(self.violation(law, left, self.side(operands, description, result)))
    }

    fn side(&self, operands: &[&Operand], description: &str, result: Answer) -> Side {
        let mut subexpressions: Vec<Within> = Vec::new();
        for inner in operands.iter().flat_map(|operand| &operand.subexpressions) {
            if !subexpressions.contains(inner) {
                subexpressions.push(inner.clone());
            }
        }
        Side {
            formula: formula(operands),
            words: description.to_owned(),
            answer: result,
            within: subexpressions,
        }
    }

    fn violation(&self, law: Law, left: Side, right: Side) -> BoxedViolation {
        let siblings = self.operands.iter().map(|operand| operand.sibling.clone());
        Box::new(Violation { law, left, right, siblings: siblings.collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permutations_are_complete_and_start_with_identity() {
        let mut orders = permutations(5);
        assert_eq!(orders[0], [0, 1, 2, 3, 4]);
        orders.sort();
        orders.dedup();
        assert_eq!(orders.len(), 120);
    }
}
