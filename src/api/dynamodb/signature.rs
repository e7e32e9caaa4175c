//! Request authentication with AWS Signature Version 4 (SigV4).
//!
//! Guarantees: the signature is verified against the body that this node received, using a
//! constant-time comparison. Any region is accepted. With authentication off, signatures are not
//! checked.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock, Weak};

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use hmac::{Hmac, KeyInit, Mac};
use kinfold_api::ApiRequest;
use kinfold_api::access::Caller;
use kinfold_causality::timestamp;
use kinfold_cluster::access::KeyId;
use kinfold_cluster::catalog::Catalog;
use kinfold_node::Node;
use percent_encoding::percent_decode_str;
use sha2::{Digest, Sha256};

use crate::DynamoDbService;
use crate::error::{self, Result};
use crate::reply::format_rfc3339;
use crate::wire::header;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// Maximum difference between a signature's timestamp and cluster time, in microseconds.
const MAX_CLOCK_SKEW_US: u64 = 15 * 60 * 1_000_000;
/// The AWS region assumed when a request does not specify one.
const DEFAULT_REGION: &str = "us-east-1";

/// Maximum number of cached signing keys, about 300 bytes each. A client's signing key changes
/// daily.
const MAX_CACHED_SIGNING_KEYS: usize = 4_096;
/// Maximum length of a credential whose signing key is cached. The bound is needed because the
/// client chooses the region name.
const MAX_CACHED_CREDENTIAL_BYTES: usize = 128;

/// Caches SigV4 signing keys by credential. Key derivation costs more than the rest of signature
/// verification.
#[derive(Default)]
pub struct SigningKeyCache(RwLock<CachedSigningKeys>);

#[derive(Default)]
struct CachedSigningKeys {
    /// The catalog snapshot for which the cached signing keys are valid. Any catalog change
    /// invalidates the cache, so revoking an access key takes effect immediately.
    catalog: Weak<Catalog>,
    keys: BTreeMap<String, (KeyId, Hmac<Sha256>)>,
}

impl SigningKeyCache {
    fn get(&self, catalog: &Arc<Catalog>, credential: &str) -> Option<(KeyId, Hmac<Sha256>)> {
        let cache = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let is_current = cache.catalog.as_ptr() == Arc::as_ptr(catalog);
        cache.keys.get(credential).filter(|_| is_current).cloned()
    }

    fn insert(&self, catalog: &Arc<Catalog>, credential: &str, key: (KeyId, Hmac<Sha256>)) {
        let mut cache = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if cache.catalog.as_ptr() != Arc::as_ptr(catalog)
            || cache.keys.len() >= MAX_CACHED_SIGNING_KEYS
        {
            cache.keys.clear();
            cache.catalog = Arc::downgrade(catalog);
        }
        cache.keys.insert(credential.to_owned(), key);
    }
}

/// Returns a SigV4 parameter from the `Authorization` header, or from the query string if there is
/// no such header. Returns `None` if it is missing.
fn signature_param<'c>(call: &ApiRequest<'c>, name: &str) -> Option<Cow<'c, str>> {
    let value = |part: &'c str| part.strip_prefix(name)?.strip_prefix('=');
    if let Some(authorization) = header(call, "authorization") {
        return authorization
            .split(',')
            .flat_map(|part| part.split(' '))
            .find_map(value)
            .map(Cow::from);
    }
    let mut parameters = call.parts.uri.query()?.split('&');
    let found = parameters.find_map(|parameter| value(parameter.strip_prefix("X-Amz-")?))?;
    Some(percent_decode_str(found).decode_utf8_lossy())
}

/// Returns the region in the request's credential scope, or the default region.
pub fn region(call: &ApiRequest<'_>) -> String {
    let credential = signature_param(call, "Credential").unwrap_or_default();
    let is_name =
        |region: &&str| region.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    let region = credential.rsplit('/').nth(2).filter(is_name);
    region.unwrap_or(DEFAULT_REGION).to_owned()
}

