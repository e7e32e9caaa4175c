//! Reads and checks the module files that a config file names.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use bytes::Bytes;
use kinfold_base::clock::SeededRng;
use kinfold_cluster::catalog::{Catalog, CatalogChange, Digest};
use kinfold_node::config_file::ConfigModule;
use kinfold_reconcile::cancellation::{LAW_CHECK_TIMEOUT, run_cancellable};
use kinfold_reconcile::registry::{Registry, UploadCheck, built_ins};
use kinfold_reconcile::wasm::{CallError, MAX_MODULE_BYTES, Sandbox, link_wasi};

use crate::config::Config;

/// Reads all module files, as an upload would store them. Fails if one is unreadable, too large or not WebAssembly.
pub(super) fn read_modules(config: &Config) -> anyhow::Result<Vec<ConfigModule>> {
    let mut modules = Vec::new();
    for (name, path) in &config.reconcilers {
        let bytes = read_module(path).with_context(|| error_context(name, path))?;
        modules.push(ConfigModule {
            name: name.clone(),
            path: path.clone(),
            digest: Digest::of(&bytes),
            bytes,
        });
    }
    Ok(modules)
}

fn error_context(name: &str, path: &Path) -> String {
    format!("reconcilers.{name}.path: cannot use {}", path.display())
}

fn read_module(path: &Path) -> anyhow::Result<Bytes> {
    const REMEDY: &str = "specify the .wasm file that `kinfold reconciler build` creates";
    let metadata = std::fs::metadata(path)?;
    anyhow::ensure!(metadata.is_file(), "not a file; {REMEDY}");
    let size = metadata.len();
    anyhow::ensure!(
        size <= MAX_MODULE_BYTES,
        "the file has {size} bytes, more than the {MAX_MODULE_BYTES} allowed"
    );
    let bytes = std::fs::read(path)?;
    anyhow::ensure!(bytes.starts_with(b"\0asm"), "not a WebAssembly module; {REMEDY}");
    Ok(link_wasi(bytes.into())?.bytes)
}

/// Runs the upload checks on the config's module files, and checks the tables that use them.
///
/// # Errors
///
/// Fails if a node would reject a module, or a table could not use its module.
pub fn check_module_files(config: &Config) -> anyhow::Result<()> {
    let modules = read_modules(config)?;
    check_table_options(config, &modules)?;
    if modules.is_empty() {
        return Ok(());
    }
    let dir = tempfile::tempdir().context("failed to create a temporary directory")?;
    let sandbox = Arc::new(Sandbox::new(config.sandbox_limits(), None)?);
    let registry = Registry::open(dir.path().to_owned(), sandbox)?;
    let (mut catalog, seed) = (Catalog::default(), SeededRng::from_system().next_u64());
    for ConfigModule { name, path, bytes, .. } in modules {
        let upload = run_cancellable(
            LAW_CHECK_TIMEOUT,
            || true,
            || registry.validate_upload(&bytes, &UploadCheck::default(), seed),
        );
        catalog.set_reconciler(&name, upload.with_context(|| error_context(&name, &path))?.info);
    }
    for (name, definition) in &config.tables {
        // Ignore other modules and pinned versions, which only the cluster has.
        let mut definition = definition.clone();
        let is_pinned = definition.reconciler_digest.take().is_some();
        definition.reconciler.take_if(|name| is_pinned || !config.reconcilers.contains_key(name));
        definition.reconciler_options.take_if(|_| definition.reconciler.is_none());
        definition.validator.take_if(|name| !config.reconcilers.contains_key(name));
        let change =
            CatalogChange::SetTable { name: name.clone(), definition, base: None, file_edit: None };
        catalog.validate_change(&change).with_context(|| format!("tables.{name}"))?;
    }
    Ok(())
}

/// Lets `modules` and the built-in modules check the `reconciler_options` of the tables that use them.
///
/// # Errors
///
/// Fails if a module rejects a table's options.
pub fn check_table_options(config: &Config, modules: &[ConfigModule]) -> anyhow::Result<()> {
    let files = modules.iter().map(|module| (&*module.name, &*module.bytes));
    let known = BTreeMap::from_iter(built_ins().iter().copied().chain(files));
    let mut sandbox = None;
    // Only the cluster has a pinned version.
    for (name, table) in config.tables.iter().filter(|(_, table)| table.reconciler_digest.is_none())
    {
        let bytes = table.reconciler.as_deref().and_then(|module| known.get(module));
        let Some((bytes, options)) = bytes.zip(table.reconciler_options.as_ref()) else { continue };
        let sandbox = match &mut sandbox {
            Some(sandbox) => sandbox,
            none => none.insert(Sandbox::new(config.sandbox_limits(), None)?),
        };
        let reason = match sandbox.check_options(&*sandbox.load(bytes)?, options) {
            Ok(()) => continue,
            Err(CallError::Rejected(reason)) => reason,
            Err(failure) => format!("the module {failure}"),
        };
        anyhow::bail!("tables.{name}.reconciler_options: {reason}");
    }
    Ok(())
}
