//! The grammar of condition, filter and key condition expressions, and of PartiQL `WHERE` clauses.
//!
//! Operator precedence, from highest to lowest: `NOT`, `AND`, `OR`.

use super::MAX_OPERATORS;
use super::error::{self, Result};
use super::parser::{Parser, format_path};
use crate::Value;
use crate::condition::{Comparison, Condition, Operand};

const COMPARISON_OPERATORS: [(&str, Comparison); 7] = [
    ("=", Comparison::Equal),
    ("<>", Comparison::NotEqual),
    ("!=", Comparison::NotEqual),
    ("<", Comparison::Less),
    ("<=", Comparison::LessOrEqual),
    (">", Comparison::Greater),
    (">=", Comparison::GreaterOrEqual),
];
/// The expression functions that return a boolean.
pub(super) const CONDITION_FUNCTIONS: [&str; 5] =
    ["attribute_exists", "attribute_not_exists", "attribute_type", "begins_with", "contains"];
/// The attribute types that support `<`, `>` and `BETWEEN`.
pub const ORDERED_TYPES: [&str; 3] = ["S", "N", "B"];
/// Maximum number of operands in an `IN` list.
const MAX_IN_OPERANDS: usize = 100;

/// Combines `conditions` with `join` (AND or OR). A single condition is returned as is.
pub fn join_conditions(
    mut conditions: Vec<Condition>,
    join: fn(Vec<Condition>) -> Condition,
) -> Condition {
    match conditions.len() {
        1 => conditions.remove(0),
        _ => join(conditions),
    }
}

/// Fails if the bounds of a `BETWEEN` have different types or are reversed.
pub fn check_between_bounds(low: &Value, high: &Value) -> Result<()> {
    match low.compare(high) {
        None => Err(error::bounds_differ()),
        Some(order) if order.is_gt() => Err(error::bounds_reversed()),
        Some(_) => Ok(()),
    }
}

/// Returns whether `token` can follow the first operand of a predicate. This distinguishes a
/// parenthesized operand from a parenthesized condition.
fn is_predicate_operator(token: &str) -> bool {
    COMPARISON_OPERATORS.iter().any(|(operator, _)| *operator == token)
        || ["BETWEEN", "IN", "IS", "NOT"].iter().any(|word| word.eq_ignore_ascii_case(token))
}

/// Returns the conditions under which an operand is true and false.
fn boolean_cases(operand: Operand) -> [Condition; 2] {
    [true, false].map(|value| {
        Condition::Compare(
            operand.clone(),
            Comparison::Equal,
            Operand::Value(Value::Boolean(value)),
        )
    })
}

/// Counts the predicates and logical operators in a condition.
fn count_operators(condition: &Condition) -> usize {
    match condition {
        // `attribute_not_exists` is stored as a negation, but is a single function call.
        Condition::Not(inner) if !matches!(**inner, Condition::Exists(_)) => {
            1 + count_operators(inner)
        }
        Condition::All(children) | Condition::Any(children) => {
            children.len().saturating_sub(1) + children.iter().map(count_operators).sum::<usize>()
        }
        _ => 1,
    }
}

