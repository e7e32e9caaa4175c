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
use super::limits::RateLimits;
use super::signing::EncryptedSecret;
use crate::catalog::Settings;

/// Maximum number of grants per access key. Nodes scan them on every request.
pub const MAX_GRANTS: usize = 64;
/// Maximum length of an access key's name, in bytes.
pub const MAX_KEY_NAME_BYTES: usize = 128;
/// Prefix of every token, which lets people and secret scanners recognize one.
const TOKEN_PREFIX: &str = "kf_";

/// Lowercase base32 (RFC 4648) without padding. Decoding is case-insensitive.
pub(super) static BASE32: LazyLock<Encoding> = LazyLock::new(|| {
    let mut specification = Specification::new();
    specification.symbols.push_str("abcdefghijklmnopqrstuvwxyz234567");
    specification.translate.from.push_str("ABCDEFGHIJKLMNOPQRSTUVWXYZ");
    specification.translate.to.push_str("abcdefghijklmnopqrstuvwxyz");
    specification.encoding().expect("the alphabet has 32 distinct symbols")
});

pub(super) fn decode_base32<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    let has_expected_len = BASE32.decode_len(text.len()).ok() == Some(N);
    let is_decoded = has_expected_len && BASE32.decode_mut(text.as_bytes(), &mut bytes).is_ok();
    is_decoded.then_some(bytes)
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
        decode_base32(text).map(KeyId).ok_or(KeyError)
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
    /// Formats the bearer token including its secret. The token is shown only once, to the client
    /// that created the access key.
    pub fn reveal(&self) -> String {
        format!("{TOKEN_PREFIX}{}_{}", self.id, BASE32.encode(&self.secret.0))
    }
}

impl FromStr for Token {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        let id_and_secret = text.strip_prefix(TOKEN_PREFIX).ok_or(KeyError)?;
        let (id, secret) = id_and_secret.split_once('_').ok_or(KeyError)?;
        Ok(Token { id: id.parse()?, secret: decode_base32(secret).map(Secret).ok_or(KeyError)? })
    }
}

/// The credential that was used to create an access key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyCreator {
    /// The access key was created with the cluster secret.
    ClusterSecret,
    /// The access key was created with this parent access key.
    Key(KeyId),
}

/// The stored record of an access key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AccessKey {
    /// A human-readable name, not necessarily unique.
    pub name: Arc<str>,
    /// SHA-256 hash of the access key's secret; see [`Secret::hash`].
    pub secret_hash: [u8; 32],
    /// The access key's permissions.
    pub grants: Vec<Grant>,
    /// Wall-clock expiry time, or `None` if the access key never expires.
    pub expires_at_us: Option<u64>,
    pub created_by: KeyCreator,
    pub created_at_us: u64,
    /// Rate limits for requests that use this access key.
    pub limits: RateLimits,
    /// Whether the access key was revoked. Revocation takes precedence over concurrent edits of the
    /// access key.
    pub is_revoked: bool,
    /// Whether the child access keys created with this revoked access key stay valid. If true,
    /// `created_at_us` holds the revocation time, and only children created by then stay valid.
    pub child_keys_stay_valid: bool,
    /// The encrypted secret for signing DynamoDB API requests, if the access key has one.
    pub signing_secret: Option<EncryptedSecret>,
}

/// Names of an access key's settings in its catalog entry.
const NAME_SETTING: &str = "name";
const HASH_SETTING: &str = "hash";
const GRANTS_SETTING: &str = "allow";
const EXPIRES_AT_SETTING: &str = "expires_us";
const CREATED_BY_SETTING: &str = "made_by";
const CREATED_AT_SETTING: &str = "made_us";
const LIMITS_SETTING: &str = "limits";
const REVOKED_SETTING: &str = "revoked";
const SIGNING_SETTING: &str = "signing";
/// Value of the `revoked` setting when revoking an access key leaves its child access keys valid.
const REVOKED_WITHOUT_CASCADE: &str = "alone";

