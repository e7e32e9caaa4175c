//! Request authentication with AWS Signature Version 4 (SigV4).
//!
//! Guarantees: the signature is verified against the body that this node received, using a
//! constant-time comparison. Any region is accepted. With authentication off, signatures are not
//! checked.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock, Weak};
use std::time::UNIX_EPOCH;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use hmac::{Hmac, KeyInit, Mac};
use kinfold_api::Call;
use kinfold_api::access::Caller;
use kinfold_node::Node;
use kinfold_protocol::access::KeyId;
use kinfold_protocol::catalog::Catalog;
use percent_encoding::percent_decode_str;
use sha2::{Digest, Sha256};

use crate::Service;
use crate::error::{self, Result};
use crate::reply::date;
use crate::wire::header;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// Maximum difference between a signature's timestamp and cluster time, in microseconds.
const MAX_SKEW_US: u64 = 15 * 60 * 1_000_000;
/// The AWS region assumed when a request does not specify one.
const USUAL_REGION: &str = "us-east-1";

/// Maximum number of cached signing keys, about 300 bytes each. A client's signing key changes
/// daily.
const MAX_SIGNING_KEYS: usize = 4_096;
/// Maximum length of a credential whose signing key is cached. The bound is needed because the
/// client chooses the region name.
const MAX_KEPT_BYTES: usize = 128;

/// Caches SigV4 signing keys by credential. Key derivation costs more than the rest of signature
/// verification.
#[derive(Default)]
pub struct SigningKeys(RwLock<Derived>);

#[derive(Default)]
struct Derived {
    /// The catalog that the cached keys are valid for. Any catalog change invalidates the cache, so
    /// revocation takes effect immediately.
    catalog: Weak<Catalog>,
    keys: BTreeMap<String, (KeyId, Hmac<Sha256>)>,
}

impl SigningKeys {
    fn get(&self, catalog: &Arc<Catalog>, credential: &str) -> Option<(KeyId, Hmac<Sha256>)> {
        let derived = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let is_current = derived.catalog.as_ptr() == Arc::as_ptr(catalog);
        derived.keys.get(credential).filter(|_| is_current).cloned()
    }

    fn keep(&self, catalog: &Arc<Catalog>, credential: &str, key: (KeyId, Hmac<Sha256>)) {
        let mut derived = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if derived.catalog.as_ptr() != Arc::as_ptr(catalog)
            || derived.keys.len() >= MAX_SIGNING_KEYS
        {
            derived.keys.clear();
            derived.catalog = Arc::downgrade(catalog);
        }
        derived.keys.insert(credential.to_owned(), key);
    }
}

/// Returns a SigV4 parameter from the `Authorization` header, or from the query string if there is
/// no such header. Returns `None` if it is missing.
fn part<'c>(call: &Call<'c>, name: &str) -> Option<Cow<'c, str>> {
    let value = |part: &'c str| part.strip_prefix(name)?.strip_prefix('=');
    if let Some(authorization) = header(call, "authorization") {
        return authorization
            .split(',')
            .flat_map(|part| part.split(' '))
            .find_map(value)
            .map(Cow::from);
    }
    let mut parameters = call.parts.uri.query()?.split('&');
    let found = parameters.find_map(|it| value(it.strip_prefix("X-Amz-")?))?;
    Some(percent_decode_str(found).decode_utf8_lossy())
}

/// Returns the region in the request's credential scope, or the default region.
pub fn region(call: &Call<'_>) -> String {
    let credential = part(call, "Credential").unwrap_or_default();
    let is_name = |region: &&str| region.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-');
    let region = credential.rsplit('/').nth(2).filter(is_name);
    region.unwrap_or(USUAL_REGION).to_owned()
}

/// Returns the caller that signed the request. Returns `None` if authentication is off, or if the
/// signature is invalid and authentication is not enforced.
pub fn signer<'c>(service: &Service, call: &Call<'c>, body: &[u8]) -> Result<Option<Caller<'c>>> {
    let caller = call.caller;
    if caller.is_anyone() {
        return Ok(None);
    }
    match proven(service, call, body) {
        Ok(id) => Ok(Some(caller.signed_by(id, &service.node))),
        Err(error) if caller.is_enforced() => Err(error),
        Err(_) => Ok(None),
    }
}

