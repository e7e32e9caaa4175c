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
pub const MAX_LINES: usize = 4;
/// The length of an HMAC-SHA-256 signature.
pub const PROOF_BYTES: usize = 32;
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
    #[error("the secret {} cannot be read: {reason}{}", path.display(), who_may(reason))]
    Unreadable { path: PathBuf, reason: io::Error },
    #[error(
        "the secret {} may be read by others on this machine: chmod 600 {}{}",
        path.display(),
        path.display(),
        if *is_of_root { MOUNTED } else { "" }
    )]
    Open { path: PathBuf, is_of_root: bool },
    #[error(
        "line {line} of the secret {} is not 32 bytes in base64; `kinfold access init` makes one",
        path.display()
    )]
    Malformed { path: PathBuf, line: usize },
    #[error("the secret {} is empty; `kinfold access init` makes one", path.display())]
    Empty { path: PathBuf },
    #[error("the secret {} has more than {MAX_LINES} lines; delete the oldest", path.display())]
    TooMany { path: PathBuf },
}

/// Advice for a secret file mounted by an orchestrator, which is owned by root and read-only.
const MOUNTED: &str = "; or mount it with mode 0440 and the group of the node's user, in Kubernetes by \
                       defaultMode and fsGroup";

/// Returns advice on file ownership for a permission error, and an empty string for other errors.
fn who_may(reason: &io::Error) -> &'static str {
    match reason.kind() {
        io::ErrorKind::PermissionDenied => {
            "; it has to belong to the user that runs this, or to its group with mode 0440"
        }
        _ => "",
    }
}

/// The cluster secrets, in file order. The first is used when only one can be.
#[derive(Clone, PartialEq, Eq)]
pub struct Secrets(Vec<[u8; 32]>);

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secrets({})", self.fingerprints().join(", "))
    }
}

impl Secrets {
    /// Creates a set with a single secret.
    pub fn one(bytes: [u8; 32]) -> Self {
        Secrets(vec![bytes])
    }

    /// Encodes the first secret as a line of the secret file.
    pub fn line(&self) -> String {
        BASE64.encode(self.0[0])
    }

    /// Reads the secrets from a file.
    pub fn read(path: &Path) -> Result<Self, SecretError> {
        let unreadable = |reason| SecretError::Unreadable { path: path.to_owned(), reason };
        let found = std::fs::metadata(path).map_err(unreadable)?;
        // Allow group access to a root-owned file, because Kubernetes and systemd provide secrets
        // that way.
        let is_of_root = found.uid() == 0;
        let others = if is_of_root { 0o007 } else { 0o077 };
        if found.mode() & others != 0 {
            return Err(SecretError::Open { path: path.to_owned(), is_of_root });
        }
        if found.len() > MAX_FILE_BYTES {
            return Err(SecretError::TooMany { path: path.to_owned() });
        }
        let bytes = std::fs::read(path).map_err(unreadable)?;
        let text = text::as_utf8(&bytes).map_err(|error| unreadable(io::Error::other(error)))?;
        Self::parse(path, &String::from_utf8_lossy(&text))
    }

    fn parse(path: &Path, text: &str) -> Result<Self, SecretError> {
        let lines = (1..).zip(text.lines().map(str::trim));
        let said = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let secrets = said.map(|(number, line)| {
            let decoded = BASE64.decode(line).ok();
            decoded
                .and_then(|bytes| bytes.try_into().ok())
                .ok_or_else(|| SecretError::Malformed { path: path.to_owned(), line: number })
        });
        let secrets = secrets.collect::<Result<Vec<[u8; 32]>, _>>()?;
        let path = path.to_owned();
        match secrets.len() {
            0 => Err(SecretError::Empty { path }),
            1..=MAX_LINES => Ok(Secrets(secrets)),
            _ => Err(SecretError::TooMany { path }),
        }
    }

    /// Returns a 32-bit fingerprint of each secret, in file order, for comparing secrets without
    /// revealing them. Unused slots are 0.
    pub fn marks(&self) -> [u32; MAX_LINES] {
        let mut marks = [0; MAX_LINES];
        for (mark, secret) in marks.iter_mut().zip(&self.0) {
            let hash = Sha256::new()
                .chain_update(b"kinfold fingerprint\0")
                .chain_update(secret)
                .finalize();
            *mark = u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]).max(1);
        }
        marks
    }

    /// Returns the secrets' fingerprints in hexadecimal, for display.
    pub fn fingerprints(&self) -> Vec<String> {
        let marks = self.marks().into_iter().take(self.0.len());
        marks.map(|mark| format!("{mark:08x}")).collect()
    }

    /// Computes an HMAC over `parts` with each secret, in file order.
    pub fn prove(&self, parts: &[&[u8]]) -> Vec<[u8; PROOF_BYTES]> {
        let proofs = self.0.iter().map(|secret| {
            let proof = mac(secret, parts).finalize().into_bytes();
            proof.into()
        });
        proofs.collect()
    }

    /// Returns true if `signature` is a valid HMAC over `parts` for any of the secrets.
    pub fn are_proven(&self, parts: &[&[u8]], proof: &[u8]) -> bool {
        self.proving(parts, &[proof]).is_some()
    }

    /// Returns the first secret for which one of `signatures` is a valid HMAC over `parts`, or
    /// `None` if there is none. Each comparison is constant-time.
    pub fn proving(&self, parts: &[&[u8]], proofs: &[impl AsRef<[u8]>]) -> Option<Secrets> {
        let is_proven = |secret: &&[u8; 32]| {
            let proven = |proof: &[u8]| mac(secret, parts).verify_slice(proof).is_ok();
            proofs.iter().any(|proof| proven(proof.as_ref()))
        };
        let found = self.0.iter().find(is_proven);
        found.map(|secret| Secrets(vec![*secret]))
    }

    /// Returns true if this set contains every secret in `others`.
    pub fn hold(&self, others: &Secrets) -> bool {
        others.0.iter().all(|secret| self.0.contains(secret))
    }
}

