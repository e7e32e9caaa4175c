//! Permission grants such as `read,write:carts/t1`, which define the actions that an access key
//! allows on which items.
//!
//! The syntax is `ACTIONS:TABLES` or `ACTIONS:TABLES/PREFIX`. TABLES is a table name, a name prefix
//! followed by `*`, or `*` alone. PREFIX is a byte prefix of partition keys, percent-encoded as in
//! URL paths.
//!
//! Guarantees: parsing is unambiguous, and each grant has one canonical text form. If one grant
//! [covers](Grant::covers) another, it allows every request that the other allows.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use kinfold_causality::id::MAX_PARTITION_KEY_BYTES;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use crate::catalog::table_spec::{self, NAME_RULE};

/// A category of operation that an access key can be permitted to perform.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Action {
    /// Read items.
    Read,
    /// Write and delete items.
    Write,
    /// Create, alter and drop tables, and manage their merge modules.
    Define,
    /// Decommission or remove nodes.
    Operate,
    /// Read definitions, cluster status and metrics.
    Observe,
    /// Create, update and revoke access keys.
    Grant,
}

impl Action {
    /// All actions, in the order in which a formatted grant lists them.
    pub const ALL: [Action; 6] = [
        Action::Read,
        Action::Write,
        Action::Define,
        Action::Operate,
        Action::Observe,
        Action::Grant,
    ];

    /// Returns the action's name in the grant syntax.
    pub fn as_str(self) -> &'static str {
        match self {
            Action::Read => "read",
            Action::Write => "write",
            Action::Define => "define",
            Action::Operate => "operate",
            Action::Observe => "observe",
            Action::Grant => "grant",
        }
    }

    fn bit(self) -> u8 {
        1 << self as u8
    }

    /// Returns whether a grant can restrict this action to a partition key prefix.
    fn supports_key_prefix(self) -> bool {
        matches!(self, Action::Read | Action::Write | Action::Grant)
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The resource that an action applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope<'a> {
    /// The entire cluster, including all tables.
    Cluster,
    /// An entire table.
    Table(&'a str),
    /// The items of a table with this partition key.
    Items(&'a str, &'a [u8]),
}

/// A permission: a set of actions allowed on matching tables, optionally restricted to a partition
/// key prefix.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Grant {
    /// Non-empty bit set of [`Action::bit`] values.
    actions: u8,
    /// A table name, or a table name prefix if `is_wildcard` is set.
    table_pattern: Arc<str>,
    /// Whether `tables` is a name prefix (written with a trailing `*`).
    is_wildcard: bool,
    /// Partition key prefix. An empty prefix matches all items.
    prefix: Arc<[u8]>,
}

/// An error from parsing a grant.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum GrantError {
    #[error(
        "{0:?} is not a valid grant: write ACTIONS:TABLES, like read,write:carts, or \
         ACTIONS:TABLES/PREFIX"
    )]
    InvalidSyntax(String),
    #[error(
        "{0:?} is not an action; the actions are read, write, define, operate, observe and grant"
    )]
    UnknownAction(String),
    #[error(
        "{0:?} names no tables: write a table's name, a name prefix, like carts*, or * for all; \
         a name has {NAME_RULE}"
    )]
    InvalidTablePattern(String),
    #[error(
        "{0:?} is not a valid prefix: write the start of a partition key, percent-encoded as in \
         paths, at most {MAX_PARTITION_KEY_BYTES} bytes, and no trailing *"
    )]
    InvalidPrefix(String),
    #[error("{0} applies to whole tables: give it in a grant without a prefix")]
    RequiresTableScope(Action),
    #[error("operate applies to the whole cluster: write operate:*")]
    RequiresClusterScope,
}

/// The characters that are percent-encoded when a prefix is formatted, as in the URL paths that
/// clients send.
const PREFIX_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'~');

impl FromStr for Grant {
    type Err = GrantError;

