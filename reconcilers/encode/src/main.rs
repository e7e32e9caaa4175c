//! `kinfold-encode [--allow-imports] CORE.wasm COMPONENT.wasm`: converts a core WebAssembly module
//! to a component.
//!
//! The output is a valid component that imports no functions or resources. Type-only imports are
//! allowed, because a component imports the WIT `types` interface for the records that its exports
//! use. Any other import is reported as an error, and no file is written. `--allow-imports` builds
//! the test module that uploads must reject.

use std::env;
use std::error::Error;
use std::fs;
use std::process::ExitCode;

use wasmparser::component_types::{
    ComponentAnyTypeId, ComponentEntityType, ComponentInstanceTypeId,
};
use wasmparser::types::TypesRef;
use wasmparser::{Payload, Validator, WasmFeatures};
use wit_component::ComponentEncoder;

fn main() -> ExitCode {
    let mut arguments: Vec<String> = env::args().skip(1).collect();
    let allow_imports = arguments.first().is_some_and(|first| first == "--allow-imports");
    if allow_imports {
        arguments.remove(0);
    }
    let [core, component] = &arguments[..] else {
        eprintln!("usage: kinfold-encode [--allow-imports] CORE.wasm COMPONENT.wasm");
        return ExitCode::from(2);
    };
    match encode(core, component, allow_imports) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("kinfold-encode: {core}: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn encode(core: &str, component: &str, allow_imports: bool) -> Result<(), Box<dyn Error>> {
    let bytes = ComponentEncoder::default().module(&fs::read(core)?)?.validate(true).encode()?;
    let imports = imports(&bytes)?;
    if !imports.is_empty() && !allow_imports {
        return Err(format!("a module must have no imports, found: {}", imports.join(", ")).into());
    }
    fs::write(component, bytes)?;
    Ok(())
}

/// Returns the names of the imports that a host would have to provide.
fn imports(component: &[u8]) -> Result<Vec<String>, Box<dyn Error>> {
    let types = Validator::new_with_features(WasmFeatures::default()).validate_all(component)?;
    let types = types.as_ref();
    let mut required = Vec::new();
    let mut depth = 0;
    for payload in wasmparser::Parser::new(0).parse_all(component) {
        match payload? {
            // Skip nested modules and components, whose imports are satisfied internally.
            Payload::ModuleSection { .. } | Payload::ComponentSection { .. } => depth += 1,
            Payload::End(_) if depth > 0 => depth -= 1,
            Payload::ComponentImportSection(section) if depth == 0 => {
                for import in section {
                    let name = import?.name.name;
                    let item = types
                        .component_item_for_import(name)
                        .ok_or_else(|| format!("the import {name} has no type"))?;
                    if !is_type_only(types, item.ty) {
                        required.push(name.to_owned());
                    }
                }
            }
            _ => {}
        }
    }
    Ok(required)
}

/// Returns whether an import contains only type definitions.
fn is_type_only(types: TypesRef<'_>, entity: ComponentEntityType) -> bool {
    let exports_only_types = |id: ComponentInstanceTypeId| {
        types[id].exports.values().all(|export| match export.ty {
            ComponentEntityType::Type { created, .. } => {
                !matches!(created, ComponentAnyTypeId::Resource(_))
            }
            _ => false,
        })
    };
    matches!(entity, ComponentEntityType::Instance(id) if exports_only_types(id))
}
