//! The rights that an endpoint can require.

use std::borrow::Cow;

use hyper::Method;

use super::super::path;
use super::super::problem::Problem;
use super::Caller;
use crate::protocol::access::{Action, Scope};

/// The right that a request needs.
pub enum Right {
    /// No right, or the handler itself checks it.
    None,
    /// Any key of this cluster. The answer depends on the key.
    Known,
    /// The right to read or write the item that the path names.
    Item,
    /// The right to this action for the table that the path names.
    Table(Action),
    /// The right to this action for everything.
    Everything(Action),
    /// This function checks the right.
    Checked(fn(&Asked<'_>) -> Result<(), Problem>),
}

/// The client and the request that are judged.
pub struct Asked<'a> {
    caller: &'a Caller<'a>,
    method: &'a Method,
    /// The segments that [`Endpoint::find`](crate::endpoint::Endpoint::find) returned.
    captured: &'a [&'a str],
}

impl Right {
    /// Refuses a request that its client may not make.
    pub fn check(
        &self,
        caller: &Caller<'_>,
        method: &Method,
        captured: &[&str],
    ) -> Result<(), Problem> {
        if caller.is_anyone() {
            return Ok(());
        }
        let asked = Asked { caller, method, captured };
        match *self {
            Right::None => Ok(()),
            Right::Known => caller.is_known(),
            Right::Item => {
                let action = match asked.reads() {
                    true => Action::Read,
                    false => Action::Write,
                };
                caller.may(action, Scope::Items(&asked.name(), &asked.bytes(2)))
            }
            Right::Table(action) => asked.may(action),
            Right::Everything(action) => caller.may(action, Scope::Everything),
            Right::Checked(check) => check(&asked),
        }
    }
}

impl Asked<'_> {
    /// Whether it is a GET or a HEAD.
    pub fn reads(&self) -> bool {
        matches!(*self.method, Method::GET | Method::HEAD)
    }

    /// Whether the request has this method.
    pub fn is(&self, method: &Method) -> bool {
        self.method == method
    }

    /// The bytes of a segment. One that cannot be decoded counts as empty: the handler refuses it
    /// later, if the client is allowed to get that far.
    fn bytes(&self, place: usize) -> Cow<'_, [u8]> {
        let segment = self.captured.get(place).copied().unwrap_or_default();
        path::decode(segment).unwrap_or_default()
    }

    fn name(&self) -> String {
        String::from_utf8_lossy(&self.bytes(0)).into_owned()
    }

    /// Refuses the request if its client may not do this with the table that the path names.
    pub fn may(&self, action: Action) -> Result<(), Problem> {
        self.caller.may(action, Scope::Table(&self.name()))
    }

    /// Refuses the request if its client may not do this with everything.
    pub fn may_everywhere(&self, action: Action) -> Result<(), Problem> {
        self.caller.may(action, Scope::Everything)
    }

    /// Refuses the change of a module, unless the client may define every table that folds with it,
    /// and at least one table.
    pub fn may_define_module(&self) -> Result<(), Problem> {
        let (caller, name) = (self.caller, self.name());
        let catalog = caller.catalog.as_deref();
        let tables = catalog.into_iter().flat_map(|all| all.tables_of(&name));
        let mut folds = false;
        for table in tables {
            caller.may(Action::Define, Scope::Table(table))?;
            folds = true;
        }
        let defines = caller.key().is_some_and(|key| {
            let mut grants = key.allow.iter();
            grants.any(|grant| grant.has(Action::Define))
        });
        match folds || defines {
            true => Ok(()),
            false => caller.lacks(Action::Define, "define for a table"),
        }
    }
}
