//! Writes files that contain secrets. They have mode 0600, and an existing file is only overwritten
//! on request.

use std::borrow::Cow;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::super::error::CliError;
use crate::text;

fn write(path: &Path, options: &OpenOptions, text: &str) -> Result<(), CliError> {
    let written = options.open(path).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.sync_all()
    });
    written.map_err(|source| CliError::File {
        path: path.to_owned(),
        source: match source.kind() {
            io::ErrorKind::AlreadyExists => {
                io::Error::other("it is there already, and may be in use; name another file")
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
    let mut beside = path.as_os_str().to_owned();
    beside.push(".new");
    let beside = Path::new(&beside);
    // Remove any temporary file left by an interrupted write.
    let _none = std::fs::remove_file(beside);
    create(beside, text)?;
    std::fs::rename(beside, path).map_err(|source| CliError::File { path: path.to_owned(), source })
}

/// Appends a line to an existing file, first adding a newline if the file does not end with one.
pub fn append(path: &Path, line: &str) -> Result<(), CliError> {
    let failed = |source| CliError::File { path: path.to_owned(), source };
    let bytes = std::fs::read(path).map_err(failed)?;
    let Ok(Cow::Borrowed(there)) = text::as_utf8(&bytes) else {
        let utf16 = "it is UTF-16; save it as UTF-8 first";
        return Err(failed(io::Error::other(utf16)));
    };
    let ends = there.is_empty() || there.ends_with(b"\n");
    let before = if ends { "" } else { "\n" };
    write(path, OpenOptions::new().append(true), &format!("{before}{line}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_added_whatever_the_last_one_ends_with() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("secret");
        for (there, expected) in [("a\n", "a\nb\n"), ("a", "a\nb\n"), ("", "b\n")] {
            std::fs::write(&path, there).expect("written");
            append(&path, "b\n").expect("appends");
            assert_eq!(std::fs::read_to_string(&path).expect("read"), expected);
        }
        let utf16 = b"\xff\xfea\0";
        std::fs::write(&path, utf16).expect("written");
        append(&path, "b\n").expect_err("it would be neither");
        assert_eq!(std::fs::read(&path).expect("read"), utf16);
    }
}
