//! Secrets for signing DynamoDB API requests.
//!
//! Verifying a signature requires the secret itself, not only its hash. The catalog therefore
//! stores it encrypted, once under each cluster secret (there are several during a rotation).
//!
//! Guarantees: without a cluster secret, the stored data reveals nothing about the signing secret.

use std::collections::BTreeMap;

use serde_json::Value;

use super::key::{BASE32, KeyId, Secret, decode};

/// Prefix of AWS-style access key ids, which must be alphanumeric.
const MARK: &str = "KFAK";

/// The one-time pad that encrypts one signing secret under one cluster secret: the cluster secret's
/// fingerprint, and 32 bytes derived from it and the access key id. The pad never encrypts anything
/// else, because a signing secret never changes.
pub type Pad = (u32, [u8; 32]);

/// A signing secret, encrypted once per cluster secret and indexed by that secret's fingerprint.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Sealed(BTreeMap<u32, [u8; 32]>);

fn mixed(bytes: &[u8; 32], pad: &[u8; 32]) -> [u8; 32] {
    std::array::from_fn(|place| bytes[place] ^ pad[place])
}

impl Sealed {
    /// Encrypts `secret` with each of `pads`.
    pub fn new(secret: &Secret, pads: &[Pad]) -> Self {
        let sealed = pads.iter().map(|(mark, pad)| (*mark, mixed(&secret.0, pad)));
        Sealed(sealed.collect())
    }

    /// Decrypts the secret. Returns `None` if it was not encrypted with any of `pads`.
    pub fn open(&self, pads: &[Pad]) -> Option<Secret> {
        let open = |(mark, pad): &Pad| Some(Secret(mixed(self.0.get(mark)?, pad)));
        pads.iter().find_map(open)
    }

    /// Encrypts the secret with all of `pads`, and keeps other ciphertexts only if their cluster
    /// secret `is_used`. Returns `None` if no pad can decrypt it.
    pub fn renewed(&self, pads: &[Pad], is_used: impl Fn(u32) -> bool) -> Option<Self> {
        let mut renewed = Sealed::new(&self.open(pads)?, pads);
        let kept = self.0.iter().filter(|(mark, _)| is_used(**mark));
        renewed.0.extend(kept);
        Some(renewed)
    }

    /// Encodes the ciphertexts as the catalog and backups store them.
    pub fn to_json(&self) -> Value {
        let all = self.0.iter();
        all.map(|(mark, bytes)| (format!("{mark:08x}"), BASE32.encode(bytes))).collect()
    }

    /// Decodes the output of [`Self::to_json`]. Returns `None` if it is malformed.
    pub fn from_json(json: &Value) -> Option<Self> {
        let read = |(mark, bytes): (&String, &Value)| {
            Some((u32::from_str_radix(mark, 16).ok()?, decode(bytes.as_str()?)?))
        };
        let all = json.as_object()?.iter().map(read);
        all.collect::<Option<_>>().map(Sealed)
    }
}

impl KeyId {
    /// Formats the id as an `AWS_ACCESS_KEY_ID`.
    pub fn for_aws(self) -> String {
        format!("{MARK}{self}").to_ascii_uppercase()
    }

    /// Parses an `AWS_ACCESS_KEY_ID`. Returns `None` if it is not a kinfold key id.
    pub fn from_aws(text: &str) -> Option<Self> {
        text.strip_prefix(MARK)?.parse().ok()
    }
}

impl Secret {
    /// Formats the secret as an `AWS_SECRET_ACCESS_KEY`.
    pub fn for_aws(&self) -> String {
        BASE32.encode(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_follows_an_exchange_of_the_clusters() {
        let (secret, old, new) = (Secret([7; 32]), (1, [1; 32]), (2, [2; 32]));
        let sealed = Sealed::new(&secret, &[old]);
        assert!(!sealed.to_json().to_string().contains(&secret.for_aws()));
        assert_eq!(sealed.renewed(&[new], |_| true), None);
        let both = sealed.renewed(&[old, new], |_| true).expect("it opens");
        // A node with only one cluster secret keeps the other ciphertext for the nodes that use it.
        assert_eq!(both.renewed(&[old], |_| true).as_ref(), Some(&both));
        let last = both.renewed(&[new], |mark| mark == 2).expect("it opens");
        assert_eq!((last.open(&[old]), last.open(&[new])), (None, Some(secret)));
        assert_eq!(Sealed::from_json(&last.to_json()), Some(last));
    }
}
