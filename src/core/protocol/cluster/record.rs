//! The membership record: the cluster state that a node persists across restarts.

use kinfold_cluster::membership::origin::ORIGIN_RECORD;

use super::ClusterView;
use crate::effect::StoreRequest;
use crate::format::record;
use crate::io::{Io, Job};

/// The store's metadata key for the membership record.
pub const MEMBERSHIP_RECORD: &str = "membership";

impl ClusterView {
    /// Serializes the membership record.
    pub fn encode_membership_record(&self) -> Vec<u8> {
        record::write_membership(&self.membership.to_record())
    }
}

impl Io<'_> {
    /// Writes the membership record to the store. `revision` is reported back once it is durable.
    pub fn persist_membership(&mut self, revision: u64) {
        // Write the origin first: no peer could supply it to the node that has bootstrapped.
        if let Some(origin) = self.cluster.membership.origin() {
            let bytes = origin.to_bytes().into();
            self.store(Job::PersistOrigin, StoreRequest::PutMeta { name: ORIGIN_RECORD, bytes });
        }
        let request = StoreRequest::PutMeta {
            name: MEMBERSHIP_RECORD,
            bytes: self.cluster.encode_membership_record().into(),
        };
        self.store(Job::PersistMembership { revision }, request);
    }
}
