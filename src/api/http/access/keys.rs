//! `/v1/access/keys`: manages access keys and their grants.
//!
//! Guarantees: a key's secret is returned only on creation. A client can see, update or revoke a
//! key only if it may delegate all of that key's permissions. No client can delegate more
//! permissions, or for longer, than it has itself. A request signed with the cluster secret may do
//! anything. Unauthenticated requests are rejected in every mode, because a key created while
//! authentication is not enforced would stay valid afterwards.

mod endpoints;
mod responses;

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::{Method, StatusCode};
use kinfold_base::clock::SeededRng;
use kinfold_base::signing::SignableRequest;
use kinfold_causality::expiry::NEVER_EXPIRES_US;
use kinfold_cluster::access::{
    AccessKey, Action, AuthMode, EncryptedSecret, Grant, KeyCreator, KeyId, MAX_GRANTS,
    MAX_KEY_NAME_BYTES, RateLimits, Scope, Secret, Token, check_delegation,
};
use kinfold_cluster::catalog::{Catalog, CatalogChange, ChangeOutcome};
use kinfold_node::Node;
use serde::Deserialize;
use serde_json::Value;

use self::responses::{ChangedKey, Key};
pub(crate) use self::responses::{CreatedKey, KeyList, RevokedKeys};
use super::{AuthFailure, Principal, audit, forbidden, stale_keys_error};
use crate::lookup_errors::require_catalog;
use crate::problem::{ErrorCode, Problem};
use crate::query::{DEFAULT_CHANGE_TIMEOUT_MS, Query};
use crate::siblings::rfc3339;
use crate::{ApiRequest, ApiResult, expires, headers, json_body, path};

/// Maximum request body size, enough for the maximum number of grants with the longest names.
const MAX_BODY_BYTES: u64 = 256 << 10;

/// The body of a request to create, update or restore an access key. An absent field is `None`,
/// which is distinct from an explicit `null`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AccessKeyRequest {
    name: Option<String>,
    allow: Option<GrantList>,
    #[serde(default, deserialize_with = "deserialize_present")]
    expires: Option<Value>,
    #[serde(default, deserialize_with = "deserialize_present")]
    limits: Option<Option<RateLimits>>,
    /// The hash of the access key's secret, set only when restoring the key from a backup. See
    /// [`restore_key`].
    hash: Option<String>,
    /// Whether to also generate a signing secret for the DynamoDB API.
    #[serde(default)]
    aws: bool,
    /// The encrypted DynamoDB signing secret, when restoring from a backup.
    signing: Option<Value>,
    /// The id of the key's original creator, when restoring from a backup.
    made_by: Option<String>,
}

fn deserialize_present<'de, T: Deserialize<'de>, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// The `allow` field: a list of grants or a single grant.
#[derive(Deserialize)]
#[serde(untagged, expecting = "allow is a list of grants, like [\"read,write:carts\"]")]
enum GrantList {
    Many(Vec<String>),
    One(String),
}

impl GrantList {
    fn grants(self) -> Result<Vec<Grant>, Problem> {
        let texts = match self {
            GrantList::Many(texts) => texts,
            GrantList::One(text) => vec![text],
        };
        if texts.is_empty() || texts.len() > MAX_GRANTS {
            return Err(Problem::bad_request(format_args!(
                "allow lists 1 to {MAX_GRANTS} grants; a key that allows nothing is revoked instead"
            )));
        }
        let grants = texts.iter().map(|text| {
            let grant = text.parse::<Grant>();
            grant.map_err(|error| Problem::bad_request(format_args!("allow: {error}")))
        });
        grants.collect()
    }
}

/// Parses an access key's expiry: a duration such as `90d`, or a timestamp. Returns `None` if the
/// access key never expires.
fn parse_expiry(value: &Value, now_us: u64) -> Result<Option<u64>, Problem> {
    match value {
        Value::Null => Ok(None),
        Value::String(text) => {
            let expires_at_us = expires::parse(text, now_us)?;
            Ok(Some(expires_at_us).filter(|expires_at_us| *expires_at_us != NEVER_EXPIRES_US))
        }
        _ => Err(Problem::bad_request(format_args!(
            "expires is {value}; write a duration, like \"90d\", a timestamp, like \
             \"2027-01-31T12:00:00Z\", or null for no expiry"
        ))),
    }
}

