//! Logs changes to the catalog, the membership and peer liveness.
//!
//! Guarantees: every node logs each change that it observes, with the old and the new state. The
//! node that received the request also logs which client sent it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use crate::protocol::access::{Key, KeyId};
use crate::protocol::catalog::{Catalog, CatalogChange, ModuleKind, TableDefinition};
use crate::protocol::machine::Machine;
use crate::protocol::membership::Status;
use crate::table_changes;

/// Maximum number of simultaneous changes logged individually. Larger batches, such as when a node
/// joins, are logged as a count.
const MAX_LINES: usize = 16;

/// Describes a requested change relative to the current catalog, for the log.
pub fn tell_request(catalog: &Catalog, change: &CatalogChange) -> String {
    match change {
        CatalogChange::SetTable { name, definition, .. } => {
            let present = catalog.table(name);
            format!("table {name}: {}", table_change(present, Some(definition)))
        }
        CatalogChange::DeleteTable { name } => format!("table {name}: deleted"),
        CatalogChange::SetReconciler { name, module } => {
            format!("reconciler {name}: uploaded {}", module.digest)
        }
        CatalogChange::AddModule { name, module } => {
            format!("reconciler {name}: added {}, beside the current one", module.digest)
        }
        CatalogChange::RollBack { name, digest } => {
            let to = digest.map_or_else(|| "the version before".to_owned(), |to| to.to_string());
            format!("reconciler {name}: rolled back to {to}")
        }
        CatalogChange::DeleteReconciler { name } => format!("reconciler {name}: deleted"),
        CatalogChange::SetKey { id, key, .. } => {
            let present = catalog.key(*id);
            format!("key {id}: {}", key_change(present, Some(key)))
        }
        CatalogChange::RevokeKeys { ids, .. } => {
            let ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
            format!("keys revoked: {}", ids.join(", "))
        }
    }
}

/// Describes an access key's name, permissions and expiry time.
fn tell_key(key: &Key) -> String {
    let allow: Vec<String> = key.allow.iter().map(ToString::to_string).collect();
    let until = match key.expires_us {
        None => "for ever".to_owned(),
        Some(at_us) => {
            let at = UNIX_EPOCH + Duration::from_micros(at_us);
            format!("until {}", humantime::format_rfc3339_seconds(at))
        }
    };
    // Quote and escape the key's name, which may contain any characters.
    format!("{:?}, {} {until}", key.name, allow.join(" "))
}

fn key_change(before: Option<&Key>, after: Option<&Key>) -> String {
    match (before, after) {
        (_, None) => "revoked".to_owned(),
        (None, Some(after)) => format!("made as {}", tell_key(after)),
        (Some(before), Some(after)) => format!("{} → {}", tell_key(before), tell_key(after)),
    }
}

fn table_change(before: Option<&TableDefinition>, after: Option<&TableDefinition>) -> String {
    match (before, after) {
        (Some(before), Some(after)) => table_changes::tell(before, after),
        (None, Some(after)) => {
            let settings = table_changes::tell(&TableDefinition::default(), after);
            match settings.as_str() {
                "" => "made".to_owned(),
                settings => format!("made with {settings}"),
            }
        }
        (_, None) => "deleted".to_owned(),
    }
}

/// Returns one line for each table, reconciler and access key that differs between two catalogs.
fn catalog_changes(before: &Catalog, after: &Catalog) -> Vec<String> {
    let mut changes = Vec::new();
    let tables = before.tables().chain(after.tables()).map(|(name, _)| name);
    let mut tables: Vec<&Arc<str>> = tables.collect();
    tables.sort();
    tables.dedup();
    for name in tables {
        let (was, is) = (before.table(name), after.table(name));
        if was != is {
            changes.push(format!("table {name}: {}", table_change(was, is)));
        }
    }
    let known = before.reconcilers().chain(after.reconcilers());
    let mut reconcilers: Vec<&Arc<str>> = known.map(|(name, _)| name).collect();
    reconcilers.sort();
    reconcilers.dedup();
    for name in reconcilers {
        let current = |catalog: &Catalog| catalog.reconciler(name).map(|one| one.current);
        let is_built_in = |digest| {
            let known = after.reconciler(name).and_then(|one| one.module(digest));
            known.is_some_and(|module| module.built_in)
        };
        match (current(before), current(after)) {
            (was, is) if was == is => {}
            // Do not log built-in reconcilers, which every cluster has from bootstrap.
            (None, Some(is)) if is_built_in(is) => {}
            (None, Some(is)) => changes.push(format!("reconciler {name}: made with {is}")),
            (Some(was), Some(is)) => changes.push(format!("reconciler {name}: {was} → {is}")),
            (_, None) => changes.push(format!("reconciler {name}: deleted")),
        }
    }
    let was: BTreeMap<KeyId, &Key> = before.keys().collect();
    let is: BTreeMap<KeyId, &Key> = after.keys().collect();
    let ids: BTreeSet<&KeyId> = was.keys().chain(is.keys()).collect();
    for id in ids {
        let (was, is) = (was.get(id).copied(), is.get(id).copied());
        if was != is {
            changes.push(format!("key {id}: {}", key_change(was, is)));
        }
    }
    changes
}

