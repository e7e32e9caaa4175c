//! Access keys: the token that a client sends, and what nodes keep of it.
//!
//! A client sends `kf_ID_SECRET`. Nodes keep the SHA-256 of the secret. The secret has 256 random
//! bits, so it cannot be guessed, and its hash gives no access. Promises: the secret appears in no
//! text but [`Token`]'s; comparing two secrets takes the same time wherever they differ; a grant
//! that this release cannot read allows nothing.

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

/// The most grants of one key: nodes go through them at each request.
pub const MAX_GRANTS: usize = 64;
/// The longest name of a key, in bytes.
pub const MAX_KEY_NAME_BYTES: usize = 128;
/// The beginning of every key, by which people and scanners recognise one.
const MARK: &str = "kf_";

/// Base32 (RFC 4648) in lower case, without padding. Either case is read.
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

/// A key's id, which never changes: 16 characters.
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

/// The text is no key, or no key's id.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a key is written kf_ID_SECRET, with an ID of 16 characters and a SECRET of 52")]
pub struct KeyError;

impl FromStr for KeyId {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        decode(text).map(KeyId).ok_or(KeyError)
    }
}

/// The part of a key that only its holder knows.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub [u8; 32]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

impl Secret {
    /// The hash of the secret, which nodes keep.
    pub fn hash(&self) -> [u8; 32] {
        Sha256::digest(self.0).into()
    }
}

/// A key as a client sends it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Token {
    pub id: KeyId,
    pub secret: Secret,
}

impl Token {
    /// The text of the key, which only the client that made it gets, once.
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

/// With what a key was made.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Maker {
    /// With the cluster's secret.
    Secret,
    /// With another key.
    Key(KeyId),
}

/// What nodes know of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Key {
    /// A name for people. Several keys may have the same name.
    pub name: Arc<str>,
    /// See [`Secret::hash`].
    pub hash: [u8; 32],
    /// The grants of the key.
    pub allow: Vec<Grant>,
    /// When the key expires, by the wall clock; none: never.
    pub expires_us: Option<u64>,
    pub made_by: Maker,
    pub made_us: u64,
    /// How much its holder may use.
    pub limits: Limits,
    /// Whether the key was revoked. It stays revoked, even if its other settings were changed at
    /// the same time.
    pub is_revoked: bool,
    /// Whether the keys that were made with this one stay valid although it is revoked. That
    /// concerns keys made until `made_us`, which is the time of the revocation then.
    pub keeps_made: bool,
    /// The secret with which its holder signs requests of the DynamoDB API, if it has one.
    pub signing: Option<Sealed>,
}

/// The names under which a key's settings travel.
const NAME: &str = "name";
const HASH: &str = "hash";
const ALLOW: &str = "allow";
const EXPIRES: &str = "expires_us";
const MADE_BY: &str = "made_by";
const MADE: &str = "made_us";
const LIMITS: &str = "limits";
const REVOKED: &str = "revoked";
const SIGNING: &str = "signing";
/// The value of the setting `revoked` for a key that was revoked without the keys made with it.
const ALONE: &str = "alone";

impl Key {
    /// Whether this is the key's secret.
    pub fn has(&self, secret: &Secret) -> bool {
        self.hash.ct_eq(&secret.hash()).into()
    }

    /// Whether the key has expired by this time.
    pub fn has_expired(&self, now_us: u64) -> bool {
        self.expires_us.is_some_and(|expires_us| expires_us <= now_us)
    }

    /// Whether the key allows this action here.
    pub fn allows(&self, action: Action, scope: Scope<'_>) -> bool {
        allows(&self.allow, action, scope)
    }

    /// What nodes keep of the key once it is revoked: enough to tell its holder so, and to name the
    /// key in the log.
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

    /// Applies the settings in which `changed` differs from `seen`, the state that the changing
    /// client had read.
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

    /// The key's settings by name, as JSON: the form in which the catalog holds it.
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

    /// The key with these settings; none when they lack something that every key has.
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
            // An unreadable time of expiry counts as past.
            expires_us: (!expires.is_null()).then(|| expires.as_u64().unwrap_or(0)),
            made_by: match made_by.as_str() {
                None => Maker::Secret,
                Some(id) => Maker::Key(id.parse().ok()?),
            },
            signing: Sealed::from_json(&value(SIGNING)),
            made_us: value(MADE).as_u64().unwrap_or(0),
            limits: serde_json::from_value(value(LIMITS)).unwrap_or_default(),
            // Any value of this setting means that the key is revoked.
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
        // This release does not know an action of a later one, so the grant allows nothing.
        let mut allow = settings[ALLOW].clone();
        allow.value = r#"["read:carts","fly:carts"]"#.into();
        settings.insert(ALLOW.into(), allow);
        let read = Key::from_settings(&settings).expect("a key");
        assert_eq!(read.allow, key.allow);
        settings.remove(HASH);
        assert_eq!(Key::from_settings(&settings), None);
    }
}
