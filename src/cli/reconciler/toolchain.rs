//! Locates a Rust toolchain that can compile WASM modules.
//!
//! Guarantees: uses rustup's WebAssembly target if it is installed, and otherwise the toolchain
//! that `scripts/install-wasm-toolchain.sh` unpacks. If there is neither, the error gives the
//! install commands. Nothing is installed or modified.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The compilation target for modules. It has no system interface, so modules need no imports.
pub const WASM_TARGET: &str = "wasm32-unknown-unknown";
/// Environment variable that points to a standalone WASM toolchain.
pub const TOOLCHAIN_DIR_ENV_VAR: &str = "KINFOLD_WASM_TOOLCHAIN";

/// The cargo binary, environment and arguments for building a module.
#[derive(Debug)]
pub struct Toolchain {
    pub cargo: PathBuf,
    pub cargo_home: PathBuf,
    /// The compiler's sysroot, which contains the standard library sources.
    pub sysroot: PathBuf,
    pub environment: Vec<(String, PathBuf)>,
    pub arguments: Vec<String>,
}

/// An error from locating the WASM toolchain.
#[derive(Debug, thiserror::Error)]
pub enum ToolchainError {
    #[error(
        "{program} was not found: install Rust from https://rustup.rs, then `rustup target add \
         {WASM_TARGET}`"
    )]
    NoRust { program: &'static str },
    #[error(
        "the Rust target {WASM_TARGET} is missing; install it with `rustup target add \
         {WASM_TARGET}` or, on Debian if rustup cannot download it, with \
         scripts/install-wasm-toolchain.sh from kinfold's repository (searched in {})",
        searched_dir.display()
    )]
    NoTarget { searched_dir: PathBuf },
    #[error("{TOOLCHAIN_DIR_ENV_VAR} is set to {}, which contains no toolchain; unset it, or \
             install one with scripts/install-wasm-toolchain.sh {}", path.display(), path.display())]
    NotAToolchain { path: PathBuf },
}

/// Finds the toolchain for the crate in `dir`, honouring its rust-toolchain.toml.
pub fn find(dir: &Path) -> Result<Toolchain, ToolchainError> {
    let sysroot = command_output(dir, "rustc", &["--print", "sysroot"])
        .ok_or(ToolchainError::NoRust { program: "rustc" })?;
    let sysroot = PathBuf::from(sysroot);
    let cargo_home = match env::var_os("CARGO_HOME") {
        Some(home) => PathBuf::from(home),
        None => home().join(".cargo"),
    };
    let configured_dir = env::var_os(TOOLCHAIN_DIR_ENV_VAR).map(PathBuf::from);
    if sysroot.join("lib/rustlib").join(WASM_TARGET).join("lib").is_dir() {
        if command_output(dir, "cargo", &["--version"]).is_none() {
            return Err(ToolchainError::NoRust { program: "cargo" });
        }
        return Ok(Toolchain {
            cargo: PathBuf::from("cargo"),
            cargo_home,
            sysroot,
            environment: Vec::new(),
            arguments: Vec::new(),
        });
    }
    let toolchain_dir = configured_dir.clone().unwrap_or_else(|| {
        let cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
        let cache = cache.unwrap_or_else(|| home().join(".cache"));
        cache.join("kinfold/wasm-toolchain")
    });
    if !toolchain_dir.join("complete").is_file() {
        return Err(match configured_dir {
            Some(path) => ToolchainError::NotAToolchain { path },
            None => ToolchainError::NoTarget { searched_dir: toolchain_dir },
        });
    }
    standalone_toolchain(dir, toolchain_dir, cargo_home)
}

/// Configures the standalone rustc with the regular cargo. The standard library is built from
/// source, because Debian does not ship it for this target.
fn standalone_toolchain(
    dir: &Path,
    toolchain_dir: PathBuf,
    cargo_home: PathBuf,
) -> Result<Toolchain, ToolchainError> {
    // Bypass rustup's proxy, which would put its own compiler's libraries first on the library
    // path.
    let cargo = command_output(dir, "rustup", &["which", "cargo"])
        .map(PathBuf::from)
        .or_else(|| command_output(dir, "cargo", &["--version"]).map(|_| PathBuf::from("cargo")))
        .ok_or(ToolchainError::NoRust { program: "cargo" })?;
    let linker = find_linker(&toolchain_dir)
        .ok_or_else(|| ToolchainError::NotAToolchain { path: toolchain_dir.clone() })?;
    let environment = [
        ("RUSTC_BOOTSTRAP", PathBuf::from("1")),
        ("RUSTC", toolchain_dir.join("usr/bin/rustc")),
        ("LD_LIBRARY_PATH", toolchain_dir.join("usr/lib/x86_64-linux-gnu")),
        ("CARGO_TARGET_WASM32_UNKNOWN_UNKNOWN_LINKER", linker),
    ];
    Ok(Toolchain {
        cargo,
        cargo_home,
        sysroot: toolchain_dir,
        environment: environment.map(|(key, value)| (key.to_owned(), value)).into(),
        arguments: vec!["-Zbuild-std=std,panic_abort".to_owned()],
    })
}

fn find_linker(toolchain_dir: &Path) -> Option<PathBuf> {
    let binaries = fs::read_dir(toolchain_dir.join("usr/bin")).ok()?;
    binaries
        .filter_map(Result::ok)
        .map(|entry| entry.path())
        .filter(|path| {
            let name = path.file_name().and_then(|name| name.to_str());
            name.is_some_and(|name| name.starts_with("wasm-ld"))
        })
        .min()
}

fn home() -> PathBuf {
    env::var_os("HOME").map_or_else(|| PathBuf::from("/"), PathBuf::from)
}

/// Runs a command and returns its trimmed stdout. Returns `None` if it is missing, fails or prints
/// nothing.
fn command_output(dir: &Path, program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program)
        .args(arguments)
        .current_dir(dir)
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .output()
        .ok()?;
    let stdout = String::from_utf8(output.stdout).ok()?;
    (output.status.success() && !stdout.trim().is_empty()).then(|| stdout.trim().to_owned())
}
