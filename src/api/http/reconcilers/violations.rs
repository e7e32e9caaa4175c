//! Reports the law violations that the nodes have found in real merges.
//!
//! Guarantees: a caller sees a violation's item and values only if it may read that item. For
//! a data type, it also needs `define`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kinfold_cluster::catalog::{Digest, ModuleOptions};
use kinfold_node::{Node, uses_other_name};
use kinfold_protocol::module_violations::{ModuleViolation, ViolationsRequest};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, json};

use super::{item_path, logs};
use crate::access::{Caller, StateAccess};
use crate::json_fields::{DigestText, Timestamp};
use crate::siblings::Base64;

/// Time for a peer to report its violations. A hung peer delays the response by this much, until it is
/// considered down.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// The same if the report has siblings, which can take megabytes.
const LARGE_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A conflict whose result depends on the order, grouping or repetition of its siblings.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Violation {
    at: Timestamp,
    node: Arc<str>,
    digest: DigestText,
    table: Arc<str>,
    law: Arc<str>,
    /// The number of audited merges that violated a law.
    count: u64,
    /// Whether the table still has this version and its options.
    active: bool,
    /// The path of the item, if the caller may read it and, for a data type, has `define`.
    #[serde(skip_serializing_if = "Option::is_none")]
    item: Option<String>,
    /// The differing results, if `item` is shown.
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    counterexample: Option<Counterexample>,
}

/// With `siblings=true`, if `item` is shown, and it has at most 1 MiB.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Counterexample {
    /// In base64.
    key: String,
    /// In base64.
    sort_key: Option<String>,
    #[schemars(with = "Value", extend("type" = ["object", "null"]))]
    options: Option<ModuleOptions>,
    #[schemars(extend("items" = {"type": "object"}))]
    siblings: Vec<Value>,
}

impl Counterexample {
    /// Returns `None` if the violation was reported without its siblings.
    fn new(violation: &ModuleViolation) -> Option<Self> {
        let (_, partition_key, sort_key) = violation.key.parts();
        let siblings = violation.siblings.iter().map(|(dot, version)| {
            json!({
                "content_type": version.content_type,
                "dot": dot.to_string(),
                "value": version.value.as_deref().map(Base64),
                "written_at": Timestamp(version.written_at_us),
            })
        });
        (!violation.siblings.is_empty()).then(|| Counterexample {
            key: STANDARD.encode(partition_key),
            sort_key: sort_key.map(|key| STANDARD.encode(key)),
            options: violation.options.clone(),
            siblings: siblings.collect(),
        })
    }
}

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
    pub fn to_json(&self, node: &Node, caller: &Caller<'_>, name: &str) -> Vec<Violation> {
        let (catalog, tables) = (node.catalog(), node.tables());
        let mut violations = Vec::from_iter(self.found.iter().filter(|(_, violation)| {
            catalog.reconciler(name).is_some_and(|module| module.module(violation.digest).is_some())
                && !uses_other_name(&catalog, &violation.table, name, violation.digest)
        }));
        violations.sort_by_key(|(_, violation)| std::cmp::Reverse(violation.at_us));
        let describe = |(finder, violation): &(Arc<str>, ModuleViolation)| {
            let ModuleViolation { table, key, .. } = violation;
            let may_see_values = logs::may_read(caller, table, key)
                && logs::state_access(node, caller, table, key) == StateAccess::Allowed;
            Violation {
                at: Timestamp(violation.at_us),
                node: finder.clone(),
                digest: DigestText(violation.digest),
                table: table.clone(),
                law: violation.law.clone(),
                count: violation.count,
                active: tables.get(table).is_some_and(|table| violation.is_active_in(table)),
                item: may_see_values.then(|| item_path(&catalog, table, key)),
                text: may_see_values.then(|| violation.description.clone()),
                counterexample: may_see_values.then(|| Counterexample::new(violation)).flatten(),
            }
        };
        violations.into_iter().map(describe).collect()
    }
}
