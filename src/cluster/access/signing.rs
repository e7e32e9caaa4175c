//! The secret with which a client signs its requests, as the DynamoDB API wants it.
//!
//! To check a signature a node needs the secret itself, and not only its hash. So the catalog holds it
//! encrypted, once for each line of the cluster's secret. Promise: without the cluster's secret, what is stored
//! tells nothing of it.

use std::collections::BTreeMap;

use serde_json::Value;

use super::key::{BASE32, KeyId, Secret, decode};

/// How access key ids begin, which are letters and digits alone.
const MARK: &str = "KFAK";

/// What encrypts one key's secret under one line of the cluster's secret: the mark of that line, and 32 bytes
/// that are derived from the line and the key's id. They encrypt nothing else, since that secret never changes.
pub type Pad = (u32, [u8; 32]);

/// A secret, encrypted, by the marks of the lines of the cluster's secret.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Sealed(BTreeMap<u32, [u8; 32]>);

fn mixed(bytes: &[u8; 32], pad: &[u8; 32]) -> [u8; 32] {
    std::array::from_fn(|place| bytes[place] ^ pad[place])
}

impl Sealed {
    /// Encrypts a secret with each of these.
    pub fn new(secret: &Secret, pads: &[Pad]) -> Self {
        let sealed = pads.iter().map(|(mark, pad)| (*mark, mixed(&secret.0, pad)));
        Sealed(sealed.collect())
    }

    /// The secret; none if it was encrypted with none of these.
    pub fn open(&self, pads: &[Pad]) -> Option<Secret> {
        let open = |(mark, pad): &Pad| Some(Secret(mixed(self.0.get(mark)?, pad)));
        pads.iter().find_map(open)
    }

    /// The same secret, encrypted with all of these, and else only under the lines that are still used.
    pub fn renewed(&self, pads: &[Pad], is_used: impl Fn(u32) -> bool) -> Option<Self> {
        let mut renewed = Sealed::new(&self.open(pads)?, pads);
        let kept = self.0.iter().filter(|(mark, _)| is_used(**mark));
        renewed.0.extend(kept);
        Some(renewed)
    }

    /// The form in which catalogs and backups hold it.
    pub fn to_json(&self) -> Value {
        let all = self.0.iter();
        all.map(|(mark, bytes)| (format!("{mark:08x}"), BASE32.encode(bytes))).collect()
    }

    /// Reads that form.
    pub fn from_json(json: &Value) -> Option<Self> {
        let read = |(mark, bytes): (&String, &Value)| {
            Some((u32::from_str_radix(mark, 16).ok()?, decode(bytes.as_str()?)?))
        };
        let all = json.as_object()?.iter().map(read);
        all.collect::<Option<_>>().map(Sealed)
    }
}

impl KeyId {
    /// The id as `AWS_ACCESS_KEY_ID`.
    pub fn for_aws(self) -> String {
        format!("{MARK}{self}").to_ascii_uppercase()
    }

    /// Reads an `AWS_ACCESS_KEY_ID`.
    pub fn from_aws(text: &str) -> Option<Self> {
        text.strip_prefix(MARK)?.parse().ok()
    }
}

impl Secret {
    /// The secret as `AWS_SECRET_ACCESS_KEY`.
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
        // A node that has one of the lines leaves the other one to those who use it.
        assert_eq!(both.renewed(&[old], |_| true).as_ref(), Some(&both));
        let last = both.renewed(&[new], |mark| mark == 2).expect("it opens");
        assert_eq!((last.open(&[old]), last.open(&[new])), (None, Some(secret)));
        assert_eq!(Sealed::from_json(&last.to_json()), Some(last));
    }
}
