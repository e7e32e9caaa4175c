//! `kinfold reconciler build`: compiles a project into a module that nodes accept.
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
use kinfold_reconcile::user_cache;
use kinfold_reconcile::wasm::{InvalidModule, Sandbox, SandboxError, SandboxLimits, link_wasi};
use serde_json::{Value, json};

use super::toolchain::{self, Toolchain, ToolchainError, WASM_TARGET};
use super::{SHORT_DIGEST_CHARS, go, javascript};
use crate::cli::GlobalArgs;
use crate::cli::error::CliError;

pub const EXAMPLES: &str = "\
A TypeScript or JavaScript project requires Node.js 26 or later. The first build runs
`npm install`. A Go project requires Go 1.24 or later.

A Rust crate requires the WebAssembly target: rustup target add wasm32-unknown-unknown.
Cargo's own variables work, such as RUSTFLAGS, CARGO_BUILD_JOBS, CARGO_TARGET_DIR and
CARGO_NET_OFFLINE, and so does the crate's .cargo/config.toml.

Examples:
  kinfold reconciler build
  kinfold reconciler build merges/tally --output tally.wasm
  kinfold reconciler build -- --no-default-features --features guest";

/// Compile a project into a module
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct BuildArgs {
    /// Project directory
    #[arg(default_value = ".")]
    dir: PathBuf,
    /// Output file [default: NAME.wasm in the project directory]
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
    #[error("{} has no Cargo.toml, go.mod or kinfold/build.mjs; specify the project's directory, or \
             create a project with `kinfold reconciler new`", dir.display())]
    NoCrate { dir: PathBuf },
    #[error("cargo cannot read {}: {reason}", dir.display())]
    Metadata { dir: PathBuf, reason: String },
    #[error(
        "{name} does not produce a module: its Cargo.toml needs [lib] crate-type = [\"cdylib\", \
         \"rlib\"]"
    )]
    NoCdylib { name: String },
    #[error("{name} failed to build; see cargo's output above")]
    Cargo { name: String },
    #[error("{program} was not found: install {toolchain}")]
    NoTool { program: String, toolchain: &'static str },
    #[error("{name} failed to build; see the output above")]
    Tool { name: String },
    #[error("the arguments after -- are for cargo, but this is not a Rust crate; remove them")]
    UnusedCargoArguments,
    #[error("{name} was built, but is not a valid module: {source}")]
    Invalid { name: String, source: InvalidModule },
    #[error(
        "the module would contain the local path {path}; check string literals and include_str!"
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

pub fn run(global_args: &GlobalArgs, args: &BuildArgs) -> Result<(), CliError> {
    let built_module = build(args).map_err(CliError::from)?;
    let output = global_args.output();
    if output.json {
        return output.json(&json!({
            "name": built_module.name,
            "path": built_module.path.display().to_string(),
            "size_bytes": built_module.size_bytes,
            "digest": built_module.digest,
            "kind": built_module.kind,
            "summary": built_module.summary,
        }));
    }
    let digest = built_module.digest.trim_start_matches("sha256:");
    output.line(&format!(
        "{file}: {kind}, {size} bytes, {digest}, imports nothing\n  “{summary}”\n\
         next: kinfold reconciler check {file}",
        file = built_module.path.display(),
        kind = built_module.kind,
        size = built_module.size_bytes,
        digest = &digest[..SHORT_DIGEST_CHARS.min(digest.len())],
        summary = built_module.summary,
    ))
}

/// The output path and metadata of a built module.
struct BuiltModule {
    name: String,
    path: PathBuf,
    size_bytes: u64,
    digest: String,
    kind: &'static str,
    summary: String,
}

/// Returns a function that adds `path` to an I/O error.
pub(super) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> BuildError {
    let path = path.to_owned();
    move |source| BuildError::Io { path, source }
}

fn build(args: &BuildArgs) -> Result<BuiltModule, BuildError> {
    let dir = args.dir.canonicalize().map_err(io_error(&args.dir))?;
    let (name, wasm, local_paths) = if dir.join("Cargo.toml").is_file() {
        // Find the toolchain first, because a missing compiler is the most useful error to report.
        let toolchain = toolchain::find(&dir)?;
        let package = read_package_metadata(&toolchain, &dir)?;
        let core_module = compile(&toolchain, &package, &dir, &args.cargo)?;
        let core_module = fs::read(&core_module).map_err(io_error(&core_module))?;
        let local_paths = private_paths(&toolchain, &package, &dir);
        (package.name, core_module, local_paths)
    } else {
        let compile = match (javascript::is_project(&dir), go::is_project(&dir)) {
            (true, _) => javascript::compile,
            (_, true) => go::compile,
            _ => return Err(BuildError::NoCrate { dir: args.dir.clone() }),
        };
        if !args.cargo.is_empty() {
            return Err(BuildError::UnusedCargoArguments);
        }
        // These toolchains emit only relative paths.
        let (name, wasm) = compile(&dir)?;
        (name, wasm, Vec::new())
    };

    let sandbox = Sandbox::new(SandboxLimits::default(), user_cache::open())?;
    let invalid_module_error = |source| BuildError::Invalid { name: name.clone(), source };
    let linked = link_wasi(wasm.into()).map_err(invalid_module_error)?;
    let component = sandbox.encode(&linked.bytes).map_err(invalid_module_error)?;
    // Validate the module as a node does on upload, so that errors show up at build time.
    let loaded_module = sandbox.prepare(&component).map_err(invalid_module_error)?;
    for path in local_paths {
        if contains_bytes(&component, path.as_bytes()) {
            return Err(BuildError::Path { path });
        }
    }

    let file = format!("{name}.wasm");
    let path = match &args.output {
        Some(path) => path.clone(),
        None if args.dir == Path::new(".") => PathBuf::from(file),
        None => args.dir.join(file),
    };
    // Temporary files default to mode 0600, but a module should be world-readable.
    write_atomically(&path, &component, 0o644)?;
    Ok(BuiltModule {
        name,
        size_bytes: loaded_module.size_bytes(),
        digest: loaded_module.digest().to_string(),
        kind: loaded_module.kind().display_name(),
        summary: loaded_module.description().summary.clone(),
        path,
    })
}

/// Runs a program of `toolchain` to build the module `name`. Its output goes to stderr, because stdout
/// is reserved for the result.
pub(super) fn run_tool(
    command: &mut Command,
    toolchain: &'static str,
    dir: &Path,
    name: &str,
) -> Result<(), BuildError> {
    let program = command.get_program().to_string_lossy().into_owned();
    match command.current_dir(dir).stdin(Stdio::null()).stdout(io::stderr()).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(BuildError::Tool { name: name.to_owned() }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(BuildError::NoTool { program, toolchain })
        }
        Err(error) => Err(io_error(Path::new(&program))(error)),
    }
}