fn log(changes: Vec<String>) {
    if changes.len() > MAX_LINES {
        tracing::info!(changes = changes.len(), "many things changed in the cluster");
        return;
    }
    for change in changes {
        tracing::info!("changed in the cluster: {change}");
    }
}

/// Logs the differences between two versions of the catalog.
pub fn log_catalog(before: &Catalog, after: &Catalog) {
    log(catalog_changes(before, after));
}

/// A one-line description of each cluster member, by name.
pub type Members = BTreeMap<Arc<str>, String>;

/// Describes each member's status, address, zone and weight.
pub fn members(machine: &Machine) -> Members {
    let members = machine.membership().members();
    let tell = |member: &crate::protocol::membership::Member| {
        let weight = f64::from(member.weight_milli) / 1000.0;
        format!(
            "{} at {}, zone {}, weight {weight}",
            member.status.as_str(),
            member.address,
            member.zone
        )
    };
    members.map(|member| (member.name.clone(), tell(member))).collect()
}

/// Logs the members that were added or whose description changed.
pub fn log_members(before: &Members, after: &Members) {
    let changed = after.iter().filter(|(name, is)| before.get(*name) != Some(is));
    let told = changed.map(|(name, is)| match before.get(name) {
        Some(was) => format!("member {name}: {was} → {is}"),
        None => format!("member {name}: {is}"),
    });
    log(told.collect());
}

/// Whether the failure detector considers each peer up, by name.
pub type Reach = BTreeMap<Arc<str>, bool>;

/// Returns the liveness of all peers that have not been removed.
pub fn reach(machine: &Machine) -> Reach {
    let membership = machine.membership();
    let me = membership.me().node;
    let members = membership.members();
    members
        .filter(|member| member.node != me && member.status != Status::Removed)
        .map(|member| (member.name.clone(), machine.is_up(member.node)))
        .collect()
}

/// Returns one line for each peer that went down or came back up. New members are logged
/// separately.
fn reach_changes(before: &Reach, after: &Reach) -> Vec<String> {
    let told = after.iter().filter_map(|(name, is_up)| {
        let was_up = before.get(name)?;
        match (was_up, is_up) {
            (true, false) => Some(format!("member {name}: does not answer")),
            (false, true) => Some(format!("member {name}: answers again")),
            _ => None,
        }
    });
    told.collect()
}

/// Logs liveness changes, followed by a warning that lists any unreachable members.
pub fn log_reach(before: &Reach, after: &Reach) {
    let changes = reach_changes(before, after);
    let silent = after.iter().filter(|(_, is_up)| !**is_up);
    let count = silent.clone().count();
    let silent: Vec<&str> = silent.take(MAX_LINES).map(|(name, _)| &**name).collect();
    if changes.is_empty() || silent.is_empty() {
        return log(changes);
    }
    log(changes);
    let members = after.len() + 1;
    if 2 * count >= members {
        tracing::error!(
            "{count} of {members} members do not answer ({}): requests that need a majority fail; start \
             them",
            silent.join(", ")
        );
    } else {
        tracing::warn!(
            "{count} of {members} members do not answer ({}): writes for them are kept meanwhile; start \
             them, or remove those that are gone for good with `kinfold cluster remove`",
            silent.join(", ")
        );
    }
}

/// The representation of a table's stored items.
#[derive(PartialEq, Eq)]
enum Form<'c> {
    /// Items hold the values exactly as clients wrote them.
    Values,
    /// Items hold the internal state of the named data type, such as a CRDT.
    States(&'c str),
    /// The table's reconciler was deleted, so the format is unknown.
    Unknown,
}

