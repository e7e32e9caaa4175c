//! The grammar of condition, filter and key condition expressions, and of PartiQL `WHERE` clauses.
//!
//! Operator precedence, from highest to lowest: `NOT`, `AND`, `OR`.

use kinfold_attributes::Value;
use kinfold_attributes::condition::{Comparison, Condition, Operand};

use super::parser::{Parser, shown};
use crate::error::{self, Result};

const COMPARISONS: [(&str, Comparison); 7] = [
    ("=", Comparison::Equal),
    ("<>", Comparison::Unequal),
    ("!=", Comparison::Unequal),
    ("<", Comparison::Less),
    ("<=", Comparison::AtMost),
    (">", Comparison::Greater),
    (">=", Comparison::AtLeast),
];
/// The expression functions that return a boolean.
pub(super) const TESTS: [&str; 5] =
    ["attribute_exists", "attribute_not_exists", "attribute_type", "begins_with", "contains"];
/// The attribute types that support `<`, `>` and `BETWEEN`.
pub(super) const ORDERED: [&str; 3] = ["S", "N", "B"];
/// Maximum number of operands in an `IN` list.
const MAX_CHOICES: usize = 100;

/// Combines `conditions` with `join` (AND or OR). A single condition is returned as is.
pub(super) fn joined(mut all: Vec<Condition>, join: fn(Vec<Condition>) -> Condition) -> Condition {
    match all.len() {
        1 => all.remove(0),
        _ => join(all),
    }
}

/// Fails if the bounds of a `BETWEEN` have different types or are reversed.
pub(super) fn check_limits(low: &Value, high: &Value) -> Result<()> {
    match low.order(high) {
        None => Err(error::bounds_differ()),
        Some(order) if order.is_gt() => Err(error::bounds_reversed()),
        Some(_) => Ok(()),
    }
}

