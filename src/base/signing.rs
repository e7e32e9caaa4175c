//! Signs HTTP requests with the cluster secret. Clients use this to create the first access key.
//!
//! The `Authorization` header carries a timestamp, a nonce, and an HMAC over both and the method,
//! path and body.
//!
//! Guarantees: a signature is valid for [`MAX_AGE_US`] and only for the signed request. The nonce
//! lets the node detect replays.

use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};

use crate::secret::Secrets;

/// Maximum difference between the signing time and the node's clock. Covers clock skew and transit
/// time.
pub const MAX_AGE_US: u64 = 300_000_000;
/// The prefix of a signed request's `Authorization` header.
pub const SCHEME: &str = "Kinfold-Secret ";

/// A single-use random value that protects against replays.
pub type Nonce = [u8; 16];

/// The parts of a request that are signed.
#[derive(Clone, Copy, Debug)]
pub struct Signed<'a> {
    pub method: &'a str,
    /// The request path, including the query string.
    pub path: &'a str,
    pub body: &'a [u8],
}

/// The reason for rejecting a request signature.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SignatureError {
    #[error("the signature cannot be read")]
    Malformed,
    #[error(
        "the request was signed more than five minutes ago, or the clocks of this node and of its \
         sender differ by as much"
    )]
    TooOld,
    #[error("the request was signed with another secret than this cluster's")]
    Wrong,
}

impl Signed<'_> {
    fn proven<T>(&self, at_us: u64, nonce: &Nonce, with: impl FnOnce(&[&[u8]]) -> T) -> T {
        let body = Sha256::digest(self.body);
        with(&[
            b"kinfold request",
            self.method.as_bytes(),
            self.path.as_bytes(),
            &at_us.to_be_bytes(),
            nonce,
            &body,
        ])
    }

    /// Signs the request and returns the value for its `Authorization` header.
    pub fn sign(&self, secrets: &Secrets, now_us: u64, nonce: &Nonce) -> String {
        let proof = self.proven(now_us, nonce, |parts| secrets.prove(parts)[0]);
        let nonce = HEXLOWER.encode(nonce);
        format!("{SCHEME}{now_us}.{nonce}.{}", HEXLOWER.encode(&proof))
    }

    /// Verifies the signature in an `Authorization` header and returns its nonce.
    pub fn check(
        &self,
        secrets: &Secrets,
        now_us: u64,
        header: &str,
    ) -> Result<Nonce, SignatureError> {
        let read = || {
            let mut parts = header.strip_prefix(SCHEME)?.trim().splitn(3, '.');
            let at_us: u64 = parts.next()?.parse().ok()?;
            let nonce = HEXLOWER.decode(parts.next()?.as_bytes()).ok()?;
            let proof = HEXLOWER.decode(parts.next()?.as_bytes()).ok()?;
            Some((at_us, Nonce::try_from(nonce).ok()?, proof))
        };
        let (at_us, nonce, proof) = read().ok_or(SignatureError::Malformed)?;
        if !self.proven(at_us, &nonce, |parts| secrets.are_proven(parts, &proof)) {
            return Err(SignatureError::Wrong);
        }
        match at_us.abs_diff(now_us) > MAX_AGE_US {
            true => Err(SignatureError::TooOld),
            false => Ok(nonce),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_is_good_for_what_it_says() {
        let secrets = Secrets::one([1; 32]);
        let signed = Signed { method: "POST", path: "/v1/access/keys?a=b", body: b"{}" };
        let now_us = 1_700_000_000_000_000;
        let header = signed.sign(&secrets, now_us, &[7; 16]);
        let check = |signed: Signed<'_>, at_us| signed.check(&secrets, at_us, &header);
        assert_eq!(check(signed, now_us + MAX_AGE_US), Ok([7; 16]));
        for late in [now_us + MAX_AGE_US + 1, now_us - MAX_AGE_US - 1] {
            assert_eq!(check(signed, late), Err(SignatureError::TooOld));
        }
        for other in [
            Signed { method: "PUT", ..signed },
            Signed { path: "/v1/access/keys", ..signed },
            Signed { body: b"{ }", ..signed },
        ] {
            assert_eq!(check(other, now_us), Err(SignatureError::Wrong));
        }
        let others = Secrets::one([2; 32]);
        assert_eq!(signed.check(&others, now_us, &header), Err(SignatureError::Wrong));
        for damaged in ["", SCHEME, "Bearer x", &header[..30], &header.replace('.', "")] {
            let error = signed.check(&secrets, now_us, damaged);
            assert_eq!(error, Err(SignatureError::Malformed), "{damaged}");
        }
    }
}
