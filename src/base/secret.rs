//! The cluster's secret. Nodes prove to each other that they hold it, and it signs the request for
//! the first key.
//!
//! A file holds it, 32 random bytes in base64 on a line. While the secret is being exchanged the
//! file has several lines, and any of them is accepted. Promises: the secret leaves the process in
//! no text, only as HMAC-SHA-256 (RFC 2104) over what is said, each part with its length; a file
//! that other users of the machine may read is refused.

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

/// The most lines: the old secret, the new one, and those of an exchange that was not finished.
pub const MAX_LINES: usize = 4;
/// How long a proof is, in bytes.
pub const PROOF_BYTES: usize = 32;
/// The largest file that is read, in bytes: four lines, and room for remarks.
const MAX_FILE_BYTES: u64 = 16 << 10;
/// Base64 as `openssl rand -base64 32` writes it, and without its padding.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Why a file holds no secret that can be used.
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

/// Advice for a file that an orchestrator mounts: it belongs to root and cannot be changed.
const MOUNTED: &str = "; or mount it with mode 0440 and the group of the node's user, in Kubernetes by \
                       defaultMode and fsGroup";

/// What to do about a file that this process is not allowed to read.
fn who_may(reason: &io::Error) -> &'static str {
    match reason.kind() {
        io::ErrorKind::PermissionDenied => {
            "; it has to belong to the user that runs this, or to its group with mode 0440"
        }
        _ => "",
    }
}

/// The secrets that a file holds. The first is used where one has to be chosen.
#[derive(Clone, PartialEq, Eq)]
pub struct Secrets(Vec<[u8; 32]>);

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secrets({})", self.fingerprints().join(", "))
    }
}

impl Secrets {
    /// A single secret made of these bytes.
    pub fn one(bytes: [u8; 32]) -> Self {
        Secrets(vec![bytes])
    }

    /// The first secret as a line of a file.
    pub fn line(&self) -> String {
        BASE64.encode(self.0[0])
    }

    /// Reads the secrets from a file.
    pub fn read(path: &Path) -> Result<Self, SecretError> {
        let unreadable = |reason| SecretError::Unreadable { path: path.to_owned(), reason };
        let found = std::fs::metadata(path).map_err(unreadable)?;
        // A file that root shares with a group is meant to be read by that group: Kubernetes and
        // systemd hand out secrets in this way.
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

    /// Numbers by which secrets can be compared without revealing them, in the order of the lines;
    /// 0 where there is no line.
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

    /// The marks as hexadecimal text for people.
    pub fn fingerprints(&self) -> Vec<String> {
        let marks = self.marks().into_iter().take(self.0.len());
        marks.map(|mark| format!("{mark:08x}")).collect()
    }

    /// Proofs that a holder of the secrets said these parts: one for each secret, in their order.
    pub fn prove(&self, parts: &[&[u8]]) -> Vec<[u8; PROOF_BYTES]> {
        let proofs = self.0.iter().map(|secret| {
            let proof = mac(secret, parts).finalize().into_bytes();
            proof.into()
        });
        proofs.collect()
    }

    /// Whether the proof was made with one of these secrets over these parts.
    pub fn are_proven(&self, parts: &[&[u8]], proof: &[u8]) -> bool {
        self.proving(parts, &[proof]).is_some()
    }

    /// The first secret with which one of the proofs was made over these parts. The check takes the
    /// same time wherever a proof is wrong.
    pub fn proving(&self, parts: &[&[u8]], proofs: &[impl AsRef<[u8]>]) -> Option<Secrets> {
        let is_proven = |secret: &&[u8; 32]| {
            let proven = |proof: &[u8]| mac(secret, parts).verify_slice(proof).is_ok();
            proofs.iter().any(|proof| proven(proof.as_ref()))
        };
        let found = self.0.iter().find(is_proven);
        found.map(|secret| Secrets(vec![*secret]))
    }

    /// Whether these secrets include all the others.
    pub fn hold(&self, others: &Secrets) -> bool {
        others.0.iter().all(|secret| self.0.contains(secret))
    }
}

fn mac(secret: &[u8; 32], parts: &[&[u8]]) -> Hmac<Sha256> {
    let mut mac = Hmac::<Sha256>::new_from_slice(secret).expect("any length will do");
    for part in parts {
        // Without the lengths, two different lists of parts could give the same bytes.
        mac.update(&(part.len() as u64).to_be_bytes());
        mac.update(part);
    }
    mac
}

/// The secrets that count at present. Clones share them.
#[derive(Clone, Debug)]
pub struct Shared(Arc<RwLock<Arc<Secrets>>>);

impl Shared {
    /// Begins with these secrets.
    pub fn new(secrets: Secrets) -> Self {
        Shared(Arc::new(RwLock::new(Arc::new(secrets))))
    }

    /// The secrets that count at present.
    pub fn get(&self) -> Arc<Secrets> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the secrets. Returns whether the new ones differ.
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
                // A mounted file belongs to root, and cannot be changed where it is.
                let says = error.to_string();
                assert_eq!(says.contains("mode 0440"), is_root, "{says}");
            }
        }
        std::fs::remove_file(&dir).expect("mine");
    }

    /// The operator appends the new secret, moves it to the top, and removes the old one: node by
    /// node, in any order.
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
        // The same letters, divided differently into parts.
        assert!(!old.are_proven(&[b"a", b"bc"], &proof));
        assert!(!old.are_proven(&parts, &proof[..31]));
    }
}