fn form<'c>(catalog: &Catalog, definition: &'c TableDefinition) -> Form<'c> {
    let Some(name) = definition.reconciler.as_deref() else {
        return Form::Values;
    };
    let known = catalog.reconciler(name);
    let module = known.and_then(|known| {
        let digest = definition.reconciler_digest.unwrap_or(known.current);
        known.module(digest)
    });
    match module.map(|module| module.kind) {
        Some(ModuleKind::Reconciler) => Form::Values,
        Some(ModuleKind::DataType | ModuleKind::StrictType | ModuleKind::EditedType) => {
            Form::States(name)
        }
        None => Form::Unknown,
    }
}

/// Returns whether a new table definition would make stored items unreadable, by switching between
/// plain values and a data type, or between two data types.
pub fn makes_unreadable(
    catalog: &Catalog,
    before: &TableDefinition,
    after: &TableDefinition,
) -> bool {
    form(catalog, before) != form(catalog, after)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::catalog::{Digest, Lawfulness, ModuleInfo, QuorumSize};

    fn module(bytes: &[u8], kind: ModuleKind) -> ModuleInfo {
        ModuleInfo {
            digest: Digest::of(bytes),
            size_bytes: 1,
            kind,
            eager: false,
            summary: "".into(),
            version: "".into(),
            lawfulness: Lawfulness::Unchecked,
            built_in: false,
        }
    }

    fn catalog() -> Catalog {
        let mut catalog = Catalog::default();
        for (name, kind) in [
            ("lww", ModuleKind::Reconciler),
            ("union", ModuleKind::Reconciler),
            ("cart", ModuleKind::DataType),
            ("set", ModuleKind::DataType),
        ] {
            catalog.set_reconciler(name, module(name.as_bytes(), kind));
        }
        catalog
    }

    fn with(reconciler: Option<&str>) -> TableDefinition {
        TableDefinition { reconciler: reconciler.map(Arc::from), ..TableDefinition::default() }
    }

    #[test]
    fn items_stay_readable_as_long_as_their_form_stays() {
        let mut catalog = catalog();
        let names = [None, Some("lww"), Some("union"), Some("cart"), Some("set")];
        let is_state = |name: Option<&str>| matches!(name, Some("cart" | "set"));
        for before in names {
            for after in names {
                let expected = before != after && (is_state(before) || is_state(after));
                let found = makes_unreadable(&catalog, &with(before), &with(after));
                assert_eq!(found, expected, "{before:?} → {after:?}");
            }
        }
        // Two versions of the same reconciler can use different storage formats.
        catalog.set_reconciler("lww", module(b"other", ModuleKind::DataType));
        let pinned =
            TableDefinition { reconciler_digest: Some(Digest::of(b"lww")), ..with(Some("lww")) };
        assert!(makes_unreadable(&catalog, &pinned, &with(Some("lww"))));
        // The storage format of a deleted reconciler is unknown, so switching away from it is
        // unsafe.
        assert!(makes_unreadable(&catalog, &with(Some("gone")), &with(None)));
        let again = makes_unreadable(&catalog, &with(Some("gone")), &with(Some("gone")));
        assert!(!again);
    }

    #[test]
    fn members_that_go_and_come_are_told_by_name() {
        let reach = |all: &[(&str, bool)]| -> Reach {
            all.iter().map(|(name, up)| (Arc::from(*name), *up)).collect()
        };
        let before = reach(&[("b", true), ("c", false), ("d", true)]);
        let after = reach(&[("b", false), ("c", true), ("d", true), ("e", false)]);
        let told = reach_changes(&before, &after);
        assert_eq!(told, ["member b: does not answer", "member c: answers again"]);
    }

    #[test]
    fn every_change_of_the_catalog_is_told() {
        let (mut before, mut after) = (catalog(), catalog());
        before.set_table("old", with(None));
        before.set_table("carts", with(Some("cart")));
        after.set_table("carts", TableDefinition { w: QuorumSize::All, ..with(Some("cart")) });
        after.set_table("new", with(Some("lww")));
        after.set_reconciler("set", module(b"newer", ModuleKind::DataType));
        let changes = catalog_changes(&before, &after);
        let reconciler =
            format!("reconciler set: {} → {}", Digest::of(b"set"), Digest::of(b"newer"));
        assert_eq!(
            changes,
            [
                "table carts: w: \"quorum\" → \"all\"",
                "table new: made with reconciler: \"none\" → \"lww\"",
                "table old: deleted",
                &reconciler,
            ]
        );
        assert!(catalog_changes(&after, &after).is_empty());
    }
}