/// Returns the caller that signed the request, or `None` if authentication is off or the request
/// names no access key. The result is an error if the signature is invalid and authentication is
/// enforced; the caller is then unauthenticated, and identifies the key for the log.
pub fn authenticate<'c>(
    service: &DynamoDbService,
    call: &ApiRequest<'c>,
    body: &[u8],
) -> (Option<Caller<'c>>, Result<()>) {
    let caller = call.caller;
    if caller.is_auth_disabled() {
        return (None, Ok(()));
    }
    match verify_signature(service, call, body) {
        Ok(id) => (Some(caller.with_verified_key(id, &service.node)), Ok(())),
        Err(error) => {
            let signer = signature_param(call, "Credential").map(|credential| {
                let id = credential.split('/').next().and_then(KeyId::from_aws_access_key_id);
                caller.with_unverified_key(id)
            });
            (signer, if caller.is_enforced() { Err(error) } else { Ok(()) })
        }
    }
}

/// Verifies the request's signature and returns the id of the access key that signed it.
fn verify_signature(
    service: &DynamoDbService,
    call: &ApiRequest<'_>,
    body: &[u8],
) -> Result<KeyId> {
    let authorization = header(call, "authorization");
    let query = call.parts.uri.query().unwrap_or_default();
    match (authorization, query.contains("X-Amz-Algorithm=")) {
        (Some(_), true) => return Err(error::signed_twice()),
        (_, false) if !authorization.is_some_and(|value| value.starts_with("AWS4-")) => {
            return Err(error::unsigned());
        }
        _ => {}
    }
    let required_param =
        |name| signature_param(call, name).ok_or_else(|| error::signature_missing_part(name));
    let (credential, signature) = (required_param("Credential")?, required_param("Signature")?);
    let signed_headers = required_param("SignedHeaders")?;
    let time = header(call, "x-amz-date").map(Cow::from).or(signature_param(call, "Date"));
    let time = time.or_else(|| header(call, "date").map(to_amz_date)).unwrap_or_default();
    let signed_at_us =
        parse_amz_date(&time).ok_or_else(|| error::signature_missing_part("X-Amz-Date"))?;
    let now_us = service.node.cluster.cluster_time_us();
    if signed_at_us.abs_diff(now_us) > MAX_CLOCK_SKEW_US {
        return Err(error::signature_expired(time, format_rfc3339(now_us)));
    }
    if !signed_headers.split(';').any(|name| name == "host") {
        return Err(error::host_unsigned());
    }
    let (id, scope) = credential.split_once('/').unwrap_or_default();
    let scope_parts: Vec<&str> = scope.split('/').collect();
    if !matches!(scope_parts[..], [day, _, "dynamodb", "aws4_request"] if day == &time[..8]) {
        let expected_scope = format_args!("{}/REGION/dynamodb/aws4_request", &time[..8]);
        return Err(error::wrong_scope(expected_scope));
    }
    let algorithm = match authorization {
        Some(value) => value.split(' ').next().unwrap_or_default().into(),
        None => required_param("Algorithm")?,
    };
    if algorithm != ALGORITHM {
        return Err(error::unsupported_algorithm(algorithm));
    }
    if header(call, "x-amz-security-token").is_some() || query.contains("X-Amz-Security-Token=") {
        return Err(error::unknown_key());
    }
    let catalog = service.node.catalog();
    let (key, is_cache_miss) = match service.signing_keys.get(&catalog, &credential) {
        Some(cached) => (cached, false),
        None => (derive_signing_key(&service.node, call, id, &scope_parts)?, true),
    };
    let request_hash =
        HEXLOWER.encode(&Sha256::digest(canonical_request(call, &signed_headers, body)));
    let string_to_sign = [ALGORITHM, "\n", &time, "\n", scope, "\n", &request_hash].concat();
    let (id, expected_mac) = (key.0, key.1.clone().chain_update(string_to_sign));
    let provided_signature = HEXLOWER_PERMISSIVE.decode(signature.as_bytes()).unwrap_or_default();
    expected_mac.verify_slice(&provided_signature).map_err(|_| error::wrong_signature())?;
    if is_cache_miss && credential.len() <= MAX_CACHED_CREDENTIAL_BYTES {
        service.signing_keys.insert(&catalog, &credential, key);
    }
    Ok(id)
}

