//! The shared cluster secret, used for peer authentication and to sign the request for the first
//! access key.
//!
//! The secret file holds 32 random bytes in base64 on one line. During a rotation it has several
//! lines, and all of them are accepted.
//!
//! Guarantees: the secret is never sent or logged; only an HMAC-SHA-256 (RFC 2104) over
//! length-prefixed message parts leaves the process. A secret file that other users can read is
//! rejected.

use std::fmt;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use base64::Engine;
use base64::alphabet::STANDARD;
use base64::engine::general_purpose::GeneralPurpose;
use base64::engine::{DecodePaddingMode, GeneralPurposeConfig};
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};

use crate::text;

/// Maximum number of secrets in the file: the old one, the new one, and leftovers from an
/// unfinished rotation.
pub const MAX_SECRETS: usize = 4;
/// The length of an HMAC-SHA-256 signature.
pub const HMAC_BYTES: usize = 32;
/// Maximum size of the secret file, enough for four secrets and comments.
const MAX_FILE_BYTES: u64 = 16 << 10;
/// Standard base64, as written by `openssl rand -base64 32`. Padding is optional when decoding.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// An error loading the cluster secret file.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error("the secret {} cannot be read: {reason}{}", path.display(), permission_advice(reason))]
    Unreadable { path: PathBuf, reason: io::Error },
    #[error(
        "the secret {} may be read by others on this machine: chmod 600 {}{}",
        path.display(),
        path.display(),
        if *is_root_owned { MOUNTED_FILE_ADVICE } else { "" }
    )]
    InsecurePermissions { path: PathBuf, is_root_owned: bool },
    #[error(
        "line {line} of the secret {} is not 32 bytes in base64; `kinfold access init` generates \
         one",
        path.display()
    )]
    Malformed { path: PathBuf, line: usize },
    #[error("the secret {} is empty; `kinfold access init` generates one", path.display())]
    Empty { path: PathBuf },
    #[error("the secret {} has more than {MAX_SECRETS} lines; delete the oldest", path.display())]
    TooMany { path: PathBuf },
}

/// Advice for a secret file mounted by an orchestrator, which is owned by root and read-only.
const MOUNTED_FILE_ADVICE: &str = "; or mount it with mode 0440 and the group of the node's user, in Kubernetes by \
                       defaultMode and fsGroup";

/// Returns advice on file ownership for a permission error, and an empty string for other errors.
fn permission_advice(reason: &io::Error) -> &'static str {
    match reason.kind() {
        io::ErrorKind::PermissionDenied => {
            "; the file must belong to the user of this process, or to its group with mode 0440"
        }
        _ => "",
    }
}

/// The cluster secrets, in file order. Operations that need only one secret use the first secret in
/// the file.
#[derive(Clone, PartialEq, Eq)]
pub struct Secrets(Vec<[u8; 32]>);

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secrets({})", self.fingerprints().join(", "))
    }
}