impl AccessKey {
    /// Returns whether `secret` is this access key's secret, comparing in constant time.
    pub fn matches_secret(&self, secret: &Secret) -> bool {
        self.secret_hash.ct_eq(&secret.hash()).into()
    }

    /// Returns whether the access key has expired at `now_us`.
    pub fn has_expired(&self, now_us: u64) -> bool {
        self.expires_at_us.is_some_and(|expires_at_us| expires_at_us <= now_us)
    }

    /// Returns whether the access key allows `action` on `scope`.
    pub fn allows(&self, action: Action, scope: Scope<'_>) -> bool {
        allows(&self.grants, action, scope)
    }

    /// Returns the minimal record kept for a revoked access key: enough to report the revocation to
    /// the holder and to name the access key in logs.
    pub(crate) fn to_revoked(&self, child_keys_stay_valid: bool, now_us: u64) -> AccessKey {
        AccessKey {
            name: self.name.clone(),
            secret_hash: self.secret_hash,
            grants: Vec::new(),
            expires_at_us: None,
            created_by: KeyCreator::ClusterSecret,
            created_at_us: if child_keys_stay_valid { now_us } else { 0 },
            limits: RateLimits::default(),
            is_revoked: true,
            child_keys_stay_valid,
            signing_secret: self.signing_secret.as_ref().map(|_| EncryptedSecret::default()),
        }
    }

    /// Performs a three-way merge: applies to this access key the fields that the client changed
    /// between `base` and `edited_key`.
    pub(crate) fn with_changes(&self, base: &AccessKey, edited_key: &AccessKey) -> AccessKey {
        fn three_way_merge<T: PartialEq + Clone>(
            current_value: &T,
            base_value: &T,
            edited_value: &T,
        ) -> T {
            let is_changed = base_value != edited_value;
            (if is_changed { edited_value } else { current_value }).clone()
        }
        AccessKey {
            name: three_way_merge(&self.name, &base.name, &edited_key.name),
            grants: three_way_merge(&self.grants, &base.grants, &edited_key.grants),
            expires_at_us: three_way_merge(
                &self.expires_at_us,
                &base.expires_at_us,
                &edited_key.expires_at_us,
            ),
            limits: three_way_merge(&self.limits, &base.limits, &edited_key.limits),
            signing_secret: three_way_merge(
                &self.signing_secret,
                &base.signing_secret,
                &edited_key.signing_secret,
            ),
            ..self.clone()
        }
    }

    /// Encodes the access key as the named JSON settings that the catalog stores.
    pub(crate) fn to_settings(&self) -> Vec<(Arc<str>, Arc<str>)> {
        let grants_setting: Vec<String> = self.grants.iter().map(Grant::to_string).collect();
        let created_by = match self.created_by {
            KeyCreator::ClusterSecret => Value::Null,
            KeyCreator::Key(id) => id.to_string().into(),
        };
        let revoked_setting = match (self.is_revoked, self.child_keys_stay_valid) {
            (false, _) => Value::Null,
            (true, false) => true.into(),
            (true, true) => REVOKED_WITHOUT_CASCADE.into(),
        };
        let limits = serde_json::to_value(self.limits).unwrap_or_default();
        let settings: [(&str, Value); 8] = [
            (NAME_SETTING, (*self.name).into()),
            (HASH_SETTING, BASE32.encode(&self.secret_hash).into()),
            (GRANTS_SETTING, grants_setting.into()),
            (EXPIRES_AT_SETTING, self.expires_at_us.into()),
            (CREATED_BY_SETTING, created_by),
            (CREATED_AT_SETTING, self.created_at_us.into()),
            (LIMITS_SETTING, limits),
            (REVOKED_SETTING, revoked_setting),
        ];
        let signing_secret =
            self.signing_secret.as_ref().map(|secret| (SIGNING_SETTING, secret.to_json()));
        let settings = settings.into_iter().chain(signing_secret);
        settings.map(|(name, value)| (name.into(), value.to_string().into())).collect()
    }

