//! The access key for a source cluster, encrypted under this cluster's secret.
//!
//! Guarantees: without a cluster secret, the stored data reveals only the key's public id. The key
//! survives a rotation of the cluster secret, like the signing secrets of access keys.

use kinfold_base::clock::SeededRng;
use kinfold_base::secret::Secrets;
use kinfold_cluster::access::{EncryptedSecret, OneTimePad, Token};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// An encrypted access key.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct SourceKey {
    id: String,
    /// Makes the pads unique. The key id would not, because the client chooses it.
    nonce: [u8; 16],
    /// An [`EncryptedSecret`].
    secret: Value,
}

/// Derives one pad from each cluster secret.
fn pads(secrets: &Secrets, nonce: &[u8; 16]) -> Vec<OneTimePad> {
    let pads = secrets.sign(&[b"kinfold replication key", nonce]);
    secrets.raw_fingerprints().into_iter().zip(pads).collect()
}

impl SourceKey {
    /// Encrypts `token` under each of the cluster secrets.
    pub fn encrypt(token: &Token, secrets: &Secrets) -> Self {
        let nonce = SeededRng::from_system().bytes();
        let secret = EncryptedSecret::new(&token.secret, &pads(secrets, &nonce)).to_json();
        SourceKey { id: token.id.to_string(), nonce, secret }
    }

    /// Returns the key, or `None` if it is not encrypted under any of `secrets`.
    pub fn decrypt(&self, secrets: &Secrets) -> Option<Token> {
        let secret = EncryptedSecret::from_json(&self.secret)?;
        Some(Token {
            id: self.id.parse().ok()?,
            secret: secret.decrypt(&pads(secrets, &self.nonce))?,
        })
    }

    /// Encrypts the key under all of `secrets`. Discards the ciphertexts of other secrets, unless
    /// their fingerprints are `in_use`. Does nothing if the key cannot be decrypted.
    pub fn reencrypt(&mut self, secrets: &Secrets, in_use: &[u32]) {
        let secret = EncryptedSecret::from_json(&self.secret).and_then(|secret| {
            secret.reencrypted(&pads(secrets, &self.nonce), |fingerprint| {
                in_use.contains(&fingerprint)
            })
        });
        if let Some(secret) = secret {
            self.secret = secret.to_json();
        }
    }
}
