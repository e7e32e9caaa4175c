//! Go module projects: their template, and compiling them with the standard toolchain.
//!
//! `kinfold reconciler new` copies `sdk/` into the project. It has the ABI code, and converts values
//! from and to JSON.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use super::build::{BuildError, io_error, run_tool};
use super::vendored::VendoredFile;

/// The SDK's files, relative to a project's `kinfold/` directory.
pub const SDK: &[VendoredFile] = &[
    ("abi_wasip1.go", include_str!("sdk/abi_wasip1.go")),
    ("kinfold.go", include_str!("sdk/kinfold.go")),
    ("options/abi_wasip1.go", include_str!("sdk/options/abi_wasip1.go")),
    ("options/options.go", include_str!("sdk/options/options.go")),
];
/// The file that the author edits.
pub const SOURCE_PATH: &str = "merge.go";
/// The paths and templates of a new project's files.
pub const TEMPLATES: &[(&str, &str)] = &[
    (MANIFEST, "module NAME\n\ngo 1.24\n"),
    ("README.md", include_str!("template/readme.md")),
    (".gitignore", "/*.wasm\n"),
    (SOURCE_PATH, include_str!("template/merge.go")),
    ("merge_test.go", include_str!("template/merge_test.go")),
];
const MANIFEST: &str = "go.mod";

/// Returns whether `dir` contains a Go project.
pub fn is_project(dir: &Path) -> bool {
    dir.join(MANIFEST).is_file()
}

/// Compiles the project in `dir`. Returns the module's name and a core module that imports WASI.
pub fn compile(dir: &Path) -> Result<(String, Vec<u8>), BuildError> {
    let path = dir.join(MANIFEST);
    let manifest = fs::read_to_string(&path).map_err(io_error(&path))?;
    let name = module_name(&manifest)
        .ok_or_else(|| io_error(&path)(io::Error::other("the line `module NAME` is missing")))?;

    let output_dir = tempfile::tempdir().map_err(io_error(&std::env::temp_dir()))?;
    let output = output_dir.path().join("module.wasm");
    let mut command = Command::new("go");
    command.args([
        "build",
        "-buildmode=c-shared",
        "-buildvcs=false",
        "-trimpath",
        "-ldflags=-s -w",
    ]);
    command.arg("-o").arg(&output);
    command.envs([("GOOS", "wasip1"), ("GOARCH", "wasm"), ("CGO_ENABLED", "0")]);
    run_tool(&mut command, "Go 1.24 or later", dir, name)?;
    Ok((name.to_owned(), fs::read(&output).map_err(io_error(&output))?))
}

/// Returns the last element of the module path in a `go.mod`.
fn module_name(manifest: &str) -> Option<&str> {
    manifest.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        let path = words.next().filter(|word| *word == "module").and(words.next())?;
        path.trim_matches('"').rsplit('/').next()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn module_is_named_after_its_path() {
        let manifest = "// module x\r\nmodule \"example.com/shop/cart\" // why\r\n\r\ngo 1.24\r\n";
        assert_eq!(module_name(manifest), Some("cart"));
        assert_eq!(module_name("go 1.24\n"), None);
    }
}