/// Trims and validates an access key's name, which must be a short single line.
fn validated_name(text: &str) -> Result<&str, Problem> {
    let validated_name = text.trim();
    let is_valid = (1..=MAX_KEY_NAME_BYTES).contains(&validated_name.len())
        && !validated_name.contains(char::is_control);
    is_valid.then_some(validated_name).ok_or_else(|| {
        Problem::bad_request(format_args!(
            "a key has a name of 1..={MAX_KEY_NAME_BYTES} bytes, on one line: use it to identify \
             the client"
        ))
    })
}

/// The privileges of a caller that manages access keys. An access key that the caller creates
/// cannot exceed these privileges.
struct KeyIssuer {
    creator: KeyCreator,
    grants: Vec<Grant>,
    /// Expiry time of the caller's own access key, in microseconds since the Unix epoch; `None` if
    /// the key never expires.
    expires_at_us: Option<u64>,
    limits: RateLimits,
    /// The id for the new access key, derived from the nonce of a request signed with the cluster
    /// secret. Replaying the request on another node therefore cannot create a second key.
    new_key_id: Option<KeyId>,
}

impl KeyIssuer {
    fn authenticate(node: &Node, request: &ApiRequest<'_>, body: &[u8]) -> Result<Self, Problem> {
        let caller = request.caller;
        if caller.principal == Principal::ClusterSecret {
            return Self::from_signature(node.cluster.cluster_time_us(), request, body);
        }
        if caller.is_stale {
            return Err(stale_keys_error());
        }
        if let Some(key) = caller.key()
            && let Principal::Key(id) = caller.principal
        {
            if !key.grants.iter().any(|grant| grant.has_action(Action::Grant)) {
                return Err(forbidden("grant:*"));
            }
            return Ok(KeyIssuer {
                creator: KeyCreator::Key(id),
                grants: key.grants.clone(),
                expires_at_us: key.expires_at_us,
                limits: key.limits,
                new_key_id: None,
            });
        }
        Err(match caller.principal {
            _ if caller.access_control.mode == AuthMode::Off => {
                let node = node.name();
                AuthFailure::MissingKey.problem().with_prefix(format_args!(
                    "node {node} has no secret, so access keys cannot be created: `kinfold \
                     access init` generates a secret for the [access] section of every node's \
                     config; "
                ))
            }
            Principal::Unauthenticated(denial) => denial.problem(),
            _ => AuthFailure::MissingKey.problem(),
        })
    }

    fn from_signature(now_us: u64, request: &ApiRequest<'_>, body: &[u8]) -> Result<Self, Problem> {
        let header = request.parts.headers.get(hyper::header::AUTHORIZATION);
        let header = header.and_then(|header| header.to_str().ok());
        let signed_request = SignableRequest {
            method: request.parts.method.as_str(),
            path: request.parts.uri.path_and_query().map_or("", |path| path.as_str()),
            body,
        };
        let secrets = request.caller.access_control.secrets.as_ref();
        let secrets = secrets.ok_or_else(|| AuthFailure::UnknownKey.problem())?.get();
        let nonce = signed_request.verify(&secrets, now_us, header.unwrap_or_default()).map_err(
            |error| AuthFailure::UnknownKey.problem().with_prefix(format_args!("{error}; ")),
        )?;
        let mut id = KeyId([0; 10]);
        id.0.copy_from_slice(&nonce[..10]);
        Ok(KeyIssuer {
            creator: KeyCreator::ClusterSecret,
            grants: vec![Grant::full_access()],
            expires_at_us: None,
            limits: RateLimits::default(),
            new_key_id: Some(id),
        })
    }

    /// Returns true if the caller may delegate every grant of `key`.
    fn can_manage(&self, key: &AccessKey) -> bool {
        let can_manage =
            |grant: &Grant| self.grants.iter().any(|own_grant| own_grant.can_manage(grant));
        key.grants.iter().all(can_manage)
    }

