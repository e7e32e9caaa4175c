//! `/v1/access/keys`: manages access keys and their grants.
//!
//! Guarantees: a key's secret is returned only on creation. A client can see, update or revoke a
//! key only if it may delegate all of that key's permissions. No client can delegate more
//! permissions, or for longer, than it has itself. A request signed with the cluster secret may do
//! anything. Unauthenticated requests are rejected in every mode, because a key created while
//! authentication is not enforced would stay valid afterwards.

mod endpoints;

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::super::problem::{Code, Problem};
use super::super::query::{DEFAULT_CHANGE_TIMEOUT_MS, Query};
use super::super::siblings::rfc3339;
use super::super::{Answer, Call, document, expires, headers, path};
use super::{Denial, Who, audit, forbidden, signers};
use crate::clock::Dice;
use crate::node::Node;
use crate::protocol::access::{
    Action, Grant, Key, KeyId, Limits, MAX_GRANTS, MAX_KEY_NAME_BYTES, Maker, Mode, Scope, Sealed,
    Secret, Token, may_give,
};
use crate::protocol::catalog::{Applied, Catalog, CatalogChange};
use crate::protocol::expiry::NEVER_US;
use crate::signing::Signed;

/// Maximum request body size, enough for the maximum number of grants with the longest names.
const MAX_BODY_BYTES: u64 = 256 << 10;

/// The body of a request to create, update or restore an access key. An absent field is `None`,
/// which is distinct from an explicit `null`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Wanted {
    name: Option<String>,
    allow: Option<Allow>,
    #[serde(default, deserialize_with = "said")]
    expires: Option<Value>,
    #[serde(default, deserialize_with = "said")]
    limits: Option<Option<Limits>>,
    /// The hash of the key's secret, when restoring from a backup. See [`restore_key`].
    hash: Option<String>,
    /// Whether to also generate a signing secret for the DynamoDB API.
    #[serde(default)]
    aws: bool,
    /// The encrypted DynamoDB signing secret, when restoring from a backup.
    signing: Option<Value>,
}

fn said<'de, T: Deserialize<'de>, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

/// The `allow` field: a list of grants or a single grant.
#[derive(Deserialize)]
#[serde(untagged, expecting = "allow is a list of grants, like [\"read,write:carts\"]")]
enum Allow {
    Many(Vec<String>),
    One(String),
}

