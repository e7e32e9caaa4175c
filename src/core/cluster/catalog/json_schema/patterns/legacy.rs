//! Reads a pattern as release 0.4 did: in Rust's syntax, with ECMAScript's `\d`, `\s` and `\w`.

use std::ops::Range;

use regex_syntax::ast::{
    self, AssertionKind, Ast, ClassSetBinaryOp, ClassSetItem, LiteralKind, Span, SpecialLiteralKind,
};

use super::ecmascript::{self, Translation};

/// A pattern that is valid in Rust's syntax.
#[derive(Default)]
pub(super) struct LegacyPattern<'p> {
    source: &'p str,
    /// The locations of `\d` and the like, in order.
    class_escapes: Vec<Range<usize>>,
    /// Whether it has syntax that ECMAScript reads as plain characters, such as `[a-z&&[^x]]`.
    pub is_ambiguous: bool,
}

impl<'p> LegacyPattern<'p> {
    /// Returns `None` if release 0.4 rejects the syntax.
    pub fn parse(source: &'p str) -> Option<Self> {
        ast::visit(&super::parse(source).ok()?, LegacyPattern { source, ..Self::default() }).ok()
    }

    /// Replaces the class escapes.
    pub fn translate(&self) -> Translation {
        let mut regular = self.source.to_owned();
        for range in self.class_escapes.iter().rev() {
            let class = ecmascript::escaped_class(self.source.as_bytes()[range.start + 1].into());
            // The flag `x` would skip a plain space.
            regular.replace_range(range.clone(), &class.replace(' ', r"\x20"));
        }
        let flags = self.source.split("(?").skip(1).map(ecmascript::leading_flags).collect();
        Translation { regular, flags, ..Translation::default() }
    }

    fn add_class_escape(&mut self, span: Span) {
        self.class_escapes.push(span.start.offset..span.end.offset);
    }
}

impl ast::Visitor for LegacyPattern<'_> {
    type Output = Self;
    type Err = ();

    fn finish(self) -> Result<Self, ()> {
        Ok(self)
    }

    fn visit_pre(&mut self, ast: &Ast) -> Result<(), ()> {
        use AssertionKind::{
            EndLine, EndText, NotWordBoundary, StartLine, StartText, WordBoundary,
        };
        match ast {
            Ast::Literal(literal)
                if literal.kind == LiteralKind::Special(SpecialLiteralKind::Bell) =>
            {
                return Err(());
            }
            Ast::ClassPerl(class) => self.add_class_escape(class.span),
            Ast::Assertion(assertion) => {
                let common =
                    [StartLine, EndLine, StartText, EndText, WordBoundary, NotWordBoundary];
                self.is_ambiguous |= !common.contains(&assertion.kind);
            }
            Ast::Repetition(repetition) => {
                let Span { start, end } = repetition.op.span;
                self.is_ambiguous |= self.source[start.offset..end.offset].contains(' ');
            }
            _ => {}
        }
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), ()> {
        match item {
            ClassSetItem::Perl(class) => self.add_class_escape(class.span),
            ClassSetItem::Bracketed(_) => self.is_ambiguous = true,
            ClassSetItem::Ascii(class) => self.is_ambiguous |= class.negated,
            ClassSetItem::Literal(literal) => {
                self.is_ambiguous |= literal.c == ']' && literal.kind == LiteralKind::Verbatim;
            }
            _ => {}
        }
        Ok(())
    }

    fn visit_class_set_binary_op_pre(&mut self, _: &ClassSetBinaryOp) -> Result<(), ()> {
        self.is_ambiguous = true;
        Ok(())
    }
}
