//! Logs changes to the catalog, the membership and peer liveness.
//!
//! Guarantees: every node logs each change that it observes, with the old and the new state. The
//! node that received the request also logs which client sent it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kinfold_causality::timestamp;
use kinfold_cluster::access::{AccessKey, KeyId};
use kinfold_cluster::catalog::{
    Catalog, CatalogChange, ModuleKind, TableDefinition, table_changes,
};
use kinfold_cluster::membership::MemberStatus;
use kinfold_protocol::machine::Machine;

use crate::Node;

/// Maximum number of simultaneous changes logged individually. Larger batches, such as when a node
/// joins, are logged as a count.
const MAX_LOGGED_CHANGES: usize = 16;
/// Interval at which changes in peer liveness are logged.
const LIVENESS_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Describes a requested change relative to the current catalog, for the log.
pub fn describe_catalog_change(catalog: &Catalog, change: &CatalogChange) -> String {
    match change {
        CatalogChange::SetTable { name, definition, .. } => {
            let current = catalog.table(name);
            format!("table {name}: {}", describe_table_change(current, Some(definition)))
        }
        CatalogChange::SetTables(changes) => format!("{} tables", changes.len()),
        CatalogChange::HoldHistories { tables, action } => {
            format!("the history of {} tables: {action:?}", tables.len())
        }
        CatalogChange::DeleteTable { name } => format!("table {name}: deleted"),
        CatalogChange::SetReconciler { name, module }
        | CatalogChange::InitReconciler { name, module } => {
            format!("reconciler {name}: uploaded {}", module.digest)
        }
        CatalogChange::AddModule { name, module } => {
            format!("reconciler {name}: added {}, beside the current one", module.digest)
        }
        CatalogChange::RollBack { name, digest } => {
            let target_version = digest.map_or_else(
                || "the previous version".to_owned(),
                |target_version| target_version.to_string(),
            );
            format!("reconciler {name}: rolled back to {target_version}")
        }
        CatalogChange::DeleteReconciler { name } => format!("reconciler {name}: deleted"),
        CatalogChange::SetKey { id, key, .. } => {
            let current = catalog.key(*id);
            format!("key {id}: {}", describe_access_key_change(current, Some(key)))
        }
        CatalogChange::RevokeKeys { ids, .. } => {
            let ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
            format!("keys revoked: {}", ids.join(", "))
        }
    }
}

/// Describes an access key's name, permissions and expiry time.
fn describe_access_key(key: &AccessKey) -> String {
    let grants: Vec<String> = key.grants.iter().map(ToString::to_string).collect();
    let expiry_text = match key.expires_at_us {
        None => "without expiry".to_owned(),
        Some(expires_at_us) => format!("until {}", timestamp::format(expires_at_us, 0)),
    };
    // Quote and escape the access key's name, which may contain any characters.
    format!("{:?}, {} {expiry_text}", key.name, grants.join(" "))
}

fn describe_access_key_change(old_key: Option<&AccessKey>, new_key: Option<&AccessKey>) -> String {
    match (old_key, new_key) {
        (_, None) => "revoked".to_owned(),
        (None, Some(new_key)) => format!("created as {}", describe_access_key(new_key)),
        (Some(old_key), Some(new_key)) => {
            format!("{} → {}", describe_access_key(old_key), describe_access_key(new_key))
        }
    }
}

fn describe_table_change(
    old_definition: Option<&TableDefinition>,
    new_definition: Option<&TableDefinition>,
) -> String {
    match (old_definition, new_definition) {
        (Some(old_definition), Some(new_definition)) => {
            table_changes::format_diff(old_definition, new_definition)
        }
        (None, Some(new_definition)) => {
            let settings = table_changes::format_diff(&TableDefinition::default(), new_definition);
            match settings.as_str() {
                "" => "created".to_owned(),
                settings => format!("created with {settings}"),
            }
        }
        (_, None) => "deleted".to_owned(),
    }
}

