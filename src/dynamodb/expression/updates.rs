//! The grammar of update expressions: `SET`, `REMOVE`, `ADD` and `DELETE` clauses in any order,
//! each at most once.

use kinfold_attributes::Value;
use kinfold_attributes::path::Path;
use kinfold_attributes::update::{Change, Term, Update};

use super::conditions::no_such_function;
use super::parser::Parser;
use super::tokens::Class;
use crate::error::{self, Result};

/// The string, number and binary set types.
pub const SETS: [&str; 3] = ["SS", "NS", "BS"];
/// The attribute types that the `ADD` clause accepts.
pub const ADDED: [&str; 4] = ["N", "SS", "NS", "BS"];
/// Maximum number of operators and function calls in an update expression.
const MAX_OPERATORS: usize = 300;

fn operators(term: &Term) -> usize {
    match term {
        Term::Path(_) | Term::Value(_) => 0,
        Term::IfMissing(_, other) => 1 + operators(other),
        Term::Append(one, other) | Term::Plus(one, other) | Term::Minus(one, other) => {
            1 + operators(one) + operators(other)
        }
    }
}

impl Parser<'_> {
    /// Parses an update expression. PartiQL only allows `SET` and `REMOVE` clauses, but they may
    /// repeat.
    pub fn update(&mut self) -> Result<Update> {
        let sections =
            &["SET", "REMOVE", "ADD", "DELETE"][..if self.is_statement() { 2 } else { 4 }];
        let (mut changes, mut seen) = (Vec::new(), Vec::new());
        while let Some(section) = sections.iter().find(|section| self.eat(section)) {
            if seen.contains(section) && !self.is_statement() {
                self.flaw(error::section_twice(section));
            }
            seen.push(section);
            changes.extend(self.several(",", |parser| parser.change(section))?);
        }
        if seen.is_empty() {
            return Err(self.unexpected());
        }
        self.keep_apart(changes.iter().map(|(path, _)| path));
        let counts = changes.iter().map(|(_, change)| match change {
            Change::Set(term) => operators(term),
            _ => 0,
        });
        if counts.sum::<usize>() > MAX_OPERATORS {
            self.flaw(error::too_many_operators());
        }
        Ok(Update(changes))
    }

    fn change(&mut self, section: &str) -> Result<(Path, Change)> {
        let path = self.path()?;
        let change = match section {
            "REMOVE" => Change::Remove,
            "ADD" => Change::Add(self.typed(section, &ADDED)?),
            "DELETE" => Change::Delete(self.typed(section, &SETS)?),
            _ => {
                self.expect("=")?;
                match self.function().filter(|_| self.is_statement()).as_deref() {
                    Some(name @ "set_add") => Change::Add(self.members(name, &path)?),
                    Some(name @ "set_delete") => Change::Delete(self.members(name, &path)?),
                    _ => Change::Set(self.sum()?),
                }
            }
        };
        Ok((path, change))
    }

    /// Parses a value and checks that it has one of `types`.
    fn typed(&mut self, name: &str, types: &[&str]) -> Result<Value> {
        let value = self.value()?.ok_or_else(|| self.unexpected())?;
        self.require_type(name, &value, types);
        Ok(value)
    }

    /// Parses PartiQL's `set_add(path, set)` or `set_delete(path, set)` and returns the set.
    fn members(&mut self, name: &str, path: &Path) -> Result<Value> {
        match &self.arguments(Self::term)?[..] {
            [Term::Path(same), Term::Value(set)] if same == path => {
                self.require_type(name, set, &SETS);
                Ok(set.clone())
            }
            _ => Err(error::misplaced_function(name)),
        }
    }

    fn sum(&mut self) -> Result<Term> {
        let first = self.term()?;
        let Some(sign) = ["+", "-"].into_iter().find(|sign| self.eat(sign)) else {
            return Ok(first);
        };
        let join = if sign == "+" { Term::Plus } else { Term::Minus };
        let second = self.term()?;
        Ok(self.join(sign, "N", [first, second], join))
    }

    fn join(
        &mut self,
        name: &str,
        of_type: &str,
        terms: [Term; 2],
        join: fn(Box<Term>, Box<Term>) -> Term,
    ) -> Term {
        for term in &terms {
            if let Term::Value(value) = term {
                self.require_type(name, value, &[of_type]);
            }
        }
        let [first, second] = terms.map(Box::new);
        join(first, second)
    }

    fn term(&mut self) -> Result<Term> {
        if self.peek().class == Class::Sign && self.eat("(") {
            let term = self.deeper(Self::sum)?;
            return self.expect(")").map(|()| term);
        }
        let Some(name) = self.function() else {
            return Ok(match self.value()? {
                Some(value) => Term::Value(value),
                None => Term::Path(self.path()?),
            });
        };
        let flaw = match (&*name, <[Term; 2]>::try_from(self.arguments(Self::term)?)) {
            ("list_append", Ok(lists)) => return Ok(self.join(&name, "L", lists, Term::Append)),
            ("if_not_exists", Ok([Term::Path(path), other])) => {
                return Ok(Term::IfMissing(path, Box::new(other)));
            }
            ("if_not_exists", Ok(_)) => error::needs_path(name),
            ("if_not_exists" | "list_append", Err(all)) => error::operand_count(name, all.len()),
            _ => no_such_function(&name),
        };
        self.flaw(flaw);
        Ok(Term::Value(Value::Null))
    }
}
