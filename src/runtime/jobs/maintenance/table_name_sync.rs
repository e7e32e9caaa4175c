//! Reconciles the table name reservations with the catalog, one name per step.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;

use crate::{Cluster, Job, Policy, Step};

/// Interval between checks of an unchanged catalog. They cover a node that crashed after reserving a
/// name.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);

/// The job.
pub struct TableNameSync(pub Cluster);

impl Job for TableNameSync {
    const NAME: &'static str = "table_name_sync";
    const POLICY: Policy = Policy { poll_interval: Duration::from_secs(5), ..Policy::DEFAULT };
    /// Each table name with its latest generation, and whether the table exists.
    type Target = Vec<(Arc<str>, u64, bool)>;
    /// The names that remain to be reconciled.
    type State = VecDeque<String>;

    fn targets(&self) -> BTreeMap<String, Self::Target> {
        let catalog = self.0.catalog();
        let entry = |name: &Arc<str>| {
            (name.clone(), catalog.generation(name), catalog.table(name).is_some())
        };
        BTreeMap::from([("all tables".to_owned(), catalog.table_names().map(entry).collect())])
    }

    async fn step(&self, _: &Self::Target, names: &mut Self::State) -> anyhow::Result<Step> {
        if names.is_empty() {
            names.extend(self.0.names().inconsistent_names().await?);
        }
        if let Some(name) = names.pop_front() {
            // Retry a name last, so that it does not block the others.
            let result = self.0.names().sync(&name).await.context(format!("table {name}"));
            result.inspect_err(|_| names.push_back(name))?;
        }
        Ok(if names.is_empty() { Step::Idle(REPEAT_INTERVAL) } else { Step::Continue })
    }
}
