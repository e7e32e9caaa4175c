//! Resolves the relative paths of a config file against that file's directory.
//!
//! Guarantees: what a config file refers to does not depend on the working directory.

use std::path::{Path, PathBuf, absolute};

use super::{Config, ConfigError};

const DATA_DIR_KEY: &str = "node.data_dir";

/// A relative path in a config file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct RelativePath {
    key: &'static str,
    written: PathBuf,
    resolved: PathBuf,
}

impl RelativePath {
    /// Returns whether the path may have been meant for the working directory: that has other data, or
    /// the only file.
    fn is_ambiguous(&self) -> bool {
        if self.key == DATA_DIR_KEY {
            has_data(&self.written)
                && self.written.canonicalize().ok() != self.resolved.canonicalize().ok()
        } else {
            self.written.exists() && !self.resolved.exists()
        }
    }
}

/// Returns whether `dir` has a node's database files.
fn has_data(dir: &Path) -> bool {
    let mut entries = dir.read_dir().into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name().to_string_lossy().starts_with("items-"))
}

impl Config {
    /// Resolves the relative paths that are not among the `overridden_keys`.
    pub(super) fn resolve_paths(&mut self, overridden_keys: &[String]) {
        let dir = Path::new(&self.file).parent().unwrap_or(Path::new(""));
        let has_audit_file = self.access.audit_file().is_some();
        let paths = [
            (DATA_DIR_KEY, Some(&mut self.node.data_dir)),
            ("access.secret_file", self.access.secret_file.as_mut()),
            ("access.audit", self.access.audit.as_mut().filter(|_| has_audit_file)),
            ("tls.certificate", self.tls.certificate.as_mut()),
            ("tls.key", self.tls.key.as_mut()),
            ("tls.authorities", self.tls.authorities.as_mut()),
        ];
        for (key, path) in paths {
            let is_from_file = !overridden_keys.iter().any(|overridden| overridden == key);
            if let Some(path) = path.filter(|path| is_from_file && path.is_relative()) {
                let resolved = dir.join(&*path);
                let written = std::mem::replace(path, resolved.clone());
                self.relative_paths.push(RelativePath { key, written, resolved });
            }
        }
    }

    /// Checks that no relative path was meant for the working directory.
    ///
    /// # Errors
    ///
    /// Fails if the working directory has other data at `data_dir`, or has a file that is missing beside
    /// the config file. The node would otherwise start without that data.
    pub fn check_relative_paths(&self) -> Result<(), ConfigError> {
        let Some(path) = self.relative_paths.iter().find(|path| path.is_ambiguous()) else {
            return Ok(());
        };
        let [found, expected] = [&path.written, &path.resolved]
            .map(|path| absolute(path).unwrap_or_else(|_| path.clone()));
        let content = if path.key == DATA_DIR_KEY { "a node's data" } else { "the file" };
        Err(ConfigError::Invalid {
            location: super::location_prefix(&self.file, None),
            key: path.key.to_owned(),
            reason: format!(
                "a path is relative to the config file, so this is {}, but the working directory \
                 has {content} at {}; set it to the absolute path that you mean",
                expected.display(),
                found.display(),
            ),
        })
    }
}
