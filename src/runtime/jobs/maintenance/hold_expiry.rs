//! Ends the history holds of backups that have died.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kinfold_cluster::catalog::{CatalogChange, HoldAction};

use crate::{Cluster, Job, Policy, Step};

/// The job.
pub(super) struct HoldExpiry(pub Cluster);

impl Job for HoldExpiry {
    const NAME: &'static str = "hold_expiry";
    const POLICY: Policy = Policy { poll_interval: Duration::from_secs(5), ..Policy::DEFAULT };
    /// The tables whose hold has expired.
    type Target = Vec<Arc<str>>;
    type State = ();

    fn targets(&self) -> BTreeMap<String, Self::Target> {
        let tables = self.0.catalog().expired_holds(self.0.now_us());
        BTreeMap::from_iter((!tables.is_empty()).then(|| ("strict tables".to_owned(), tables)))
    }

    async fn step(&self, tables: &Self::Target, (): &mut ()) -> anyhow::Result<Step> {
        let (tables, action) = (tables.clone(), HoldAction::Expire);
        self.0.publish(CatalogChange::HoldHistories { tables, action }).await?;
        Ok(Step::Idle(Self::POLICY.poll_interval))
    }
}