    /// Looks up an access key by id. A key that the caller cannot manage is reported as not found.
    fn find<'c>(&self, catalog: &'c Catalog, id: &str) -> Result<(KeyId, &'c AccessKey), Problem> {
        let not_found =
            || Problem::new(ErrorCode::NoSuchAccessKey, "no key has this id, or it was revoked");
        let id: KeyId = id.trim().parse().map_err(|_| not_found())?;
        let key = catalog.key(id).filter(|key| !catalog.is_effectively_revoked(key));
        let key = key.filter(|key| self.can_manage(key));
        key.map(|key| (id, key)).ok_or_else(not_found)
    }

    /// Returns the creator of a restored key: its `original` one if that is a descendant of the caller, and
    /// otherwise the caller. Revoking the caller therefore revokes the key in either case.
    fn restored_creator(&self, catalog: &Catalog, original: Option<&str>) -> KeyCreator {
        let is_descendant = |id: &KeyId| match self.creator {
            KeyCreator::ClusterSecret => true,
            KeyCreator::Key(caller) => catalog.with_descendants([caller]).contains(id),
        };
        let original = original.and_then(|id| Some(self.find(catalog, id).ok()?.0));
        original.filter(is_descendant).map_or(self.creator, KeyCreator::Key)
    }

    /// Fails if `key` has more permissions, higher rate limits or a later expiry than the caller.
    fn check_delegation(&self, key: &AccessKey) -> Result<(), Problem> {
        check_delegation(&self.grants, &key.grants)
            .map_err(|grant| forbidden(&grant.to_string()))?;
        if !key.limits.is_at_least_as_strict_as(&self.limits) {
            return Err(Problem::new(
                ErrorCode::Forbidden,
                "the new key must have rate limits no higher than those of the key that creates \
                 it",
            ));
        }
        match (self.expires_at_us, key.expires_at_us) {
            (Some(issuer_expiry_us), None) => Err(expiry_too_late(issuer_expiry_us)),
            (Some(issuer_expiry_us), Some(key_expiry_us)) if key_expiry_us > issuer_expiry_us => {
                Err(expiry_too_late(issuer_expiry_us))
            }
            _ => Ok(()),
        }
    }
}

fn expiry_too_late(until_us: u64) -> Problem {
    let until = rfc3339(until_us);
    Problem::new(
        ErrorCode::Forbidden,
        format_args!("the new key must expire no later than the key that creates it ({until})"),
    )
}

/// Handles `GET` and `POST /v1/access/keys`.
async fn handle_keys(node: &Node, request: &mut ApiRequest<'_>) -> ApiResult {
    if request.parts.method == Method::POST {
        return create_key(node, request).await;
    }
    let query = Query::parse(request.parts.uri.query(), &["hashes"])?;
    require_catalog(node)?;
    let now_us = node.cluster.cluster_time_us();
    let catalog = node.catalog();
    if query.flag("hashes")? {
        return list_keys_for_backup(request, &catalog, now_us);
    }
    let issuer = KeyIssuer::authenticate(node, request, b"")?;
    let keys = catalog.keys().filter(|(_, key)| issuer.can_manage(key));
    let keys = keys.map(|(id, key)| Key::new(id, key, now_us)).collect();
    Ok(crate::json_response(StatusCode::OK, &KeyList { keys }))
}

/// Lists all access keys with their secret hashes, for a backup. Requires `read` and `observe` on
/// all tables.
fn list_keys_for_backup(request: &ApiRequest<'_>, catalog: &Catalog, now_us: u64) -> ApiResult {
    request.caller.authorize(Action::Read, Scope::Cluster)?;
    request.caller.authorize(Action::Observe, Scope::Cluster)?;
    let keys = catalog.keys().map(|(id, key)| {
        let mut document = Key::new(id, key, now_us);
        document.hash = Some(STANDARD.encode(key.secret_hash));
        document.signing = key.signing_secret.as_ref().map(EncryptedSecret::to_json);
        document
    });
    Ok(crate::json_response(StatusCode::OK, &KeyList { keys: keys.collect() }))
}

