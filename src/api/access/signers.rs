//! Signing secrets for clients that authenticate with request signatures, as DynamoDB clients do.
//!
//! Guarantees: an access key has the same permissions whether it is used as a bearer token or to
//! sign requests. When the cluster secret is rotated, signing secrets are re-encrypted under the
//! new one within seconds.

use std::sync::Weak;
use std::time::Duration;

use super::{Caller, Denial, Who, holder};
use crate::node::Node;
use crate::protocol::access::{Key, KeyId, Mode, Pad, Secret};
use crate::protocol::catalog::CatalogChange;
use crate::secret::{Secrets, Shared};

/// How often a node checks whether signing secrets need to be re-encrypted.
const LOOK: Duration = Duration::from_secs(1);
/// Timeout for publishing a re-encrypted secret to peers. Peers that miss it get it through gossip.
const SPREAD_MS: u64 = 2_000;

/// Derives the pads that encrypt an access key's signing secret, one for each cluster secret.
pub(super) fn pads(secrets: &Secrets, id: KeyId) -> Vec<Pad> {
    let pads = secrets.prove(&[b"kinfold signing secret", &id.0]);
    secrets.marks().into_iter().zip(pads).collect()
}

impl<'a> Caller<'a> {
    /// Returns true if unauthenticated clients are rejected.
    pub fn is_enforced(&self) -> bool {
        self.guard.mode == Mode::Enforce
    }

    /// Returns the id of the caller's access key, or `None` if it did not authenticate with one.
    pub fn key_id(&self) -> Option<KeyId> {
        match self.who {
            Who::Key(id) => Some(id),
            _ => None,
        }
    }

    /// Decrypts an access key's signing secret. Returns `None` if the key does not exist or has no
    /// usable signing secret.
    pub fn signing_secret(&self, id: KeyId) -> Option<Secret> {
        let sealed = self.catalog.as_ref()?.key(id)?.signing.as_ref()?;
        sealed.open(&pads(&self.guard.secrets.as_ref()?.get(), id))
    }

    /// Returns this caller authenticated as key `id`. The request signature must already have been
    /// verified.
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

/// Re-encrypts signing secrets whenever the cluster secret is rotated. Runs until the node is
/// dropped.
pub async fn renew(node: Weak<Node>, secrets: Shared) {
    // The local and cluster-wide secret fingerprints and the catalog from the last successful pass,
    // used to skip unchanged passes.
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
