//! TypeScript and JavaScript module projects: their templates, and compiling them with Node.js.
//!
//! `kinfold reconciler new` copies `sdk/` into the project. Its `build.mjs` derives runtime checks
//! and samples from the author's types, bundles the code, and embeds it in the QuickJS engine.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use kinfold_cluster::catalog::ModuleKind;
use serde_json::Value;

use super::build::{BuildError, io_error, run_tool};
use super::vendored::VendoredFile;

/// The SDK's files, relative to a project's `kinfold/` directory.
pub const SDK: &[VendoredFile] = &[
    ("build.mjs", include_str!("sdk/build.mjs")),
    ("debug.mjs", include_str!("sdk/debug.mjs")),
    ("environment.mjs", include_str!("sdk/environment.mjs")),
    ("exports.mjs", include_str!("sdk/exports.mjs")),
    ("globals.d.ts", include_str!("sdk/globals.d.ts")),
    ("json.mjs", include_str!("sdk/json.mjs")),
    ("polyfills.mjs", include_str!("sdk/polyfills.mjs")),
    ("samples.mjs", include_str!("sdk/samples.mjs")),
    ("types.mjs", include_str!("sdk/types.mjs")),
];
const BUILD_SCRIPT: &str = "kinfold/build.mjs";
const TOOLCHAIN: &str = "Node.js 26 or later, with npm";

/// Returns the paths and templates of a new project's files. The extension of `source_path` selects
/// the language.
pub fn templates(kind: ModuleKind, source_path: &str) -> Vec<(&str, &'static str)> {
    let is_typescript = source_path.ends_with(".ts");
    let source = match (kind, is_typescript) {
        (ModuleKind::Validator, true) => include_str!("template/validator.ts"),
        (ModuleKind::Validator, false) => include_str!("template/validator.js"),
        (_, true) => include_str!("template/merge.ts"),
        (_, false) => include_str!("template/merge.js"),
    };
    let test = match kind {
        ModuleKind::Validator => include_str!("template/tests/validator.js"),
        _ => include_str!("template/tests/merge.js"),
    };
    vec![
        ("package.json", include_str!("template/package.json")),
        ("tsconfig.json", include_str!("template/tsconfig.json")),
        ("README.md", include_str!("template/readme.md")),
        (".gitignore", "/node_modules\n/*.wasm\n"),
        (source_path, source),
        (if is_typescript { "test/index.test.ts" } else { "test/index.test.js" }, test),
    ]
}

/// Returns whether `dir` contains a TypeScript or JavaScript module project.
pub fn is_project(dir: &Path) -> bool {
    dir.join(BUILD_SCRIPT).is_file()
}

/// Compiles the project in `dir`, installing its npm dependencies if any is missing. Returns the
/// module's name and its WebAssembly component.
pub fn compile(dir: &Path) -> Result<(String, Vec<u8>), BuildError> {
    let path = dir.join("package.json");
    let manifest = fs::read(&path).map_err(io_error(&path))?;
    let manifest: Value =
        serde_json::from_slice(&manifest).map_err(|error| io_error(&path)(error.into()))?;
    // The module of a scoped package such as `@shop/cart` is `cart`.
    let name = manifest["name"].as_str().and_then(|name| name.rsplit('/').next());
    let name = name.ok_or_else(|| io_error(&path)(io::Error::other("\"name\" is missing")))?;

    if !has_dependencies(dir, &manifest) {
        let arguments = ["install", "--include=dev", "--ignore-scripts", "--no-audit", "--no-fund"];
        run_tool(Command::new("npm").args(arguments), TOOLCHAIN, dir, name)?;
    }
    let output_dir = tempfile::tempdir().map_err(io_error(&std::env::temp_dir()))?;
    run_tool(Command::new("node").arg(BUILD_SCRIPT).arg(output_dir.path()), TOOLCHAIN, dir, name)?;
    let output = output_dir.path().join("module.wasm");
    Ok((name.to_owned(), fs::read(&output).map_err(io_error(&output))?))
}

/// Returns whether every package that the manifest lists is installed in `dir`.
fn has_dependencies(dir: &Path, manifest: &Value) -> bool {
    ["dependencies", "devDependencies"]
        .into_iter()
        .filter_map(|section| manifest[section].as_object())
        .flat_map(|packages| packages.keys())
        .all(|package| dir.join("node_modules").join(package).join("package.json").is_file())
}
