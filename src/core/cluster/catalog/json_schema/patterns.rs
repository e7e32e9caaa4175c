//! Estimates the cost of a schema's regular expressions.
//!
//! The engine does not backtrack. Its worst case is the length of the input times the number of
//! automaton states, which counted repetitions such as `(a{100}){100}` multiply.

use regex_syntax::ast::parse::ParserBuilder;
use regex_syntax::ast::{Ast, RepetitionKind, RepetitionRange};

/// Maximum total compilation cost of a schema's patterns, in states. Bounds their memory to some
/// tens of megabytes.
const MAX_COMPILE_COST: usize = 200_000;
/// The approximate number of states in a Unicode class such as `\p{L}`.
const UNICODE_CLASS_STATES: usize = 300;
/// Maximum nesting depth of a pattern, which is compiled recursively.
const MAX_PATTERN_DEPTH: u32 = 48;

/// The total compilation cost of a schema's patterns.
#[derive(Default)]
pub(super) struct PatternBudget(usize);

impl PatternBudget {
    /// Accounts for a pattern, and returns how many of its states can be active at once.
    pub fn add(&mut self, pattern: &str) -> Result<usize, String> {
        let ast = ParserBuilder::new().nest_limit(MAX_PATTERN_DEPTH).build().parse(pattern);
        let ast = ast.map_err(|error| format!("invalid pattern {pattern:?}: {}", error.kind()))?;
        let compiled_states = expanded_size(&ast, &|atom| {
            let text = &pattern[atom.span().start.offset..atom.span().end.offset];
            let classes = text.matches("\\p").chain(text.matches("\\P")).count();
            1 + text.len() / 4 + classes * UNICODE_CLASS_STATES
        });
        // The library parses the pattern again for each ECMAScript escape that it translates.
        let translation_cost = pattern.matches('\\').count() * pattern.len() / 8;
        self.0 = self.0.saturating_add(compiled_states).saturating_add(translation_cost);
        if self.0 > MAX_COMPILE_COST {
            return Err(
                "the patterns are too large; replace counted repetitions with maxLength".into()
            );
        }
        Ok(expanded_size(&ast, &|_| 1))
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
            let copies = match repetition.op.kind {
                RepetitionKind::Range(
                    RepetitionRange::Exactly(count)
                    | RepetitionRange::AtLeast(count)
                    | RepetitionRange::Bounded(_, count),
                ) => count.max(1) as usize,
                _ => 1,
            };
            expanded_size(&repetition.ast, weight).saturating_mul(copies)
        }
        atom => weight(atom),
    }
}