impl Parser<'_> {
    /// Parses a whole condition, filter or key condition expression, and checks its operator count.
    pub fn parse_condition_expression(&mut self) -> Result<Condition> {
        let condition = self.parse_condition()?;
        if count_operators(&condition) > MAX_OPERATORS {
            self.defer_error(error::too_many_operators());
        }
        Ok(condition)
    }

    /// Parses a condition, without a limit on its operators.
    pub fn parse_condition(&mut self) -> Result<Condition> {
        let conjunction = |parser: &mut Self| {
            Ok(join_conditions(
                parser.parse_separated("AND", Self::parse_negation)?,
                Condition::All,
            ))
        };
        Ok(join_conditions(self.parse_separated("OR", conjunction)?, Condition::Any))
    }

    fn parse_negation(&mut self) -> Result<Condition> {
        if self.eat("NOT") {
            return Ok(self.parse_nested(Self::parse_negation)?.negated());
        }
        if self.peek().text == "(" && !is_predicate_operator(self.peek_after_parentheses().text) {
            self.parse_parenthesized(Self::parse_condition)
        } else {
            self.parse_predicate()
        }
    }

    /// Parses a single predicate: a comparison, function call, `BETWEEN`, `IN` or `IS`.
    fn parse_predicate(&mut self) -> Result<Condition> {
        if let Some(name) = self.peek_function_name().filter(|name| name != "size") {
            let arguments = self.parse_arguments(Self::parse_operand)?;
            return Ok(self.function_condition(&name, arguments).unwrap_or_else(|error| {
                self.defer_error(error);
                Condition::All(Vec::new())
            }));
        }
        if self.is_at_boolean_operand() {
            let first = self.parse_boolean_operand()?;
            let is_equal = self.eat("=");
            if !is_equal && !self.eat("<>") {
                self.expect("!=")?;
            }
            return self.parse_boolean_comparison(first, is_equal);
        }
        let first = self.parse_operand()?;
        if let Some((operator, comparison)) =
            COMPARISON_OPERATORS.into_iter().find(|(operator, _)| self.eat(operator))
        {
            let is_equality = matches!(comparison, Comparison::Equal | Comparison::NotEqual);
            if is_equality && self.is_at_boolean_operand() {
                return self.parse_boolean_comparison(
                    boolean_cases(first),
                    comparison == Comparison::Equal,
                );
            }
            let second = self.parse_operand()?;
            if !is_equality {
                self.require_types(operator, [&first, &second], &ORDERED_TYPES);
            }
            return Ok(self.build_comparison(operator, first, comparison, second));
        }
        if !self.is_partiql() {
            return self.parse_between_or_in(first);
        }
        let (has_is, is_negated) = (self.eat("IS"), self.eat("NOT"));
        let condition = match first {
            Operand::Path(path) if has_is && self.eat("MISSING") => {
                Condition::Exists(path).negated()
            }
            first if has_is => {
                self.expect("NULL")?;
                Condition::Compare(first, Comparison::Equal, Operand::Value(Value::Null))
            }
            first => self.parse_between_or_in(first)?,
        };
        Ok(if is_negated { condition.negated() } else { condition })
    }

    /// Returns whether a condition in parentheses follows. PartiQL can compare its result.
    fn is_at_boolean_operand(&self) -> bool {
        self.is_partiql()
            && self.peek().text == "("
            && self.peek_parenthesized().iter().any(|token| is_predicate_operator(token.text))
    }

    /// Parses an operand, and returns the conditions under which it is true and false.
    fn parse_boolean_operand(&mut self) -> Result<[Condition; 2]> {
        if !self.is_at_boolean_operand() {
            return self.parse_operand().map(boolean_cases);
        }
        let condition = self.parse_parenthesized(Self::parse_condition)?;
        // Each level of nesting doubles the condition.
        if count_operators(&condition) > MAX_OPERATORS {
            return Err(error::too_many_operators());
        }
        Ok([condition.clone(), condition.negated()])
    }

    /// Parses the second operand of `=` or `<>`, and expands the comparison into its two cases.
    fn parse_boolean_comparison(
        &mut self,
        first: [Condition; 2],
        is_equal: bool,
    ) -> Result<Condition> {
        let cases = first.into_iter().zip(self.parse_boolean_operand()?);
        let equality =
            Condition::Any(cases.map(|(left, right)| Condition::All(vec![left, right])).collect());
        Ok(if is_equal { equality } else { equality.negated() })
    }

    /// Parses the `BETWEEN` or `IN` clause that follows the operand `first`.
    fn parse_between_or_in(&mut self, first: Operand) -> Result<Condition> {
        if self.eat("BETWEEN") {
            let low = self.parse_operand()?;
            self.expect("AND")?;
            let high = self.parse_operand()?;
            self.require_types("BETWEEN", [&first, &low, &high], &ORDERED_TYPES);
            if let (Operand::Value(low), Operand::Value(high)) = (&low, &high) {
                check_between_bounds(low, high).unwrap_or_else(|error| self.defer_error(error));
            }
            return Ok(Condition::Between(first, low, high));
        }
        if !self.eat("IN") {
            return Err(match first {
                Operand::Size(_) => error::misplaced_function("size"),
                _ => self.syntax_error(),
            });
        }
        let closing_bracket = if self.is_partiql() && self.eat("[") {
            "]"
        } else {
            self.expect("(").map(|()| ")")?
        };
        let candidates = self.parse_separated(",", Self::parse_operand)?;
        if candidates.len() > MAX_IN_OPERANDS {
            self.defer_error(error::too_many_in_operands(candidates.len()));
        }
        self.expect(closing_bracket).map(|()| Condition::In(first, candidates))
    }

    /// Validates a call of a boolean function and converts it into a condition.
    fn function_condition(&mut self, name: &str, arguments: Vec<Operand>) -> Result<Condition> {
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
                if matches!(second, Operand::Path(_)) && first != second {
                    return Err(error::operand_type(name, "document path"));
                }
                if let Operand::Value(Value::String(type_name)) = &second
                    && !Value::TYPE_NAMES.contains(&&**type_name)
                {
                    return Err(error::unknown_type(type_name));
                }
                (first, Comparison::HasType, second)
            }
            _ if CONDITION_FUNCTIONS.contains(&name) => {
                return Err(error::operand_count(name, count));
            }
            _ => return Err(invalid_function_error(name)),
        };
        Ok(self.build_comparison(name, first, comparison, second))
    }

    fn build_comparison(
        &mut self,
        name: &str,
        first: Operand,
        comparison: Comparison,
        second: Operand,
    ) -> Condition {
        if let (Operand::Path(path), true) = (&first, first == second) {
            self.defer_error(error::same_operands(name, format_path(path)));
        }
        Condition::Compare(first, comparison, second)
    }

    fn require_types<const N: usize>(
        &mut self,
        name: &str,
        operands: [&Operand; N],
        types: &[&str],
    ) {
        for operand in operands {
            match operand {
                Operand::Value(value) => self.require_type(name, value, types),
                Operand::Size(_) if !types.contains(&"N") => {
                    self.defer_error(error::operand_type(name, "N"))
                }
                Operand::Size(_) | Operand::Path(_) => {}
            }
        }
    }

    fn parse_operand(&mut self) -> Result<Operand> {
        if self.peek().text == "(" {
            return self.parse_parenthesized(Self::parse_operand);
        }
        let Some(name) = self.peek_function_name() else {
            return Ok(match self.parse_value()? {
                Some(value) => Operand::Value(value),
                None => Operand::Path(self.parse_path()?),
            });
        };
        let mut arguments = self.parse_arguments(Self::parse_operand)?;
        match (&*name, &arguments[..]) {
            ("size", [argument]) => {
                self.require_types(&name, [argument], &["S", "B", "SS", "NS", "BS", "L", "M"])
            }
            ("size", _) => self.defer_error(error::operand_count(name, arguments.len())),
            _ => self.defer_error(invalid_function_error(&name)),
        }
        Ok(Operand::Size(Box::new(arguments.remove(0))))
    }
}

/// Returns the error for a function that is unknown or not allowed in this position.
pub(super) fn invalid_function_error(name: &str) -> error::ExpressionError {
    if CONDITION_FUNCTIONS.contains(&name)
        || ["size", "if_not_exists", "list_append"].contains(&name)
    {
        error::misplaced_function(name)
    } else {
        error::unknown_function(name)
    }
}