/// Looks up the access key `id` and derives its SigV4 signing key for the credential scope.
fn derive_signing_key(
    node: &Node,
    call: &ApiRequest<'_>,
    id: &str,
    scope_parts: &[&str],
) -> Result<(KeyId, Hmac<Sha256>)> {
    let access_key = KeyId::from_aws_access_key_id(id)
        .and_then(|id| Some((id, call.caller.signing_secret(id)?)));
    let (id, secret) = access_key.ok_or_else(|| match node.readiness.check() {
        Ok(()) => error::unknown_key(),
        Err(reason) => {
            error::internal(format_args!("this node does not know the keys yet: {reason}"))
        }
    })?;
    let new_hmac =
        |key: &[u8]| Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts keys of any length");
    let initial_mac = new_hmac(format!("AWS4{}", secret.to_aws_secret_access_key()).as_bytes());
    let derive_next_mac = |mac: Hmac<Sha256>, scope_part: &&str| {
        new_hmac(&mac.chain_update(scope_part).finalize().into_bytes())
    };
    Ok((id, scope_parts.iter().fold(initial_mac, derive_next_mac)))
}

/// Builds the SigV4 canonical request, including the headers listed in `signed_headers`.
fn canonical_request(call: &ApiRequest<'_>, signed_headers: &str, body: &[u8]) -> String {
    let query = call.parts.uri.query().unwrap_or_default().split('&');
    let is_signed =
        |parameter: &&str| !parameter.is_empty() && !parameter.starts_with("X-Amz-Signature=");
    let mut query: Vec<_> = query
        .filter(is_signed)
        .map(|parameter| parameter.split_once('=').unwrap_or((parameter, "")))
        .collect();
    query.sort_unstable();
    let query: Vec<_> = query.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let mut text = String::with_capacity(512);
    text.extend(["POST\n/\n", &query.join("&"), "\n"]);
    for name in signed_headers.split(';') {
        text.extend([name, ":"]);
        for (index, value) in call.parts.headers.get_all(name).iter().enumerate() {
            text += if index > 0 { "," } else { "" };
            let value = String::from_utf8_lossy(value.as_bytes());
            for (index, word) in value.split_ascii_whitespace().enumerate() {
                text.extend([if index > 0 { " " } else { "" }, word]);
            }
        }
        text.push('\n');
    }
    text.extend(["\n", signed_headers, "\n", &HEXLOWER.encode(&Sha256::digest(body))]);
    text
}

/// Converts an HTTP date such as `Sun, 31 Jan 2027 12:00:00 GMT` to the format of `X-Amz-Date`.
/// Returns any other text unchanged.
fn to_amz_date(date: &str) -> Cow<'_, str> {
    timestamp::parse_http_date(date).map_or(date.into(), |time_us| format_amz_date(time_us).into())
}

fn format_amz_date(time_us: u64) -> String {
    timestamp::to_utc(time_us).strftime("%Y%m%dT%H%M%SZ").to_string()
}

/// Parses a timestamp such as `20270131T120000Z` into microseconds since the Unix epoch. Returns
/// `None` if it is malformed.
fn parse_amz_date(time: &str) -> Option<u64> {
    let time_us = time.parse::<jiff::Timestamp>().ok()?.as_microsecond();
    u64::try_from(time_us).ok().filter(|time_us| format_amz_date(*time_us) == time)
}
