//! Compiles a schema's regular expressions, and chooses the engine for each match.
//!
//! Most patterns run on a library's automaton. It cannot be stopped, so it is charged its worst case: the
//! length of the text times the number of states that can be active at once. The others run on
//! kinfold's backtracker, which is charged the steps that it takes. No library fits there: `regress`
//! has no step limit, and `fancy-regex` differs from ECMAScript and counts only some of its steps.

mod backtracker;
mod ecmascript;
mod legacy;
mod program;
mod size;

use std::collections::BTreeMap;
use std::sync::Arc;

use regex_automata::meta;
use regex_syntax::ast::Ast;
use regex_syntax::ast::parse::ParserBuilder;

use self::ecmascript::Translation;
use self::legacy::LegacyPattern;
use self::program::Program;
use super::evaluate::{Budget, STEP_COST, TooComplex};

/// Maximum total size of a schema's patterns, in atoms with counted repetitions expanded.
const MAX_SIZE: usize = 400_000;
/// Bounds the memory of a schema's programs. An atom rarely takes more than five instructions.
const MAX_INSTRUCTIONS: usize = 10 * MAX_SIZE;
/// Bounds the memory of a schema's automata. Further patterns run on the backtracker.
const MAX_STATES: usize = 400_000;
/// Above this size, a pattern gets no DFA, whose reverse automaton is many times as large.
const MAX_DFA_STATES: usize = 10_000;
/// Maximum memory of one automaton. A larger pattern runs on the backtracker.
const MAX_AUTOMATON_BYTES: usize = 32 << 20;
/// Maximum nesting depth of a translated pattern, which is compiled recursively.
const MAX_PATTERN_DEPTH: u32 = 56;
/// With more active states, the worst case of 1 MiB of text takes over half of the budget. It is
/// rare, so the backtracker is tried first.
const MAX_NARROW_WIDTH: usize = 64;
/// That attempt ends after this fraction of the automaton's cost.
const ATTEMPT_DIVISOR: usize = 4;

const TOO_LARGE: &str = "the patterns are too large; replace counted repetitions with maxLength";

/// A compiled regular expression.
pub(super) struct Pattern {
    pub source: String,
    /// An approximation in Rust's syntax, from which samples are generated.
    pub regular: String,
    /// Whether release 0.4 parsed the pattern differently.
    pub is_ambiguous: bool,
    engine: Engine,
}

enum Engine {
    Backtracker(Program),
    Automaton {
        regex: meta::Regex,
        /// The number of states that can be active at once.
        width: usize,
        /// Set if the width exceeds [`MAX_NARROW_WIDTH`].
        first_attempt: Option<Program>,
    },
}

/// The patterns of one schema. Generators repeat them, so each is compiled once.
pub(super) struct Patterns {
    by_source: BTreeMap<String, Arc<Pattern>>,
    remaining_size: usize,
    remaining_instructions: usize,
    remaining_states: usize,
}

impl Default for Patterns {
    fn default() -> Self {
        Patterns {
            by_source: BTreeMap::new(),
            remaining_size: MAX_SIZE,
            remaining_instructions: MAX_INSTRUCTIONS,
            remaining_states: MAX_STATES,
        }
    }
}

impl Patterns {
    /// Compiles a pattern. Returns a message for its author if it is invalid or too large.
    pub fn compile(&mut self, source: &str) -> Result<Arc<Pattern>, String> {
        if let Some(pattern) = self.by_source.get(source) {
            return Ok(pattern.clone());
        }
        let pattern = self.compile_in_any_syntax(source);
        let pattern =
            Arc::new(pattern.map_err(|cause| format!("invalid pattern {source:?}: {cause}"))?);
        self.by_source.insert(source.to_owned(), pattern.clone());
        Ok(pattern)
    }

