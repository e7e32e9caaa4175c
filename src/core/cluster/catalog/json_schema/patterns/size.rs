//! Estimates the memory of a pattern, and the worst-case cost of its automaton.

use regex_syntax::ast::{AssertionKind, Ast, RepetitionKind, RepetitionRange};

/// The approximate number of states in a Unicode class such as `\p{L}`.
const UNICODE_CLASS_STATES: usize = 300;

/// Returns the minimum and maximum number of iterations.
pub(super) fn bounds(kind: &RepetitionKind) -> (usize, Option<usize>) {
    let (min, max) = match *kind {
        RepetitionKind::ZeroOrOne => (0, Some(1)),
        RepetitionKind::ZeroOrMore => (0, None),
        RepetitionKind::OneOrMore => (1, None),
        RepetitionKind::Range(RepetitionRange::Exactly(count)) => (count, Some(count)),
        RepetitionKind::Range(RepetitionRange::AtLeast(min)) => (min, None),
        RepetitionKind::Range(RepetitionRange::Bounded(min, max)) => (min, Some(max)),
    };
    (min as usize, max.map(|max| max as usize))
}

/// Returns the number of copies of its operand that a repetition compiles to.
fn copy_count(kind: &RepetitionKind) -> usize {
    let (min, max) = bounds(kind);
    max.unwrap_or(min).max(1)
}

/// Returns the size of the Unicode classes in a part of a pattern.
pub(super) fn unicode_class_size(text: &str) -> usize {
    text.matches(r"\p").chain(text.matches(r"\P")).count() * UNICODE_CLASS_STATES
}

/// Returns the approximate number of states of the automaton for `pattern`.
pub(super) fn state_count(pattern: &str, ast: &Ast) -> usize {
    expanded_size(ast, &|atom| {
        let text = &pattern[atom.span().start.offset..atom.span().end.offset];
        1 + text.len() / 16 + unicode_class_size(text)
    })
}

/// Sums the weights of a pattern's atoms, with counted repetitions expanded.
pub(super) fn expanded_size(ast: &Ast, weight: &dyn Fn(&Ast) -> usize) -> usize {
    let sum = |asts: &[Ast]| {
        asts.iter().map(|ast| expanded_size(ast, weight)).fold(0, usize::saturating_add)
    };
    match ast {
        Ast::Group(group) => expanded_size(&group.ast, weight).saturating_add(1),
        Ast::Alternation(alternation) => sum(&alternation.asts),
        Ast::Concat(concat) => sum(&concat.asts),
        Ast::Repetition(repetition) => {
            expanded_size(&repetition.ast, weight).saturating_mul(copy_count(&repetition.op.kind))
        }
        atom => weight(atom),
    }
}

/// Returns the number of characters in every match, or `None` if that varies.
pub(super) fn fixed_length(ast: &Ast) -> Option<usize> {
    match ast {
        Ast::Empty(_) | Ast::Flags(_) | Ast::Assertion(_) => Some(0),
        Ast::Group(group) => fixed_length(&group.ast),
        Ast::Concat(concat) => concat.asts.iter().map(fixed_length).sum(),
        Ast::Alternation(alternation) => {
            let lengths = alternation.asts.iter().map(fixed_length);
            lengths.reduce(|one, other| one.filter(|_| one == other))?
        }
        Ast::Repetition(repetition) => match repetition.op.kind {
            RepetitionKind::Range(RepetitionRange::Exactly(count)) => {
                fixed_length(&repetition.ast)?.checked_mul(count as usize)
            }
            _ => None,
        },
        _ => Some(1),
    }
}

/// Returns how many atoms can be active at once. `is_anchored` says that matches of `ast` start at only
/// one position of the text. They then pass through parts of fixed length in lockstep.
pub(super) fn width(ast: &Ast, mut is_anchored: bool) -> usize {
    match ast {
        Ast::Group(group) => width(&group.ast, is_anchored),
        Ast::Alternation(alternation) => {
            alternation.asts.iter().map(|ast| width(ast, is_anchored)).sum()
        }
        Ast::Concat(concat) => {
            let (mut widest_in_lockstep, mut others) = (0, 0);
            for part in &concat.asts {
                let part_width = width(part, is_anchored);
                is_anchored = match part {
                    Ast::Assertion(assertion) if assertion.kind == AssertionKind::StartLine => true,
                    _ => is_anchored && fixed_length(part).is_some(),
                };
                if is_anchored {
                    widest_in_lockstep = part_width.max(widest_in_lockstep);
                } else {
                    others += part_width;
                }
            }
            widest_in_lockstep + others
        }
        Ast::Repetition(repetition) if is_anchored && fixed_length(&repetition.ast) > Some(0) => {
            width(&repetition.ast, true)
        }
        _ => expanded_size(ast, &|_| 1),
    }
}