impl Allow {
    fn grants(self) -> Result<Vec<Grant>, Problem> {
        let texts = match self {
            Allow::Many(texts) => texts,
            Allow::One(text) => vec![text],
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

/// Parses a key's expiry: a duration such as `90d`, or a timestamp. Returns `None` if the key never
/// expires.
fn expiry(value: &Value, now_us: u64) -> Result<Option<u64>, Problem> {
    match value {
        Value::Null => Ok(None),
        Value::String(text) => {
            let ends_us = expires::of_text(text, now_us)?;
            Ok(Some(ends_us).filter(|ends_us| *ends_us != NEVER_US))
        }
        _ => Err(Problem::bad_request(format_args!(
            "expires is {value}; write how long the key is good for, like \"90d\", or until when, \
             like \"2027-01-31T12:00:00Z\", or null for no end"
        ))),
    }
}

/// Trims and validates an access key's name, which must be a short single line.
fn name(text: &str) -> Result<&str, Problem> {
    let name = text.trim();
    let fits = (1..=MAX_KEY_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_control);
    fits.then_some(name).ok_or_else(|| {
        Problem::bad_request(format_args!(
            "a key has a name of 1..={MAX_KEY_NAME_BYTES} bytes, on one line: say who uses it"
        ))
    })
}

/// The caller's privileges for managing access keys, which bound the keys that it may create.
struct Authority {
    maker: Maker,
    allow: Vec<Grant>,
    /// When the caller's own key expires; `None` if it never does.
    expires_us: Option<u64>,
    limits: Limits,
    /// For a signed request, the new key's id, derived from the nonce. A replay on another node
    /// therefore cannot create a second key.
    id: Option<KeyId>,
}

impl Authority {
    fn of(service: &Node, call: &Call<'_>, body: &[u8]) -> Result<Self, Problem> {
        let caller = call.caller;
        if caller.who == Who::Signed {
            return Self::by_signature(service.shared_us(), call, body);
        }
        if let Some(key) = caller.key()
            && let Who::Key(id) = caller.who
        {
            if !key.allow.iter().any(|grant| grant.has(Action::Grant)) {
                return Err(forbidden("grant:*"));
            }
            return Ok(Authority {
                maker: Maker::Key(id),
                allow: key.allow.clone(),
                expires_us: key.expires_us,
                limits: key.limits,
                id: None,
            });
        }
        Err(match caller.who {
            _ if caller.guard.mode == Mode::Off => {
                let node = service.name();
                Denial::Missing.problem().with_prefix(format_args!(
                    "node {node} has no secret, and without one nobody can be given a key: \
                     `kinfold access init` makes one, for the [access] section of every node's \
                     config; "
                ))
            }
            Who::Nobody(denial) => denial.problem(),
            _ => Denial::Missing.problem(),
        })
    }

    fn by_signature(now_us: u64, call: &Call<'_>, body: &[u8]) -> Result<Self, Problem> {
        let header = call.parts.headers.get(hyper::header::AUTHORIZATION);
        let header = header.and_then(|header| header.to_str().ok());
        let signed = Signed {
            method: call.parts.method.as_str(),
            path: call.parts.uri.path_and_query().map_or("", |path| path.as_str()),
            body,
        };
        let secrets = call.caller.guard.secrets.as_ref();
        let secrets = secrets.ok_or_else(|| Denial::Unknown.problem())?.get();
        let nonce = signed
            .check(&secrets, now_us, header.unwrap_or_default())
            .map_err(|error| Denial::Unknown.problem().with_prefix(format_args!("{error}; ")))?;
        let mut id = KeyId([0; 10]);
        id.0.copy_from_slice(&nonce[..10]);
        Ok(Authority {
            maker: Maker::Secret,
            allow: vec![Grant::everything()],
            expires_us: None,
            limits: Limits::default(),
            id: Some(id),
        })
    }

    /// Returns true if the caller may delegate every grant of `key`.
    fn governs(&self, key: &Key) -> bool {
        let governs = |grant: &Grant| self.allow.iter().any(|one| one.governs(grant));
        key.allow.iter().all(governs)
    }

    /// Looks up an access key by id. A key that the caller cannot manage is reported as not found.
    fn find<'c>(&self, catalog: &'c Catalog, id: &str) -> Result<(KeyId, &'c Key), Problem> {
        let no_such = || Problem::new(Code::NoSuchKey, "no key has this id, or it was revoked");
        let id: KeyId = id.trim().parse().map_err(|_| no_such())?;
        let key = catalog.key(id).filter(|key| !catalog.has_ended(key));
        let key = key.filter(|key| self.governs(key));
        key.map(|key| (id, key)).ok_or_else(no_such)
    }

    /// Fails if `key` has more permissions, higher rate limits or a later expiry than the caller.
    fn may_give(&self, key: &Key) -> Result<(), Problem> {
        may_give(&self.allow, &key.allow).map_err(|grant| forbidden(&grant.to_string()))?;
        if !key.limits.are_within(&self.limits) {
            return Err(Problem::new(
                Code::Forbidden,
                "the key that makes another one is limited, and so is what it makes: name limits \
                 that are no higher",
            ));
        }
        match (self.expires_us, key.expires_us) {
            (Some(mine), None) => Err(too_long(mine)),
            (Some(mine), Some(theirs)) if theirs > mine => Err(too_long(mine)),
            _ => Ok(()),
        }
    }
}

fn too_long(until_us: u64) -> Problem {
    let until = rfc3339(until_us);
    Problem::new(
        Code::Forbidden,
        format_args!("the key that makes another one ends at {until}, and so does what it makes"),
    )
}

/// Converts an access key to JSON, without its secret.
fn describe(id: KeyId, key: &Key, now_us: u64) -> Map<String, Value> {
    let allow: Vec<String> = key.allow.iter().map(Grant::to_string).collect();
    let made_by = match key.made_by {
        Maker::Secret => "secret".to_owned(),
        Maker::Key(id) => id.to_string(),
    };
    let document = json!({
        "id": id.to_string(),
        "name": &*key.name,
        "allow": allow,
        "expires": key.expires_us.map(rfc3339),
        "expired": key.has_expired(now_us),
        "limits": key.limits,
        "made_by": made_by,
        "made_at": rfc3339(key.made_us),
    });
    match document {
        Value::Object(members) => members,
        _ => unreachable!("it was written as an object"),
    }
}

/// Handles `GET` and `POST /v1/access/keys`.
async fn all(service: &Node, call: &mut Call<'_>) -> Answer {
    if call.parts.method == Method::POST {
        return make(service, call).await;
    }
    let query = Query::parse(call.parts.uri.query(), &["hashes"])?;
    let now_us = service.shared_us();
    let catalog = service.catalog();
    if query.flag("hashes")? {
        return for_backup(call, &catalog, now_us);
    }
    let authority = Authority::of(service, call, b"")?;
    let keys = catalog.keys().filter(|(_, key)| authority.governs(key));
    let keys: Vec<Value> = keys.map(|(id, key)| Value::Object(describe(id, key, now_us))).collect();
    Ok(super::super::json(StatusCode::OK, &json!({ "keys": keys })))
}

/// Lists all access keys with their secret hashes, for a backup. Requires `read` and `observe` on
/// all tables.
fn for_backup(call: &Call<'_>, catalog: &Catalog, now_us: u64) -> Answer {
    call.caller.may(Action::Read, Scope::Everything)?;
    call.caller.may(Action::Observe, Scope::Everything)?;
    let keys = catalog.keys().map(|(id, key)| {
        let mut document = describe(id, key, now_us);
        document.insert("hash".into(), STANDARD.encode(key.hash).into());
        document.extend(key.signing.as_ref().map(|it| ("signing".into(), it.to_json())));
        Value::Object(document)
    });
    let keys: Vec<Value> = keys.collect();
    Ok(super::super::json(StatusCode::OK, &json!({ "keys": keys })))
}

/// Recreates an access key from a backup, so that its existing secret works again.
async fn bring_back(service: &Node, id: &str, call: &mut Call<'_>) -> Answer {
    let query = Query::parse(call.parts.uri.query(), &["timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let (authority, wanted) = read(service, call).await?;
    let now_us = service.shared_us();
    let id: KeyId =
        id.trim().parse().map_err(|error| Problem::bad_request(format_args!("{error}")))?;
    let hash = wanted.hash.as_deref().and_then(|text| STANDARD.decode(text).ok());
    let hash = hash.and_then(|hash| hash.try_into().ok()).ok_or_else(|| {
        Problem::bad_request(
            "hash is what GET /v1/access/keys?hashes=true gives; a POST makes a new key",
        )
    })?;
    let key = Key {
        name: name(wanted.name.as_deref().unwrap_or_default())?.into(),
        hash,
        allow: wanted.allow.map_or(Ok(Vec::new()), Allow::grants)?,
        expires_us: match wanted.expires {
            Some(value) => expiry(&value, now_us)?,
            None => None,
        },
        made_by: authority.maker,
        made_us: now_us,
        limits: wanted.limits.flatten().unwrap_or_default(),
        is_revoked: false,
        keeps_made: false,
        signing: wanted.signing.as_ref().and_then(Sealed::from_json),
    };
    authority.may_give(&key)?;
    let document = describe(id, &key, now_us);
    let change = CatalogChange::SetKey { id, key: Box::new(key), seen: None };
    publish(service, call, change, timeout_ms).await?;
    Ok(super::super::json(StatusCode::CREATED, &Value::Object(document)))
}

/// Handles `GET`, `PUT`, `PATCH` and `DELETE /v1/access/keys/{id}`.
async fn one(service: &Node, id: &str, call: &mut Call<'_>) -> Answer {
    let id = path::name(id)?.unwrap_or_default();
    match call.parts.method {
        Method::PUT => bring_back(service, &id, call).await,
        Method::PATCH => change(service, &id, call).await,
        Method::DELETE => revoke(service, &id, call).await,
        _ => {
            Query::parse(call.parts.uri.query(), &[])?;
            let authority = Authority::of(service, call, b"")?;
            let catalog = service.catalog();
            let (id, key) = authority.find(&catalog, &id)?;
            let document = describe(id, key, service.shared_us());
            Ok(super::super::json(StatusCode::OK, &Value::Object(document)))
        }
    }
}

/// Reads the request body and then authenticates the caller, because a signature also covers the
/// body.
async fn read(service: &Node, call: &mut Call<'_>) -> Result<(Authority, Wanted), Problem> {
    headers::require_content_type(&call.parts.headers, &[headers::JSON])?;
    let body = call.body.read(MAX_BODY_BYTES).await?;
    let authority = Authority::of(service, call, &body)?;
    let wanted = serde_json::from_slice(&document::as_utf8(&body)?).map_err(|error| {
        Problem::bad_request(format_args!(
            "{error}; the body is like {{\"name\":\"shop\",\"allow\":[\"read,write:carts\"],\
             \"expires\":\"90d\"}}"
        ))
    })?;
    Ok((authority, wanted))
}

async fn make(service: &Node, call: &mut Call<'_>) -> Answer {
    let query = Query::parse(call.parts.uri.query(), &["timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let (authority, wanted) = read(service, call).await?;
    let now_us = service.shared_us();
    let mut dice = Dice::from_system();
    let token = Token {
        id: authority.id.unwrap_or_else(|| KeyId(dice.bytes())),
        secret: Secret(dice.bytes()),
    };
    let secrets = call.caller.guard.secrets.as_ref().filter(|_| wanted.aws);
    let signing = secrets.map(|it| (Secret(dice.bytes()), signers::pads(&it.get(), token.id)));
    let allow = wanted.allow.ok_or_else(|| {
        Problem::bad_request("allow is missing: what the key is for, like [\"read,write:carts\"]")
    })?;
    let key = Key {
        name: name(wanted.name.as_deref().unwrap_or_default())?.into(),
        hash: token.secret.hash(),
        allow: allow.grants()?,
        expires_us: match wanted.expires {
            Some(value) => expiry(&value, now_us)?,
            None => authority.expires_us,
        },
        made_by: authority.maker,
        made_us: now_us,
        limits: wanted.limits.flatten().unwrap_or(authority.limits),
        is_revoked: false,
        keeps_made: false,
        signing: signing.as_ref().map(|(secret, pads)| Sealed::new(secret, pads)),
    };
    authority.may_give(&key)?;
    let mut document = describe(token.id, &key, now_us);
    let change = CatalogChange::SetKey { id: token.id, key: Box::new(key), seen: None };
    let applied = publish(service, call, change, timeout_ms).await?;
    document.insert("key".into(), token.reveal().into());
    if let Some((secret, _)) = signing {
        document.insert("aws_access_key_id".into(), token.id.for_aws().into());
        document.insert("aws_secret_access_key".into(), secret.for_aws().into());
    }
    document.insert("unconfirmed".into(), json!(applied.unconfirmed));
    Ok(super::super::json(StatusCode::CREATED, &Value::Object(document)))
}

async fn change(service: &Node, id: &str, call: &mut Call<'_>) -> Answer {
    let query = Query::parse(call.parts.uri.query(), &["timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let (authority, wanted) = read(service, call).await?;
    let now_us = service.shared_us();
    let catalog = service.catalog();
    let (id, seen) = authority.find(&catalog, id)?;
    let mut key = seen.clone();
    if let Some(text) = &wanted.name {
        key.name = name(text)?.into();
    }
    if let Some(allow) = wanted.allow {
        key.allow = allow.grants()?;
    }
    if let Some(value) = &wanted.expires {
        key.expires_us = expiry(value, now_us)?;
    }
    if let Some(limits) = wanted.limits {
        key.limits = limits.unwrap_or_default();
    }
    // Check delegation only if the grants, expiry or rate limits change.
    let is_same = |key: &Key| (key.allow.clone(), key.expires_us, key.limits);
    if is_same(&key) != is_same(seen) {
        authority.may_give(&key)?;
    }
    let mut document = describe(id, &key, now_us);
    let change =
        CatalogChange::SetKey { id, key: Box::new(key), seen: Some(Box::new(seen.clone())) };
    let applied = publish(service, call, change, timeout_ms).await?;
    document.insert("unconfirmed".into(), json!(applied.unconfirmed));
    Ok(super::super::json(StatusCode::OK, &Value::Object(document)))
}

async fn revoke(service: &Node, id: &str, call: &mut Call<'_>) -> Answer {
    let query = Query::parse(call.parts.uri.query(), &["keep_made", "timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let keeps_made = query.flag("keep_made")?;
    let authority = Authority::of(service, call, b"")?;
    let catalog = service.catalog();
    let (id, _) = authority.find(&catalog, id)?;
    let ids = match keeps_made {
        true => BTreeSet::from([id]),
        false => catalog.with_made([id]),
    };
    let revoked: Vec<String> = ids.iter().map(ToString::to_string).collect();
    let change = CatalogChange::RevokeKeys { ids, keeps_made };
    let applied = publish(service, call, change, timeout_ms).await?;
    let document = json!({"revoked": revoked, "unconfirmed": applied.unconfirmed});
    Ok(super::super::json(StatusCode::OK, &document))
}

async fn publish(
    service: &Node,
    call: &Call<'_>,
    change: CatalogChange,
    timeout_ms: u64,
) -> Result<Applied, Problem> {
    let told = crate::node::changes::tell_request(&service.catalog(), &change);
    let applied = service.publish(change, timeout_ms).await?;
    audit::note(call, service.name(), &told);
    Ok(applied)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_end_is_written_as_people_do() {
        let now_us = 1_700_000_000_000_000;
        let day_us = 86_400_000_000;
        for (written, after_us) in [
            (json!("90d"), Some(90 * day_us)),
            (json!(" 1 day "), Some(day_us)),
            (json!("2023-11-15T22:13:20Z"), Some(day_us)),
            (json!("2023-11-15 22:13:20"), Some(day_us)),
            (json!("never"), None),
            (json!(null), None),
        ] {
            let found = expiry(&written, now_us).expect("an end");
            assert_eq!(found, after_us.map(|after_us| now_us + after_us), "{written}");
        }
        for wrong in [json!(90), json!("soon"), json!("0s"), json!("2020-01-01T00:00:00Z")] {
            assert!(expiry(&wrong, now_us).is_err(), "{wrong}");
        }
    }
}
