//! Access keys: the bearer token that a client sends, and the record that nodes store for it.
//!
//! A client sends `kf_ID_SECRET`. Nodes store the SHA-256 hash of the secret. The secret has 256
//! random bits, so it cannot be guessed, and its hash does not grant access.
//!
//! Guarantees: the secret is formatted only by [`Token`]. Secrets are compared in constant time. A
//! grant that this release cannot parse allows nothing.

use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, LazyLock};

use data_encoding::{Encoding, Specification};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq;

use super::grant::{Action, Grant, Scope, allows};
use super::limits::Limits;
use super::signing::Sealed;
use crate::catalog::Settings;

/// Maximum number of grants per access key. Nodes scan them on every request.
pub const MAX_GRANTS: usize = 64;
/// Maximum length of an access key's name, in bytes.
pub const MAX_KEY_NAME_BYTES: usize = 128;
/// Prefix of every token, which lets people and secret scanners recognize one.
const MARK: &str = "kf_";

/// Lowercase base32 (RFC 4648) without padding. Decoding is case-insensitive.
pub(super) static BASE32: LazyLock<Encoding> = LazyLock::new(|| {
    let mut specification = Specification::new();
    specification.symbols.push_str("abcdefghijklmnopqrstuvwxyz234567");
    specification.translate.from.push_str("ABCDEFGHIJKLMNOPQRSTUVWXYZ");
    specification.translate.to.push_str("abcdefghijklmnopqrstuvwxyz");
    specification.encoding().expect("32 letters, each of them once")
});

pub(super) fn decode<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    let fits = BASE32.decode_len(text.len()).ok() == Some(N);
    let decoded = fits && BASE32.decode_mut(text.as_bytes(), &mut bytes).is_ok();
    decoded.then_some(bytes)
}

/// The immutable id of an access key, formatted as 16 base32 characters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyId(pub [u8; 10]);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE32.encode(&self.0))
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// An error from parsing a token or an access key id.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a key is written kf_ID_SECRET, with an ID of 16 characters and a SECRET of 52")]
pub struct KeyError;

impl FromStr for KeyId {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        decode(text).map(KeyId).ok_or(KeyError)
    }
}

/// The secret part of an access key, known only to its holder.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub [u8; 32]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl Secret {
    /// Returns the SHA-256 hash that nodes store instead of the secret.
    pub fn hash(&self) -> [u8; 32] {
        Sha256::digest(self.0).into()
    }
}

/// An access key's id and secret, as a client sends them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Token {
    pub id: KeyId,
    pub secret: Secret,
}

impl Token {
    /// Formats the token including its secret. It is shown only once, to the client that created
    /// the key.
    pub fn reveal(&self) -> String {
        format!("{MARK}{}_{}", self.id, BASE32.encode(&self.secret.0))
    }
}

impl FromStr for Token {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let rest = text.strip_prefix(MARK).ok_or(KeyError)?;
        let (id, secret) = rest.split_once('_').ok_or(KeyError)?;
        Ok(Token { id: id.parse()?, secret: decode(secret).map(Secret).ok_or(KeyError)? })
    }
}

/// The credential that was used to create an access key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Maker {
    /// The key was created with the cluster secret.
    Secret,
    /// The key was created with this parent key.
    Key(KeyId),
}

/// The stored record of an access key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Key {
    /// A human-readable name, not necessarily unique.
    pub name: Arc<str>,
    /// SHA-256 hash of the key's secret; see [`Secret::hash`].
    pub hash: [u8; 32],
    /// The key's permissions.
    pub allow: Vec<Grant>,
    /// Wall-clock expiry time, or `None` if the key never expires.
    pub expires_us: Option<u64>,
    pub made_by: Maker,
    pub made_us: u64,
    /// Rate limits for requests that use this key.
    pub limits: Limits,
    /// Whether the key was revoked. Revocation wins over concurrent changes to other settings.
    pub is_revoked: bool,
    /// For a revoked key, whether the keys that it created stay valid. This applies to keys created
    /// up to `created_at_us`, which then holds the revocation time.
    pub keeps_made: bool,
    /// The encrypted secret for signing DynamoDB API requests, if the key has one.
    pub signing: Option<Sealed>,
}

/// Names of an access key's settings in its catalog entry.
const NAME: &str = "name";
const HASH: &str = "hash";
const ALLOW: &str = "allow";
const EXPIRES: &str = "expires_us";
const MADE_BY: &str = "made_by";
const MADE: &str = "made_us";
const LIMITS: &str = "limits";
const REVOKED: &str = "revoked";
const SIGNING: &str = "signing";
/// Value of the `revoked` setting if the keys created with the revoked key stay valid.
const ALONE: &str = "alone";

impl Key {
    /// Returns whether `secret` is this key's secret, comparing in constant time.
    pub fn has(&self, secret: &Secret) -> bool {
        self.hash.ct_eq(&secret.hash()).into()
    }

    /// Returns whether the key has expired at `now_us`.
    pub fn has_expired(&self, now_us: u64) -> bool {
        self.expires_us.is_some_and(|expires_us| expires_us <= now_us)
    }

    /// Returns whether the key allows `action` on `scope`.
    pub fn allows(&self, action: Action, scope: Scope<'_>) -> bool {
        allows(&self.allow, action, scope)
    }

    /// Returns the record that remains after revocation: enough to report the revocation to the
    /// key's holder and to name the key in logs.
    pub(crate) fn revoked(&self, keeps_made: bool, now_us: u64) -> Key {
        Key {
            name: self.name.clone(),
            hash: self.hash,
            allow: Vec::new(),
            expires_us: None,
            made_by: Maker::Secret,
            made_us: if keeps_made { now_us } else { 0 },
            limits: Limits::default(),
            is_revoked: true,
            keeps_made,
            signing: self.signing.as_ref().map(|_| Sealed::default()),
        }
    }