/// Returns one line for each table, reconciler and access key that differs between two catalogs.
fn diff_catalogs(old_catalog: &Catalog, new_catalog: &Catalog) -> Vec<String> {
    let mut changes = Vec::new();
    let tables = old_catalog.tables().chain(new_catalog.tables()).map(|(name, _)| name);
    let mut tables: Vec<&Arc<str>> = tables.collect();
    tables.sort();
    tables.dedup();
    for name in tables {
        let (old, new) = (old_catalog.table(name), new_catalog.table(name));
        if old != new {
            changes.push(format!("table {name}: {}", describe_table_change(old, new)));
        }
    }
    let entry = old_catalog.reconcilers().chain(new_catalog.reconcilers());
    let mut reconcilers: Vec<&Arc<str>> = entry.map(|(name, _)| name).collect();
    reconcilers.sort();
    reconcilers.dedup();
    for name in reconcilers {
        let current_digest =
            |catalog: &Catalog| catalog.reconciler(name).map(|reconciler| reconciler.current);
        let is_built_in = |digest| {
            let entry =
                new_catalog.reconciler(name).and_then(|reconciler| reconciler.module(digest));
            entry.is_some_and(|module| module.built_in)
        };
        match (current_digest(old_catalog), current_digest(new_catalog)) {
            (old, new) if old == new => {}
            // Do not log built-in reconcilers, which every cluster has from bootstrap.
            (None, Some(new)) if is_built_in(new) => {}
            (None, Some(new)) => changes.push(format!("reconciler {name}: created with {new}")),
            (Some(old), Some(new)) => changes.push(format!("reconciler {name}: {old} → {new}")),
            (_, None) => changes.push(format!("reconciler {name}: deleted")),
        }
    }
    let old: BTreeMap<KeyId, &AccessKey> = old_catalog.keys().collect();
    let new: BTreeMap<KeyId, &AccessKey> = new_catalog.keys().collect();
    let ids: BTreeSet<&KeyId> = old.keys().chain(new.keys()).collect();
    for id in ids {
        let (old, new) = (old.get(id).copied(), new.get(id).copied());
        if old != new {
            changes.push(format!("key {id}: {}", describe_access_key_change(old, new)));
        }
    }
    changes
}

fn log_changes(changes: Vec<String>) {
    if changes.len() > MAX_LOGGED_CHANGES {
        tracing::info!(changes = changes.len(), "many things changed in the cluster");
        return;
    }
    for change in changes {
        tracing::info!("changed in the cluster: {change}");
    }
}

/// Logs the differences between two versions of the catalog.
pub fn log_catalog_changes(old_catalog: &Catalog, new_catalog: &Catalog) {
    log_changes(diff_catalogs(old_catalog, new_catalog));
}

/// A one-line description of each cluster member, by name.
pub type MemberDescriptions = BTreeMap<Arc<str>, String>;

/// Describes each member's status, address, zone and weight.
pub fn describe_members(machine: &Machine) -> MemberDescriptions {
    let members = machine.membership().members();
    let describe = |member: &kinfold_cluster::membership::Member| {
        let weight = f64::from(member.weight_milli) / 1000.0;
        format!(
            "{} at {}, zone {}, weight {weight}",
            member.status.as_str(),
            member.address,
            member.zone
        )
    };
    members.map(|member| (member.name.clone(), describe(member))).collect()
}

/// Logs the members that were added or whose description changed.
pub fn log_member_changes(old_members: &MemberDescriptions, new_members: &MemberDescriptions) {
    let changed_members = new_members
        .iter()
        .filter(|(name, new_description)| old_members.get(*name) != Some(new_description));
    let lines = changed_members.map(|(name, new_description)| match old_members.get(name) {
        Some(old_description) => format!("member {name}: {old_description} → {new_description}"),
        None => format!("member {name}: {new_description}"),
    });
    log_changes(lines.collect());
}

/// Whether the failure detector considers each peer up, by name.
type PeerLiveness = BTreeMap<Arc<str>, bool>;

