//! An on-disk cache of compiled modules, which avoids recompilation after a restart.
//!
//! Each file is named after the module's digest and a fingerprint of the engine (version, settings
//! and CPU features):
//!
//! ```text
//! ┌──────────┬─────────────────────────────┬─────────────────────────────────┐
//! │ kfcode 1 │ SHA-256 of name and code    │ code, as wasmtime serialised it │
//! │ 8 bytes  │ 32 bytes                    │                                 │
//! └──────────┴─────────────────────────────┴─────────────────────────────────┘
//! ```
//!
//! Guarantees: a cache hit is exactly what this node's compiler produced for the module. A file
//! that is truncated, corrupt, for another module or engine, or writable by other users is a cache
//! miss. Losing the directory only costs compilation time.
//!
//! **Security.** Wasmtime does not verify deserialised code. Therefore only [`CodeCache::put`]
//! creates these files, and only from code that this process has just compiled; they never come
//! from a peer, client or backup. The directory and files are private to the server's user (0700,
//! 0600). An attacker who can write them can also write the server's database and binary. The
//! checksum protects against disk corruption, not tampering.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use kinfold_cluster::catalog::Digest;
use sha2::{Digest as _, Sha256};
use wasmtime::Engine;
use wasmtime::component::Component;

const MAGIC: &[u8; 8] = b"kfcode\0\x01";
const HEADER_BYTES: usize = 8 + 32;

/// A directory of cached native code for modules.
#[derive(Clone)]
pub(super) struct CodeCache {
    dir: PathBuf,
    /// Whether files are only read.
    pub is_read_only: bool,
    /// Hash of the engine's version, settings and CPU features, as 16 hex digits.
    engine_fingerprint: String,
}

impl CodeCache {
    /// Opens the cache in `dir`, creating the directory if needed.
    pub fn open(dir: PathBuf, engine: &Engine) -> io::Result<Self> {
        fs::create_dir_all(&dir)?;
        #[cfg(unix)]
        {
            use std::os::unix::fs::PermissionsExt;
            fs::set_permissions(&dir, fs::Permissions::from_mode(0o700))?;
        }
        Ok(CodeCache { dir, is_read_only: false, engine_fingerprint: engine_fingerprint(engine) })
    }

    fn path(&self, digest: Digest) -> PathBuf {
        self.dir.join(format!("{}.code", self.file_stem(digest)))
    }

    fn file_stem(&self, digest: Digest) -> String {
        let hex = digest.to_string().replace("sha256:", "");
        format!("{hex}-{}", self.engine_fingerprint)
    }

    fn checksum(&self, digest: Digest, code: &[u8]) -> [u8; 32] {
        let mut hash = Sha256::new();
        hash.update(self.file_stem(digest).as_bytes());
        hash.update(code);
        hash.finalize().into()
    }

    /// Loads a module's compiled code. Returns `None` if the file is missing, corrupt or untrusted.
    pub fn get(&self, engine: &Engine, digest: Digest) -> Option<Component> {
        let path = self.path(digest);
        let bytes = match read_trusted_file(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "compiled code is not readable; compiling again");
                return None;
            }
        };
        let code = bytes.get(HEADER_BYTES..).filter(|code| {
            bytes.starts_with(MAGIC) && bytes[8..HEADER_BYTES] == self.checksum(digest, code)
        });
        let Some(code) = code else {
            tracing::warn!(path = %path.display(), "compiled code is corrupt; compiling again");
            return None;
        };
        // SAFETY: the checksum shows that `put` wrote these bytes, no other user can write the
        // file, and `put` writes only the output of `Component::serialize`. See the module
        // documentation.
        #[allow(unsafe_code)]
        let load_result = unsafe { Component::deserialize(engine, code) };
        match load_result {
            Ok(component) => Some(component),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "compiled code does not load; compiling again");
                None
            }
        }
    }

    /// Caches a freshly compiled module. A failure is only logged.
    pub fn put(&self, digest: Digest, component: &Component) {
        if !self.is_read_only
            && let Err(error) = self.try_put(digest, component)
        {
            tracing::warn!(folder = %self.dir.display(), %error, "failed to cache compiled code");
        }
    }

    /// Removes a module's code.
    pub fn remove(&self, digest: Digest) {
        self.remove_file(&self.path(digest));
    }

    /// Removes all files except this engine's code for `digests`.
    pub fn retain(&self, digests: impl Iterator<Item = Digest>) {
        let kept = BTreeSet::from_iter(digests.map(|digest| self.path(digest)));
        let files = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        for path in files.map(|file| file.path()).filter(|path| !kept.contains(path)) {
            self.remove_file(&path);
        }
    }

    fn remove_file(&self, path: &Path) {
        // A link leads to the user's cache, which other processes use, and which has a size limit.
        if !self.is_read_only
            && !self.dir.is_symlink()
            && let Err(error) = fs::remove_file(path)
        {
            tracing::debug!(path = %path.display(), %error, "compiled code was not removed");
        }
    }

    fn try_put(&self, digest: Digest, component: &Component) -> io::Result<()> {
        let code = component.serialize().map_err(io::Error::other)?;
        // The temporary file has mode 0600 and is renamed atomically. No fsync is needed, because
        // the checksum detects a torn write after a crash.
        let mut file = tempfile::NamedTempFile::new_in(&self.dir)?;
        file.write_all(MAGIC)?;
        file.write_all(&self.checksum(digest, &code))?;
        file.write_all(&code)?;
        file.persist(self.path(digest)).map_err(|error| error.error)?;
        Ok(())
    }
}

/// Reads a file. Fails if it is group- or world-writable.
fn read_trusted_file(path: &Path) -> io::Result<Vec<u8>> {
    let bytes = fs::read(path)?;
    #[cfg(unix)]
    {
        use std::os::unix::fs::MetadataExt;
        if fs::metadata(path)?.mode() & 0o022 != 0 {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "file is writable by other users",
            ));
        }
    }
    Ok(bytes)
}

/// Returns wasmtime's compatibility hash, which covers its version, settings and CPU features.
fn engine_fingerprint(engine: &Engine) -> String {
    use std::hash::{DefaultHasher, Hash, Hasher};
    let mut hasher = DefaultHasher::new();
    engine.precompile_compatibility_hash().hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}