    /// Applies the settings in which `changed` differs from `base`, the version that the client had
    /// read.
    pub(crate) fn with_changes(&self, seen: &Key, changed: &Key) -> Key {
        fn newer<T: PartialEq + Clone>(present: &T, seen: &T, changed: &T) -> T {
            let is_changed = seen != changed;
            (if is_changed { changed } else { present }).clone()
        }
        Key {
            name: newer(&self.name, &seen.name, &changed.name),
            allow: newer(&self.allow, &seen.allow, &changed.allow),
            expires_us: newer(&self.expires_us, &seen.expires_us, &changed.expires_us),
            limits: newer(&self.limits, &seen.limits, &changed.limits),
            signing: newer(&self.signing, &seen.signing, &changed.signing),
            ..self.clone()
        }
    }

    /// Encodes the key as named JSON settings, as the catalog stores it.
    pub(crate) fn to_settings(&self) -> Vec<(Arc<str>, Arc<str>)> {
        let allow: Vec<String> = self.allow.iter().map(Grant::to_string).collect();
        let made_by = match self.made_by {
            Maker::Secret => Value::Null,
            Maker::Key(id) => id.to_string().into(),
        };
        let revoked = match (self.is_revoked, self.keeps_made) {
            (false, _) => Value::Null,
            (true, false) => true.into(),
            (true, true) => ALONE.into(),
        };
        let limits = serde_json::to_value(self.limits).unwrap_or_default();
        let settings: [(&str, Value); 8] = [
            (NAME, (*self.name).into()),
            (HASH, BASE32.encode(&self.hash).into()),
            (ALLOW, allow.into()),
            (EXPIRES, self.expires_us.into()),
            (MADE_BY, made_by),
            (MADE, self.made_us.into()),
            (LIMITS, limits),
            (REVOKED, revoked),
        ];
        let signing = self.signing.as_ref().map(|it| (SIGNING, it.to_json()));
        let settings = settings.into_iter().chain(signing);
        settings.map(|(name, value)| (name.into(), value.to_string().into())).collect()
    }

    /// Decodes a key from its catalog settings. Returns `None` if a required setting is missing or
    /// invalid.
    pub(crate) fn from_settings(settings: &Settings) -> Option<Key> {
        let value = |name: &str| -> Value {
            let text = settings.get(name).map(|setting| &*setting.value);
            text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
        };
        let allow = value(ALLOW);
        let grants = allow.as_array().into_iter().flatten();
        let made_by = value(MADE_BY);
        let expires = value(EXPIRES);
        Some(Key {
            name: value(NAME).as_str().unwrap_or_default().into(),
            hash: value(HASH).as_str().and_then(decode)?,
            allow: grants
                .filter_map(|grant| grant.as_str()?.parse().ok())
                .take(MAX_GRANTS)
                .collect(),
            // Fail closed: an unparsable expiry time counts as expired.
            expires_us: (!expires.is_null()).then(|| expires.as_u64().unwrap_or(0)),
            made_by: match made_by.as_str() {
                None => Maker::Secret,
                Some(id) => Maker::Key(id.parse().ok()?),
            },
            signing: Sealed::from_json(&value(SIGNING)),
            made_us: value(MADE).as_u64().unwrap_or(0),
            limits: serde_json::from_value(value(LIMITS)).unwrap_or_default(),
            // Any non-null value of this setting means that the key is revoked.
            is_revoked: !value(REVOKED).is_null(),
            keeps_made: value(REVOKED) == ALONE,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Entry;

    fn token() -> Token {
        Token { id: KeyId([7; 10]), secret: Secret(std::array::from_fn(|at| at as u8)) }
    }

    #[test]
    fn a_token_is_read_as_it_is_shown() {
        let text = token().reveal();
        assert_eq!(text.len(), 3 + 16 + 1 + 52);
        assert_eq!(text.parse(), Ok(token()));
        let shouted = format!("kf_{}", text[3..].to_uppercase());
        assert_eq!(shouted.parse(), Ok(token()));
        for wrong in ["", "kf_", "kf_a_b", &text[1..], &text[..70], &format!("{text}a")] {
            assert_eq!(wrong.parse::<Token>(), Err(KeyError), "{wrong}");
        }
        assert!(!format!("{:?}", token()).contains("aaaq"));
    }

    #[test]
    fn a_key_travels_by_its_settings() {
        let key = Key {
            name: "shop".into(),
            hash: token().secret.hash(),
            allow: vec!["read:carts".parse().expect("a grant")],
            expires_us: Some(9),
            made_by: Maker::Key(KeyId([1; 10])),
            made_us: 5,
            limits: Limits { reads_per_second: Some(7), ..Limits::default() },
            is_revoked: false,
            keeps_made: false,
            signing: None,
        };
        let entry = Entry::new(1, 1, key.to_settings());
        let mut settings = entry.settings.expect("it lives");
        assert_eq!(Key::from_settings(&settings).as_ref(), Some(&key));
        assert!(key.has(&token().secret) && !key.has(&Secret([0; 32])));
        assert!(!key.has_expired(8) && key.has_expired(9));
        // A grant with an unknown action from a later release allows nothing.
        let mut allow = settings[ALLOW].clone();
        allow.value = r#"["read:carts","fly:carts"]"#.into();
        settings.insert(ALLOW.into(), allow);
        let read = Key::from_settings(&settings).expect("a key");
        assert_eq!(read.allow, key.allow);
        settings.remove(HASH);
        assert_eq!(Key::from_settings(&settings), None);
    }
}
