//! Sources of sample values for the law check.
//!
//! Sample files are read in name order, and their number and size are limited.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::case::{default_item, only_sibling};
use crate::subject::Subject;

/// The maximum number of files in a sample directory.
pub const MAX_SAMPLE_FILES: usize = 4096;
/// The maximum size of a sample file, in bytes.
pub const MAX_SAMPLE_BYTES: u64 = 1 << 20;

/// With fewer stored values than this, variants of them are added.
const MIN_STORED_SAMPLES: usize = 16;

/// The source of the law check's samples.
#[derive(Clone, Debug, Default)]
pub enum Samples {
    /// The module's own samples, or generic ones if it has none.
    #[default]
    Module,
    /// Caller-supplied values, or operations for a data type.
    Given(Vec<Vec<u8>>),
}

/// An error while loading samples from a directory.
#[derive(Debug)]
pub enum SamplesError {
    Io { path: PathBuf, source: io::Error },
    Empty { path: PathBuf },
    TooMany { path: PathBuf },
    TooLarge { path: PathBuf },
}

impl fmt::Display for SamplesError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SamplesError::Io { path, source } => write!(f, "{}: {source}", path.display()),
            SamplesError::Empty { path } => {
                write!(f, "{} has no files; add one file per sample", path.display())
            }
            SamplesError::TooMany { path } => write!(
                f,
                "{} has more than {MAX_SAMPLE_FILES} files; keep only the most varied samples",
                path.display()
            ),
            SamplesError::TooLarge { path } => write!(
                f,
                "{} exceeds the sample size limit of {MAX_SAMPLE_BYTES} bytes",
                path.display()
            ),
        }
    }
}

impl std::error::Error for SamplesError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            SamplesError::Io { source, .. } => Some(source),
            _ => None,
        }
    }
}

impl Samples {
    /// Selects the stored values that a reconciler accepts. Returns `None` if there are no two
    /// distinct ones, because merging equal values proves nothing.
    pub fn from_stored_values(subject: &dyn Subject, values: &[Vec<u8>]) -> Option<Self> {
        let is_accepted = |value: &Vec<u8>| {
            !subject.is_spent() && subject.fold(&default_item(), &[&only_sibling(value)]).is_ok()
        };
        let mut samples: BTreeSet<Vec<u8>> =
            values.iter().filter(|value| is_accepted(value)).cloned().collect();
        if subject.allows_mutation() {
            let missing = MIN_STORED_SAMPLES.saturating_sub(samples.len());
            let variants = samples.iter().flat_map(|value| variants(value)).filter(is_accepted);
            let variants = Vec::from_iter(variants.take(missing));
            samples.extend(variants);
        }
        (samples.len() >= 2).then(|| Samples::Given(samples.into_iter().collect()))
    }

    /// Loads one sample per file in the directory, in name order.
    pub fn from_dir(dir: &Path) -> Result<Self, SamplesError> {
        Ok(Samples::Given(Samples::read_files(dir)?.into_iter().map(|(_, bytes)| bytes).collect()))
    }

    /// Returns the path and contents of each file in the directory, in name order.
    pub fn read_files(dir: &Path) -> Result<Vec<(PathBuf, Vec<u8>)>, SamplesError> {
        let io_error = |path: &Path| {
            let path = path.to_owned();
            move |source| SamplesError::Io { path, source }
        };
        let mut paths = Vec::new();
        for entry in fs::read_dir(dir).map_err(io_error(dir))? {
            let path = entry.map_err(io_error(dir))?.path();
            if path.is_file() {
                paths.push(path);
            }
        }
        let path = dir.to_owned();
        if paths.is_empty() {
            return Err(SamplesError::Empty { path });
        }
        if paths.len() > MAX_SAMPLE_FILES {
            return Err(SamplesError::TooMany { path });
        }
        paths.sort();
        let mut samples = Vec::with_capacity(paths.len());
        for path in paths {
            if fs::metadata(&path).map_err(io_error(&path))?.len() > MAX_SAMPLE_BYTES {
                return Err(SamplesError::TooLarge { path });
            }
            let bytes = fs::read(&path).map_err(io_error(&path))?;
            samples.push((path, bytes));
        }
        Ok(samples)
    }
}

/// Returns copies of `value` with one digit changed, which keeps formats such as dates valid.
fn variants(value: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let digits = (0..value.len()).rev().filter(|index| value[*index].is_ascii_digit());
    digits.take(MIN_STORED_SAMPLES).map(|index| {
        let mut variant = value.to_vec();
        variant[index] = if value[index] == b'1' { b'2' } else { b'1' };
        variant
    })
}

/// Fallback samples for modules that provide none: text, numbers, bytes, and JSON with colliding
/// keys.
pub(crate) const GENERIC_SAMPLES: &[&[u8]] = &[
    b"",
    b"0",
    b"1",
    b"2",
    b"10",
    b"-3",
    b"2.5",
    b"0.1",
    b"0.2",
    b"a",
    b"b",
    b"ab",
    b"a\nb\n",
    b"b\nc\n",
    b"null",
    b"true",
    b"\"x\"",
    b"\"y\"",
    b"[]",
    b"[1,2]",
    b"[2,3]",
    b"[\"a\",\"b\"]",
    b"[\"b\",\"c\"]",
    b"{}",
    br#"{"a":1}"#,
    br#"{"a":2}"#,
    br#"{"b":1}"#,
    br#"{"b":1,"a":1}"#,
    br#"{"a":"x"}"#,
    br#"{"a":"y","b":"z"}"#,
    br#"{"a":{"b":1}}"#,
    br#"{"a":{"c":2}}"#,
    br#"{"a":null}"#,
    br#"{"a":[1]}"#,
    br#"{"a":[2,1]}"#,
    br#"{"a":0.1}"#,
    b"\x00",
    b"\xff\xfe",
    b"\x01\x02\x03",
];
