//! The permissions that endpoints require.

use std::borrow::Cow;

use hyper::Method;

use super::super::path;
use super::super::problem::Problem;
use super::Caller;
use crate::protocol::access::{Action, Scope};

/// The permission required to call an endpoint.
pub enum Right {
    /// The endpoint is public, or its handler does its own authorization.
    None,
    /// Any valid access key. The response depends on the key's permissions.
    Known,
    /// Read or write permission, depending on the method, for the item in the path.
    Item,
    /// Permission for this action on the table in the path.
    Table(Action),
    /// Permission for this action on all tables.
    Everything(Action),
    /// A custom authorization function.
    Checked(fn(&Asked<'_>) -> Result<(), Problem>),
}

/// The caller, method and path parameters on which an authorization decision is based.
pub struct Asked<'a> {
    caller: &'a Caller<'a>,
    method: &'a Method,
    /// The path segments captured by [`Endpoint::find`](crate::endpoint::Endpoint::find).
    captured: &'a [&'a str],
}

impl Right {
    /// Fails if the caller lacks this permission.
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
    /// Returns true for GET and HEAD requests.
    pub fn reads(&self) -> bool {
        matches!(*self.method, Method::GET | Method::HEAD)
    }

    /// Returns true if the request uses `method`.
    pub fn is(&self, method: &Method) -> bool {
        self.method == method
    }

    /// Percent-decodes a path parameter. A malformed one is treated as empty; the handler rejects
    /// it after authorization.
    fn bytes(&self, place: usize) -> Cow<'_, [u8]> {
        let segment = self.captured.get(place).copied().unwrap_or_default();
        path::decode(segment).unwrap_or_default()
    }

    fn name(&self) -> String {
        String::from_utf8_lossy(&self.bytes(0)).into_owned()
    }

    /// Requires permission for `action` on the table in the path.
    pub fn may(&self, action: Action) -> Result<(), Problem> {
        self.caller.may(action, Scope::Table(&self.name()))
    }

    /// Requires permission for `action` on all tables.
    pub fn may_everywhere(&self, action: Action) -> Result<(), Problem> {
        self.caller.may(action, Scope::Everything)
    }

    /// Requires the `define` permission on every table that uses the module, and on at least one
    /// table.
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
