//! Clients that prove their key with a signature, as those of the DynamoDB API do, and the secrets for that.
//!
//! Promises: a key counts the same whichever way it is proven; when the cluster's secret is exchanged, the
//! secrets of such keys are encrypted under the new one within seconds of its first appearing.

use std::sync::Weak;
use std::time::Duration;

use super::{Caller, Denial, Who, holder};
use crate::node::Node;
use crate::protocol::access::{Key, KeyId, Mode, Pad, Secret};
use crate::protocol::catalog::CatalogChange;
use crate::secret::{Secrets, Shared};

/// How often a node looks whether secrets have to be encrypted anew.
const LOOK: Duration = Duration::from_secs(1);
/// How long the others may take to hear of that, in milliseconds. Gossip brings it later otherwise.
const SPREAD_MS: u64 = 2_000;

/// What encrypts the secret of this key under each line of the cluster's secret.
pub(super) fn pads(secrets: &Secrets, id: KeyId) -> Vec<Pad> {
    let pads = secrets.prove(&[b"kinfold signing secret", &id.0]);
    secrets.marks().into_iter().zip(pads).collect()
}

impl<'a> Caller<'a> {
    /// Whether a client that is not known is refused.
    pub fn is_enforced(&self) -> bool {
        self.guard.mode == Mode::Enforce
    }

    /// The id of the client's key, if it has proven one.
    pub fn key_id(&self) -> Option<KeyId> {
        match self.who {
            Who::Key(id) => Some(id),
            _ => None,
        }
    }

    /// The secret with which the holder of this key signs; none if there is no such key, or it cannot sign.
    pub fn signing_secret(&self, id: KeyId) -> Option<Secret> {
        let sealed = self.catalog.as_ref()?.key(id)?.signing.as_ref()?;
        sealed.open(&pads(&self.guard.secrets.as_ref()?.get(), id))
    }

    /// The same client, now that its signature has turned out to be that of this key.
    pub fn signed_by(&self, id: KeyId, service: &Node) -> Caller<'a> {
        let catalog = self.catalog.clone();
        let who = catalog.as_deref().map(|catalog| holder(catalog, id, || service.shared_us()));
        let caller = Caller {
            who: who.unwrap_or(Who::Nobody(Denial::Unknown)),
            shown: Some(id),
            catalog,
            ..*self
        };
        caller.or_early(self.is_early)
    }
}

/// Keeps the secrets of keys encrypted under the cluster's present secret, until the node is dropped.
pub async fn renew(node: Weak<Node>, secrets: Shared) {
    // The lines here and everywhere, and the catalog, for which nothing is left to do.
    let mut done = None;
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(node) = node.upgrade() else { return };
        let (secrets, catalog) = (secrets.get(), node.catalog());
        if catalog.keys().all(|(_, key)| key.signing.is_none()) {
            continue;
        }
        let members = node.cluster_view().members.into_iter();
        let members = members.filter(|member| member.status != "removed");
        let used: Vec<u32> = members.flat_map(|member| member.posture.secrets).collect();
        let present = Some((secrets.marks(), used.clone(), catalog.clone()));
        if done == present {
            continue;
        }
        done = present;
        for (id, seen) in catalog.keys() {
            let sealed = seen.signing.as_ref();
            let renewed =
                sealed.and_then(|it| it.renewed(&pads(&secrets, id), |mark| used.contains(&mark)));
            if renewed.is_none() || renewed == seen.signing {
                continue;
            }
            let key = Key { signing: renewed, ..seen.clone() };
            let (key, seen) = (Box::new(key), Some(Box::new(seen.clone())));
            let change = CatalogChange::SetKey { id, key, seen };
            if let Err(error) = node.publish(change, SPREAD_MS).await {
                tracing::debug!(%id, %error, "the secret of a key is encrypted anew later");
                done = None;
            }
        }
    }
}