/// Verifies the request's signature and returns the id of the access key that signed it.
fn proven(service: &Service, call: &Call<'_>, body: &[u8]) -> Result<KeyId> {
    let authorization = header(call, "authorization");
    let query = call.parts.uri.query().unwrap_or_default();
    match (authorization, query.contains("X-Amz-Algorithm=")) {
        (Some(_), true) => return Err(error::signed_twice()),
        (_, false) if !authorization.is_some_and(|it| it.starts_with("AWS4-")) => {
            return Err(error::unsigned());
        }
        _ => {}
    }
    let needed = |name| part(call, name).ok_or_else(|| error::signature_lacks(name));
    let (credential, signature) = (needed("Credential")?, needed("Signature")?);
    let signed = needed("SignedHeaders")?;
    let time = header(call, "x-amz-date").map(Cow::from).or(part(call, "Date"));
    let time = time.unwrap_or_default();
    let signed_us = point(&time).ok_or_else(|| error::signature_lacks("X-Amz-Date"))?;
    let now_us = service.node.shared_us();
    if signed_us.abs_diff(now_us) > MAX_SKEW_US {
        return Err(error::signature_expired(time, date(now_us)));
    }
    if !signed.split(';').any(|name| name == "host") {
        return Err(error::host_unsigned());
    }
    let (id, scope) = credential.split_once('/').unwrap_or_default();
    let steps: Vec<&str> = scope.split('/').collect();
    if !matches!(steps[..], [day, _, "dynamodb", "aws4_request"] if day == &time[..8]) {
        let wanted = format_args!("{}/REGION/dynamodb/aws4_request", &time[..8]);
        return Err(error::wrong_scope(wanted));
    }
    if header(call, "x-amz-security-token").is_some() {
        return Err(error::unknown_key());
    }
    let catalog = service.node.catalog();
    let (key, is_new) = match service.signing_keys.get(&catalog, &credential) {
        Some(kept) => (kept, false),
        None => (derive(&service.node, call, id, &steps)?, true),
    };
    let request = HEXLOWER.encode(&Sha256::digest(canonical(call, &signed, body)));
    let text = [ALGORITHM, "\n", &time, "\n", scope, "\n", &request].concat();
    let (id, expected) = (key.0, key.1.clone().chain_update(text));
    let given = HEXLOWER_PERMISSIVE.decode(signature.as_bytes()).unwrap_or_default();
    expected.verify_slice(&given).map_err(|_| error::wrong_signature())?;
    if is_new && credential.len() <= MAX_KEPT_BYTES {
        service.signing_keys.keep(&catalog, &credential, key);
    }
    Ok(id)
}

/// Looks up the access key `id` and derives its SigV4 signing key for the credential scope.
fn derive(node: &Node, call: &Call<'_>, id: &str, steps: &[&str]) -> Result<(KeyId, Hmac<Sha256>)> {
    let known = KeyId::from_aws(id).and_then(|id| Some((id, call.caller.signing_secret(id)?)));
    let (id, secret) = known.ok_or_else(|| match node.readiness() {
        Ok(()) => error::unknown_key(),
        Err(why) => error::internal(format_args!("this node does not know the keys yet: {why}")),
    })?;
    let keyed = |key: &[u8]| Hmac::<Sha256>::new_from_slice(key).expect("any length will do");
    let first = keyed(format!("AWS4{}", secret.for_aws()).as_bytes());
    let next =
        |mac: Hmac<Sha256>, step: &&str| keyed(&mac.chain_update(step).finalize().into_bytes());
    Ok((id, steps.iter().fold(first, next)))
}

/// Builds the SigV4 canonical request, including the headers listed in `signed_headers`.
fn canonical(call: &Call<'_>, signed: &str, body: &[u8]) -> String {
    let query = call.parts.uri.query().unwrap_or_default().split('&');
    let is_signed = |it: &&str| !it.is_empty() && !it.starts_with("X-Amz-Signature=");
    let mut query: Vec<&str> = query.filter(is_signed).collect();
    query.sort_unstable_by_key(|parameter| parameter.split_once('='));
    let mut text = String::with_capacity(512);
    text.extend(["POST\n/\n", &query.join("&"), "\n"]);
    for name in signed.split(';') {
        text.extend([name, ":"]);
        for (place, value) in call.parts.headers.get_all(name).iter().enumerate() {
            text += if place > 0 { "," } else { "" };
            let value = String::from_utf8_lossy(value.as_bytes());
            for (place, word) in value.split_ascii_whitespace().enumerate() {
                text.extend([if place > 0 { " " } else { "" }, word]);
            }
        }
        text.push('\n');
    }
    text.extend(["\n", signed, "\n", &HEXLOWER.encode(&Sha256::digest(body))]);
    text
}

/// Parses a timestamp such as `20270131T120000Z` into microseconds since the Unix epoch. Returns
/// `None` if it is malformed.
fn point(time: &str) -> Option<u64> {
    if time.len() != 16 || !time.is_ascii() {
        return None;
    }
    let parts =
        [&time[..4], "-", &time[4..6], "-", &time[6..11], ":", &time[11..13], ":", &time[13..]];
    let at = humantime::parse_rfc3339(&parts.concat()).ok()?;
    u64::try_from(at.duration_since(UNIX_EPOCH).ok()?.as_micros()).ok()
}