    /// Decodes an access key from its catalog settings. Returns `None` if a required setting is
    /// missing or invalid.
    pub(crate) fn from_settings(settings: &Settings) -> Option<AccessKey> {
        let read_setting = |name: &str| -> Value {
            let text = settings.get(name).map(|setting| &*setting.value);
            text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
        };
        let grants_setting = read_setting(GRANTS_SETTING);
        let grants = grants_setting.as_array().into_iter().flatten();
        let created_by = read_setting(CREATED_BY_SETTING);
        let expiry_setting = read_setting(EXPIRES_AT_SETTING);
        Some(AccessKey {
            name: read_setting(NAME_SETTING).as_str().unwrap_or_default().into(),
            secret_hash: read_setting(HASH_SETTING).as_str().and_then(decode_base32)?,
            grants: grants
                .filter_map(|grant| grant.as_str()?.parse().ok())
                .take(MAX_GRANTS)
                .collect(),
            // Fail closed: an unparsable expiry time counts as expired.
            expires_at_us: (!expiry_setting.is_null())
                .then(|| expiry_setting.as_u64().unwrap_or(0)),
            created_by: match created_by.as_str() {
                None => KeyCreator::ClusterSecret,
                Some(id) => KeyCreator::Key(id.parse().ok()?),
            },
            signing_secret: EncryptedSecret::from_json(&read_setting(SIGNING_SETTING)),
            created_at_us: read_setting(CREATED_AT_SETTING).as_u64().unwrap_or(0),
            limits: serde_json::from_value(read_setting(LIMITS_SETTING)).unwrap_or_default(),
            // Treat any non-null `revoked` setting as a revocation of the access key.
            is_revoked: !read_setting(REVOKED_SETTING).is_null(),
            child_keys_stay_valid: read_setting(REVOKED_SETTING) == REVOKED_WITHOUT_CASCADE,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::CatalogEntry;

    fn token() -> Token {
        Token { id: KeyId([7; 10]), secret: Secret(std::array::from_fn(|index| index as u8)) }
    }

    #[test]
    fn token_round_trips_through_text() {
        let text = token().reveal();
        assert_eq!(text.len(), 3 + 16 + 1 + 52);
        assert_eq!(text.parse(), Ok(token()));
        let uppercase_token = format!("kf_{}", text[3..].to_uppercase());
        assert_eq!(uppercase_token.parse(), Ok(token()));
        for invalid_token in ["", "kf_", "kf_a_b", &text[1..], &text[..70], &format!("{text}a")] {
            assert_eq!(invalid_token.parse::<Token>(), Err(KeyError), "{invalid_token}");
        }
        assert!(!format!("{:?}", token()).contains("aaaq"));
    }

    #[test]
    fn access_key_round_trips_through_settings() {
        let key = AccessKey {
            name: "shop".into(),
            secret_hash: token().secret.hash(),
            grants: vec!["read:carts".parse().expect("a grant")],
            expires_at_us: Some(9),
            created_by: KeyCreator::Key(KeyId([1; 10])),
            created_at_us: 5,
            limits: RateLimits { reads_per_second: Some(7), ..RateLimits::default() },
            is_revoked: false,
            child_keys_stay_valid: false,
            signing_secret: None,
        };
        let entry = CatalogEntry::new(1, 1, key.to_settings());
        let mut settings = entry.settings.expect("the entry is not deleted");
        assert_eq!(AccessKey::from_settings(&settings).as_ref(), Some(&key));
        assert!(key.matches_secret(&token().secret) && !key.matches_secret(&Secret([0; 32])));
        assert!(!key.has_expired(8) && key.has_expired(9));
        // A grant with an unknown action from a later release allows nothing.
        let mut grants_setting = settings[GRANTS_SETTING].clone();
        grants_setting.value = r#"["read:carts","fly:carts"]"#.into();
        settings.insert(GRANTS_SETTING.into(), grants_setting);
        let decoded = AccessKey::from_settings(&settings).expect("a key");
        assert_eq!(decoded.grants, key.grants);
        settings.remove(HASH_SETTING);
        assert_eq!(AccessKey::from_settings(&settings), None);
    }
}