impl Parser<'_> {
    pub fn condition(&mut self) -> Result<Condition> {
        let all =
            |parser: &mut Self| Ok(joined(parser.several("AND", Self::negation)?, Condition::All));
        Ok(joined(self.several("OR", all)?, Condition::Any))
    }

    fn negation(&mut self) -> Result<Condition> {
        if self.eat("NOT") {
            return Ok(self.deeper(Self::negation)?.negated());
        }
        let open = self.next;
        if !self.eat("(") {
            return self.test();
        }
        let condition = self.deeper(Self::condition)?;
        if self.group == Some((open + 1, self.next - 1)) && !self.is_statement() {
            self.flaw(error::redundant_brackets());
        }
        self.group = Some((open, self.next));
        self.expect(")").map(|()| condition)
    }

    /// Parses a single predicate: a comparison, function call, `BETWEEN`, `IN` or `IS`.
    fn test(&mut self) -> Result<Condition> {
        if let Some(name) = self.function().filter(|name| name != "size") {
            let arguments = self.arguments(Self::operand)?;
            return Ok(self.call(&name, arguments).unwrap_or_else(|error| {
                self.flaw(error);
                Condition::All(Vec::new())
            }));
        }
        let first = self.operand()?;
        if let Some((sign, comparison)) = COMPARISONS.into_iter().find(|(sign, _)| self.eat(sign)) {
            let second = self.operand()?;
            if !matches!(comparison, Comparison::Equal | Comparison::Unequal) {
                self.require_types(sign, [&first, &second], &ORDERED);
            }
            return Ok(self.compare(sign, first, comparison, second));
        }
        if !self.is_statement() {
            return self.range(first);
        }
        let (is, not) = (self.eat("IS"), self.eat("NOT"));
        let condition = match first {
            Operand::Path(path) if is && self.eat("MISSING") => Condition::Exists(path).negated(),
            first if is => {
                self.expect("NULL")?;
                Condition::Compare(first, Comparison::Equal, Operand::Value(Value::Null))
            }
            first => self.range(first)?,
        };
        Ok(if not { condition.negated() } else { condition })
    }

    /// Parses the `BETWEEN` or `IN` clause that follows the operand `first`.
    fn range(&mut self, first: Operand) -> Result<Condition> {
        if self.eat("BETWEEN") {
            let low = self.operand()?;
            self.expect("AND")?;
            let high = self.operand()?;
            self.require_types("BETWEEN", [&first, &low, &high], &ORDERED);
            if let (Operand::Value(low), Operand::Value(high)) = (&low, &high) {
                check_limits(low, high).unwrap_or_else(|error| self.flaw(error));
            }
            return Ok(Condition::Between(first, low, high));
        }
        if !self.eat("IN") {
            return Err(match first {
                Operand::Size(_) => error::misplaced_function("size"),
                _ => self.unexpected(),
            });
        }
        let close = match self.is_statement() && self.eat("[") {
            true => "]",
            false => self.expect("(").map(|()| ")")?,
        };
        let choices = self.several(",", Self::operand)?;
        if choices.len() > MAX_CHOICES {
            self.flaw(error::too_many_choices(choices.len()));
        }
        self.expect(close).map(|()| Condition::In(first, choices))
    }

    /// Validates a call of a boolean function and converts it into a condition.
    fn call(&mut self, name: &str, arguments: Vec<Operand>) -> Result<Condition> {
        let count = arguments.len();
        let mut arguments = arguments.into_iter();
        let (first, comparison, second) = match (name, arguments.next(), arguments.next(), count) {
            ("attribute_exists", Some(Operand::Path(path)), _, 1) => {
                return Ok(Condition::Exists(path));
            }
            ("attribute_not_exists", Some(Operand::Path(path)), _, 1) => {
                return Ok(Condition::Exists(path).negated());
            }
            ("attribute_exists" | "attribute_not_exists", .., 1) => {
                return Err(error::needs_path(name));
            }
            ("begins_with", Some(first), Some(second), 2) => {
                self.require_types(name, [&first, &second], &["S", "B"]);
                (first, Comparison::BeginsWith, second)
            }
            ("contains", Some(first), Some(second), 2) => (first, Comparison::Contains, second),
            ("attribute_type", Some(first), Some(second), 2) => {
                self.require_types(name, [&second], &["S"]);
                if let Operand::Value(Value::String(wanted)) = &second
                    && !Value::TYPES.contains(&&**wanted)
                {
                    return Err(error::unknown_type(wanted));
                }
                (first, Comparison::HasType, second)
            }
            _ if TESTS.contains(&name) => return Err(error::operand_count(name, count)),
            _ => return Err(no_such_function(name)),
        };
        Ok(self.compare(name, first, comparison, second))
    }

    fn compare(
        &mut self,
        name: &str,
        first: Operand,
        how: Comparison,
        second: Operand,
    ) -> Condition {
        if let (Operand::Path(path), true) = (&first, first == second) {
            self.flaw(error::same_operands(name, shown(path)));
        }
        Condition::Compare(first, how, second)
    }

    fn require_types<const N: usize>(
        &mut self,
        name: &str,
        operands: [&Operand; N],
        types: &[&str],
    ) {
        for operand in operands {
            if let Operand::Value(value) = operand {
                self.require_type(name, value, types);
            }
        }
    }

    fn operand(&mut self) -> Result<Operand> {
        let Some(name) = self.function() else {
            return Ok(match self.value()? {
                Some(value) => Operand::Value(value),
                None => Operand::Path(self.path()?),
            });
        };
        let mut arguments = self.arguments(Self::operand)?;
        match (&*name, &arguments[..]) {
            ("size", [Operand::Size(_)]) => self.flaw(error::operand_type(name, "N")),
            ("size", [of]) => {
                self.require_types(&name, [of], &["S", "B", "SS", "NS", "BS", "L", "M"])
            }
            ("size", _) => self.flaw(error::operand_count(name, arguments.len())),
            _ => self.flaw(no_such_function(&name)),
        }
        Ok(Operand::Size(Box::new(arguments.remove(0))))
    }
}

/// Returns the error for a function that is unknown or not allowed in this position.
pub(super) fn no_such_function(name: &str) -> error::Error {
    match TESTS.contains(&name) || ["size", "if_not_exists", "list_append"].contains(&name) {
        true => error::misplaced_function(name),
        false => error::unknown_function(name),
    }
}