    fn from_str(text: &str) -> Result<Self, GrantError> {
        let syntax_error = || GrantError::InvalidSyntax(text.to_owned());
        let (action_list, resource) = text.split_once(':').ok_or_else(syntax_error)?;
        let mut actions = 0;
        for name in action_list.split(',').map(str::trim) {
            let has_name = |action: &Action| action.as_str().eq_ignore_ascii_case(name);
            let action = Action::ALL.into_iter().find(has_name);
            let action = action.ok_or_else(|| GrantError::UnknownAction(name.to_owned()))?;
            actions |= action.bit();
        }
        let (tables, prefix) = match resource.split_once('/') {
            Some((tables, prefix)) => (tables.trim(), prefix.trim()),
            None => (resource.trim(), ""),
        };
        let (name, is_wildcard) = match tables.strip_suffix('*') {
            Some(name_prefix) => (name_prefix, true),
            None => (tables, false),
        };
        // Validate the table pattern. Unlike a full table name, a prefix before `*` may be empty or
        // consist only of `.` characters.
        let is_valid = if is_wildcard {
            name.is_empty() || table_spec::is_valid_name(&format!("{name}x"))
        } else {
            table_spec::is_valid_name(name)
        };
        if !is_valid {
            return Err(GrantError::InvalidTablePattern(tables.to_owned()));
        }
        let bytes = crate::percent::decode(prefix).map(Vec::from).filter(|bytes| {
            // Reject an overlong partition key prefix or a trailing `*`. The `*` is redundant:
            // `t1`, for example, already matches as a prefix.
            bytes.len() <= MAX_PARTITION_KEY_BYTES && !prefix.ends_with('*')
        });
        let grant = Grant {
            actions,
            table_pattern: name.into(),
            is_wildcard,
            prefix: bytes.ok_or_else(|| GrantError::InvalidPrefix(prefix.to_owned()))?.into(),
        };
        if let Some(action) = grant.actions().find(|action| !action.supports_key_prefix())
            && !grant.prefix.is_empty()
        {
            return Err(GrantError::RequiresTableScope(action));
        }
        let covers_all_tables = grant.is_wildcard && grant.table_pattern.is_empty();
        if grant.has_action(Action::Operate) && !covers_all_tables {
            return Err(GrantError::RequiresClusterScope);
        }
        Ok(grant)
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.actions().map(Action::as_str).collect();
        let wildcard_suffix = if self.is_wildcard { "*" } else { "" };
        write!(f, "{}:{}{wildcard_suffix}", names.join(","), self.table_pattern)?;
        if self.prefix.is_empty() {
            return Ok(());
        }
        write!(f, "/{}", percent_encode(&self.prefix, PREFIX_ENCODE_SET))
    }
}

impl Grant {
    /// Returns the grant that allows every action on every resource.
    pub fn full_access() -> Self {
        Grant {
            actions: Action::ALL.iter().fold(0, |bits, action| bits | action.bit()),
            table_pattern: "".into(),
            is_wildcard: true,
            prefix: [].into(),
        }
    }

    fn actions(&self) -> impl Iterator<Item = Action> {
        Action::ALL.into_iter().filter(|action| self.has_action(*action))
    }

    /// Returns whether the grant includes `action`, regardless of scope.
    pub fn has_action(&self, action: Action) -> bool {
        self.actions & action.bit() != 0
    }

    /// Returns whether the grant's table pattern matches `table`.
    pub fn matches_table(&self, table: &str) -> bool {
        if self.is_wildcard {
            table.starts_with(&*self.table_pattern)
        } else {
            *table == *self.table_pattern
        }
    }

    /// Returns whether the grant allows `action` on `scope`.
    pub fn allows(&self, action: Action, scope: Scope<'_>) -> bool {
        self.has_action(action)
            && match scope {
                Scope::Cluster => {
                    self.is_wildcard && self.table_pattern.is_empty() && self.prefix.is_empty()
                }
                Scope::Table(table) => self.prefix.is_empty() && self.matches_table(table),
                Scope::Items(table, key) => {
                    self.matches_table(table) && key.starts_with(&self.prefix)
                }
            }
    }

