//! Applies this node's [corrections](CatalogCorrection) of the catalog.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kinfold_node::{CatalogCorrection, Node};

use crate::{Job, Policy, Step};

/// The job.
pub struct CatalogCorrections(pub Arc<Node>);

impl Job for CatalogCorrections {
    const NAME: &'static str = "catalog_correction";
    const POLICY: Policy = Policy { is_leader_only: false, ..Policy::DEFAULT };
    type Target = CatalogCorrection;
    type State = ();

    fn targets(&self) -> BTreeMap<String, Self::Target> {
        self.0.admin.pending_correction().map(|it| ("catalog".to_owned(), it)).into_iter().collect()
    }

    async fn step(&self, correction: &Self::Target, (): &mut ()) -> anyhow::Result<Step> {
        self.0.admin.correct_catalog(correction).await?;
        Ok(Step::Idle(Duration::from_secs(1)))
    }
}
