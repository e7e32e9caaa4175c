//! Stores module binaries on this node and validates uploads.
//!
//! The registry is a content-addressed directory with one file per module.
//!
//! Guarantees: every read is verified against the digest and reports corruption. Stored modules
//! survive a crash. Built-in modules are always available and need no file. A file is removed
//! only after neither the catalog nor the sandbox has had its module for some time.

mod built_in;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use kinfold_base::shared_file::sync_dir;
use kinfold_cluster::catalog::{Digest, LawCheckResult, ModuleInfo};
use serde_json::Value;

use self::built_in::built_in_binary;
pub use self::built_in::{JSON, YJS, built_ins, describe_built_ins, is_built_in};
pub(crate) use self::built_in::{
    LATEST_BUILT_INS, digest_of, is_built_in_digest, renders_every_state,
};
use crate::laws::{self, Findings, TableSamples};
use crate::wasm::{InvalidModule, LoadedModule, MAX_MODULE_BYTES, Sandbox};
pub use crate::wasm::{LinkedModule, link_wasi};

/// An error reading or storing a module binary.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error("I/O error in the module directory at {path}")]
    Io { path: PathBuf, source: io::Error },
    /// The binary was corrupted on disk or in transit.
    #[error("module digest mismatch: expected {expected}, got {actual}")]
    DigestMismatch { expected: Digest, actual: Digest },
    #[error("the module has {size} bytes, more than the {limit} allowed")]
    TooLarge { size: u64, limit: u64 },
}

/// The reason for rejecting an uploaded module.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    /// The upload is not a valid module (HTTP 422 `invalid_module`).
    #[error(transparent)]
    Invalid(#[from] InvalidModule),
    /// The module's merge function violates a merge law (HTTP 422 `law_violated`).
    #[error("the module failed the law check; {text}")]
    LawViolation { text: String, counterexample: Value },
}

/// An error loading a stored module into the sandbox.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(transparent)]
    Invalid(#[from] InvalidModule),
    #[error("{0} is not on this node")]
    NotFound(Digest),
}

/// How to check an uploaded module.
#[derive(Clone, Debug, Default)]
pub struct UploadCheck {
    /// Accept the module even if it violates a merge law.
    pub accept_unlawful: bool,
    /// Items of the tables that use the module.
    pub items: TableSamples,
    /// Whether a counterexample may quote `items`.
    pub may_quote_items: bool,
}

/// The metadata and law check result of an accepted upload.
#[derive(Clone, Debug)]
pub struct ValidatedUpload {
    pub info: ModuleInfo,
    /// Whether the law check ran out of fuel or time before it had tried all its cases.
    pub is_cut_short: bool,
    /// Why the module is unchecked, and the warnings of the law check.
    pub notes: Vec<String>,
}

/// This node's content-addressed store of module binaries.
pub struct Registry {
    dir: PathBuf,
    sandbox: Arc<Sandbox>,
    /// Held while a built-in module is loaded, which several tasks request at its first use.
    built_in_lock: Mutex<()>,
    /// The files that the last [`Self::remove_unused`] found unused, and that were not stored since.
    unused_files: Mutex<BTreeSet<Digest>>,
}

impl Registry {
    /// Opens the registry in `dir`, creating the directory if needed.
    pub fn open(dir: PathBuf, sandbox: Arc<Sandbox>) -> Result<Self, RegistryError> {
        fs::create_dir_all(&dir)
            .map_err(|source| RegistryError::Io { path: dir.clone(), source })?;
        Ok(Registry {
            dir,
            sandbox,
            built_in_lock: Mutex::default(),
            unused_files: Mutex::default(),
        })
    }

    /// Returns the sandbox that runs the modules.
    pub fn sandbox(&self) -> &Arc<Sandbox> {
        &self.sandbox
    }

    fn path(&self, digest: Digest) -> PathBuf {
        let hex = digest.to_string().replace("sha256:", "");
        self.dir.join(format!("{hex}.wasm"))
    }

    /// Returns true if the module is built in or has a file. Does not verify the file.
    pub fn contains(&self, digest: Digest) -> bool {
        built_in_binary(digest).is_some() || self.path(digest).is_file()
    }

