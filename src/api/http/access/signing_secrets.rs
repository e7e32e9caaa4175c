//! Signing secrets for clients that authenticate with request signatures, as DynamoDB clients do.
//!
//! Guarantees: an access key has the same permissions whether it is used as a bearer token or to
//! sign requests. When the cluster secret is rotated, signing secrets are re-encrypted under the
//! new one within seconds.

use kinfold_cluster::access::{AuthMode, KeyId, Secret};
use kinfold_node::{Node, signing_secret_pads};

use super::{AuthFailure, Caller, Principal, principal_for_key};

/// A response extension that names the access key of a signed request, for the rejection log. Only
/// the handler can establish it, because the signature covers the body.
#[derive(Clone, Copy, Debug)]
pub struct SignerIdentity {
    principal: Principal,
    presented_key_id: Option<KeyId>,
}

impl<'a> Caller<'a> {
    /// Returns true if unauthenticated clients are rejected.
    pub fn is_enforced(&self) -> bool {
        self.access_control.mode == AuthMode::Enforce
    }

    /// Returns the id of the caller's access key, or `None` if the caller did not authenticate with
    /// an access key.
    pub fn key_id(&self) -> Option<KeyId> {
        match self.principal {
            Principal::Key(id) => Some(id),
            _ => None,
        }
    }

    /// Decrypts an access key's signing secret. Returns `None` if the key does not exist or has no
    /// usable signing secret.
    pub fn signing_secret(&self, id: KeyId) -> Option<Secret> {
        let encrypted_secret = self.catalog.as_ref()?.key(id)?.signing_secret.as_ref()?;
        encrypted_secret
            .decrypt(&signing_secret_pads(&self.access_control.secrets.as_ref()?.get(), id))
    }

    /// Returns a copy of this caller, authenticated with the access key `id`. The request signature
    /// must already have been verified.
    pub fn with_verified_key(&self, id: KeyId, node: &Node) -> Caller<'a> {
        let catalog = self.catalog.clone();
        let principal = catalog
            .as_deref()
            .map(|catalog| principal_for_key(catalog, id, || node.cluster.cluster_time_us()));
        let caller = Caller {
            principal: principal.unwrap_or(Principal::Unauthenticated(AuthFailure::UnknownKey)),
            presented_key_id: Some(id),
            catalog,
            ..*self
        };
        caller.with_keys_not_synced(self.keys_not_synced)
    }

    /// Returns an unauthenticated copy of this caller, for a request with an invalid signature. `id`
    /// is the access key that the request names, or `None` if that is malformed.
    pub fn with_unverified_key(&self, id: Option<KeyId>) -> Caller<'a> {
        let key = id.and_then(|id| self.catalog.as_ref()?.key(id));
        let failure =
            if key.is_some() { AuthFailure::InvalidSignature } else { AuthFailure::UnknownKey };
        self.with_identity(SignerIdentity {
            principal: Principal::Unauthenticated(failure),
            presented_key_id: id,
        })
    }

    /// Returns this caller's identity, to attach to an error response.
    pub fn signer_identity(&self) -> SignerIdentity {
        SignerIdentity { principal: self.principal, presented_key_id: self.presented_key_id }
    }

    /// Returns a copy of this caller with another identity.
    pub(crate) fn with_identity(&self, identity: SignerIdentity) -> Caller<'a> {
        let SignerIdentity { principal, presented_key_id } = identity;
        Caller { principal, presented_key_id, catalog: self.catalog.clone(), ..*self }
    }
}
