//! Lets catalog changes take turns, so that each one is applied to the result of the previous one.
//!
//! A member grants its turn to one coordinator at a time, oldest request first, and sends its catalog
//! with the grant. The coordinator merges the catalogs of a majority, applies its change, and commits
//! it at the members that granted the turn. A member acknowledges the commit only if it has granted
//! no other turn since.
//!
//! Guarantees: of two acknowledged changes, one was applied to a catalog that had the other, because
//! some member acknowledged both. Timeouts only free the turn of a coordinator that has failed.

use std::collections::BTreeMap;

use kinfold_causality::id::NodeId;
use kinfold_cluster::catalog::Catalog;
use serde::{Deserialize, Serialize};

use super::publisher::RETRY_INTERVAL_MS;
use crate::message::MessageId;

/// The format version that introduced turns.
pub(crate) const TURNS_FORMAT_VERSION: u32 = 11;
/// Time after which a member stops waiting for a coordinator that does not repeat its messages.
const TURN_TTL_MS: u64 = 5 * RETRY_INTERVAL_MS;

/// Identifies one grant. A member never issues the same token twice, even after a restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GrantToken(pub u64);

/// A coordinator's request for the turn.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TurnRequest {
    /// When the change began to wait, by the coordinator's clock. It only orders the requests.
    pub since_us: u64,
    /// The root digest of the coordinator's catalog.
    pub catalog_digest: u64,
}

/// A message about the turn whose id it is sent with.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TurnMessage {
    /// Asks for the turn, and gives up the sender's earlier turn.
    Request(TurnRequest),
    /// Grants the turn. Has the member's catalog, unless the request had its digest.
    Grant { token: GrantToken, catalog: Option<Box<Catalog>> },
    /// Like a `CatalogUpdate`, but acknowledged only while the grant is the member's latest.
    Commit { token: GrantToken, catalog: Box<Catalog> },
    /// Gives up the turn, or the request for it.
    Release,
}

/// A coordinator that waits for a member's turn, or has it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim {
    pub coordinator: NodeId,
    pub id: MessageId,
    pub request: TurnRequest,
    expires_ms: u64,
}

/// A member's turn, with at most one claim per coordinator.
#[derive(Default)]
pub(crate) struct TurnQueue {
    /// The latest grant. It stays valid past its expiry, until another coordinator needs the turn.
    holder: Option<(Claim, GrantToken)>,
    waiting: BTreeMap<NodeId, Claim>,
}

impl TurnQueue {
    /// Records a request. Returns the grant to repeat if the request has the turn already.
    pub fn on_request(
        &mut self,
        now_ms: u64,
        (coordinator, id): (NodeId, MessageId),
        request: TurnRequest,
    ) -> Option<(Claim, GrantToken)> {
        let claim = Claim { coordinator, id, request, expires_ms: now_ms + TURN_TTL_MS };
        let own_grant = self.holder.as_mut().filter(|(held, _)| held.coordinator == coordinator);
        if let Some((held, token)) = own_grant {
            if held.id == id {
                *held = claim;
                return Some((claim, *token));
            }
            let is_delayed = id.0 < held.id.0 && now_ms < held.expires_ms;
            if is_delayed {
                return None;
            }
            self.holder = None;
        }
        self.waiting.insert(coordinator, claim);
        None
    }

    /// Ends a coordinator's turn or its wait.
    pub fn on_release(&mut self, coordinator: NodeId, id: MessageId) {
        let is_released = |claim: &Claim| (claim.coordinator, claim.id) == (coordinator, id);
        self.holder.take_if(|(claim, _)| is_released(claim));
        self.waiting.retain(|_, claim| !is_released(claim));
    }

    /// Returns whether `token` is the latest grant, and if so extends it.
    pub fn renew(&mut self, now_ms: u64, token: GrantToken) -> bool {
        let grant = self.holder.as_mut().filter(|(_, latest)| *latest == token);
        grant.map(|(claim, _)| claim.expires_ms = now_ms + TURN_TTL_MS).is_some()
    }

    /// Passes a free or expired turn to the oldest request, and returns that grant.
    pub fn grant_next(
        &mut self,
        now_ms: u64,
        new_token: impl FnOnce() -> GrantToken,
    ) -> Option<(Claim, GrantToken)> {
        self.waiting.retain(|_, claim| now_ms < claim.expires_ms);
        if self.holder.is_some_and(|(claim, _)| now_ms < claim.expires_ms) {
            return None;
        }
        let oldest = *self.waiting.values().min_by_key(|claim| claim.request.since_us)?;
        self.waiting.remove(&oldest.coordinator);
        self.holder = Some((oldest, new_token()));
        self.holder
    }
}
