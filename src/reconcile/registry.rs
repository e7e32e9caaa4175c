//! Stores module binaries on this node and validates uploads.
//!
//! The registry is a content-addressed directory with one file per module.
//!
//! Guarantees: every read is verified against the digest and reports corruption. Stored modules
//! survive a crash. Built-in modules are always available and need no file. Files are not deleted,
//! because a rollback may need them.

use std::fs;
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;

use super::laws::{self, Counterexample, Samples, Settings, Verdict};
use super::patience;
use super::wasm::{InvalidModule, Loaded, MAX_MODULE_BYTES, Sandbox};
use crate::held::sync_folder;
use crate::protocol::catalog::{Digest, Lawfulness, ModuleInfo};

/// Embeds the built-in modules from the given directory as `(name, bytes)` pairs. To add one, list
/// its name here and put its source in `reconcilers/built-in/`.
macro_rules! embedded {
    ($folder:literal) => {
        embedded!($folder, "cart-union" "counter" "list" "lww" "lww-map" "or-cart" "or-set" "pn-counter" "text")
    };
    ($folder:literal, $($name:literal)*) => {
        &[$((
            $name,
            include_bytes!(concat!("prebuilt/", $folder, $name, ".wasm")),
        )),*]
    };
}

/// The built-in modules as first released. Catalogs refer to the digests of these binaries.
static BUILT_INS: &[(&str, &[u8])] = embedded!("released/");

/// The latest builds of the built-in modules, which run in place of the released binaries.
pub(super) static NEWEST: &[(&str, &[u8])] = embedded!("");

/// The digests of `BUILT_INS`, in the same order.
static BUILT_IN_DIGESTS: LazyLock<Vec<Digest>> =
    LazyLock::new(|| BUILT_INS.iter().map(|(_, bytes)| Digest::of(bytes)).collect());

/// Returns the name and released binary of each built-in module.
pub fn built_ins() -> &'static [(&'static str, &'static [u8])] {
    BUILT_INS
}

/// Returns true if `name` is a built-in reconciler.
pub fn is_built_in(name: &str) -> bool {
    BUILT_INS.iter().any(|(built_in, _)| *built_in == name)
}

/// Returns the binary of the built-in module with this digest, or `None` if there is none.
fn built_in(digest: Digest) -> Option<&'static [u8]> {
    let index = BUILT_IN_DIGESTS.iter().position(|known| *known == digest)?;
    Some(BUILT_INS[index].1)
}

/// An error reading or storing a module binary.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error("the modules' folder fails at {path}")]
    Io { path: PathBuf, source: io::Error },
    /// The binary was corrupted on disk or in transit.
    #[error("the bytes are not those of {expected}: they have {found}")]
    Damaged { expected: Digest, found: Digest },
    #[error("the module has {size} bytes, more than the {limit} that are taken")]
    TooLarge { size: u64, limit: u64 },
}

/// The reason for rejecting an uploaded module.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// The upload is not a valid module (HTTP 422 `invalid_module`).
    #[error(transparent)]
    Invalid(#[from] InvalidModule),
    /// The module's merge function violates a merge law (HTTP 422 `law_violated`).
    #[error("the module is not lawful; {0}")]
    Unlawful(Box<Counterexample>),
}

/// An error loading a stored module into the sandbox.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(transparent)]
    Invalid(#[from] InvalidModule),
    #[error("{0} is not on this node")]
    Absent(Digest),
}

/// The metadata and law check result of an accepted upload.
#[derive(Clone, Debug)]
pub struct Inspection {
    pub info: ModuleInfo,
    pub verdict: Verdict,
}

/// This node's content-addressed store of module binaries.
pub struct Registry {
    folder: PathBuf,
    sandbox: Arc<Sandbox>,
}

impl Registry {
    /// Opens the registry in `dir`, creating the directory if needed.
    pub fn open(folder: PathBuf, sandbox: Arc<Sandbox>) -> Result<Self, RegistryError> {
        fs::create_dir_all(&folder)
            .map_err(|source| RegistryError::Io { path: folder.clone(), source })?;
        Ok(Registry { folder, sandbox })
    }

    /// Returns the sandbox that runs the modules.
    pub fn sandbox(&self) -> &Arc<Sandbox> {
        &self.sandbox
    }

    fn path(&self, digest: Digest) -> PathBuf {
        let hex = digest.to_string().replace("sha256:", "");
        self.folder.join(format!("{hex}.wasm"))
    }