/// Logs changes in peer liveness until the node is dropped. Cancel it before closing the node's
/// connections, after which all peers seem down.
pub async fn monitor_liveness(node: Weak<Node>) {
    let mut previous_liveness = PeerLiveness::new();
    while let Some(liveness) = node.upgrade().map(|node| peer_liveness(&node.cluster.machine())) {
        log_liveness_changes(&previous_liveness, &liveness);
        previous_liveness = liveness;
        tokio::time::sleep(LIVENESS_LOG_INTERVAL).await;
    }
}

/// Returns the liveness of all peers that have not been removed.
fn peer_liveness(machine: &Machine) -> PeerLiveness {
    let membership = machine.membership();
    let local_id = membership.local_member().node;
    let members = membership.members();
    members
        .filter(|member| member.node != local_id && member.status != MemberStatus::Removed)
        .map(|member| (member.name.clone(), machine.is_up(member.node)))
        .collect()
}

/// Returns one line for each peer that went down or came back up. New members are logged
/// separately.
fn diff_liveness(old_liveness: &PeerLiveness, new_liveness: &PeerLiveness) -> Vec<String> {
    let lines = new_liveness.iter().filter_map(|(name, is_up)| {
        let was_up = old_liveness.get(name)?;
        match (was_up, is_up) {
            (true, false) => Some(format!("member {name}: does not respond")),
            (false, true) => Some(format!("member {name}: responds again")),
            _ => None,
        }
    });
    lines.collect()
}

/// Logs liveness changes, followed by a warning that lists any unreachable members.
fn log_liveness_changes(old_liveness: &PeerLiveness, new_liveness: &PeerLiveness) {
    let changes = diff_liveness(old_liveness, new_liveness);
    let unreachable_members = new_liveness.iter().filter(|(_, is_up)| !**is_up);
    let unreachable_count = unreachable_members.clone().count();
    let unreachable_members: Vec<&str> =
        unreachable_members.take(MAX_LOGGED_CHANGES).map(|(name, _)| &**name).collect();
    if changes.is_empty() || unreachable_members.is_empty() {
        return log_changes(changes);
    }
    log_changes(changes);
    let member_count = new_liveness.len() + 1;
    if 2 * unreachable_count >= member_count {
        tracing::error!(
            "{unreachable_count} of {member_count} members are unreachable ({}): requests that need a majority \
             fail; start them",
            unreachable_members.join(", ")
        );
    } else {
        tracing::warn!(
            "{unreachable_count} of {member_count} members are unreachable ({}): writes for them are stored as \
             hints; start them, or remove those that are permanently lost with `kinfold cluster \
             remove`",
            unreachable_members.join(", ")
        );
    }
}

/// The representation of a table's stored items.
#[derive(PartialEq, Eq)]
enum StorageFormat<'c> {
    /// Items hold the values exactly as clients wrote them.
    PlainValues,
    /// Items hold the internal state of the named data type, such as a CRDT.
    DataTypeStates(&'c str),
    /// Items hold the states of a document type, or plain JSON values.
    Documents,
    /// The table's reconciler was deleted, so the format is unknown.
    Unknown,
}

fn storage_format<'c>(catalog: &Catalog, definition: &'c TableDefinition) -> StorageFormat<'c> {
    let Some(name) = definition.reconciler.as_deref() else {
        return StorageFormat::PlainValues;
    };
    let entry = catalog.reconciler(name);
    let module = entry.and_then(|entry| {
        let digest = definition.reconciler_digest.unwrap_or(entry.current);
        entry.module(digest)
    });
    match module.map(|module| module.kind) {
        _ if module.is_some_and(|module| module.interfaces.document) => StorageFormat::Documents,
        Some(ModuleKind::Reconciler) => StorageFormat::PlainValues,
        Some(ModuleKind::DataType | ModuleKind::StrictType | ModuleKind::EditableType) => {
            StorageFormat::DataTypeStates(name)
        }
        Some(ModuleKind::Validator) | None => StorageFormat::Unknown,
    }
}

/// Returns whether a new table definition would make stored items unreadable, by switching between
/// plain values and a data type, or between two data types.
pub fn makes_items_unreadable(
    catalog: &Catalog,
    old_definition: &TableDefinition,
    new_definition: &TableDefinition,
) -> bool {
    match [old_definition, new_definition].map(|definition| storage_format(catalog, definition)) {
        [StorageFormat::PlainValues, StorageFormat::Documents] => false,
        [old, new] => old != new,
    }
}

