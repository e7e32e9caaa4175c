//! Finds the data files, exports and table definitions at an import path.
//!
//! Guarantees: a file that is neither hidden nor known to be metadata is data, whatever its name.

use std::path::{Path, PathBuf};

use super::definition::{self, Definition};
use super::manifest::{self, ManifestEntry};
use super::{Checkpoint, export, file_error, read, usage_error};
use crate::cli::error::CliError;

/// A file that contains items.
#[derive(Clone)]
pub struct DataFile {
    pub path: PathBuf,
    pub manifest: Option<ManifestEntry>,
}

/// The content of an import path.
#[derive(Default)]
pub struct InputFiles {
    pub data: Vec<DataFile>,
    pub definitions: Vec<Definition>,
    /// The names of the skipped files and directories, which start with a dot.
    pub hidden_names: Vec<String>,
    has_manifest: bool,
    /// The files that contain only a TTL setting, with their content.
    ttl_settings: Vec<(PathBuf, serde_json::Value)>,
}

impl InputFiles {
    /// Classifies the file `path`, or all files under the directory `path` in the order of their
    /// names. `description` is a file that replaces the definitions among them.
    pub fn discover(path: &Path, description: Option<&Path>) -> Result<Self, CliError> {
        let mut files = InputFiles::default();
        files.add_path(path)?;
        if let Some(path) = description {
            files.definitions = Definition::parse_all(path, &definition::read_document(path));
            if files.definitions.is_empty() {
                // Prefer an error that names the cause, such as invalid JSON.
                read::read_while(path, read::ReadOptions::default(), |_| true)?;
                return Err(usage_error(format_args!(
                    "{} is neither the output of describe-table nor a CreateTable request",
                    path.display()
                )));
            }
        }
        for (path, document) in &files.ttl_settings {
            definition::assign_ttl(&mut files.definitions, path, document)?;
        }
        Ok(files)
    }

    fn add_path(&mut self, path: &Path) -> Result<(), CliError> {
        match std::fs::metadata(path) {
            Ok(metadata) if metadata.is_dir() => self.add_dir(path),
            Ok(metadata) if metadata.is_file() => self.add_file(path),
            Err(error) if path != Path::new(export::STANDARD_OUTPUT) => {
                Err(file_error(path)(error))
            }
            _ => Err(usage_error(format_args!(
                "{} must be a regular file, because it is read twice",
                path.display()
            ))),
        }
    }

    fn add_dir(&mut self, dir: &Path) -> Result<(), CliError> {
        reject_unfinished_export(dir)?;
        let entries =
            std::fs::read_dir(dir).and_then(|entries| entries.collect::<Result<Vec<_>, _>>());
        let mut entries = entries.map_err(file_error(dir))?;
        entries.sort_by_key(std::fs::DirEntry::file_name);
        let first_index = self.data.len();
        for entry in entries {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with('.') {
                self.hidden_names.push(name);
            } else if !manifest::METADATA_FILES.contains(&name.as_str()) {
                self.add_path(&entry.path())?;
            }
        }
        if manifest::is_export(dir) {
            let found_files = self.data.split_off(first_index);
            self.data.extend(manifest::read(dir, &found_files)?);
            self.has_manifest = true;
        }
        Ok(())
    }

    fn add_file(&mut self, path: &Path) -> Result<(), CliError> {
        let document = definition::read_document(path);
        let definitions = Definition::parse_all(path, &document);
        if !definitions.is_empty() {
            self.definitions.extend(definitions);
        } else if definition::ttl_setting(&document).is_some() {
            self.ttl_settings.push((path.to_owned(), document));
        } else if !Checkpoint::is_of_import(path, &document) {
            reject_unfinished_export(path)?;
            self.data.push(DataFile { path: path.to_owned(), manifest: None });
        }
        Ok(())
    }

    /// Fails unless the files at `path` are the data of a single table.
    pub fn check_single_table(&self, path: &Path) -> Result<(), CliError> {
        let reason = match &*self.definitions {
            [first, second, ..] => format!(
                "has more than one export or table definition, {} and {}; import one at a time",
                first.path.display(),
                second.path.display()
            ),
            _ if !self.data.is_empty() || self.has_manifest => {
                return check_single_export(&self.data);
            }
            [_] => "has a table definition but no items; pass the definition with --description, \
                    and the items as PATH"
                .to_owned(),
            [] => "has no files with items".to_owned(),
        };
        Err(usage_error(format_args!("{} {reason}", path.display())))
    }
}

/// Fails if the data of a table is an export together with other files. Merging two exports would
/// restore items that were deleted between them.
pub fn check_single_export(files: &[DataFile]) -> Result<(), CliError> {
    if let Some(listed) = files.iter().find(|file| file.manifest.is_some())
        && let Some(other) = files.iter().find(|file| file.path.parent() != listed.path.parent())
    {
        return Err(usage_error(format_args!(
            "{} and {} do not belong to the same export; import the directory of one export",
            listed.path.display(),
            other.path.display()
        )));
    }
    Ok(())
}

fn reject_unfinished_export(path: &Path) -> Result<(), CliError> {
    let checkpoint = export::checkpoint_path(path);
    if checkpoint.is_file() {
        return Err(usage_error(format_args!(
            "{} is an unfinished export, because its checkpoint {} exists; finish it with \
             `kinfold export --resume`",
            path.display(),
            checkpoint.display()
        )));
    }
    Ok(())
}
