//! Writes files that contain secrets. They have mode 0600, and an existing file is only overwritten
//! on request.

use std::borrow::Cow;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use kinfold_base::text;

use crate::cli::error::CliError;

fn write(path: &Path, options: &OpenOptions, text: &str) -> Result<(), CliError> {
    let write_result = options.open(path).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.sync_all()
    });
    write_result.map_err(|source| CliError::File {
        path: path.to_owned(),
        source: match source.kind() {
            io::ErrorKind::AlreadyExists => {
                io::Error::other("the file already exists and may be in use; choose another path")
            }
            _ => source,
        },
    })
}

/// Creates a file with mode 0600. Fails if it already exists.
pub fn create(path: &Path, text: &str) -> Result<(), CliError> {
    let mut options = OpenOptions::new();
    write(path, options.write(true).create_new(true).mode(0o600), text)
}

/// Atomically creates or replaces a file, by renaming a temporary file.
pub fn replace(path: &Path, text: &str) -> Result<(), CliError> {
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(".new");
    let temp_path = Path::new(&temp_path);
    // Remove any temporary file left by an interrupted write.
    let _removed = std::fs::remove_file(temp_path);
    create(temp_path, text)?;
    std::fs::rename(temp_path, path)
        .map_err(|source| CliError::File { path: path.to_owned(), source })
}

/// Appends a line to an existing file, first adding a newline if the file does not end with one.
pub fn append(path: &Path, line: &str) -> Result<(), CliError> {
    let file_error = |source| CliError::File { path: path.to_owned(), source };
    let bytes = std::fs::read(path).map_err(file_error)?;
    let Ok(Cow::Borrowed(existing)) = text::as_utf8(&bytes) else {
        let utf16 = "the file is UTF-16; save it as UTF-8 first";
        return Err(file_error(io::Error::other(utf16)));
    };
    let ends_with_newline = existing.is_empty() || existing.ends_with(b"\n");
    let separator = if ends_with_newline { "" } else { "\n" };
    write(path, OpenOptions::new().append(true), &format!("{separator}{line}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn append_adds_missing_newline_and_rejects_utf16() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("secret");
        for (existing, expected) in [("a\n", "a\nb\n"), ("a", "a\nb\n"), ("", "b\n")] {
            std::fs::write(&path, existing).expect("written");
            append(&path, "b\n").expect("appends");
            assert_eq!(std::fs::read_to_string(&path).expect("read"), expected);
        }
        let utf16 = b"\xff\xfea\0";
        std::fs::write(&path, utf16).expect("written");
        append(&path, "b\n").expect_err("appending would mix encodings");
        assert_eq!(std::fs::read(&path).expect("read"), utf16);
    }
}