    /// Returns whether this grant allows everything that `other` allows.
    pub fn covers(&self, other: &Grant) -> bool {
        self.actions & other.actions == other.actions && self.contains_scope_of(other)
    }

    /// Returns whether this grant's tables and key prefix include those of `other`, ignoring
    /// actions.
    fn contains_scope_of(&self, other: &Grant) -> bool {
        let covers_tables = if other.is_wildcard {
            self.is_wildcard && other.table_pattern.starts_with(&*self.table_pattern)
        } else {
            self.matches_table(&other.table_pattern)
        };
        covers_tables && other.prefix.starts_with(&self.prefix)
    }

    /// Returns whether this grant allows creating, updating or revoking an access key that has the
    /// grant `other`.
    pub fn can_manage(&self, other: &Grant) -> bool {
        self.has_action(Action::Grant) && self.contains_scope_of(other)
    }

    /// Returns whether the partition key prefix ends in a letter or digit and may thus match more
    /// than intended. For example, `t1` also matches `t10`.
    pub fn prefix_ends_with_alphanumeric(&self) -> bool {
        self.prefix.last().is_some_and(u8::is_ascii_alphanumeric)
    }
}

/// Returns whether any of `grants` allows `action` on `scope`.
pub fn allows(grants: &[Grant], action: Action, scope: Scope<'_>) -> bool {
    grants.iter().any(|grant| grant.allows(action, scope))
}

