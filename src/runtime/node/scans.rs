//! Scans tables of either type.

mod emptiness_check;
mod readable;
pub(crate) mod strict;

use std::sync::Arc;

use kinfold_protocol::effect::{ScanPage, ScanPageRequest};
use kinfold_protocol::message::Rejection;

use crate::{ClusterState, Driver, Requests};

/// Reads the items of a table page by page.
pub struct Scans {
    driver: Arc<Driver>,
    cluster: Arc<ClusterState>,
    requests: Arc<Requests>,
}

impl Scans {
    pub(crate) fn new(
        driver: &Arc<Driver>,
        cluster: &Arc<ClusterState>,
        requests: &Arc<Requests>,
    ) -> Arc<Self> {
        Arc::new(Scans {
            driver: driver.clone(),
            cluster: cluster.clone(),
            requests: requests.clone(),
        })
    }

    /// Scans one page of an eventual or strict table.
    pub async fn scan_page(&self, query: ScanPageRequest) -> Result<ScanPage, Rejection> {
        if let Some(strict_table) = self.cluster.strict_table(query.table) {
            return self.scan_strict_page(&strict_table, query).await;
        }
        self.requests.scan_eventual(query).await
    }
}
