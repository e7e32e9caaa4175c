//! The grammar of update expressions: `SET`, `REMOVE`, `ADD` and `DELETE` clauses in any order,
//! each at most once.

use super::MAX_OPERATORS;
use super::conditions::invalid_function_error;
use super::error::{self, Result};
use super::parser::Parser;
use crate::Value;
use crate::path::Path;
use crate::update::{SetOperand, Update, UpdateAction};

/// The string, number and binary set types.
pub const SET_TYPES: [&str; 3] = ["SS", "NS", "BS"];
/// The attribute types that the `ADD` clause accepts.
pub const ADD_OPERAND_TYPES: [&str; 4] = ["N", "SS", "NS", "BS"];

fn count_operators(term: &SetOperand) -> usize {
    match term {
        SetOperand::Path(_) | SetOperand::Value(_) => 0,
        SetOperand::IfNotExists(_, right) => 1 + count_operators(right),
        SetOperand::ListAppend(left, right)
        | SetOperand::Plus(left, right)
        | SetOperand::Minus(left, right) => 1 + count_operators(left) + count_operators(right),
    }
}

impl Parser<'_> {
    /// Parses an update expression. PartiQL only allows `SET` and `REMOVE` clauses, but they may
    /// repeat.
    pub fn parse_update(&mut self) -> Result<Update> {
        let clauses = &["SET", "REMOVE", "ADD", "DELETE"][..if self.is_partiql() { 2 } else { 4 }];
        let (mut changes, mut seen_clauses) = (Vec::new(), Vec::new());
        while let Some(clause) = clauses.iter().find(|clause| self.eat(clause)) {
            if seen_clauses.contains(clause) && !self.is_partiql() {
                self.defer_error(error::duplicate_clause(clause));
            }
            seen_clauses.push(clause);
            changes.extend(self.parse_separated(",", |parser| parser.parse_update_action(clause))?);
        }
        if seen_clauses.is_empty() {
            return Err(self.syntax_error());
        }
        self.check_paths_disjoint(changes.iter().map(|(path, _)| path));
        let operator_counts = changes.iter().map(|(_, change)| match change {
            UpdateAction::Set(term) => count_operators(term),
            _ => 0,
        });
        if operator_counts.sum::<usize>() > MAX_OPERATORS {
            self.defer_error(error::too_many_operators());
        }
        Ok(Update(changes))
    }

    fn parse_update_action(&mut self, clause: &str) -> Result<(Path, UpdateAction)> {
        let path = self.parse_path()?;
        let change = match clause {
            "REMOVE" => UpdateAction::Remove,
            "ADD" => UpdateAction::Add(self.parse_typed_value(clause, &ADD_OPERAND_TYPES)?),
            "DELETE" => UpdateAction::Delete(self.parse_typed_value(clause, &SET_TYPES)?),
            _ => {
                self.expect("=")?;
                match self.peek_function_name().filter(|_| self.is_partiql()).as_deref() {
                    Some(name @ "set_add") => {
                        UpdateAction::Add(self.parse_set_function(name, &path)?)
                    }
                    Some(name @ "set_delete") => {
                        UpdateAction::Delete(self.parse_set_function(name, &path)?)
                    }
                    _ => UpdateAction::Set(self.parse_additive()?),
                }
            }
        };
        Ok((path, change))
    }

    /// Parses a value and checks that it has one of `types`.
    fn parse_typed_value(&mut self, name: &str, types: &[&str]) -> Result<Value> {
        let value = self.parse_value()?.ok_or_else(|| self.syntax_error())?;
        self.require_type(name, &value, types);
        Ok(value)
    }

    /// Parses PartiQL's `set_add(path, set)` or `set_delete(path, set)` and returns the set.
    fn parse_set_function(&mut self, name: &str, path: &Path) -> Result<Value> {
        match &self.parse_arguments(Self::parse_term)?[..] {
            [SetOperand::Path(target), SetOperand::Value(set)] if target == path => {
                self.require_type(name, set, &SET_TYPES);
                Ok(set.clone())
            }
            _ => Err(error::misplaced_function(name)),
        }
    }

    fn parse_additive(&mut self) -> Result<SetOperand> {
        let first = self.parse_term()?;
        let Some(sign) = ["+", "-"].into_iter().find(|sign| self.eat(sign)) else {
            return Ok(first);
        };
        let build_sum_or_difference =
            if sign == "+" { SetOperand::Plus } else { SetOperand::Minus };
        let second = self.parse_term()?;
        Ok(self.build_binary_term(sign, "N", [first, second], build_sum_or_difference))
    }

    fn build_binary_term(
        &mut self,
        name: &str,
        operand_type: &str,
        terms: [SetOperand; 2],
        join: fn(Box<SetOperand>, Box<SetOperand>) -> SetOperand,
    ) -> SetOperand {
        for term in &terms {
            if let SetOperand::Value(value) = term {
                self.require_type(name, value, &[operand_type]);
            }
        }
        let [first, second] = terms.map(Box::new);
        join(first, second)
    }

    fn parse_term(&mut self) -> Result<SetOperand> {
        if self.peek().text == "(" {
            return self.parse_parenthesized(Self::parse_additive);
        }
        let Some(name) = self.peek_function_name() else {
            return Ok(match self.parse_value()? {
                Some(value) => SetOperand::Value(value),
                None => SetOperand::Path(self.parse_path()?),
            });
        };
        let call_error =
            match (&*name, <[SetOperand; 2]>::try_from(self.parse_arguments(Self::parse_term)?)) {
                ("list_append", Ok(lists)) => {
                    return Ok(self.build_binary_term(&name, "L", lists, SetOperand::ListAppend));
                }
                ("if_not_exists", Ok([SetOperand::Path(path), default])) => {
                    return Ok(SetOperand::IfNotExists(path, Box::new(default)));
                }
                ("if_not_exists", Ok(_)) => error::needs_path(name),
                ("if_not_exists" | "list_append", Err(arguments)) => {
                    error::operand_count(name, arguments.len())
                }
                _ => invalid_function_error(&name),
            };
        self.defer_error(call_error);
        Ok(SetOperand::Value(Value::Null))
    }
}
