//! Reports the law violations that the nodes have found in real merges.
//!
//! Guarantees: a caller sees a violation's item and values only if it may read that item. For
//! a data type, it also needs `define`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kinfold_cluster::catalog::Digest;
use kinfold_node::{Node, uses_other_name};
use kinfold_protocol::module_violations::{ModuleViolation, ViolationsRequest};
use serde_json::{Value, json};

use super::{item_path, logs};
use crate::access::{Caller, StateAccess};
use crate::siblings::{Base64, rfc3339};

/// Time for a peer to report its violations. A hung peer delays the response by this much, until it is
/// considered down.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// The same if the report has siblings, which can take megabytes.
const LARGE_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The violations of all modules.
pub(crate) struct Violations {
    /// Each violation, with the name of a node that found it.
    found: Vec<(Arc<str>, ModuleViolation)>,
    /// The members whose violations are unknown.
    pub unreachable_nodes: Vec<Arc<str>>,
}

impl Violations {
    /// Asks all members. Only the violations of the versions `with_siblings` have their siblings.
    pub async fn collect(node: &Node, with_siblings: Vec<Digest>) -> Self {
        let timeout = if with_siblings.is_empty() { REPORT_TIMEOUT } else { LARGE_REPORT_TIMEOUT };
        let (found, missing) =
            node.diagnostics.violations(ViolationsRequest { with_siblings }, timeout).await;
        Violations { found, unreachable_nodes: missing.unreachable }
    }

    /// Returns a warning for each table whose module is still in use after a violation.
    /// `only_module` selects the tables of one module.
    pub fn warnings(&self, node: &Node, only_module: Option<&str>) -> BTreeSet<String> {
        let tables = node.tables();
        let warnings = self.found.iter().filter_map(|(_, violation)| {
            let table = tables.get(&violation.table).filter(|table| violation.is_active_in(table))?;
            let name = table.definition.reconciler.as_deref();
let name = name.filter(|name| only_module.is_none_or(|only| only == *name))?;
            Some(format!(
                "the module {name} is not {} on real conflicts in the table {}, so merged values may be \
                 wrong; see `kinfold reconciler failures {name}`",
                violation.law, table.name
            ))
        });
        warnings.collect()
    }

    /// Lists the violations of all versions of the module `name`, newest first.
    pub fn to_json(&self, node: &Node, caller: &Caller<'_>, name: &str) -> Value {
        let (catalog, tables) = (node.catalog(), node.tables());
        let mut violations = Vec::from_iter(self.found.iter().filter(|(_, violation)| {
            catalog.reconciler(name).is_some_and(|module| module.module(violation.digest).is_some())
                && !uses_other_name(&catalog, &violation.table, name, violation.digest)
        }));
        violations.sort_by_key(|(_, violation)| std::cmp::Reverse(violation.at_us));
        let describe = |(finder, violation): &(Arc<str>, ModuleViolation)| {
            let ModuleViolation { table, key, siblings, .. } = violation;
            let mut document = json!({
                "at": rfc3339(violation.at_us),
                "node": finder,
                "digest": violation.digest.to_string(),
                "table": table,
                "law": violation.law,
                "count": violation.count,
                "active": tables.get(table).is_some_and(|table| violation.is_active_in(table)),
            });
            let may_see_values = logs::may_read(caller, table, key)
                && logs::state_access(node, caller, table, key) == StateAccess::Allowed;
            if !may_see_values {
                return document;
            }
            document["item"] = item_path(&catalog, table, key).into();
            document["text"] = json!(violation.description);
            if !siblings.is_empty() {
                let (_, partition_key, sort_key) = key.parts();
                let siblings = siblings.iter().map(|(dot, version)| {
                    json!({
                        "content_type": version.content_type,
                        "dot": dot.to_string(),
                        "value": version.value.as_deref().map(Base64),
                        "written_at": rfc3339(version.written_at_us),
                    })
                });
                document["counterexample"] = json!({
                    "key": Base64(&partition_key),
                    "sort_key": sort_key.as_deref().map(Base64),
                    "options": violation.options,
                    "siblings": Value::from_iter(siblings),
                });
            }
            document
        };
        violations.into_iter().map(describe).collect()
    }
}
