//! The warnings about tables and repairs in the cluster status, and before a node leaves.

use kinfold_cluster::catalog::Table;
use kinfold_node::Node;

/// Maximum number of tables named in a warning. The rest are only counted.
const MAX_TABLES_IN_WARNING: usize = 8;

/// Describes the problems of tables that the member list does not show.
pub(super) fn status_warnings(node: &Node, member_count: usize) -> Vec<String> {
    let failing_repairs = node.cluster.failing_repairs().into_iter().map(|(member, count)| {
        format!(
            "repair keeps failing for {count} partitions on {member}, so their replicas differ; \
             check the logs and disks of {member} and its peers"
        )
    });
    let changing = table_names(node, |table| table.replicas.is_changing()).map(|names| {
        format!("n is changing for {names}; this ends when every member is up and has synced")
    });
    let unwritable = table_names(node, |table| is_unwritable(table, member_count)).map(|names| {
        format!(
            "writes to {names} need more nodes than the cluster has; add nodes, or lower n or w"
        )
    });
    let has_invalid_schema = |table: &Table| {
        let schema = table.definition.json_schema.as_ref();
        schema.and_then(|schema| node.schema_audit.is_usable(&table.name, schema)) == Some(false)
    };
    let invalid_schemas = table_names(node, has_invalid_schema).map(|names| {
        format!(
            "the json_schema of {names} is invalid, so all values are rejected; see the log for the \
             reason, and replace it with `kinfold table set TABLE --json-schema FILE`"
        )
    });
    failing_repairs.chain(changing).chain(unwritable).chain(invalid_schemas).collect()
}

/// Names the tables that need more nodes than remain after this node has left.
pub(super) fn decommission_warnings(node: &Node) -> Vec<String> {
    let members = node.cluster.view().members.into_iter();
    let remaining = members
        .filter(|member| matches!(member.status, "up" | "joining") && *member.node != *node.name())
        .count();
    let under_replicated = table_names(node, |table| table.definition.n as usize > remaining);
    let under_replicated = under_replicated.map(|names| {
        format!(
            "{remaining} nodes remain, and these tables have a larger n: {names}; their items will \
             have fewer replicas"
        )
    });
    let unwritable = table_names(node, |table| is_unwritable(table, remaining)).map(|names| {
        format!(
            "writes to these tables need more than the {remaining} remaining nodes, and will be \
             rejected: {names}; lower their n or w"
        )
    });
    under_replicated.into_iter().chain(unwritable).collect()
}

/// Returns whether the table's write quorum exceeds `node_count`. Strict tables stay writable,
/// because their Raft groups shrink to the number of nodes.
fn is_unwritable(Table { definition, .. }: &Table, node_count: usize) -> bool {
    let w = definition.w.resolve(definition.n).unwrap_or(definition.n);
    w as usize > node_count && !definition.is_strict()
}

/// Lists the tables that match, or returns `None` if there are none.
fn table_names(node: &Node, matches: impl Fn(&Table) -> bool) -> Option<String> {
    let tables = node.tables();
    let mut names = tables.values().filter(|table| matches(table)).map(|table| &*table.name);
    let listed: Vec<&str> = names.by_ref().take(MAX_TABLES_IN_WARNING).collect();
    match names.count() {
        _ if listed.is_empty() => None,
        0 => Some(listed.join(", ")),
        omitted_count => Some(format!("{} and {omitted_count} more", listed.join(", "))),
    }
}
