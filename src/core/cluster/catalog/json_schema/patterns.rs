//! Compiles a schema's regular expressions, and charges each match with its worst-case cost.
//!
//! Most patterns run on an automaton, whose cost is the length of the text times the number of states
//! that can be active at once. Lookarounds and backreferences need backtracking. That engine does not
//! report its steps, so it runs with rising limits, each of which is charged in full.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use regex_automata::meta;
use regex_syntax::ast::parse::ParserBuilder;
use regex_syntax::ast::{AssertionKind, Ast, RepetitionKind, RepetitionRange};

use super::ecmascript::{self, Translation};
use super::evaluate::{Budget, STEP_COST, TooComplex};

/// Maximum total size of a schema's patterns, in states. Bounds their memory.
const MAX_STATES: usize = 400_000;
/// Above this size, a pattern gets no DFA, whose reverse automaton is many times as large.
const MAX_DFA_STATES: usize = 10_000;
/// The approximate number of states in a Unicode class such as `\p{L}`.
const UNICODE_CLASS_STATES: usize = 300;
/// Maximum memory of one automaton.
const MAX_AUTOMATON_BYTES: usize = 32 << 20;
/// Maximum nesting depth of a translated pattern, which is compiled recursively.
const MAX_PATTERN_DEPTH: u32 = 56;
/// The numbers of backtracking steps that a match is tried with. Each step may read the whole text.
const BACKTRACK_LIMITS: [usize; 5] = [16, 128, 1_024, 8_192, 65_536];

/// A compiled regular expression.
pub(super) struct Pattern {
    pub source: String,
    /// Whether release 0.4 rejects the pattern.
    pub is_new_syntax: bool,
    pub translation: Translation,
    /// The number of states that can be active at once.
    width: usize,
    /// `None` if the pattern needs backtracking.
    automaton: Option<meta::Regex>,
    /// One per limit, compiled on first use.
    backtrackers: [OnceLock<Option<fancy_regex::Regex>>; BACKTRACK_LIMITS.len()],
}

/// The patterns of one schema. Generators repeat them, so each is compiled once.
#[derive(Default)]
pub(super) struct Patterns {
    by_source: BTreeMap<String, Arc<Pattern>>,
    state_count: usize,
}

impl Patterns {
    /// Compiles a pattern. Returns a message for its author if it is invalid or too large.
    pub fn compile(&mut self, source: &str) -> Result<Arc<Pattern>, String> {
        if let Some(pattern) = self.by_source.get(source) {
            return Ok(pattern.clone());
        }
        let invalid =
            |cause: &dyn std::fmt::Display| format!("invalid pattern {source:?}: {cause}");
        let parse = |text: &str| {
            ParserBuilder::new().nest_limit(MAX_PATTERN_DEPTH).build().parse(text).map_err(Box::new)
        };
        let translation = ecmascript::translate(source).map_err(|cause| invalid(&cause))?;
        let ast = parse(&translation.regular).map_err(|error| invalid(error.kind()))?;
        let state_count = expanded_size(&ast, &|atom| {
            let text = &translation.regular[atom.span().start.offset..atom.span().end.offset];
            let class_count = text.matches("\\p").chain(text.matches("\\P")).count();
            1 + text.len() / 16 + class_count * UNICODE_CLASS_STATES
        });
        self.state_count = self.state_count.saturating_add(state_count);
        if self.state_count > MAX_STATES {
            return Err(
                "the patterns are too large; replace counted repetitions with maxLength".into()
            );
        }

        let (automaton, width) = if translation.needs_backtracking {
            compile_backtracker(&translation, BACKTRACK_LIMITS[0])
                .map_err(|error| invalid(&error))?;
            (None, expanded_size(&ast, &|_| 1))
        } else {
            let config = meta::Config::new()
                .nfa_size_limit(Some(MAX_AUTOMATON_BYTES))
                .hybrid(state_count <= MAX_DFA_STATES)
                .dfa(false)
                .onepass(false);
            let automaton = meta::Builder::new().configure(config).build(&translation.regular);
            let automaton = automaton.map_err(|error| match error.syntax_error() {
                Some(regex_syntax::Error::Translate(cause)) => invalid(cause.kind()),
                _ => invalid(&"it is too large; replace counted repetitions with maxLength"),
            })?;
            let is_multiline = ecmascript::has_inline_flag(source, 'm');
            (
                Some(automaton),
                if is_multiline { expanded_size(&ast, &|_| 1) } else { width(&ast, false) },
            )
        };
        let pattern = Arc::new(Pattern {
            source: source.to_owned(),
            is_new_syntax: parse(source).is_err(),
            translation,
            width,
            automaton,
            backtrackers: Default::default(),
        });
        self.by_source.insert(source.to_owned(), pattern.clone());
        Ok(pattern)
    }
}