    /// Reads and verifies a module's binary. Returns `None` if this node does not have it. Blocks
    /// on disk I/O.
    pub fn bytes(&self, digest: Digest) -> Result<Option<Bytes>, RegistryError> {
        if let Some(bytes) = built_in_binary(digest) {
            return Ok(Some(Bytes::from_static(bytes)));
        }
        let path = self.path(digest);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(RegistryError::Io { path, source }),
        };
        verify_digest(digest, &bytes)?;
        Ok(Some(bytes.into()))
    }

    /// Verifies a module's binary and stores it durably. Blocks on disk I/O.
    pub fn store(&self, digest: Digest, bytes: &[u8]) -> Result<(), RegistryError> {
        if bytes.len() as u64 > MAX_MODULE_BYTES {
            return Err(RegistryError::TooLarge {
                size: bytes.len() as u64,
                limit: MAX_MODULE_BYTES,
            });
        }
        verify_digest(digest, bytes)?;
        self.unused_files.lock().unwrap_or_else(PoisonError::into_inner).remove(&digest);
        if matches!(self.bytes(digest), Ok(Some(_))) {
            return Ok(());
        }
        let path = self.path(digest);
        self.write_atomically(&path, bytes).map_err(|source| RegistryError::Io { path, source })
    }

    /// Removes the files of modules that are neither `needed` nor loaded, if that was also true at the
    /// previous call. Blocks on disk I/O.
    pub fn remove_unused(&self, needed: &[Digest]) -> Result<(), RegistryError> {
        let io_error = |source| RegistryError::Io { path: self.dir.clone(), source };
        let mut unused_files = self.unused_files.lock().unwrap_or_else(PoisonError::into_inner);
        let previously_unused = std::mem::take(&mut *unused_files);
        for entry in fs::read_dir(&self.dir).map_err(io_error)? {
            let name = entry.map_err(io_error)?.file_name();
            let hex = name.to_str().and_then(|name| name.strip_suffix(".wasm"));
            let digest = hex.and_then(|hex| format!("sha256:{hex}").parse::<Digest>().ok());
            let is_unused = |digest: &Digest| {
                !needed.contains(digest) && self.sandbox.get_module(*digest).is_none()
            };
            match digest.filter(is_unused) {
                Some(digest) if previously_unused.contains(&digest) => {
                    fs::remove_file(self.path(digest)).map_err(io_error)?;
                }
                digest => unused_files.extend(digest),
            }
        }
        Ok(())
    }

    /// Writes a temporary file, fsyncs it, renames it and fsyncs the directory. After a crash, the
    /// file is either complete or absent.
    fn write_atomically(&self, path: &PathBuf, bytes: &[u8]) -> io::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(&self.dir)?;
        file.write_all(bytes)?;
        file.as_file().sync_all()?;
        file.persist(path).map_err(|error| error.error)?;
        let sync_result = sync_dir(&self.dir);
        if sync_result.is_err() {
            // Remove the file after the failed directory fsync. Otherwise a retry would find the
            // file and assume that it is durable.
            fs::remove_file(path)?;
        }
        sync_result
    }

    /// Loads a module into the sandbox. Blocks during compilation.
    pub fn load(&self, digest: Digest) -> Result<Arc<LoadedModule>, LoadError> {
        if let Some(module) = self.sandbox.get_module(digest) {
            return Ok(module);
        }
        let bytes = self.bytes(digest)?.ok_or(LoadError::NotFound(digest))?;
        let _guard = built_in_binary(digest).map(|_| self.built_in_lock.lock());
        Ok(self.sandbox.load(&bytes)?)
    }

    /// Compiles an uploaded module, reads its description and runs the law check, without storing
    /// anything. May block for several seconds.
    ///
    /// `seed` determines the test cases and is included in any counterexample.
    pub fn validate_upload(
        &self,
        bytes: &[u8],
        check: &UploadCheck,
        seed: u64,
    ) -> Result<ValidatedUpload, UploadError> {
        let validate = || {
            let module = self.sandbox.prepare(bytes)?;
            let findings = laws::check_upload(&self.sandbox, &module, &check.items, seed);
            check.ensure_lawful(&findings)?;
            // The catalog is visible to clients that may not read the tables.
            let info = describe_module(&module, findings.to_result(false));
            let notes = findings.notes(check.may_quote_items);
            Ok(ValidatedUpload { info, is_cut_short: findings.is_cut_short, notes })
        };
        validate().inspect_err(|_| self.sandbox.remove_code(digest_of(bytes)))
    }

    /// Runs the law check for `check.items` on a module that was uploaded earlier, and returns
    /// its warnings. May block for several seconds.
    pub fn validate_use(
        &self,
        bytes: &[u8],
        check: &UploadCheck,
        seed: u64,
    ) -> Result<Vec<String>, UploadError> {
        let module = self.sandbox.prepare(bytes)?;
        let findings = laws::check_items(&self.sandbox, &module, &check.items, seed);
        check.ensure_lawful(&findings).map(|()| findings.notes(check.may_quote_items))
    }
}