/// Checks that the holder of `creator_grants` may delegate the `requested` grants. Fails with the
/// first grant that cannot be delegated.
///
/// Each requested grant must be covered by a single creator grant, and lie in the scope of a
/// creator grant that has the `grant` action.
pub fn check_delegation<'g>(
    creator_grants: &[Grant],
    requested: &'g [Grant],
) -> Result<(), &'g Grant> {
    let is_allowed = |grant: &Grant| {
        creator_grants.iter().any(|held_grant| held_grant.covers(grant))
            && creator_grants.iter().any(|held_grant| held_grant.can_manage(grant))
    };
    match requested.iter().find(|grant| !is_allowed(grant)) {
        Some(grant) => Err(grant),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn grant(text: &str) -> Grant {
        text.parse().unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    #[test]
    fn grant_formats_canonically() {
        for (input, canonical) in [
            ("read:carts", "read:carts"),
            (" Write , READ : carts* ", "read,write:carts*"),
            ("read,read:*", "read:*"),
            ("write:carts/t%311%2f", "write:carts/t11%2F"),
            ("read:carts/a/b", "read:carts/a%2Fb"),
            ("read:carts/", "read:carts"),
            ("read:*/%C3%BC", "read:*/%C3%BC"),
            ("observe,operate:*", "operate,observe:*"),
        ] {
            let parsed_grant = grant(input);
            assert_eq!(parsed_grant.to_string(), canonical);
            assert_eq!(grant(canonical), parsed_grant);
        }
        let all_actions_text = "read,write,define,operate,observe,grant:*";
        assert_eq!(Grant::full_access(), grant(all_actions_text));
    }

    #[test]
    fn invalid_grants_return_specific_errors() {
        use GrantError as E;
        for (input, error) in [
            ("carts", E::InvalidSyntax("carts".into())),
            ("", E::InvalidSyntax(String::new())),
            ("reed:carts", E::UnknownAction("reed".into())),
            ("read,:carts", E::UnknownAction(String::new())),
            ("*:*", E::UnknownAction("*".into())),
            ("read:", E::InvalidTablePattern(String::new())),
            ("read:ca*rts", E::InvalidTablePattern("ca*rts".into())),
            ("read:my carts", E::InvalidTablePattern("my carts".into())),
            ("read:..", E::InvalidTablePattern("..".into())),
            ("read:carts/t1*", E::InvalidPrefix("t1*".into())),
            ("read:carts/t%1", E::InvalidPrefix("t%1".into())),
            ("read,define:carts/t1", E::RequiresTableScope(Action::Define)),
            ("operate:carts", E::RequiresClusterScope),
        ] {
            assert_eq!(input.parse::<Grant>(), Err(error), "{input}");
        }
    }

    #[test]
    fn key_prefix_matches_bytes_not_words() {
        let tenant_grants = [grant("read:carts/t1")];
        let item_scope = |key| Scope::Items("carts", key);
        assert!(allows(&tenant_grants, Action::Read, item_scope(b"t1")));
        assert!(allows(&tenant_grants, Action::Read, item_scope(b"t10")));
        assert!(!allows(&tenant_grants, Action::Read, item_scope(b"t")));
        assert!(!allows(&tenant_grants, Action::Write, item_scope(b"t1")));
        assert!(!allows(&tenant_grants, Action::Read, Scope::Table("carts")));
        assert!(tenant_grants[0].prefix_ends_with_alphanumeric());
        assert!(!grant("read:carts/t1%2F").prefix_ends_with_alphanumeric());
    }

    #[test]
    fn delegated_grant_must_be_covered_by_single_grant() {
        let creator_grants = [grant("read,grant:carts*"), grant("write:carts")];
        for (requested, is_allowed) in [
            ("read:carts", true),
            ("read:carts*", true),
            ("read:carts/t1", true),
            ("write:carts", true),
            // Rejected: no single grant of the creator allows both read and write.
            ("read,write:carts", false),
            ("write:carts2", false),
            ("read:*", false),
            ("read:cart*", false),
        ] {
            let requested = [grant(requested)];
            assert_eq!(
                check_delegation(&creator_grants, &requested).is_ok(),
                is_allowed,
                "{requested:?}"
            );
        }
        let without_grant_action = [grant("read:carts")];
        assert!(check_delegation(&without_grant_action, &without_grant_action).is_err());
    }

    /// Generates strings over a two-letter alphabet, so that names and prefixes often match.
    fn short_string(range: std::ops::Range<usize>) -> impl Strategy<Value = String> {
        prop::collection::vec(prop::sample::select(vec!['a', 'b']), range)
            .prop_map(|short_string| short_string.into_iter().collect())
    }

    fn any_grant() -> impl Strategy<Value = Grant> {
        let parts = (1u8..64, short_string(0..3), any::<bool>(), short_string(0..3));
        parts.prop_filter_map("no grant", |(actions, tables, is_wildcard, prefix)| {
            let grant = Grant {
                actions,
                table_pattern: tables.into(),
                is_wildcard,
                prefix: prefix.as_bytes().into(),
            };
            grant.to_string().parse().ok()
        })
    }

    proptest! {
        #[test]
        fn grant_round_trips_through_text(grant in any_grant()) {
            prop_assert_eq!(grant.to_string().parse(), Ok(grant));
        }

        /// An access key never has more permissions than the access key that created it, whichever
        /// grants are requested.
        #[test]
        fn delegation_never_escalates_privileges(
            creator_grants in prop::collection::vec(any_grant(), 1..4),
            requested in prop::collection::vec(any_grant(), 1..20),
            table in short_string(1..4),
            key in short_string(0..4),
        ) {
            let is_delegable = |grant: &Grant| check_delegation(&creator_grants, std::slice::from_ref(grant)).is_ok();
            let requested: Vec<Grant> = requested.into_iter().filter(is_delegable).collect();
            let scopes = [
                Scope::Cluster,
                Scope::Table(&table),
                Scope::Items(&table, key.as_bytes()),
            ];
            for scope in scopes {
                for action in Action::ALL {
                    prop_assert!(!allows(&requested, action, scope) || allows(&creator_grants, action, scope));
                }
            }
        }

        /// `covers` is transitive, so a chain of delegated access keys never allows more than the
        /// first access key.
        #[test]
        fn covers_is_reflexive_and_transitive(a in any_grant(), b in any_grant(), c in any_grant()) {
            prop_assert!(a.covers(&a));
            prop_assert!(!(a.covers(&b) && b.covers(&c)) || a.covers(&c));
            prop_assert!(Grant::full_access().covers(&a));
        }
    }
}
