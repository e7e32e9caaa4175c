//! The permissions that endpoints require.

use std::borrow::Cow;

use hyper::Method;
use kinfold_cluster::access::{Action, Scope};

use super::Caller;
use crate::path;
use crate::problem::Problem;

/// The permission required to call an endpoint.
pub enum RequiredPermission {
    /// The endpoint is public, or its handler does its own authorization.
    None,
    /// Any valid access key. The response depends on the key's permissions.
    Authenticated,
    /// Read or write permission, depending on the method, for the item in the path.
    Item,
    /// Permission for this action on the table in the path.
    Table(Action),
    /// Permission for this action on all tables.
    Global(Action),
    /// A custom authorization function.
    Custom(fn(&AuthorizationRequest<'_>) -> Result<(), Problem>),
}

/// The caller, method and path parameters on which an authorization decision is based.
pub struct AuthorizationRequest<'a> {
    caller: &'a Caller<'a>,
    method: &'a Method,
    /// The path segments captured by [`Endpoint::find`](crate::endpoint::Endpoint::find).
    path_params: &'a [&'a str],
}

impl RequiredPermission {
    /// Fails if the caller lacks this permission.
    pub fn check(
        &self,
        caller: &Caller<'_>,
        method: &Method,
        path_params: &[&str],
    ) -> Result<(), Problem> {
        if caller.is_auth_disabled() {
            return Ok(());
        }
        let request = AuthorizationRequest { caller, method, path_params };
        match *self {
            RequiredPermission::None => Ok(()),
            RequiredPermission::Authenticated => caller.require_authenticated(),
            RequiredPermission::Item => {
                let action = if request.is_read() { Action::Read } else { Action::Write };
                caller.authorize(
                    action,
                    Scope::Items(&request.resource_name(), &request.decoded_param(2)),
                )
            }
            RequiredPermission::Table(action) => request.authorize_table(action),
            RequiredPermission::Global(action) => caller.authorize(action, Scope::Cluster),
            RequiredPermission::Custom(check) => check(&request),
        }
    }
}

impl AuthorizationRequest<'_> {
    /// Returns true for GET and HEAD requests.
    pub fn is_read(&self) -> bool {
        matches!(*self.method, Method::GET | Method::HEAD)
    }

    /// Returns true if the request uses `method`.
    pub fn has_method(&self, method: &Method) -> bool {
        self.method == method
    }

    /// Percent-decodes a path parameter. A malformed one is treated as empty; the handler rejects
    /// it after authorization.
    fn decoded_param(&self, index: usize) -> Cow<'_, [u8]> {
        let segment = self.path_params.get(index).copied().unwrap_or_default();
        path::decode(segment).unwrap_or_default()
    }

    fn resource_name(&self) -> String {
        String::from_utf8_lossy(&self.decoded_param(0)).into_owned()
    }

    /// Requires permission for `action` on the table in the path.
    pub fn authorize_table(&self, action: Action) -> Result<(), Problem> {
        self.caller.authorize(action, Scope::Table(&self.resource_name()))
    }

    /// Requires the permissions to copy the table in the path as it is stored.
    pub fn authorize_copy(&self) -> Result<(), Problem> {
        self.caller.authorize_copy(&self.resource_name())
    }

    /// Requires permission for `action` on all tables.
    pub fn authorize_global(&self, action: Action) -> Result<(), Problem> {
        self.caller.authorize(action, Scope::Cluster)
    }

    /// Requires `read` on some items of the table in the path. The handler omits the other items.
    pub fn authorize_partial_read(&self) -> Result<(), Problem> {
        let (caller, table) = (self.caller, self.resource_name());
        let mut grants = caller.key().into_iter().flat_map(|key| &key.grants);
        if grants.any(|grant| grant.has_action(Action::Read) && grant.matches_table(&table))
            && !caller.is_stale
        {
            Ok(())
        } else {
            self.authorize_table(Action::Read)
        }
    }

    /// Requires any permission on the table in the path, or on some of its items.
    pub fn authorize_any_action(&self) -> Result<(), Problem> {
        let (caller, table) = (self.caller, self.resource_name());
        let mut grants = caller.key().into_iter().flat_map(|key| &key.grants);
        if grants.any(|grant| grant.matches_table(&table)) && !caller.is_stale {
            Ok(())
        } else {
            self.authorize_table(Action::Read)
        }
    }

    /// Authorizes a request for a module's logs. Requires `read` on some items of a table that uses
    /// the module or, if the module is unused, of any table. The handler filters the entries.
    pub fn authorize_module_logs(&self) -> Result<(), Problem> {
        let (caller, name) = (self.caller, self.resource_name());
        let tables: Vec<_> =
            caller.catalog.iter().flat_map(|catalog| catalog.tables_using(&name)).collect();
        let has_read_grant = caller.key().into_iter().flat_map(|key| &key.grants).any(|grant| {
            grant.has_action(Action::Read)
                && (tables.is_empty() || tables.iter().any(|table| grant.matches_table(table)))
        });
        if has_read_grant && !caller.is_stale {
            Ok(())
        } else {
            caller.deny_or_warn(Action::Read, "read for a table that uses the module")
        }
    }

    /// Authorizes a change to a WASM module. Requires the `define` permission on every table that
    /// uses the module or, if the module is unused, on any one table.
    pub fn authorize_module_change(&self) -> Result<(), Problem> {
        let (caller, name) = (self.caller, self.resource_name());
        let catalog = caller.catalog.as_deref();
        let tables = catalog.into_iter().flat_map(|catalog| catalog.tables_using(&name));
        let mut is_in_use = false;
        for table in tables {
            caller.authorize(Action::Define, Scope::Table(table))?;
            is_in_use = true;
        }
        let has_define_grant = caller.key().is_some_and(|key| {
            let mut grants = key.grants.iter();
            grants.any(|grant| grant.has_action(Action::Define))
        });
        if is_in_use || (has_define_grant && !caller.is_stale) {
            Ok(())
        } else {
            caller.deny_or_warn(Action::Define, "define for a table")
        }
    }
}
