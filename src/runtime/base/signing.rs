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
pub const AUTH_SCHEME: &str = "Kinfold-Secret ";

/// A single-use random value that protects against replays.
pub type Nonce = [u8; 16];

/// The parts of a request that are signed.
#[derive(Clone, Copy, Debug)]
pub struct SignableRequest<'a> {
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
    Expired,
    #[error("the request was signed with a secret that is not this cluster's")]
    Mismatch,
}

impl SignableRequest<'_> {
    fn with_hmac_input<T>(
        &self,
        signed_at_us: u64,
        nonce: &Nonce,
        use_input: impl FnOnce(&[&[u8]]) -> T,
    ) -> T {
        let body_hash = Sha256::digest(self.body);
        use_input(&[
            b"kinfold request",
            self.method.as_bytes(),
            self.path.as_bytes(),
            &signed_at_us.to_be_bytes(),
            nonce,
            &body_hash,
        ])
    }

    /// Signs the request and returns the value for its `Authorization` header.
    pub fn sign(&self, secrets: &Secrets, now_us: u64, nonce: &Nonce) -> String {
        let signature = self.with_hmac_input(now_us, nonce, |parts| secrets.sign(parts)[0]);
        let nonce = HEXLOWER.encode(nonce);
        format!("{AUTH_SCHEME}{now_us}.{nonce}.{}", HEXLOWER.encode(&signature))
    }

    /// Verifies the signature in an `Authorization` header and returns its nonce.
    pub fn verify(
        &self,
        secrets: &Secrets,
        now_us: u64,
        header: &str,
    ) -> Result<Nonce, SignatureError> {
        let parse_header = || {
            let mut parts = header.strip_prefix(AUTH_SCHEME)?.trim().splitn(3, '.');
            let signed_at_us: u64 = parts.next()?.parse().ok()?;
            let nonce = HEXLOWER.decode(parts.next()?.as_bytes()).ok()?;
            let signature = HEXLOWER.decode(parts.next()?.as_bytes()).ok()?;
            Some((signed_at_us, Nonce::try_from(nonce).ok()?, signature))
        };
        let (signed_at_us, nonce, signature) = parse_header().ok_or(SignatureError::Malformed)?;
        if !self.with_hmac_input(signed_at_us, &nonce, |parts| secrets.verify(parts, &signature)) {
            return Err(SignatureError::Mismatch);
        }
        if signed_at_us.abs_diff(now_us) > MAX_AGE_US {
            Err(SignatureError::Expired)
        } else {
            Ok(nonce)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_is_bound_to_request_time_and_secret() {
        let secrets = Secrets::from_bytes([1; 32]);
        let request = SignableRequest { method: "POST", path: "/v1/access/keys?a=b", body: b"{}" };
        let now_us = 1_700_000_000_000_000;
        let header = request.sign(&secrets, now_us, &[7; 16]);
        let verify = |request: SignableRequest<'_>, verified_at_us| {
            request.verify(&secrets, verified_at_us, &header)
        };
        assert_eq!(verify(request, now_us + MAX_AGE_US), Ok([7; 16]));
        for skewed_us in [now_us + MAX_AGE_US + 1, now_us - MAX_AGE_US - 1] {
            assert_eq!(verify(request, skewed_us), Err(SignatureError::Expired));
        }
        for tampered_request in [
            SignableRequest { method: "PUT", ..request },
            SignableRequest { path: "/v1/access/keys", ..request },
            SignableRequest { body: b"{ }", ..request },
        ] {
            assert_eq!(verify(tampered_request, now_us), Err(SignatureError::Mismatch));
        }
        let other_secrets = Secrets::from_bytes([2; 32]);
        assert_eq!(request.verify(&other_secrets, now_us, &header), Err(SignatureError::Mismatch));
        for malformed_header in
            ["", AUTH_SCHEME, "Bearer x", &header[..30], &header.replace('.', "")]
        {
            let error = request.verify(&secrets, now_us, malformed_header);
            assert_eq!(error, Err(SignatureError::Malformed), "{malformed_header}");
        }
    }
}
