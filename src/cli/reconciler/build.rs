//! `kinfold reconciler build`: compiles a crate into a module that nodes accept.
//!
//! Guarantees: the output is a WebAssembly component that loads in this binary's sandbox: it has no
//! imports, exports the required interface, and describes itself. It contains no local paths and is
//! written atomically. Flags from `.cargo/config.toml` and `RUSTFLAGS` apply as they do with cargo.
//! If the WebAssembly target is missing, the error explains how to install it.
//!
//! Building does not check the merge laws; `check` and `push` do.

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Args;
use serde_json::{Value, json};

use super::super::Common;
use super::super::error::CliError;
use super::SHORT_DIGEST_CHARS;
use super::toolchain::{self, TARGET, Toolchain, ToolchainError};
use crate::reconcile::wasm::{InvalidModule, Sandbox, SandboxError, SandboxLimits};

pub const EXAMPLES: &str = "\
Wants Rust's WebAssembly target, once: rustup target add wasm32-unknown-unknown.
Cargo's own variables work, such as RUSTFLAGS, CARGO_BUILD_JOBS, CARGO_TARGET_DIR and
CARGO_NET_OFFLINE, and so does the crate's .cargo/config.toml.

Examples:
  kinfold reconciler build
  kinfold reconciler build merges/tally --output tally.wasm
  kinfold reconciler build -- --no-default-features --features guest";

/// Compile a crate into a module
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct BuildArgs {
    /// Crate directory
    #[arg(default_value = ".")]
    dir: PathBuf,
    /// Output file [default: NAME.wasm in the crate directory]
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Additional arguments for cargo, such as --features
    #[arg(last = true, value_name = "CARGO ARGUMENTS")]
    cargo: Vec<String>,
}

/// An error from building a module.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    #[error(transparent)]
    Toolchain(#[from] ToolchainError),
    #[error("{} has no Cargo.toml; name the crate's folder, or begin one with `kinfold reconciler new`", dir.display())]
    NoCrate { dir: PathBuf },
    #[error("cargo cannot make sense of {}: {reason}", dir.display())]
    Metadata { dir: PathBuf, reason: String },
    #[error(
        "{name} makes no module: its Cargo.toml wants [lib] crate-type = [\"cdylib\", \"rlib\"]"
    )]
    NoCdylib { name: String },
    #[error("{name} does not build; cargo says why above")]
    Cargo { name: String },
    #[error("{name} builds, and is no module: {source}")]
    Invalid { name: String, source: InvalidModule },
    #[error(
        "the module would carry the path {path} of this machine; is it in a string, or included with include_str!?"
    )]
    Path { path: String },
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    #[error("{}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// The fields of `cargo metadata` that the build needs.
#[derive(Debug)]
struct Package {
    name: String,
    manifest: PathBuf,
    target_dir: PathBuf,
}

pub fn run(common: &Common, args: &BuildArgs) -> Result<(), CliError> {
    let built = build(args).map_err(CliError::from)?;
    let output = common.output();
    if output.json {
        return output.json(&json!({
            "name": built.name,
            "path": built.path.display().to_string(),
            "size_bytes": built.size_bytes,
            "digest": built.digest,
            "kind": built.kind,
            "summary": built.summary,
        }));
    }
    let digest = built.digest.trim_start_matches("sha256:");
    output.line(&format!(
        "{file}: {kind}, {size} bytes, {digest}, imports nothing\n  “{summary}”\n\
         next: kinfold reconciler check {file}",
        file = built.path.display(),
        kind = built.kind,
        size = built.size_bytes,
        digest = &digest[..SHORT_DIGEST_CHARS.min(digest.len())],
        summary = built.summary,
    ))
}

