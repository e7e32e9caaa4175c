//! Secrets for signing DynamoDB API requests.
//!
//! Verifying a signature requires the secret itself, not only its hash. The catalog therefore
//! stores it encrypted, once under each cluster secret (there are several during a rotation).
//!
//! Guarantees: without a cluster secret, the stored data reveals nothing about the signing secret.

use std::collections::BTreeMap;

use serde_json::Value;

use super::key::{BASE32, KeyId, Secret, decode_base32};

/// Prefix of AWS-style access key ids, which must be alphanumeric.
const AWS_KEY_ID_PREFIX: &str = "KFAK";

/// The one-time pad that encrypts one signing secret under one cluster secret. Holds the cluster
/// secret's fingerprint, and 32 bytes derived from the cluster secret and the access key id. The
/// pad is never reused, because a signing secret never changes.
pub type OneTimePad = (u32, [u8; 32]);

/// A signing secret, encrypted once per cluster secret and indexed by that secret's fingerprint.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EncryptedSecret(BTreeMap<u32, [u8; 32]>);

fn xor(bytes: &[u8; 32], pad: &[u8; 32]) -> [u8; 32] {
    std::array::from_fn(|index| bytes[index] ^ pad[index])
}

impl EncryptedSecret {
    /// Encrypts `secret` with each of `pads`.
    pub fn new(secret: &Secret, pads: &[OneTimePad]) -> Self {
        let encrypted = pads.iter().map(|(fingerprint, pad)| (*fingerprint, xor(&secret.0, pad)));
        EncryptedSecret(encrypted.collect())
    }

    /// Decrypts the secret. Returns `None` if it was not encrypted with any of `pads`.
    pub fn decrypt(&self, pads: &[OneTimePad]) -> Option<Secret> {
        let decrypt =
            |(fingerprint, pad): &OneTimePad| Some(Secret(xor(self.0.get(fingerprint)?, pad)));
        pads.iter().find_map(decrypt)
    }

    /// Re-encrypts the signing secret with each one-time pad in `pads`. Keeps an existing
    /// ciphertext only if `is_used` reports that the ciphertext's cluster secret is still in use.
    /// Returns `None` if no pad can decrypt the signing secret.
    pub fn reencrypted(&self, pads: &[OneTimePad], is_used: impl Fn(u32) -> bool) -> Option<Self> {
        let mut reencrypted = EncryptedSecret::new(&self.decrypt(pads)?, pads);
        let retained_ciphertexts = self.0.iter().filter(|(fingerprint, _)| is_used(**fingerprint));
        reencrypted.0.extend(retained_ciphertexts);
        Some(reencrypted)
    }

    /// Encodes the ciphertexts as the catalog and backups store them.
    pub fn to_json(&self) -> Value {
        let entries = self.0.iter();
        entries
            .map(|(fingerprint, bytes)| (format!("{fingerprint:08x}"), BASE32.encode(bytes)))
            .collect()
    }

    /// Decodes the output of [`Self::to_json`]. Returns `None` if it is malformed.
    pub fn from_json(json: &Value) -> Option<Self> {
        let parse_entry = |(fingerprint, bytes): (&String, &Value)| {
            Some((u32::from_str_radix(fingerprint, 16).ok()?, decode_base32(bytes.as_str()?)?))
        };
        let entries = json.as_object()?.iter().map(parse_entry);
        entries.collect::<Option<_>>().map(EncryptedSecret)
    }
}

impl KeyId {
    /// Formats the id as an `AWS_ACCESS_KEY_ID`.
    pub fn to_aws_access_key_id(self) -> String {
        format!("{AWS_KEY_ID_PREFIX}{self}").to_ascii_uppercase()
    }

    /// Parses an `AWS_ACCESS_KEY_ID`. Returns `None` if it is not a kinfold key id.
    pub fn from_aws_access_key_id(text: &str) -> Option<Self> {
        text.strip_prefix(AWS_KEY_ID_PREFIX)?.parse().ok()
    }
}

impl Secret {
    /// Formats the secret as an `AWS_SECRET_ACCESS_KEY`.
    pub fn to_aws_secret_access_key(&self) -> String {
        BASE32.encode(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signing_secret_survives_cluster_secret_rotation() {
        let (secret, old_pad, new_pad) = (Secret([7; 32]), (1, [1; 32]), (2, [2; 32]));
        let encrypted = EncryptedSecret::new(&secret, &[old_pad]);
        assert!(!encrypted.to_json().to_string().contains(&secret.to_aws_secret_access_key()));
        assert_eq!(encrypted.reencrypted(&[new_pad], |_| true), None);
        let encrypted_with_both =
            encrypted.reencrypted(&[old_pad, new_pad], |_| true).expect("the secret decrypts");
        // Re-encrypting with only the old cluster secret keeps the ciphertext for the new secret,
        // which other nodes use.
        assert_eq!(
            encrypted_with_both.reencrypted(&[old_pad], |_| true).as_ref(),
            Some(&encrypted_with_both)
        );
        let encrypted_with_new_only = encrypted_with_both
            .reencrypted(&[new_pad], |fingerprint| fingerprint == 2)
            .expect("the secret decrypts");
        assert_eq!(
            (
                encrypted_with_new_only.decrypt(&[old_pad]),
                encrypted_with_new_only.decrypt(&[new_pad])
            ),
            (None, Some(secret))
        );
        assert_eq!(
            EncryptedSecret::from_json(&encrypted_with_new_only.to_json()),
            Some(encrypted_with_new_only)
        );
    }
}
