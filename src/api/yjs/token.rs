//! Room tokens, which let a browser open one room without an access key.
//!
//! A token is its claims followed by their signature. The signature also covers the table and the
//! room, so the token does not contain them.
//!
//! Guarantees: a token grants no more than its issuer's access key currently does.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::StatusCode;
use kinfold_api::json_fields::Timestamp;
use kinfold_api::problem::{ErrorCode, Problem};
use kinfold_api::query::Query;
pub use kinfold_api::yjs::Access;
use kinfold_api::yjs::{DEFAULT_TOKEN_LIFETIME, IssuedToken, TokenRequest};
use kinfold_api::{ApiRequest, ApiResult, expires, items, json_body, json_response, path};
use kinfold_base::secret::{Secrets, SharedSecrets};
use kinfold_causality::expiry::NEVER_EXPIRES_US;
use kinfold_cluster::access::{Action, KeyId, Scope};
use serde::{Deserialize, Serialize};

use crate::{YjsApi, document};

/// Separates these signatures from others by the same secret, and versions the format.
const SIGNATURE_DOMAIN: &[u8] = b"kinfold yjs token 1";
/// Maximum size of a request for a token, enough for the longest room name with escapes.
const MAX_REQUEST_BYTES: u64 = 16 << 10;

/// What a token grants.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Claims {
    pub access: Access,
    pub expires_at_us: u64,
    /// The issuer's access key, or `None` if it had none.
    pub issuer: Option<KeyId>,
}

/// Signs and verifies tokens.
pub struct TokenSigner(SharedSecrets);

impl TokenSigner {
    /// A cluster without secrets has no access control. Its tokens work the same, but can be forged.
    pub fn new(secrets: Option<SharedSecrets>) -> Self {
        TokenSigner(secrets.unwrap_or_else(|| SharedSecrets::new(Secrets::from_bytes([0; 32]))))
    }

    fn sign(&self, table: &str, room: &[u8], claims: Claims) -> String {
        let claims = postcard::to_vec(&claims).expect("claims have a fixed structure");
        let signatures = self.0.get().sign(&[SIGNATURE_DOMAIN, table.as_bytes(), room, &claims]);
        URL_SAFE_NO_PAD.encode([&claims[..], &signatures[0]].concat())
    }

    /// Returns the claims of a token for this room, which may have expired.
    pub fn verify(&self, table: &str, room: &[u8], token: &str) -> Result<Claims, Problem> {
        let verify = || {
            let token = URL_SAFE_NO_PAD.decode(token).ok()?;
            let (claims, signature) = postcard::take_from_bytes(&token).ok()?;
            let signed =
                [SIGNATURE_DOMAIN, table.as_bytes(), room, &token[..token.len() - signature.len()]];
            self.0.get().verify(&signed, signature).then_some(claims)
        };
        verify().ok_or_else(|| {
            Problem::new(
                ErrorCode::Unauthenticated,
                "the token is not valid for this room; request a new one",
            )
        })
    }
}

/// Handles `POST /v1/tables/{table}/yjs-tokens`.
pub async fn issue(api: &YjsApi, table: &str, request: &mut ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    let table = items::resolve_table(&api.node, table)?;
    let body = json_body::read_object(request, MAX_REQUEST_BYTES).await?;
    let TokenRequest { room, access, expires } = serde_json::from_value(body.into()).map_err(|error| {
        Problem::bad_request(format_args!(
            r#"{error}; the body is like {{"room": "notes", "access": "write", "expires": "1h"}}"#
        ))
    })?;
    path::check_partition_key(room.as_bytes())?;
    let scope = Scope::Items(&table.name, room.as_bytes());
    request.caller.authorize(Action::Read, scope)?;
    if access == Access::Write {
        request.caller.authorize(Action::Write, scope)?;
    }
    document::check_table(&table)?;
    let expires = expires.as_deref().unwrap_or(DEFAULT_TOKEN_LIFETIME);
    let expires_at_us = expires::parse(expires, api.node.cluster.cluster_time_us())?;
    if expires_at_us == NEVER_EXPIRES_US {
        return Err(Problem::bad_request(
            "a token must expire; set expires to a duration, like 1h",
        ));
    }
    let claims = Claims { access, expires_at_us, issuer: request.caller.key_id() };
    let token = api.signer.sign(&table.name, room.as_bytes(), claims);
    Ok(json_response(StatusCode::OK, &IssuedToken { token, expires: Timestamp(expires_at_us) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_keep_the_encoding_of_release_0_5() {
        let signer = TokenSigner::new(Some(SharedSecrets::new(Secrets::from_bytes([1; 32]))));
        for (access, issuer, pinned) in [
            (Access::Read, None, "AKwCANN_fIRRuBWjCLYF4RYxythOMsbaR6jaOU8T9WvTrq3m"),
            (
                Access::Write,
                Some(KeyId([7; 10])),
                "AawCAQcHBwcHBwcHBwco_03IR5VDKeQ1Cm5ABWz6IUOU2NgQp2UYh8usR9-2fQ",
            ),
        ] {
            let claims = Claims { access, expires_at_us: 300, issuer };
            assert_eq!(signer.sign("docs", b"a/b", claims), pinned);
            assert_eq!(signer.verify("docs", b"a/b", pinned).ok(), Some(claims));
        }
    }

    #[test]
    fn token_is_valid_only_unchanged_and_for_its_room() {
        let signer =
            |byte| TokenSigner::new(Some(SharedSecrets::new(Secrets::from_bytes([byte; 32]))));
        let claims =
            Claims { access: Access::Read, expires_at_us: 1 << 50, issuer: Some(KeyId([7; 10])) };
        let token = signer(1).sign("docs", b"a/b", claims);
        assert_eq!(signer(1).verify("docs", b"a/b", &token).ok(), Some(claims));
        assert!(signer(2).verify("docs", b"a/b", &token).is_err());
        for (table, room) in [("docs", "a/c"), ("docs", "a/b/"), ("doc", "sa/b"), ("other", "a/b")]
        {
            assert!(signer(1).verify(table, room.as_bytes(), &token).is_err(), "{table} {room}");
        }
        for index in 0..token.len() {
            let mut changed = token.clone();
            changed.replace_range(
                index..=index,
                if token[index..].starts_with('A') { "B" } else { "A" },
            );
            assert!(signer(1).verify("docs", b"a/b", &changed).is_err());
            assert!(signer(1).verify("docs", b"a/b", &token[..index]).is_err());
        }
    }
}