/// Replaces a file atomically, so that readers never see a partial write.
fn write_atomically(path: &Path, bytes: &[u8], mode: u32) -> Result<(), BuildError> {
    let parent = match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    };
    let mut file = tempfile::Builder::new()
        .prefix(".kinfold-build-")
        .permissions(fs::Permissions::from_mode(mode))
        .tempfile_in(parent)
        .map_err(io_error(path))?;
    file.write_all(bytes).map_err(io_error(path))?;
    file.persist(path).map_err(|error| io_error(path)(error.error))?;
    Ok(())
}

fn read_package_metadata(toolchain: &Toolchain, dir: &Path) -> Result<Package, BuildError> {
    let metadata_error = |reason: String| BuildError::Metadata { dir: dir.to_owned(), reason };
    let output = Command::new(&toolchain.cargo)
        .args(["metadata", "--no-deps", "--format-version", "1"])
        .current_dir(dir)
        .stdin(Stdio::null())
        .output()
        .map_err(io_error(&toolchain.cargo))?;
    if !output.status.success() {
        return Err(metadata_error(String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    let metadata: Value = serde_json::from_slice(&output.stdout)
        .map_err(|error| metadata_error(error.to_string()))?;
    let manifest = dir.join("Cargo.toml");
    let as_array = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let package = as_array(&metadata["packages"])
        .into_iter()
        .find(|package| package["manifest_path"].as_str().map(Path::new) == Some(&manifest))
        .ok_or_else(|| metadata_error("the manifest defines no package".to_owned()))?;
    let name = package["name"].as_str().unwrap_or_default().to_owned();
    let is_cdylib = |target: &Value| {
        as_array(&target["crate_types"]).iter().any(|crate_type| crate_type == "cdylib")
    };
    if !as_array(&package["targets"]).iter().any(is_cdylib) {
        return Err(BuildError::NoCdylib { name });
    }
    let target_dir = metadata["target_directory"].as_str().unwrap_or_default();
    Ok(Package { name, manifest, target_dir: PathBuf::from(target_dir) })
}

/// Writes a `RUSTC_WRAPPER` script that adds `--remap-path-prefix` flags. Passing them through
/// `RUSTFLAGS` would override the crate's own flags. The script is identical across builds, so that
/// cargo does not see a new compiler and rebuild.
fn write_rustc_wrapper(toolchain: &Toolchain, package: &Package) -> Result<PathBuf, BuildError> {
    let shell_quote = |text: &str| format!("'{}'", text.replace('\'', "'\\''"));
    let outer_wrapper = std::env::var("RUSTC_WRAPPER").unwrap_or_default();
    let outer_wrapper = match outer_wrapper.as_str() {
        "" => String::new(),
        other => format!("{} ", shell_quote(other)),
    };
    let remap_args = remap_flags(global_remaps(toolchain));
    let remap_args: Vec<String> = remap_args.iter().map(|flag| shell_quote(flag)).collect();
    let text = format!("#!/bin/sh\nexec {outer_wrapper}\"$@\" {}\n", remap_args.join(" "));
    let path = package.target_dir.join("kinfold-rustc");
    if fs::read(&path).ok().as_deref() != Some(text.as_bytes()) {
        fs::create_dir_all(&package.target_dir).map_err(io_error(&package.target_dir))?;
        write_atomically(&path, text.as_bytes(), 0o755)?;
    }
    Ok(path)
}

/// Runs cargo with its normal progress output, and returns the path of the core WASM module.
fn compile(
    toolchain: &Toolchain,
    package: &Package,
    dir: &Path,
    extra_args: &[String],
) -> Result<PathBuf, BuildError> {
    let mut command = Command::new(&toolchain.cargo);
    command
        // Use `cargo rustc` to build only the cdylib. Building an rlib as well would disable LTO.
        .args(["rustc", "--release", "--lib", "--crate-type", "cdylib"])
        .args(["--target", WASM_TARGET, "--message-format", "json-render-diagnostics"])
        .args(&toolchain.arguments)
        .args(extra_args)
        .envs(toolchain.environment.iter().map(|(key, value)| (key, value)))
        .arg("--")
        .args(remap_flags(crate_remaps(package, dir)))
        .env("RUSTC_WRAPPER", write_rustc_wrapper(toolchain, package)?)
        .current_dir(dir)
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    let cargo_error = || BuildError::Cargo { name: package.name.clone() };
    let mut child = command.spawn().map_err(io_error(&toolchain.cargo))?;
    let mut wasm_path = None;
    if let Some(stdout) = child.stdout.take() {
        for line in BufReader::new(stdout).lines() {
            let line = line.map_err(io_error(&toolchain.cargo))?;
            // Skip lines that are not JSON, such as build script output.
            if let Ok(message) = serde_json::from_str::<Value>(&line) {
                wasm_path = wasm_artifact(&message, &package.manifest).or(wasm_path);
            }
        }
    }
    let status = child.wait().map_err(io_error(&toolchain.cargo))?;
    if !status.success() {
        return Err(cargo_error());
    }
    wasm_path.ok_or_else(cargo_error)
}

/// Returns the `.wasm` path from a cargo JSON message, or `None` if the message is not this crate's
/// artifact.
fn wasm_artifact(message: &Value, manifest: &Path) -> Option<PathBuf> {
    if message["reason"] != "compiler-artifact"
        || Path::new(message["manifest_path"].as_str()?) != manifest
    {
        return None;
    }
    let files = message["filenames"].as_array()?;
    files.iter().filter_map(Value::as_str).find(|file| file.ends_with(".wasm")).map(PathBuf::from)
}

/// A local directory and the path that replaces it in the compiled module.
type PathRemap = (PathBuf, String);

/// Returns the rustc path remappings that apply to every crate in the build. The remappings are the
/// same for all module crates, so builds that share a target directory can share artifacts.
fn global_remaps(toolchain: &Toolchain) -> Vec<PathRemap> {
    let home = std::env::var_os("HOME").map(PathBuf::from);
    let home = home.map(|home| (home, "/home".to_owned()));
    let toolchain_dirs = [
        (toolchain.cargo_home.clone(), "/cargo".to_owned()),
        (toolchain.sysroot.clone(), "/rust".to_owned()),
    ];
    sort_remaps(home.into_iter().chain(toolchain_dirs).collect())
}

/// Returns the path remappings for the root crate. Path dependencies inside its directory use
/// relative paths and need none.
fn crate_remaps(package: &Package, dir: &Path) -> Vec<PathRemap> {
    sort_remaps(vec![
        (dir.to_owned(), format!("/{}", package.name)),
        (package.target_dir.clone(), "/target".to_owned()),
    ])
}

/// Sorts remappings so that nested directories come last, because rustc uses the last match. Drops
/// `/`, which matches everything and reveals nothing.
fn sort_remaps(mut remaps: Vec<PathRemap>) -> Vec<PathRemap> {
    remaps.retain(|(source_dir, _)| source_dir.components().count() > 1);
    remaps.sort_by_key(|(source_dir, _)| source_dir.components().count());
    remaps
}

fn remap_flags(remaps: Vec<PathRemap>) -> Vec<String> {
    let flag = |(source_dir, name): PathRemap| {
        format!("--remap-path-prefix={}={name}", source_dir.display())
    };
    remaps.into_iter().map(flag).collect()
}

/// Returns the local paths that must not appear in a built module.
fn private_paths(toolchain: &Toolchain, package: &Package, dir: &Path) -> Vec<String> {
    let remaps = [global_remaps(toolchain), crate_remaps(package, dir)].concat();
    remaps
        .iter()
        .filter_map(|(source_dir, _)| source_dir.to_str())
        .map(|source_dir| format!("{}/", source_dir.trim_end_matches('/')))
        .collect()
}

fn contains_bytes(bytes: &[u8], needle: &[u8]) -> bool {
    bytes.windows(needle.len()).any(|window| window == needle)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn artifact_is_matched_by_manifest_path() {
        let message = json!({
            "reason": "compiler-artifact",
            "manifest_path": "/a b/Cargo.toml",
            "filenames": ["/t/x.d", "/t/wish_list.wasm"],
        });
        let found = wasm_artifact(&message, Path::new("/a b/Cargo.toml"));
        assert_eq!(found, Some(PathBuf::from("/t/wish_list.wasm")));
        assert_eq!(wasm_artifact(&message, Path::new("/other/Cargo.toml")), None);
        assert_eq!(wasm_artifact(&json!({"reason": "build-finished"}), Path::new("/")), None);
    }

    #[test]
    fn nested_directories_are_remapped_last() {
        let package = Package {
            name: "wish-list".to_owned(),
            manifest: PathBuf::from("/a b/wish-list/Cargo.toml"),
            target_dir: PathBuf::from("/a b/wish-list/target"),
        };
        assert_eq!(
            remap_flags(crate_remaps(&package, Path::new("/a b/wish-list"))),
            [
                "--remap-path-prefix=/a b/wish-list=/wish-list",
                "--remap-path-prefix=/a b/wish-list/target=/target",
            ]
        );
        let external_target = Package { target_dir: PathBuf::from("/target"), ..package };
        assert_eq!(
            remap_flags(crate_remaps(&external_target, Path::new("/a b/wish-list"))),
            [
                "--remap-path-prefix=/target=/target",
                "--remap-path-prefix=/a b/wish-list=/wish-list",
            ]
        );
        let root_home = vec![(PathBuf::from("/"), "/home".to_owned())];
        assert!(sort_remaps(root_home).is_empty());
    }

    #[test]
    fn embedded_path_is_detected() {
        assert!(contains_bytes(b"\0/home/ann/x", b"/home/ann/"));
        assert!(!contains_bytes(b"\0/cargo/x", b"/home/ann/"));
        assert!(!contains_bytes(b"", b"/home/ann/"));
    }
}
