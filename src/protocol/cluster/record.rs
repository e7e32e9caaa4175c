//! The membership record: what a restart needs of the cluster, as the store keeps it.

use super::super::effect::StoreRequest;
use super::super::io::{Io, Job};
use super::Cluster;
use crate::format::record;

/// The name of the record under which a store keeps what gossip knows.
pub const MEMBERSHIP_RECORD: &str = "membership";

impl Cluster {
    /// The bytes of the membership record.
    pub fn record(&self) -> Vec<u8> {
        record::write_membership(&self.membership.persisted())
    }
}

impl Io<'_> {
    /// Has the store keep the membership record, which is as of this revision.
    pub fn persist(&mut self, revision: u64) {
        let request =
            StoreRequest::PutMeta { name: MEMBERSHIP_RECORD, bytes: self.cluster.record().into() };
        self.store(Job::Persist { revision }, request);
    }
}
