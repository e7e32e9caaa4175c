//! Reads and writes the manifests of DynamoDB's S3 export format.

use std::collections::BTreeSet;
use std::io::BufRead;
use std::path::{Path, PathBuf};

use md5::{Digest, Md5};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::files::DataFile;
use super::{file_error, usage_error};
use crate::cli::error::CliError;
use crate::cli::output::encode_base64;

const SUMMARY_MANIFEST: &str = "manifest-summary.json";
const FILES_MANIFEST: &str = "manifest-files.json";
/// The empty file that an export creates first. The manifests are written last.
pub const STARTED_MARKER: &str = "_started";
/// The files of an export that have no items.
pub const METADATA_FILES: [&str; 5] = [
    SUMMARY_MANIFEST,
    FILES_MANIFEST,
    STARTED_MARKER,
    "manifest-summary.md5",
    "manifest-files.md5",
];
/// The only data file of an export by kinfold.
pub const DATA_FILE: &str = "data/items.json.gz";
const INCOMPLETE_ADVICE: &str = "let the export finish, and copy all of its files again";

/// A line of `manifest-files.json`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListedFile {
    item_count: u64,
    md5_checksum: Option<String>,
    data_file_s3_key: String,
}

/// Returns whether `dir` is the directory of an export, complete or not.
pub fn is_export(dir: &Path) -> bool {
    [SUMMARY_MANIFEST, FILES_MANIFEST, STARTED_MARKER].iter().any(|name| dir.join(name).exists())
}

fn read_documents<T: DeserializeOwned>(path: &Path) -> Result<Vec<T>, CliError> {
    let invalid = |cause: &dyn std::fmt::Display| {
        usage_error(format_args!(
            "cannot read the manifest {}: {cause}; {INCOMPLETE_ADVICE}",
            path.display()
        ))
    };
    let bytes = std::fs::read(path).map_err(|error| invalid(&error))?;
    let text = kinfold_base::text::as_utf8(&bytes).map_err(|error| invalid(&error))?;
    let documents = serde_json::Deserializer::from_slice(&text).into_iter();
    documents.collect::<Result<_, _>>().map_err(|error| invalid(&error))
}

/// Returns the data files of the export in `dir`. Fails unless they are exactly `found_files`.
pub fn read(dir: &Path, found_files: &[DataFile]) -> Result<Vec<DataFile>, CliError> {
    let reject = |reason: &str| Err(usage_error(format_args!("{}: {reason}", dir.display())));
    let summary: Value = read_documents(&dir.join(SUMMARY_MANIFEST))?.pop().unwrap_or_default();
    if summary["exportType"] == "INCREMENTAL_EXPORT" {
        return reject("incremental exports are not supported; use a full export");
    }
    if summary["outputFormat"] == "ION" {
        return reject("Amazon Ion (ION) is not supported; export the table as DYNAMODB_JSON");
    }
    let listed_files: Vec<ListedFile> = read_documents(&dir.join(FILES_MANIFEST))?;
    let item_count = listed_files.iter().map(|file| file.item_count).fold(0, u64::saturating_add);
    if summary["itemCount"] != item_count {
        return reject(&format!(
            "{SUMMARY_MANIFEST} counts {} items, but {FILES_MANIFEST} counts {item_count}; \
             {INCOMPLETE_ADVICE}",
            summary["itemCount"]
        ));
    }
    let table = summary["tableArn"].as_str().and_then(|arn| arn.rsplit('/').next());
    let mut unlisted_paths: BTreeSet<PathBuf> =
        found_files.iter().map(|file| file.path.clone()).collect();
    let mut files = Vec::new();
    for ListedFile { item_count, mut md5_checksum, data_file_s3_key } in listed_files {
        let name = data_file_s3_key.rsplit('/').next().unwrap_or_default();
        let mut path = dir.join("data").join(name);
        if !path.exists() {
            // Browsers decompress downloads. The item count still applies, but the checksum does not.
            (path, md5_checksum) = (path.with_file_name(name.trim_end_matches(".gz")), None);
        }
        if !unlisted_paths.remove(&path) {
            return reject(&format!(
                "the manifest lists data/{name}, which is missing; {INCOMPLETE_ADVICE}"
            ));
        }
        let manifest = ManifestEntry { item_count, md5_checksum, table: table.map(str::to_owned) };
        files.push(DataFile { path, manifest: Some(manifest) });
    }
    match unlisted_paths.first() {
        Some(path) => reject(&format!(
            "the manifest does not list {}, which may belong to another export; move it \
             out of the directory",
            path.display()
        )),
        None => Ok(files),
    }
}

/// What the manifests say about a data file.
#[derive(Clone)]
pub struct ManifestEntry {
    item_count: u64,
    md5_checksum: Option<String>,
    /// The name of the exported table.
    pub table: Option<String>,
}

impl ManifestEntry {
    /// Checks the checksum of a data file, and the number of items that were read from it.
    pub fn verify(&self, path: &Path, item_count: u64) -> Result<(), CliError> {
        let mismatch = if item_count != self.item_count {
            format!("has {item_count} items, but the manifest counts {}", self.item_count)
        } else if let Some(expected) = &self.md5_checksum
            && *expected != md5_checksum(path)?
        {
            "does not match the MD5 checksum in the manifest".to_owned()
        } else {
            return Ok(());
        };
        Err(usage_error(format_args!(
            "{} {mismatch}; copy the file again, or import the data directory itself to \
             ignore the manifest",
            path.display()
        )))
    }
}

fn md5_checksum(path: &Path) -> Result<String, CliError> {
    let mut file = std::io::BufReader::new(std::fs::File::open(path).map_err(file_error(path))?);
    let mut hash = Md5::new();
    loop {
        let bytes = file.fill_buf().map_err(file_error(path))?;
        let count = bytes.len();
        if count == 0 {
            return Ok(encode_base64(&hash.finalize()));
        }
        hash.update(bytes);
        file.consume(count);
    }
}

/// Writes the manifests for the finished data file in `dir`.
pub fn write(dir: &Path, item_count: u64) -> Result<(), CliError> {
    let md5_checksum = Some(md5_checksum(&dir.join(DATA_FILE))?);
    let file = ListedFile { item_count, md5_checksum, data_file_s3_key: DATA_FILE.to_owned() };
    let summary = json!({
        "version": "2020-06-30",
        "exportType": "FULL_EXPORT",
        "outputFormat": "DYNAMODB_JSON",
        "itemCount": item_count,
        "manifestFilesS3Key": FILES_MANIFEST,
    });
    [(FILES_MANIFEST, json!(file)), (SUMMARY_MANIFEST, summary)].iter().try_for_each(
        |(name, manifest)| {
            let path = dir.join(name);
            std::fs::write(&path, format!("{manifest}\n")).map_err(file_error(&path))
        },
    )
}