/// The output path and metadata of a built module.
struct Built {
    name: String,
    path: PathBuf,
    size_bytes: u64,
    digest: String,
    kind: &'static str,
    summary: String,
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> BuildError {
    let path = path.to_owned();
    move |source| BuildError::Io { path, source }
}

fn build(args: &BuildArgs) -> Result<Built, BuildError> {
    let dir = args.dir.canonicalize().map_err(at(&args.dir))?;
    if !dir.join("Cargo.toml").is_file() {
        return Err(BuildError::NoCrate { dir: args.dir.clone() });
    }
    // Find the toolchain first, because a missing compiler is the most useful error to report.
    let toolchain = toolchain::find(&dir)?;
    let package = package(&toolchain, &dir)?;
    let core = compile(&toolchain, &package, &dir, &args.cargo)?;
    let core = fs::read(&core).map_err(at(&core))?;

    let sandbox = Sandbox::new(SandboxLimits::default(), None)?;
    let invalid = |source| BuildError::Invalid { name: package.name.clone(), source };
    let component = sandbox.encode(&core).map_err(invalid)?;
    // Validate the module as a node does on upload, so that errors show up at build time.
    let loaded = sandbox.prepare(&component).map_err(invalid)?;
    for path in private_paths(&toolchain, &package, &dir) {
        if holds(&component, path.as_bytes()) {
            return Err(BuildError::Path { path });
        }
    }

    let file = format!("{}.wasm", package.name);
    let path = match &args.output {
        Some(path) => path.clone(),
        None if args.dir == Path::new(".") => PathBuf::from(file),
        None => args.dir.join(file),
    };
    // Temporary files default to mode 0600, but a module should be world-readable.
    write_whole(&path, &component, 0o644)?;
    Ok(Built {
        name: package.name,
        size_bytes: loaded.size_bytes(),
        digest: loaded.digest().to_string(),
        kind: loaded.kind().in_words(),
        summary: loaded.description().summary.clone(),
        path,
    })
}

/// Replaces a file atomically, so that readers never see a partial write.
fn write_whole(path: &Path, bytes: &[u8], mode: u32) -> Result<(), BuildError> {
    let folder = match path.parent() {
        Some(folder) if folder != Path::new("") => folder,
        _ => Path::new("."),
    };
    let mut file = tempfile::Builder::new()
        .prefix(".kinfold-build-")
        .permissions(fs::Permissions::from_mode(mode))
        .tempfile_in(folder)
        .map_err(at(path))?;
    file.write_all(bytes).map_err(at(path))?;
    file.persist(path).map_err(|error| at(path)(error.error))?;
    Ok(())
}

fn package(toolchain: &Toolchain, dir: &Path) -> Result<Package, BuildError> {
    let unclear = |reason: String| BuildError::Metadata { dir: dir.to_owned(), reason };
    let output = Command::new(&toolchain.cargo)
        .args(["metadata", "--no-deps", "--format-version", "1"])
        .current_dir(dir)
        .stdin(Stdio::null())
        .output()
        .map_err(at(&toolchain.cargo))?;
    if !output.status.success() {
        return Err(unclear(String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    let metadata: Value =
        serde_json::from_slice(&output.stdout).map_err(|error| unclear(error.to_string()))?;
    let manifest = dir.join("Cargo.toml");
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let package = list(&metadata["packages"])
        .into_iter()
        .find(|package| package["manifest_path"].as_str().map(Path::new) == Some(&manifest))
        .ok_or_else(|| unclear("it is no package".to_owned()))?;
    let name = package["name"].as_str().unwrap_or_default().to_owned();
    let is_cdylib = |target: &Value| list(&target["crate_types"]).iter().any(|it| it == "cdylib");
    if !list(&package["targets"]).iter().any(is_cdylib) {
        return Err(BuildError::NoCdylib { name });
    }
    let target_dir = metadata["target_directory"].as_str().unwrap_or_default();
    Ok(Package { name, manifest, target_dir: PathBuf::from(target_dir) })
}

/// Writes a `RUSTC_WRAPPER` script that adds `--remap-path-prefix` flags. Passing them through
/// `RUSTFLAGS` would override the crate's own flags. The script is identical across builds, so that
/// cargo does not see a new compiler and rebuild.
fn wrapper(toolchain: &Toolchain, package: &Package) -> Result<PathBuf, BuildError> {
    let quoted = |text: &str| format!("'{}'", text.replace('\'', "'\\''"));
    let before = std::env::var("RUSTC_WRAPPER").unwrap_or_default();
    let before = match before.as_str() {
        "" => String::new(),
        other => format!("{} ", quoted(other)),
    };
    let renamed = flags(shared_folders(toolchain));
    let renamed: Vec<String> = renamed.iter().map(|flag| quoted(flag)).collect();
    let text = format!("#!/bin/sh\nexec {before}\"$@\" {}\n", renamed.join(" "));
    let path = package.target_dir.join("kinfold-rustc");
    if fs::read(&path).ok().as_deref() != Some(text.as_bytes()) {
        fs::create_dir_all(&package.target_dir).map_err(at(&package.target_dir))?;
        write_whole(&path, text.as_bytes(), 0o755)?;
    }
    Ok(path)
}

/// Runs cargo with its normal progress output, and returns the path of the core WASM module.
fn compile(
    toolchain: &Toolchain,
    package: &Package,
    dir: &Path,
    more: &[String],
) -> Result<PathBuf, BuildError> {
    let mut command = Command::new(&toolchain.cargo);
    command
        // Use `cargo rustc` to build only the cdylib. Building an rlib as well would disable LTO.
        .args(["rustc", "--release", "--lib", "--crate-type", "cdylib"])
        .args(["--target", TARGET, "--message-format", "json-render-diagnostics"])
        .args(&toolchain.arguments)
        .args(more)
        .envs(toolchain.environment.iter().map(|(key, value)| (key, value)))
        .arg("--")
        .args(flags(own_folders(package, dir)))
        .env("RUSTC_WRAPPER", wrapper(toolchain, package)?)
        .current_dir(dir)
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    let failed = || BuildError::Cargo { name: package.name.clone() };
    let mut child = command.spawn().map_err(at(&toolchain.cargo))?;
    let mut made = None;
    if let Some(stdout) = child.stdout.take() {
        for line in BufReader::new(stdout).lines() {
            let line = line.map_err(at(&toolchain.cargo))?;
            // Skip lines that are not JSON, such as build script output.
            if let Ok(message) = serde_json::from_str::<Value>(&line) {
                made = artifact(&message, &package.manifest).or(made);
            }
        }
    }
    let status = child.wait().map_err(at(&toolchain.cargo))?;
    if !status.success() {
        return Err(failed());
    }
    made.ok_or_else(failed)
}

/// Returns the `.wasm` path from a cargo JSON message, or `None` if the message is not this crate's
/// artifact.
fn artifact(message: &Value, manifest: &Path) -> Option<PathBuf> {
    if message["reason"] != "compiler-artifact"
        || Path::new(message["manifest_path"].as_str()?) != manifest
    {
        return None;
    }
    let files = message["filenames"].as_array()?;
    files.iter().filter_map(Value::as_str).find(|file| file.ends_with(".wasm")).map(PathBuf::from)
}

/// A local directory and the path that replaces it in the compiled module.
type Renamed = (PathBuf, String);

/// Returns the path remappings for all crates in the build. They do not depend on the crate, so
/// builds that share a target directory can share artifacts.
fn shared_folders(toolchain: &Toolchain) -> Vec<Renamed> {
    let home = std::env::var_os("HOME").map(PathBuf::from);
    let home = home.map(|home| (home, "/home".to_owned()));
    let known = [
        (toolchain.cargo_home.clone(), "/cargo".to_owned()),
        (toolchain.sysroot.clone(), "/rust".to_owned()),
    ];
    in_order(home.into_iter().chain(known).collect())
}

/// Returns the path remappings for the root crate. Path dependencies inside its directory use
/// relative paths and need none.
fn own_folders(package: &Package, dir: &Path) -> Vec<Renamed> {
    in_order(vec![
        (dir.to_owned(), format!("/{}", package.name)),
        (package.target_dir.clone(), "/target".to_owned()),
    ])
}

/// Sorts remappings so that nested directories come last, because rustc uses the last match. Drops
/// `/`, which matches everything and reveals nothing.
fn in_order(mut folders: Vec<Renamed>) -> Vec<Renamed> {
    folders.retain(|(folder, _)| folder.components().count() > 1);
    folders.sort_by_key(|(folder, _)| folder.components().count());
    folders
}

fn flags(folders: Vec<Renamed>) -> Vec<String> {
    let flag = |(folder, name): Renamed| format!("--remap-path-prefix={}={name}", folder.display());
    folders.into_iter().map(flag).collect()
}

/// Returns the local paths that must not appear in a built module.
fn private_paths(toolchain: &Toolchain, package: &Package, dir: &Path) -> Vec<String> {
    let folders = [shared_folders(toolchain), own_folders(package, dir)].concat();
    folders
        .iter()
        .filter_map(|(folder, _)| folder.to_str())
        .map(|folder| format!("{}/", folder.trim_end_matches('/')))
        .collect()
}

fn holds(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_module_is_that_of_this_crate() {
        let message = json!({
            "reason": "compiler-artifact",
            "manifest_path": "/a b/Cargo.toml",
            "filenames": ["/t/x.d", "/t/wish_list.wasm"],
        });
        let found = artifact(&message, Path::new("/a b/Cargo.toml"));
        assert_eq!(found, Some(PathBuf::from("/t/wish_list.wasm")));
        assert_eq!(artifact(&message, Path::new("/other/Cargo.toml")), None);
        assert_eq!(artifact(&json!({"reason": "build-finished"}), Path::new("/")), None);
    }

    #[test]
    fn inner_folders_are_renamed_after_outer_ones() {
        let package = Package {
            name: "wish-list".to_owned(),
            manifest: PathBuf::from("/a b/wish-list/Cargo.toml"),
            target_dir: PathBuf::from("/a b/wish-list/target"),
        };
        assert_eq!(
            flags(own_folders(&package, Path::new("/a b/wish-list"))),
            [
                "--remap-path-prefix=/a b/wish-list=/wish-list",
                "--remap-path-prefix=/a b/wish-list/target=/target",
            ]
        );
        let elsewhere = Package { target_dir: PathBuf::from("/target"), ..package };
        assert_eq!(
            flags(own_folders(&elsewhere, Path::new("/a b/wish-list"))),
            [
                "--remap-path-prefix=/target=/target",
                "--remap-path-prefix=/a b/wish-list=/wish-list",
            ]
        );
        let nowhere = vec![(PathBuf::from("/"), "/home".to_owned())];
        assert!(in_order(nowhere).is_empty());
    }

    #[test]
    fn a_path_in_the_bytes_is_found() {
        assert!(holds(b"\0/home/ann/x", b"/home/ann/"));
        assert!(!holds(b"\0/cargo/x", b"/home/ann/"));
        assert!(!holds(b"", b"/home/ann/"));
    }
}