    /// Returns true if the module is built in or has a file. Does not verify the file.
    pub fn has(&self, digest: Digest) -> bool {
        built_in(digest).is_some() || self.path(digest).is_file()
    }

    /// Reads and verifies a module's binary. Returns `None` if this node does not have it. Blocks
    /// on disk I/O.
    pub fn bytes(&self, digest: Digest) -> Result<Option<Bytes>, RegistryError> {
        if let Some(bytes) = built_in(digest) {
            return Ok(Some(Bytes::from_static(bytes)));
        }
        let path = self.path(digest);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(RegistryError::Io { path, source }),
        };
        check(digest, &bytes)?;
        Ok(Some(bytes.into()))
    }

    /// Verifies a module's binary and stores it durably. Blocks on disk I/O.
    pub fn keep(&self, digest: Digest, bytes: &[u8]) -> Result<(), RegistryError> {
        if bytes.len() as u64 > MAX_MODULE_BYTES {
            return Err(RegistryError::TooLarge {
                size: bytes.len() as u64,
                limit: MAX_MODULE_BYTES,
            });
        }
        check(digest, bytes)?;
        if matches!(self.bytes(digest), Ok(Some(_))) {
            return Ok(());
        }
        let path = self.path(digest);
        self.write(&path, bytes).map_err(|source| RegistryError::Io { path, source })
    }

    /// Writes a temporary file, fsyncs it, renames it and fsyncs the directory. After a crash, the
    /// file is either complete or absent.
    fn write(&self, path: &PathBuf, bytes: &[u8]) -> io::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(&self.folder)?;
        file.write_all(bytes)?;
        file.as_file().sync_all()?;
        file.persist(path).map_err(|error| error.error)?;
        let synced = sync_folder(&self.folder);
        if synced.is_err() {
            // Remove the file, or a retry would assume that it is already durable.
            fs::remove_file(path)?;
        }
        synced
    }

    /// Loads a module into the sandbox. Blocks during compilation.
    pub fn load(&self, digest: Digest) -> Result<Arc<Loaded>, LoadError> {
        if let Some(loaded) = self.sandbox.loaded(digest) {
            return Ok(loaded);
        }
        let bytes = self.bytes(digest)?.ok_or(LoadError::Absent(digest))?;
        Ok(self.sandbox.load(&bytes)?)
    }

    /// Compiles an uploaded module, reads its description and runs the law check, without storing
    /// anything. May block for several seconds.
    ///
    /// `seed` determines the test cases and is included in any counterexample.
    pub fn inspect(
        &self,
        bytes: &[u8],
        accept_unlawful: bool,
        seed: u64,
    ) -> Result<Inspection, InspectError> {
        let loaded = self.sandbox.prepare(bytes)?;
        let report = laws::check(
            &self.sandbox,
            &loaded,
            &Samples::Module,
            Settings::new(seed, laws::DEFAULT_CASES),
            &mut |_| ControlFlow::Continue(()),
        );
        if patience::is_over() {
            tracing::warn!(
                digest = %loaded.digest(), cases = report.tried,
                "the law check of a module was cut short, because it took too long or because \
                 its client has gone"
            );
        }
        for note in &report.notes {
            tracing::info!(digest = %loaded.digest(), note, "the law check has a note");
        }
        let verdict = report.verdict;
        if let (Verdict::Violated(counterexample), false) = (&verdict, accept_unlawful) {
            return Err(InspectError::Unlawful(counterexample.clone()));
        }
        let info = describe(&loaded, laws::lawfulness(&verdict));
        Ok(Inspection { info, verdict })
    }

    /// Loads the built-in modules and returns their metadata.
    ///
    /// Skips the law check, which kinfold's test suite runs on the same binaries.
    pub fn load_built_ins(&self) -> Result<Vec<(&'static str, ModuleInfo)>, LoadError> {
        let load = |(name, bytes): &(&'static str, &[u8])| {
            let loaded = self.load(Digest::of(bytes))?;
            Ok((*name, describe(&loaded, Lawfulness::BuiltIn)))
        };
        BUILT_INS.iter().map(load).collect()
    }
}