impl UploadCheck {
    fn ensure_lawful(&self, findings: &Findings) -> Result<(), UploadError> {
        match &findings.violation {
            Some(violation) if !self.accept_unlawful => {
                let (text, counterexample) = violation.describe(self.may_quote_items);
                Err(UploadError::LawViolation { text, counterexample })
            }
            _ => Ok(()),
        }
    }
}

/// Builds a module's metadata from its own description and the law check result.
pub(super) fn describe_module(
    module: &LoadedModule,
    law_check_result: LawCheckResult,
) -> ModuleInfo {
    let description = module.description();
    ModuleInfo {
        digest: module.digest(),
        size_bytes: module.size_bytes(),
        kind: module.kind(),
        eager: description.eager,
        summary: description.summary.as_str().into(),
        version: description.version.as_str().into(),
        law_check: law_check_result,
        built_in: built_in_binary(module.digest()).is_some(),
        interfaces: module.interfaces(),
        is_law_check_cut_short: false,
    }
}

fn verify_digest(expected: Digest, bytes: &[u8]) -> Result<(), RegistryError> {
    let actual = Digest::of(bytes);
    if actual != expected {
        return Err(RegistryError::DigestMismatch { expected, actual });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kinfold_cluster::catalog::{LawCheckResult, ModuleKind};

    use super::*;
    use crate::wasm::SandboxLimits;

    const MISBEHAVING_MODULE: &[u8] =
        include_bytes!("../../../reconcilers/prebuilt/test/misbehave.wasm");

    fn registry(dir: &tempfile::TempDir) -> Arc<Registry> {
        let sandbox =
            Sandbox::new(SandboxLimits::default(), crate::user_cache::open()).expect("a sandbox");
        let registry = Registry::open(dir.path().join("modules"), Arc::new(sandbox));
        Arc::new(registry.expect("a registry"))
    }

    #[test]
    fn corrupt_module_is_detected_by_digest() {
        let dir = tempfile::tempdir().expect("a folder");
        let registry = registry(&dir);
        let digest = Digest::of(MISBEHAVING_MODULE);
        assert!(!registry.contains(digest));
        assert!(matches!(registry.bytes(digest), Ok(None)));
        assert!(matches!(registry.load(digest), Err(LoadError::NotFound(_))));

        let mismatch = registry.store(digest, b"something else");
        assert!(matches!(mismatch, Err(RegistryError::DigestMismatch { .. })));
        assert!(!registry.contains(digest));

        registry.store(digest, MISBEHAVING_MODULE).expect("kept");
        assert!(registry.contains(digest));
        assert_eq!(registry.bytes(digest).expect("read").as_deref(), Some(MISBEHAVING_MODULE));
        registry.load(digest).expect("runs");

        let path = registry.path(digest);
        let mut corrupt_bytes = MISBEHAVING_MODULE.to_vec();
        corrupt_bytes[100] ^= 1;
        fs::write(&path, corrupt_bytes).expect("damaged");
        assert!(matches!(registry.bytes(digest), Err(RegistryError::DigestMismatch { .. })));
        // Storing a good copy, such as one from a peer, repairs the file.
        registry.store(digest, MISBEHAVING_MODULE).expect("kept");
        assert_eq!(registry.bytes(digest).expect("read").as_deref(), Some(MISBEHAVING_MODULE));
    }

    #[test]
    fn code_of_rejected_unloaded_and_unknown_modules_is_removed() {
        const BITMAP: &[u8] = include_bytes!("../../../reconcilers/prebuilt/test/c-bitmap.wasm");
        let dir = tempfile::tempdir().expect("a folder");
        let code_dir = dir.path().join("compiled");
        let sandbox = Sandbox::new(SandboxLimits::default(), Some(code_dir.clone()));
        let sandbox = Arc::new(sandbox.expect("a sandbox"));
        let registry = Registry::open(dir.path().join("modules"), sandbox.clone()).expect("opened");
        let file_count = || fs::read_dir(&code_dir).expect("a directory").count();
        registry.validate_upload(MISBEHAVING_MODULE, &UploadCheck::default(), 1).unwrap_err();
        assert_eq!(file_count(), 0);

        let digest = sandbox.load(BITMAP).expect("loaded").digest();
        sandbox.retain_code(&[digest]);
        assert_eq!(file_count(), 1);
        sandbox.unload(digest);
        assert_eq!(file_count(), 0);

        sandbox.prepare(BITMAP).expect("compiled");
        fs::write(code_dir.join("of-an-earlier-release.code"), "").expect("written");
        sandbox.retain_code(&[]);
        assert_eq!(file_count(), 0);
    }

    #[test]
    fn file_is_removed_if_two_searches_find_it_unused() {
        const BITMAP: &[u8] = include_bytes!("../../../reconcilers/prebuilt/test/c-bitmap.wasm");
        let dir = tempfile::tempdir().expect("a folder");
        let registry = registry(&dir);
        let files = [&b"in the catalog"[..], BITMAP, b"uploaded again", b"deleted"];
        let digests @ [needed, loaded, uploaded_again, _] = files.map(Digest::of);
        files.iter().for_each(|bytes| registry.store(Digest::of(bytes), bytes).expect("stored"));
        registry.load(loaded).expect("loaded");
        let search = || {
            registry.remove_unused(&[needed]).expect("searched");
            digests.map(|digest| registry.path(digest).exists())
        };
        assert_eq!(search(), [true; 4]);
        registry.store(uploaded_again, files[2]).expect("stored");
        assert_eq!(search(), [true, true, true, false]);
        assert_eq!(search(), [true, true, false, false]);
    }

    #[test]
    fn built_ins_need_no_file() {
        let dir = tempfile::tempdir().expect("a folder");
        let registry = registry(&dir);
        for (_, bytes) in built_ins() {
            let digest = Digest::of(bytes);
            registry.load(digest).expect("it is built in");
            assert!(registry.sandbox().get_module(digest).is_some());
        }
        let unknown_result = registry.load(Digest::of(b"unknown"));
        assert!(matches!(unknown_result, Err(LoadError::NotFound(_))));
    }

    #[test]
    #[ignore = "full tier"]
    fn metadata_of_built_ins_is_accurate() {
        let dir = tempfile::tempdir().expect("a folder");
        let registry = registry(&dir);
        for (name, info) in describe_built_ins() {
            assert_eq!(info.is_large_built_in(), [JSON, YJS].contains(&name));
            let module = registry.load(info.digest).expect("a built-in module");
            assert_eq!(describe_module(&module, LawCheckResult::BuiltIn), info);
        }
    }

    #[test]
    #[ignore = "full tier"]
    fn upload_validation_checks_laws_and_returns_metadata() {
        let dir = tempfile::tempdir().expect("a folder");
        let registry = registry(&dir);
        let (_, or_cart) =
            built_ins().iter().find(|(name, _)| *name == "or-cart").expect("or-cart");
        let lawful = UploadCheck::default();
        let any = UploadCheck { accept_unlawful: true, ..UploadCheck::default() };
        let info = registry.validate_upload(or_cart, &lawful, 1).expect("lawful").info;
        assert_eq!(info.kind, ModuleKind::DataType);
        assert!(info.eager && info.built_in && info.merges_eagerly());
        assert!(matches!(info.law_check, LawCheckResult::NoCounterexample { .. }));

        let upload_error =
            registry.validate_upload(MISBEHAVING_MODULE, &lawful, 1).expect_err("refused");
        assert!(matches!(upload_error, UploadError::LawViolation { .. }), "{upload_error}");
        let accepted_info =
            registry.validate_upload(MISBEHAVING_MODULE, &any, 1).expect("admitted").info;
        assert!(matches!(accepted_info.law_check, LawCheckResult::Unlawful { .. }));
        assert!(!accepted_info.built_in);
        // The C module satisfies the merge laws, and accepts any bytes as a value.
        let c_module = include_bytes!("../../../reconcilers/prebuilt/test/c-bitmap.wasm");
        let info = registry.validate_upload(c_module, &lawful, 1).expect("lawful").info;
        assert!(matches!(info.law_check, LawCheckResult::NoCounterexample { .. }));
        let garbage_result = registry.validate_upload(b"garbage", &any, 1);
        assert!(matches!(garbage_result, Err(UploadError::Invalid(_))));
    }
}