fn mac(secret: &[u8; 32], parts: &[&[u8]]) -> Hmac<Sha256> {
    let mut mac = Hmac::<Sha256>::new_from_slice(secret).expect("any length will do");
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
pub struct Shared(Arc<RwLock<Arc<Secrets>>>);

impl Shared {
    /// Creates a handle with the initial secrets.
    pub fn new(secrets: Secrets) -> Self {
        Shared(Arc::new(RwLock::new(Arc::new(secrets))))
    }

    /// Returns the current secrets.
    pub fn get(&self) -> Arc<Secrets> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the secrets. Returns false if they are unchanged.
    pub fn replace(&self, secrets: Secrets) -> bool {
        let mut present = self.0.write().unwrap_or_else(PoisonError::into_inner);
        let differ = **present != secrets;
        if differ {
            *present = Arc::new(secrets);
        }
        differ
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
    fn a_file_is_read_as_people_save_it() {
        let line = |byte| secrets(&[byte]).line();
        let unpadded = line(2).trim_end_matches('=').to_owned();
        let text = format!("# the new one\r\n  {}\r\n\r\n{unpadded}", line(1));
        assert_eq!(parse(&text).expect("it is one"), secrets(&[1, 2]));
        for (wrong, says) in [
            ("", "is empty"),
            ("# nothing", "is empty"),
            ("c2hvcnQ=", "line 1"),
            (&format!("{}\nhunter2", line(1)), "line 2"),
            (&format!("{}\n", line(1)).repeat(5), "more than 4 lines"),
        ] {
            let error = parse(wrong).expect_err("no secret").to_string();
            assert!(error.contains(says), "{wrong:?}: {error}");
            assert!(!error.contains("hunter2"));
        }
        assert!(!format!("{:?}", secrets(&[1])).contains(&line(1)));
    }

    #[test]
    fn a_secret_that_others_may_read_is_none() {
        let dir = std::env::temp_dir().join(format!("kinfold-secret-{}", std::process::id()));
        std::fs::write(&dir, secrets(&[1]).line()).expect("written");
        let is_root = std::fs::metadata(&dir).expect("there").uid() == 0;
        for (mode, fits) in [(0o600, true), (0o400, true), (0o640, is_root), (0o604, false)] {
            let permissions = std::fs::Permissions::from_mode(mode);
            std::fs::set_permissions(&dir, permissions).expect("mine");
            let read = Secrets::read(&dir);
            assert_eq!(read.is_ok(), fits, "{mode:o}");
            if let Err(error) = read {
                // A root-owned file may be a read-only mount, so the error suggests a mount mode.
                let says = error.to_string();
                assert_eq!(says.contains("mode 0440"), is_root, "{says}");
            }
        }
        std::fs::remove_file(&dir).expect("mine");
    }

    /// A rotation has three steps: append the new secret, move it to the top, and remove the old
    /// one. Each step is applied to the nodes in any order.
    #[test]
    fn an_exchange_in_three_rounds_parts_no_two_nodes() {
        let rounds = [&[1][..], &[1, 2], &[2, 1], &[2]].map(secrets);
        let parts: [&[u8]; 1] = [b"x"];
        for nodes in rounds.windows(2) {
            for (one, other) in [(&nodes[0], &nodes[1]), (&nodes[1], &nodes[0])] {
                let mut proofs = one.prove(&parts).into_iter();
                assert!(proofs.any(|proof| other.are_proven(&parts, &proof)));
            }
        }
    }

    #[test]
    fn any_secret_that_both_hold_proves() {
        let parts: [&[u8]; 2] = [b"ab", b"c"];
        let (old, both, new) = (secrets(&[1]), secrets(&[2, 1]), secrets(&[2]));
        for (one, other) in [(&old, &both), (&both, &new), (&both, &old), (&new, &both)] {
            let mut proofs = one.prove(&parts).into_iter();
            assert!(proofs.any(|proof| other.are_proven(&parts, &proof)));
        }
        let proof = old.prove(&parts)[0];
        assert!(!new.are_proven(&parts, &proof));
        // The same bytes split into different parts must not verify.
        assert!(!old.are_proven(&[b"a", b"bc"], &proof));
        assert!(!old.are_proven(&parts, &proof[..31]));
    }
}