impl Secrets {
    /// Creates a set with a single secret.
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Secrets(vec![bytes])
    }

    /// Encodes the first secret as a line of the secret file.
    pub fn to_base64(&self) -> String {
        BASE64.encode(self.0[0])
    }

    /// Reads the secrets from a file.
    pub fn read(path: &Path) -> Result<Self, SecretError> {
        let unreadable_error = |reason| SecretError::Unreadable { path: path.to_owned(), reason };
        let metadata = std::fs::metadata(path).map_err(unreadable_error)?;
        // Allow group access to a root-owned file, because Kubernetes and systemd provide secrets
        // that way.
        let is_root_owned = metadata.uid() == 0;
        let forbidden_mode_bits = if is_root_owned { 0o007 } else { 0o077 };
        if metadata.mode() & forbidden_mode_bits != 0 {
            return Err(SecretError::InsecurePermissions { path: path.to_owned(), is_root_owned });
        }
        if metadata.len() > MAX_FILE_BYTES {
            return Err(SecretError::TooMany { path: path.to_owned() });
        }
        let bytes = std::fs::read(path).map_err(unreadable_error)?;
        let text =
            text::as_utf8(&bytes).map_err(|error| unreadable_error(io::Error::other(error)))?;
        Self::parse(path, &String::from_utf8_lossy(&text))
    }

    fn parse(path: &Path, text: &str) -> Result<Self, SecretError> {
        let lines = (1..).zip(text.lines().map(str::trim));
        let secret_lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let secrets = secret_lines.map(|(line_number, line)| {
            let decoded = BASE64.decode(line).ok();
            decoded
                .and_then(|bytes| bytes.try_into().ok())
                .ok_or_else(|| SecretError::Malformed { path: path.to_owned(), line: line_number })
        });
        let secrets = secrets.collect::<Result<Vec<[u8; 32]>, _>>()?;
        let path = path.to_owned();
        match secrets.len() {
            0 => Err(SecretError::Empty { path }),
            1..=MAX_SECRETS => Ok(Secrets(secrets)),
            _ => Err(SecretError::TooMany { path }),
        }
    }

    /// Returns a 32-bit fingerprint of each secret, in file order, for comparing secrets without
    /// revealing them. Unused slots are 0.
    pub fn raw_fingerprints(&self) -> [u32; MAX_SECRETS] {
        let mut raw_fingerprints = [0; MAX_SECRETS];
        for (fingerprint, secret) in raw_fingerprints.iter_mut().zip(&self.0) {
            let hash = Sha256::new()
                .chain_update(b"kinfold fingerprint\0")
                .chain_update(secret)
                .finalize();
            *fingerprint = u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]).max(1);
        }
        raw_fingerprints
    }

    /// Returns the secrets' fingerprints in hexadecimal, for display.
    pub fn fingerprints(&self) -> Vec<String> {
        let raw_fingerprints = self.raw_fingerprints().into_iter().take(self.0.len());
        raw_fingerprints.map(|fingerprint| format!("{fingerprint:08x}")).collect()
    }

    /// Computes an HMAC over `parts` with each secret, in file order.
    pub fn sign(&self, parts: &[&[u8]]) -> Vec<[u8; HMAC_BYTES]> {
        let signatures = self.0.iter().map(|secret| {
            let signature = mac(secret, parts).finalize().into_bytes();
            signature.into()
        });
        signatures.collect()
    }

    /// Returns true if `signature` is a valid HMAC over `parts` for any of the secrets.
    pub fn verify(&self, parts: &[&[u8]], signature: &[u8]) -> bool {
        self.find_signing_secret(parts, &[signature]).is_some()
    }

    /// Returns the first secret for which one of `signatures` is a valid HMAC over `parts`, or
    /// `None` if there is none. Each comparison is constant-time.
    pub fn find_signing_secret(
        &self,
        parts: &[&[u8]],
        signatures: &[impl AsRef<[u8]>],
    ) -> Option<Secrets> {
        let is_signer = |secret: &&[u8; 32]| {
            let is_valid_signature =
                |signature: &[u8]| mac(secret, parts).verify_slice(signature).is_ok();
            signatures.iter().any(|signature| is_valid_signature(signature.as_ref()))
        };
        let signing_secret = self.0.iter().find(is_signer);
        signing_secret.map(|secret| Secrets(vec![*secret]))
    }

    /// Returns true if this set contains every secret in `others`.
    pub fn contains_all(&self, others: &Secrets) -> bool {
        others.0.iter().all(|secret| self.0.contains(secret))
    }
}

fn mac(secret: &[u8; 32], parts: &[&[u8]]) -> Hmac<Sha256> {
    let mut mac = Hmac::<Sha256>::new_from_slice(secret).expect("HMAC accepts any key length");
    for part in parts {
        // Prefix each part with its length, so that different lists of parts cannot produce the
        // same input.
        mac.update(&(part.len() as u64).to_be_bytes());
        mac.update(part);
    }
    mac
}

/// The current cluster secrets, replaceable at runtime and shared between clones.
#[derive(Clone, Debug)]
pub struct SharedSecrets(Arc<RwLock<Arc<Secrets>>>);

impl SharedSecrets {
    /// Creates a handle with the initial secrets.
    pub fn new(secrets: Secrets) -> Self {
        SharedSecrets(Arc::new(RwLock::new(Arc::new(secrets))))
    }

