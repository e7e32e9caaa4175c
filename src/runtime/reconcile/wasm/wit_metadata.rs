//! Adds WIT type metadata to core WebAssembly modules that lack it.
//!
//! Rust's `wit-bindgen` embeds a module's types in a custom section. Toolchains without component
//! support do not, but can still export the right names: a C file can export
//! `kinfold:reconciler/reconcile@1.0.0#fold`. Those names identify one version of kinfold's
//! interface, so kinfold adds the section itself.
//!
//! Guarantees: [`embed_wit_types`] does not change a module that already has the section or exports
//! no kinfold interface. Function signatures are checked later, when the module is encoded as a
//! component.

use std::borrow::Cow;

use wasmparser::{Parser, Payload};
use wit_component::{StringEncoding, embed_component_metadata};
use wit_parser::Resolve;

use super::abi;

/// The WIT source of the reconciler interfaces.
const RECONCILER_WIT: &str = include_str!("../wit/reconciler.wit");

/// Each interface's export name prefix and its name in the WIT source.
const INTERFACES: [(&str, &str); 17] = [
    (abi::RECONCILE_INTERFACE, "reconcile"),
    (abi::SAMPLES_INTERFACE, "samples"),
    (abi::DATA_TYPE_INTERFACE, "data-type"),
    (abi::IDEMPOTENCY_INTERFACE, "once"),
    (abi::STRICT_INTERFACE, "strict"),
    (abi::EDITING_INTERFACE, "editing"),
    (abi::EQUIVALENCE_INTERFACE, "meaning"),
    (abi::VALIDATE_INTERFACE, "validate"),
    (abi::VALIDATE_TTL_INTERFACE, "validate-ttl"),
    (abi::MIGRATION_INTERFACE, "migration"),
    (abi::SAMPLING_INTERFACE, "sampling"),
    (abi::SYNC_INTERFACE, "sync"),
    (abi::OPTIONS_INTERFACE, "options"),
    (abi::LIMITS_INTERFACE, "limits"),
    (abi::DOCUMENT_INTERFACE, "document"),
    (abi::DOCUMENT_DETAILS_INTERFACE, "document-details"),
    (abi::RULE_INTERFACE, "rule"),
];

/// The name prefix of custom sections that hold component type metadata.
const TYPES_SECTION_PREFIX: &str = "component-type";

/// Adds type metadata for the kinfold interfaces that a valid core module exports.
pub(super) fn embed_wit_types(module: &[u8]) -> anyhow::Result<Cow<'_, [u8]>> {
    let exported_interfaces = exported_interfaces(module)?;
    if exported_interfaces.is_empty() {
        return Ok(Cow::Borrowed(module));
    }
    let exports: String =
        exported_interfaces.iter().map(|interface| format!(" export {interface};")).collect();
    let mut resolve = Resolve::default();
    let package = resolve.push_source(
        "reconciler.wit",
        &format!("{RECONCILER_WIT}\nworld exported {{{exports} }}\n"),
    )?;
    let world = resolve.select_world(&[package], Some("exported"))?;
    let mut typed_module = module.to_vec();
    embed_component_metadata(&mut typed_module, &resolve, world, StringEncoding::UTF8, false)?;
    Ok(Cow::Owned(typed_module))
}

/// Returns the kinfold interfaces from which `module` exports functions. The list is empty if the
/// module already has type metadata.
fn exported_interfaces(module: &[u8]) -> anyhow::Result<Vec<&'static str>> {
    let mut export_names: Vec<&str> = Vec::new();
    for payload in Parser::new(0).parse_all(module) {
        match payload? {
            Payload::CustomSection(section) if section.name().starts_with(TYPES_SECTION_PREFIX) => {
                return Ok(Vec::new());
            }
            Payload::ExportSection(exports) => {
                for export in exports {
                    export_names.push(export?.name);
                }
            }
            _ => {}
        }
    }
    let is_exported = |interface: &str| {
        export_names.iter().any(|name| {
            let function_suffix = name.strip_prefix(interface);
            function_suffix.is_some_and(|rest| rest.starts_with('#'))
        })
    };
    let exported_interfaces = INTERFACES.iter().filter(|(name, _)| is_exported(name));
    Ok(exported_interfaces.map(|(_, interface)| *interface).collect())
}

#[cfg(test)]
mod tests {
    use kinfold_cluster::catalog::ModuleKind;

    use super::*;
    use crate::wasm::{InvalidModule, Sandbox, SandboxLimits};

    const C_BITMAP: &[u8] = include_bytes!("../../../../reconcilers/prebuilt/test/c-bitmap.wasm");
    const MISBEHAVE_CORE: &[u8] =
        include_bytes!("../../../../reconcilers/prebuilt/test/misbehave.core.wasm");

    /// Returns the C test module with every occurrence of `from` replaced by `to`, which must have
    /// the same length.
    fn patch_c_module(from: &str, to: &str) -> Vec<u8> {
        assert_eq!(from.len(), to.len());
        let mut bytes = C_BITMAP.to_vec();
        let mut replacements = 0;
        for offset in 0..bytes.len() - from.len() {
            if bytes[offset..].starts_with(from.as_bytes()) {
                bytes[offset..offset + from.len()].copy_from_slice(to.as_bytes());
                replacements += 1;
            }
        }
        assert!(replacements > 0, "{from} is not in the module");
        bytes
    }

    #[test]
    fn wit_types_are_inferred_from_export_names() {
        assert_eq!(exported_interfaces(C_BITMAP).expect("readable"), ["reconcile"]);
        let sandbox = Sandbox::new(SandboxLimits::default(), None).expect("a sandbox");
        let loaded_module = sandbox.load(C_BITMAP).expect("a module");
        assert_eq!(loaded_module.kind(), ModuleKind::Reconciler);
        assert_eq!(loaded_module.description().version, "1.0.0");
        assert_eq!(
            loaded_module.size_bytes(),
            C_BITMAP.len() as u64,
            "the size refers to the uploaded binary"
        );
    }

    #[test]
    fn existing_type_metadata_is_unchanged() {
        for module in [MISBEHAVE_CORE, b"\0asm\x01\0\0\0"] {
            let typed_module = embed_wit_types(module).expect("readable");
            assert!(matches!(typed_module, Cow::Borrowed(bytes) if bytes == module));
        }
    }

    #[test]
    fn error_names_missing_or_wrong_version_export() {
        let sandbox = Sandbox::new(SandboxLimits::default(), None).expect("a sandbox");
        let load_error = |bytes: &[u8]| sandbox.load(bytes).err().expect("refused").to_string();
        let error = load_error(&patch_c_module("1.0.0#describe", "1.0.0#descrobe"));
        assert!(error.contains("function `describe`"), "{error}");
        let error = load_error(&patch_c_module("1.0.0#fold", "1.0.0#gold"));
        assert!(error.contains("function `fold`"), "{error}");
        let error = sandbox.load(&patch_c_module("@1.0.0#", "@9.0.0#"));
        assert_eq!(error.err(), Some(InvalidModule::MissingExport(abi::RECONCILE_INTERFACE)));
    }
}