fn compile_backtracker(
    translation: &Translation,
    limit: usize,
) -> Result<fancy_regex::Regex, String> {
    let mut builder = fancy_regex::RegexBuilder::new(&translation.full);
    builder.backtrack_limit(limit).delegate_size_limit(MAX_AUTOMATON_BYTES);
    builder.build().map_err(|error| error.to_string())
}

impl Pattern {
    /// Returns whether the pattern matches any part of `text`.
    pub fn is_match(&self, text: &str, budget: &mut Budget) -> Result<bool, TooComplex> {
        let length = text.len() + 1;
        budget.charge(length.saturating_mul(self.width).saturating_add(STEP_COST))?;
        if let Some(automaton) = &self.automaton {
            return Ok(automaton.is_match(text));
        }
        for (limit, backtracker) in BACKTRACK_LIMITS.into_iter().zip(&self.backtrackers) {
            // Between two steps, the engine runs DFAs, which are several times faster per state.
            budget.charge(
                (length + STEP_COST).saturating_mul(limit).saturating_mul(1 + self.width / 32),
            )?;
            let backtracker =
                backtracker.get_or_init(|| compile_backtracker(&self.translation, limit).ok());
            if let Some(Ok(is_match)) = backtracker.as_ref().map(|regex| regex.is_match(text)) {
                return Ok(is_match);
            }
        }
        Err(TooComplex)
    }
}

/// Returns the number of copies of its operand that a repetition compiles to.
fn copy_count(kind: &RepetitionKind) -> usize {
    match kind {
        RepetitionKind::Range(
            RepetitionRange::Exactly(count)
            | RepetitionRange::AtLeast(count)
            | RepetitionRange::Bounded(_, count),
        ) => (*count).max(1) as usize,
        _ => 1,
    }
}

/// Sums the weights of a pattern's atoms, with counted repetitions expanded.
fn expanded_size(ast: &Ast, weight: &dyn Fn(&Ast) -> usize) -> usize {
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
fn fixed_length(ast: &Ast) -> Option<usize> {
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
/// one position of the text. They then pass through parts of fixed length in step.
fn width(ast: &Ast, mut is_anchored: bool) -> usize {
    match ast {
        Ast::Group(group) => width(&group.ast, is_anchored),
        Ast::Alternation(alternation) => {
            alternation.asts.iter().map(|ast| width(ast, is_anchored)).sum()
        }
        Ast::Concat(concat) => {
            let (mut widest_in_step, mut others) = (0, 0);
            for part in &concat.asts {
                let part_width = width(part, is_anchored);
                is_anchored = match part {
                    Ast::Assertion(assertion) if assertion.kind == AssertionKind::StartLine => true,
                    _ => is_anchored && fixed_length(part).is_some(),
                };
                if is_anchored {
                    widest_in_step = part_width.max(widest_in_step);
                } else {
                    others += part_width;
                }
            }
            widest_in_step + others
        }
        Ast::Repetition(repetition) if is_anchored && fixed_length(&repetition.ast) > Some(0) => {
            width(&repetition.ast, true)
        }
        _ => expanded_size(ast, &|_| 1),
    }
}