/// Recreates an access key from a backup, so that its existing secret works again.
async fn restore_key(node: &Node, id: &str, request: &mut ApiRequest<'_>) -> ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let (issuer, key_request) = read_key_request(node, request).await?;
    let now_us = node.cluster.cluster_time_us();
    let id: KeyId =
        id.trim().parse().map_err(|error| Problem::bad_request(format_args!("{error}")))?;
    let hash = key_request.hash.as_deref().and_then(|text| STANDARD.decode(text).ok());
    let secret_hash = hash.and_then(|hash| hash.try_into().ok()).ok_or_else(|| {
        Problem::bad_request(
            "hash must be a value that GET /v1/access/keys?hashes=true returns; a POST creates a \
             new key",
        )
    })?;
    let key = AccessKey {
        name: validated_name(key_request.name.as_deref().unwrap_or_default())?.into(),
        secret_hash,
        grants: key_request.allow.map_or(Ok(Vec::new()), GrantList::grants)?,
        expires_at_us: match key_request.expires {
            Some(value) => parse_expiry(&value, now_us)?,
            None => None,
        },
        created_by: issuer.restored_creator(&node.catalog(), key_request.made_by.as_deref()),
        created_at_us: now_us,
        limits: key_request.limits.flatten().unwrap_or_default(),
        is_revoked: false,
        child_keys_stay_valid: false,
        signing_secret: key_request.signing.as_ref().and_then(EncryptedSecret::from_json),
    };
    issuer.check_delegation(&key)?;
    let document = Key::new(id, &key, now_us);
    let change = CatalogChange::SetKey { id, key: Box::new(key), base: None };
    publish(node, request, change, timeout_ms).await?;
    Ok(crate::json_response(StatusCode::CREATED, &document))
}

/// Handles `GET`, `PUT`, `PATCH` and `DELETE /v1/access/keys/{id}`.
async fn handle_key(node: &Node, id: &str, request: &mut ApiRequest<'_>) -> ApiResult {
    let id = path::decode_string(id)?.unwrap_or_default();
    require_catalog(node)?;
    match request.parts.method {
        Method::PUT => restore_key(node, &id, request).await,
        Method::PATCH => update_key(node, &id, request).await,
        Method::DELETE => revoke_key(node, &id, request).await,
        _ => {
            Query::parse(request.parts.uri.query(), &[])?;
            let issuer = KeyIssuer::authenticate(node, request, b"")?;
            let catalog = node.catalog();
            let (id, key) = issuer.find(&catalog, &id)?;
            let document = Key::new(id, key, node.cluster.cluster_time_us());
            Ok(crate::json_response(StatusCode::OK, &document))
        }
    }
}

/// Reads the request body and then authenticates the caller, because a signature also covers the
/// body.
async fn read_key_request(
    node: &Node,
    request: &mut ApiRequest<'_>,
) -> Result<(KeyIssuer, AccessKeyRequest), Problem> {
    headers::require_content_type(&request.parts.headers, &[headers::JSON])?;
    let body = request.body.read(MAX_BODY_BYTES).await?;
    let issuer = KeyIssuer::authenticate(node, request, &body)?;
    let key_request = serde_json::from_slice(&json_body::as_utf8(&body)?).map_err(|error| {
        Problem::bad_request(format_args!(
            "{error}; the body is like {{\"name\":\"shop\",\"allow\":[\"read,write:carts\"],\
             \"expires\":\"90d\"}}"
        ))
    })?;
    Ok((issuer, key_request))
}

async fn create_key(node: &Node, request: &mut ApiRequest<'_>) -> ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let (issuer, key_request) = read_key_request(node, request).await?;
    let now_us = node.cluster.cluster_time_us();
    let mut rng = SeededRng::from_system();
    let token = Token {
        id: issuer.new_key_id.unwrap_or_else(|| KeyId(rng.bytes())),
        secret: Secret(rng.bytes()),
    };
    let secrets = request.caller.access_control.secrets.as_ref().filter(|_| key_request.aws);
    let signing = secrets.map(|secrets| {
        (Secret(rng.bytes()), kinfold_node::signing_secret_pads(&secrets.get(), token.id))
    });
    let allow = key_request.allow.ok_or_else(|| {
        Problem::bad_request(
            "allow is missing: list the key's permissions, like [\"read,write:carts\"]",
        )
    })?;
    let key = AccessKey {
        name: validated_name(key_request.name.as_deref().unwrap_or_default())?.into(),
        secret_hash: token.secret.hash(),
        grants: allow.grants()?,
        expires_at_us: match key_request.expires {
            Some(value) => parse_expiry(&value, now_us)?,
            None => issuer.expires_at_us,
        },
        created_by: issuer.creator,
        created_at_us: now_us,
        limits: key_request.limits.flatten().unwrap_or(issuer.limits),
        is_revoked: false,
        child_keys_stay_valid: false,
        signing_secret: signing.as_ref().map(|(secret, pads)| EncryptedSecret::new(secret, pads)),
    };
    issuer.check_delegation(&key)?;
    let description = Key::new(token.id, &key, now_us);
    let change = CatalogChange::SetKey { id: token.id, key: Box::new(key), base: None };
    let change_outcome = publish(node, request, change, timeout_ms).await?;
    let document = CreatedKey {
        change: ChangedKey { key: description, unconfirmed: change_outcome.unconfirmed_nodes },
        key: token.reveal(),
        aws_access_key_id: signing.is_some().then(|| token.id.to_aws_access_key_id()),
        aws_secret_access_key: signing.map(|(secret, _)| secret.to_aws_secret_access_key()),
    };
    Ok(crate::json_response(StatusCode::CREATED, &document))
}