/// Builds a module's metadata from its own description and the law check result.
pub(super) fn describe(loaded: &Loaded, lawfulness: Lawfulness) -> ModuleInfo {
    let description = loaded.description();
    ModuleInfo {
        digest: loaded.digest(),
        size_bytes: loaded.size_bytes(),
        kind: loaded.kind(),
        eager: description.eager,
        summary: description.summary.as_str().into(),
        version: description.version.as_str().into(),
        lawfulness,
        built_in: built_in(loaded.digest()).is_some(),
    }
}

fn check(expected: Digest, bytes: &[u8]) -> Result<(), RegistryError> {
    let found = Digest::of(bytes);
    if found != expected {
        return Err(RegistryError::Damaged { expected, found });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::wasm::SandboxLimits;
    use super::*;
    use crate::protocol::catalog::{Lawfulness, ModuleKind};

    const MISBEHAVE: &[u8] = include_bytes!("../../reconcilers/prebuilt/test/misbehave.wasm");

    fn registry(folder: &tempfile::TempDir) -> Arc<Registry> {
        let sandbox = Sandbox::new(SandboxLimits::default(), None).expect("a sandbox");
        let registry = Registry::open(folder.path().join("modules"), Arc::new(sandbox));
        Arc::new(registry.expect("a registry"))
    }

    #[test]
    fn bytes_come_back_whole_or_not_at_all() {
        let folder = tempfile::tempdir().expect("a folder");
        let registry = registry(&folder);
        let digest = Digest::of(MISBEHAVE);
        assert!(!registry.has(digest));
        assert!(matches!(registry.bytes(digest), Ok(None)));
        assert!(matches!(registry.load(digest), Err(LoadError::Absent(_))));

        let foreign = registry.keep(digest, b"something else");
        assert!(matches!(foreign, Err(RegistryError::Damaged { .. })));
        assert!(!registry.has(digest));

        registry.keep(digest, MISBEHAVE).expect("kept");
        assert!(registry.has(digest));
        assert_eq!(registry.bytes(digest).expect("read").as_deref(), Some(MISBEHAVE));
        registry.load(digest).expect("runs");

        let path = registry.path(digest);
        let mut damaged = MISBEHAVE.to_vec();
        damaged[100] ^= 1;
        fs::write(&path, damaged).expect("damaged");
        assert!(matches!(registry.bytes(digest), Err(RegistryError::Damaged { .. })));
        // Storing a good copy, such as one from a peer, repairs the file.
        registry.keep(digest, MISBEHAVE).expect("kept");
        assert_eq!(registry.bytes(digest).expect("read").as_deref(), Some(MISBEHAVE));
    }

    #[test]
    fn built_ins_need_no_file() {
        let folder = tempfile::tempdir().expect("a folder");
        let registry = registry(&folder);
        for (_, bytes) in built_ins() {
            let digest = Digest::of(bytes);
            registry.load(digest).expect("it is built in");
            assert!(registry.sandbox().loaded(digest).is_some());
        }
        let unknown = registry.load(Digest::of(b"unknown"));
        assert!(matches!(unknown, Err(LoadError::Absent(_))));
    }

    #[test]
    #[ignore = "full tier"]
    fn an_upload_is_checked_and_described() {
        let folder = tempfile::tempdir().expect("a folder");
        let registry = registry(&folder);
        let (_, or_cart) =
            built_ins().iter().find(|(name, _)| *name == "or-cart").expect("or-cart");
        let info = registry.inspect(or_cart, false, 1).expect("lawful").info;
        assert_eq!(info.kind, ModuleKind::DataType);
        assert!(info.eager && info.built_in && info.folds_eagerly());
        assert!(matches!(info.lawfulness, Lawfulness::NoCounterexample { .. }));

        let refused = registry.inspect(MISBEHAVE, false, 1).expect_err("refused");
        assert!(matches!(refused, InspectError::Unlawful(_)), "{refused}");
        let admitted = registry.inspect(MISBEHAVE, true, 1).expect("admitted").info;
        assert!(matches!(admitted.lawfulness, Lawfulness::Unlawful { .. }));
        assert!(!admitted.built_in);
        // The C module satisfies the merge laws, and accepts any bytes as a value.
        let in_c = include_bytes!("../../reconcilers/prebuilt/test/c-bitmap.wasm");
        let info = registry.inspect(in_c, false, 1).expect("lawful").info;
        assert!(matches!(info.lawfulness, Lawfulness::NoCounterexample { .. }));
        let garbage = registry.inspect(b"garbage", true, 1);
        assert!(matches!(garbage, Err(InspectError::Invalid(_))));
    }
}