    /// Prefers ECMAScript, and falls back to the syntax of release 0.4.
    fn compile_in_any_syntax(&mut self, source: &str) -> Result<Pattern, String> {
        let translation = ecmascript::translate(source).map_err(str::to_owned);
        let Some(legacy) = LegacyPattern::parse(source) else {
            return self.build(source, translation?);
        };
        match translation {
            // Only Rust's parser knows the comments that this flag allows.
            Ok(translation)
                if translation.flags.contains('x') && parse(&translation.regular).is_ok() =>
            {
                self.build(source, legacy.translate())
            }
            _ => translation
                .and_then(|translation| self.build(source, translation))
                .map(|pattern| Pattern { is_ambiguous: legacy.is_ambiguous, ..pattern })
                .or_else(|_| self.build(source, legacy.translate())),
        }
    }

    fn build(&mut self, source: &str, translation: Translation) -> Result<Pattern, String> {
        let regular = &translation.regular;
        let ast = parse(regular)?;
        let atom_count = size::expanded_size(&ast, &|_| 1);
        let size = atom_count.saturating_add(size::unicode_class_size(source));
        self.remaining_size = self.remaining_size.checked_sub(size).ok_or(TOO_LARGE)?;

        let state_count = size::state_count(regular, &ast);
        let has_capacity = state_count <= self.remaining_states;
        self.remaining_states -= if has_capacity { state_count } else { 0 };
        // The automaton can miss a match after it has found `\B` between the bytes of a character.
        let is_regular = translation.irregular.is_empty() && !regular.contains(r"(?-u:\B)");
        let automaton =
            (has_capacity && is_regular).then(|| build_automaton(regular, state_count)).flatten();
        let mut program = || program::compile(&translation, &ast, &mut self.remaining_instructions);
        let engine = match automaton {
            Some(regex) => {
                let is_multiline = translation.flags.contains('m');
                let width = if is_multiline { atom_count } else { size::width(&ast, false) };
                let first_attempt = if width > MAX_NARROW_WIDTH { program().ok() } else { None };
                Engine::Automaton { regex, width, first_attempt }
            }
            None => Engine::Backtracker(program()?),
        };

        Ok(Pattern {
            source: source.to_owned(),
            regular: translation.regular,
            is_ambiguous: false,
            engine,
        })
    }
}

fn parse(pattern: &str) -> Result<Ast, String> {
    let ast = ParserBuilder::new().nest_limit(MAX_PATTERN_DEPTH).build().parse(pattern);
    ast.map_err(|error| error.kind().to_string())
}

/// Returns `None` if the automaton would be too large, or if the pattern is invalid.
fn build_automaton(pattern: &str, state_count: usize) -> Option<meta::Regex> {
    let config = meta::Config::new()
        .nfa_size_limit(Some(MAX_AUTOMATON_BYTES))
        .hybrid(state_count <= MAX_DFA_STATES)
        .dfa(false)
        .onepass(false);
    meta::Builder::new().configure(config).build(pattern).ok()
}

impl Pattern {
    /// Returns whether the pattern matches any part of `text`.
    pub fn is_match(&self, text: &str, budget: &mut Budget) -> Result<bool, TooComplex> {
        budget.charge(STEP_COST)?;
        let (regex, width, first_attempt) = match &self.engine {
            Engine::Backtracker(program) => return backtracker::is_match(program, text, budget),
            Engine::Automaton { regex, width, first_attempt } => (regex, width, first_attempt),
        };
        let worst_case = (text.len() + 1).saturating_mul(*width);
        if let Some(program) = first_attempt {
            let allowance = budget.0.min(worst_case / ATTEMPT_DIVISOR);
            let mut rest = Budget(allowance);
            if let Ok(is_match) = backtracker::is_match(program, text, &mut rest) {
                return budget.charge(allowance - rest.0).map(|()| is_match);
            }
        }
        // A failed attempt is not charged, so that it cannot make a value too complex.
        budget.charge(worst_case)?;
        Ok(regex.is_match(text))
    }
}
