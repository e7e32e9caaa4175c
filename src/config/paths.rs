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
    /// Returns whether the setting's data or file is at `path`.
    fn is_found_at(&self, path: &Path) -> bool {
        if self.key != DATA_DIR_KEY {
            return path.exists();
        }
        let mut entries = path.read_dir().into_iter().flatten().flatten();
        entries.any(|entry| entry.path().extension().is_some_and(|extension| extension == "db"))
    }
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
    /// Fails if the data or a file exists relative to the working directory, but not relative to the
    /// config file. The node would otherwise start empty.
    pub fn check_relative_paths(&self) -> Result<(), ConfigError> {
        let is_misplaced = |path: &&RelativePath| {
            path.is_found_at(&path.written) && !path.is_found_at(&path.resolved)
        };
        let Some(path) = self.relative_paths.iter().find(is_misplaced) else { return Ok(()) };
        let [found, expected] = [&path.written, &path.resolved]
            .map(|path| absolute(path).unwrap_or_else(|_| path.clone()));
        let content = if path.key == DATA_DIR_KEY { "data" } else { "file" };
        Err(ConfigError::Invalid {
            location: super::location_prefix(&self.file, None),
            key: path.key.to_owned(),
            reason: format!(
                "a path is relative to the config file, so this is {expected}, but the {content} is \
                 at {found}; set it to {found:?}, or move the {content}",
                expected = expected.display(),
                found = found.display().to_string(),
            ),
        })
    }
}
