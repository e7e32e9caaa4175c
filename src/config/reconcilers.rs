//! The `[reconcilers.NAME]` sections, which name the files of modules to upload.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kinfold_cluster::catalog::table_spec;
use kinfold_reconcile::registry::{JSON, YJS, is_built_in};
use serde::Deserialize;

use super::{InvalidSetting, invalid_setting};

/// An unvalidated `[reconcilers.NAME]` section.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a section with a path, like path = \"merge.wasm\"")]
pub(super) struct ReconcilerSection {
    path: PathBuf,
}

/// Validates the sections, and resolves their paths against the directory of `config_file`.
pub(super) fn module_paths(
    sections: BTreeMap<String, ReconcilerSection>,
    config_file: &Path,
) -> Result<BTreeMap<Arc<str>, PathBuf>, InvalidSetting> {
    let dir = config_file.parent().unwrap_or(Path::new(""));
    let mut paths = BTreeMap::new();
    for (name, ReconcilerSection { path }) in sections {
        if !table_spec::is_valid_name(&name) {
            let reason = format!("invalid module name; a name has {}", table_spec::NAME_RULE);
            return Err(invalid_setting(&["reconcilers", &name], reason));
        }
        // A config file of an earlier release may have its own module of a name that is built in now.
        if (is_built_in(&name) && ![JSON, YJS].contains(&&*name))
            || name == table_spec::NO_RECONCILER
        {
            let reason =
                "this name is built in, so the file would never be uploaded; use another name";
            return Err(invalid_setting(&["reconcilers", &name], reason));
        }
        if path.as_os_str().is_empty() {
            return Err(invalid_setting(&["reconcilers", &name, "path"], "the path is empty"));
        }
        paths.insert(name.into(), dir.join(path));
    }
    Ok(paths)
}
