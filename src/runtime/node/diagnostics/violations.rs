//! Collects the law violations that the audits of all members have found.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kinfold_protocol::diagnostics::{DiagnosticsRequest, DiagnosticsResponse};
use kinfold_protocol::module_violations::{ModuleViolation, ViolationsRequest};

use super::{Diagnostics, MissingNodes};

impl Diagnostics {
    /// Returns one violation for each module version, table and options, with the name of the node that
    /// found it, and the count of all nodes. Omits dropped tables. Each peer has `timeout` to respond.
    pub async fn violations(
        &self,
        request: ViolationsRequest,
        timeout: Duration,
    ) -> (Vec<(Arc<str>, ModuleViolation)>, MissingNodes) {
        let (tables, mut by_deployment) = (self.cluster.tables(), BTreeMap::new());
        let query = DiagnosticsRequest::Violations(request);
        let collection = self.collect_diagnostics(query, timeout, |node, response| {
            let DiagnosticsResponse::Violations(violations) = response else { return };
            for violation in violations {
                if tables.get(&violation.table).is_some_and(|it| it.id == violation.key.table()) {
                    let (deployment, count) = (
                        (violation.table.clone(), violation.digest, violation.options.clone()),
                        violation.count,
                    );
                    let entry = by_deployment.entry(deployment);
                    entry
                        .and_modify(|(_, known): &mut (_, ModuleViolation)| {
                            known.count = known.count.saturating_add(count)
                        })
                        .or_insert((node.clone(), violation));
                }
            }
        });
        let missing = collection.await;
        (by_deployment.into_values().collect(), missing)
    }

    pub(super) fn local_violations(&self, request: &ViolationsRequest) -> Vec<ModuleViolation> {
        let mut violations = self.registry.violations();
        for violation in &mut violations {
            if !request.with_siblings.contains(&violation.digest) {
                violation.siblings.clear();
            }
        }
        violations
    }
}