    /// Returns the current secrets.
    pub fn get(&self) -> Arc<Secrets> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the secrets. Returns false if they are unchanged.
    pub fn replace(&self, secrets: Secrets) -> bool {
        let mut current_secrets = self.0.write().unwrap_or_else(PoisonError::into_inner);
        let has_changed = **current_secrets != secrets;
        if has_changed {
            *current_secrets = Arc::new(secrets);
        }
        has_changed
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn parse(text: &str) -> Result<Secrets, SecretError> {
        Secrets::parse(Path::new("secret"), text)
    }

    fn secrets(bytes: &[u8]) -> Secrets {
        Secrets(bytes.iter().map(|byte| [*byte; 32]).collect())
    }

    #[test]
    fn parser_tolerates_comments_crlf_and_missing_padding() {
        let secret_line = |byte| secrets(&[byte]).to_base64();
        let unpadded = secret_line(2).trim_end_matches('=').to_owned();
        let text = format!("# the new one\r\n  {}\r\n\r\n{unpadded}", secret_line(1));
        assert_eq!(parse(&text).expect("valid secret file"), secrets(&[1, 2]));
        for (invalid_text, message) in [
            ("", "is empty"),
            ("# nothing", "is empty"),
            ("c2hvcnQ=", "line 1"),
            (&format!("{}\nhunter2", secret_line(1)), "line 2"),
            (&format!("{}\n", secret_line(1)).repeat(5), "more than 4 lines"),
        ] {
            let error = parse(invalid_text).expect_err("no secret").to_string();
            assert!(error.contains(message), "{invalid_text:?}: {error}");
            assert!(!error.contains("hunter2"));
        }
        assert!(!format!("{:?}", secrets(&[1])).contains(&secret_line(1)));
    }

    #[test]
    fn secret_file_readable_by_others_is_rejected() {
        let path = std::env::temp_dir().join(format!("kinfold-secret-{}", std::process::id()));
        std::fs::write(&path, secrets(&[1]).to_base64()).expect("written");
        let is_root = std::fs::metadata(&path).expect("there").uid() == 0;
        for (mode, is_accepted) in [(0o600, true), (0o400, true), (0o640, is_root), (0o604, false)]
        {
            let permissions = std::fs::Permissions::from_mode(mode);
            std::fs::set_permissions(&path, permissions).expect("set permissions");
            let read_result = Secrets::read(&path);
            assert_eq!(read_result.is_ok(), is_accepted, "{mode:o}");
            if let Err(error) = read_result {
                // A root-owned file may be a read-only mount, so the error suggests a mount mode.
                let message = error.to_string();
                assert_eq!(message.contains("mode 0440"), is_root, "{message}");
            }
        }
        std::fs::remove_file(&path).expect("remove file");
    }

    /// Rotating the cluster secret takes three edits of the secret file: append the new secret,
    /// move it to the top, and remove the old secret. Nodes receive each edit in any order.
    #[test]
    fn nodes_authenticate_throughout_secret_rotation() {
        let rotation_stages = [&[1][..], &[1, 2], &[2, 1], &[2]].map(secrets);
        let parts: [&[u8]; 1] = [b"x"];
        for adjacent_stages in rotation_stages.windows(2) {
            for (signer, verifier) in [
                (&adjacent_stages[0], &adjacent_stages[1]),
                (&adjacent_stages[1], &adjacent_stages[0]),
            ] {
                let mut signatures = signer.sign(&parts).into_iter();
                assert!(signatures.any(|signature| verifier.verify(&parts, &signature)));
            }
        }
    }

    #[test]
    fn any_common_secret_verifies() {
        let parts: [&[u8]; 2] = [b"ab", b"c"];
        let (old_secrets, both_secrets, new_secrets) =
            (secrets(&[1]), secrets(&[2, 1]), secrets(&[2]));
        for (signer, verifier) in [
            (&old_secrets, &both_secrets),
            (&both_secrets, &new_secrets),
            (&both_secrets, &old_secrets),
            (&new_secrets, &both_secrets),
        ] {
            let mut signatures = signer.sign(&parts).into_iter();
            assert!(signatures.any(|signature| verifier.verify(&parts, &signature)));
        }
        let signature = old_secrets.sign(&parts)[0];
        assert!(!new_secrets.verify(&parts, &signature));
        // The same bytes split into different parts must not verify.
        assert!(!old_secrets.verify(&[b"a", b"bc"], &signature));
        assert!(!old_secrets.verify(&parts, &signature[..31]));
    }
}
