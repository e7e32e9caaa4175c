//! The cluster's version, and the one gate that it opens.
//!
//! An upgrade is complete once every member is up and runs this release. Until then, no node writes
//! what the previous release cannot read, so any node can go back to it.
//!
//! The version is [`Catalog::min_format_version`](crate::catalog::Catalog::min_format_version), which
//! is stored and gossiped, and never falls.

use std::sync::Arc;

use super::data_sync::CatalogSource;
use super::{GossipDelta, Member, MemberStatus, Membership, MembershipFault};
use crate::catalog::{CatalogChange, CatalogChangeError};
use crate::format::{NEWEST, OLDEST_PEER};
use crate::planted_bugs::{PlantedBug, is_planted};

impl Membership {
    /// Returns whether this release's formats and features may be used.
    pub fn is_upgraded(&self) -> bool {
        self.catalog.min_format_version() >= NEWEST
    }

    /// Returns the members that the upgrade waits for, by name, or `None` if it is complete. A member
    /// that is down counts, because it may be going back to the previous release.
    pub fn pending_upgrade(&self) -> Option<Vec<Arc<str>>> {
        let is_awaited = |member: &&Member| {
            member.status != MemberStatus::Removed
                && (member.wire_version < NEWEST || !self.is_up(member.node))
        };
        (!self.is_upgraded()).then(|| {
            let awaited = self.members().filter(is_awaited).map(|member| member.name.clone());
            let mut names: Vec<Arc<str>> = awaited.collect();
            names.sort();
            names
        })
    }

    /// Completes the upgrade if it waits for no member. A stored entry may be stale, so each peer must
    /// also have responded to this node's gossip.
    pub(super) fn complete_upgrade(&mut self) {
        if self.is_upgraded() {
            return;
        }
        let is_confirmed = |peer: &Member| {
            self.is_up(peer.node) && self.is_catalog_confirmed_by(peer.node)
                || is_planted(PlantedBug::UpgradeTrustsStoredEntries)
        };
        if self.local_member().wire_version >= NEWEST
            && self.peers().all(|peer| peer.wire_version >= NEWEST && is_confirmed(peer))
        {
            self.catalog.require_format_version(NEWEST);
            self.on_catalog_updated(CatalogSource::Operator);
        }
    }

    /// The gate for everything that the previous release lacks.
    ///
    /// # Errors
    ///
    /// Fails until the upgrade is complete, and names `feature` and the members to upgrade.
    pub fn require_upgrade(&self, feature: &str) -> Result<(), CatalogChangeError> {
        match self.pending_upgrade() {
            None => Ok(()),
            Some(nodes) => Err(CatalogChangeError::NodesTooOld { feature: feature.into(), nodes }),
        }
    }

    /// Checks that every member and linked site supports the features that `change` uses.
    ///
    /// # Errors
    ///
    /// Returns an error that says what to upgrade first.
    pub fn check_members_support(&self, change: &CatalogChange) -> Result<(), CatalogChangeError> {
        let Some(feature) = change.new_feature() else { return Ok(()) };
        self.require_upgrade(&feature)?;
        self.catalog.check_linked_sites_support(change)
    }
}

/// Returns why a node must not join the cluster that a seed has described, if it must not. By joining,
/// it would raise the cluster's version and so cut off the members before the previous release.
pub(super) fn check_joinable(delta: &GossipDelta) -> Option<MembershipFault> {
    let too_old = delta.members.iter().find(|member| {
        member.status != MemberStatus::Removed && member.wire_version < OLDEST_PEER
    })?;
    (delta.catalog.as_ref()?.min_format_version() < OLDEST_PEER).then(|| {
        MembershipFault::PeerTooOld {
            name: Some(too_old.name.clone()),
            address: too_old.address.clone(),
        }
    })
}