async fn update_key(node: &Node, id: &str, request: &mut ApiRequest<'_>) -> ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let (issuer, key_request) = read_key_request(node, request).await?;
    let now_us = node.cluster.cluster_time_us();
    let catalog = node.catalog();
    let (id, current_key) = issuer.find(&catalog, id)?;
    let mut key = current_key.clone();
    if let Some(text) = &key_request.name {
        key.name = validated_name(text)?.into();
    }
    if let Some(allow) = key_request.allow {
        key.grants = allow.grants()?;
    }
    if let Some(value) = &key_request.expires {
        key.expires_at_us = parse_expiry(value, now_us)?;
    }
    if let Some(limits) = key_request.limits {
        key.limits = limits.unwrap_or_default();
    }
    // If the access key's grants, expiry or rate limits change, check that they do not exceed the
    // caller's own.
    let privileges = |key: &AccessKey| (key.grants.clone(), key.expires_at_us, key.limits);
    if privileges(&key) != privileges(current_key) {
        issuer.check_delegation(&key)?;
    }
    let description = Key::new(id, &key, now_us);
    let change =
        CatalogChange::SetKey { id, key: Box::new(key), base: Some(Box::new(current_key.clone())) };
    let change_outcome = publish(node, request, change, timeout_ms).await?;
    let document = ChangedKey { key: description, unconfirmed: change_outcome.unconfirmed_nodes };
    Ok(crate::json_response(StatusCode::OK, &document))
}

async fn revoke_key(node: &Node, id: &str, request: &mut ApiRequest<'_>) -> ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["keep_made", "timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let keep_child_keys = query.flag("keep_made")?;
    let issuer = KeyIssuer::authenticate(node, request, b"")?;
    let catalog = node.catalog();
    let (id, _) = issuer.find(&catalog, id)?;
    let ids = if keep_child_keys { BTreeSet::from([id]) } else { catalog.with_descendants([id]) };
    let revoked_ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
    let change = CatalogChange::RevokeKeys { ids, keeps_children: keep_child_keys };
    let change_outcome = publish(node, request, change, timeout_ms).await?;
    let document =
        RevokedKeys { revoked: revoked_ids, unconfirmed: change_outcome.unconfirmed_nodes };
    Ok(crate::json_response(StatusCode::OK, &document))
}

async fn publish(
    node: &Node,
    request: &ApiRequest<'_>,
    change: CatalogChange,
    timeout_ms: u64,
) -> Result<ChangeOutcome, Problem> {
    let description =
        kinfold_node::cluster_events::describe_catalog_change(&node.catalog(), &change);
    let change_outcome = node.admin.publish_catalog_change(change, timeout_ms).await?;
    audit::record_change(request, node.name(), &description);
    Ok(change_outcome)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn expiry_accepts_durations_timestamps_and_never() {
        let now_us = 1_700_000_000_000_000;
        let day_us = 86_400_000_000;
        for (input, after_us) in [
            (json!("90d"), Some(90 * day_us)),
            (json!(" 1 day "), Some(day_us)),
            (json!("2023-11-15T22:13:20Z"), Some(day_us)),
            (json!("2023-11-15 22:13:20"), Some(day_us)),
            (json!("never"), None),
            (json!(null), None),
        ] {
            let parsed = parse_expiry(&input, now_us).expect("valid expiry");
            assert_eq!(parsed, after_us.map(|after_us| now_us + after_us), "{input}");
        }
        for invalid in [json!(90), json!("soon"), json!("0s"), json!("2020-01-01T00:00:00Z")] {
            assert!(parse_expiry(&invalid, now_us).is_err(), "{invalid}");
        }
    }
}