#[cfg(test)]
mod tests {
    use kinfold_cluster::catalog::{Digest, ModuleInfo, QuorumSize};

    use super::*;

    fn module(bytes: &[u8], kind: ModuleKind) -> ModuleInfo {
        ModuleInfo::new(Digest::of(bytes), 1, kind, "")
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

    fn table_with_reconciler(reconciler: Option<&str>) -> TableDefinition {
        TableDefinition { reconciler: reconciler.map(Arc::from), ..TableDefinition::default() }
    }

    #[test]
    fn items_stay_readable_while_storage_format_is_unchanged() {
        let mut catalog = catalog();
        let names = [None, Some("lww"), Some("union"), Some("cart"), Some("set")];
        let is_data_type = |name: Option<&str>| matches!(name, Some("cart" | "set"));
        for old_reconciler in names {
            for new_reconciler in names {
                let expected = old_reconciler != new_reconciler
                    && (is_data_type(old_reconciler) || is_data_type(new_reconciler));
                let actual = makes_items_unreadable(
                    &catalog,
                    &table_with_reconciler(old_reconciler),
                    &table_with_reconciler(new_reconciler),
                );
                assert_eq!(actual, expected, "{old_reconciler:?} → {new_reconciler:?}");
            }
        }
        // Two versions of the same reconciler can use different storage formats.
        catalog.set_reconciler("lww", module(b"other", ModuleKind::DataType));
        let pinned_definition = TableDefinition {
            reconciler_digest: Some(Digest::of(b"lww")),
            ..table_with_reconciler(Some("lww"))
        };
        assert!(makes_items_unreadable(
            &catalog,
            &pinned_definition,
            &table_with_reconciler(Some("lww"))
        ));
        // The storage format of a deleted reconciler is unknown, so switching away from it is
        // unsafe.
        assert!(makes_items_unreadable(
            &catalog,
            &table_with_reconciler(Some("gone")),
            &table_with_reconciler(None)
        ));
        let is_unreadable = makes_items_unreadable(
            &catalog,
            &table_with_reconciler(Some("gone")),
            &table_with_reconciler(Some("gone")),
        );
        assert!(!is_unreadable);
    }

    #[test]
    fn liveness_changes_name_the_affected_members() {
        let peer_liveness = |peers: &[(&str, bool)]| -> PeerLiveness {
            peers.iter().map(|(name, up)| (Arc::from(*name), *up)).collect()
        };
        let before = peer_liveness(&[("b", true), ("c", false), ("d", true)]);
        let after = peer_liveness(&[("b", false), ("c", true), ("d", true), ("e", false)]);
        let lines = diff_liveness(&before, &after);
        assert_eq!(lines, ["member b: does not respond", "member c: responds again"]);
    }

    #[test]
    fn catalog_diff_lists_every_change() {
        let (mut old_catalog, mut new_catalog) = (catalog(), catalog());
        old_catalog.set_table("old", table_with_reconciler(None));
        old_catalog.set_table("carts", table_with_reconciler(Some("cart")));
        new_catalog.set_table(
            "carts",
            TableDefinition { w: QuorumSize::All, ..table_with_reconciler(Some("cart")) },
        );
        new_catalog.set_table("new", table_with_reconciler(Some("lww")));
        new_catalog.set_reconciler("set", module(b"newer", ModuleKind::DataType));
        let changes = diff_catalogs(&old_catalog, &new_catalog);
        let reconciler_line =
            format!("reconciler set: {} → {}", Digest::of(b"set"), Digest::of(b"newer"));
        assert_eq!(
            changes,
            [
                "table carts: w: \"quorum\" → \"all\"",
                "table new: created with reconciler: \"none\" → \"lww\"",
                "table old: deleted",
                &reconciler_line,
            ]
        );
        assert!(diff_catalogs(&new_catalog, &new_catalog).is_empty());
    }
}
