//! Stubs WASI preview 1 with an *adapter*: a second core module that shares the module's memory.

use std::collections::{BTreeMap, BTreeSet};

use wasm_encoder::Encode;
use wasmparser::types::EntityType;
use wasmparser::{FuncType, Parser, Payload, Validator};
use wit_component::ComponentEncoder;

use super::{helpers, link_error};
use crate::wasm::failure::InvalidModule;
use crate::wasm::wit_metadata::embed_wit_types;

/// The name under which a core module imports WASI preview 1.
pub(super) const MODULE: &str = "wasi_snapshot_preview1";
const STUBS: &str = include_str!("preview1.wat");
/// The result of all other functions, `EBADF`. To a runtime, it also means that no directory is open.
const BAD_DESCRIPTOR: u32 = 8;
/// `EINVAL`.
const INVALID_ARGUMENT: u32 = 28;

/// Converts a core module to a component, and adds the functions that it has stubbed to `stubbed`.
pub(super) fn link(
    module: &[u8],
    stubbed: &mut BTreeSet<String>,
) -> Result<Vec<u8>, InvalidModule> {
    let types = Validator::new().validate_all(module).map_err(link_error)?;
    let mut functions = BTreeMap::new();
    for import in types.as_ref().core_imports().into_iter().flatten() {
        if let (MODULE, name, EntityType::Func(id)) = import {
            functions.insert(name, types[id].unwrap_func());
        }
    }
    stubbed.extend(functions.keys().map(|name| name.escape_debug().to_string()));
    encode(module, &functions).map_err(link_error)
}

/// The encoder rejects an adapter that has a table. So it gets a placeholder with the same imports and
/// exports, which is then replaced.
fn encode(module: &[u8], functions: &BTreeMap<&str, &FuncType>) -> anyhow::Result<Vec<u8>> {
    const MEMORY: &str = r#"(import "env" "memory" (memory 0))"#;
    let (mut placeholder, helpers) = (MEMORY.to_owned(), helpers());
    let mut adapter = format!(
        "{MEMORY}
        (global $invalid_argument i32 (i32.const {INVALID_ARGUMENT}))
        (global $bad_descriptor i32 (i32.const {BAD_DESCRIPTOR}))
        {helpers} {STUBS}"
    );
    for (name, signature) in functions {
        let export = format!("(export {name:?})");
        let [params, results] = [signature.params(), signature.results()]
            .map(|types| String::from_iter(types.iter().map(|ty| format!(" {ty}"))));
        let start = format!("func {export} (param{params})");
        placeholder += &format!("({start} (result{results}) (memory.size) unreachable)");
        if !STUBS.contains(&export) {
            adapter += &format!("({start} (result i32) (global.get $bad_descriptor))");
        }
    }
    let component = ComponentEncoder::default()
        .module(&embed_wit_types(module)?)?
        .adapter(MODULE, &wat::parse_str(placeholder)?)?
        .encode()?;
    let component = replace_adapter(&component, &wat::parse_str(adapter)?)?;
    Validator::new().validate_all(&component)?;
    Ok(component)
}

/// Replaces the core module that imports `env.memory`, which the main module of a component cannot do.
fn replace_adapter(component: &[u8], adapter: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut module_range = 0..0;
    for payload in Parser::new(0).parse_all(component) {
        match payload? {
            Payload::ModuleSection { unchecked_range, .. } => {
                module_range = unchecked_range.start.try_into()?..unchecked_range.end.try_into()?;
            }
            Payload::ImportSection(imports) => {
                let mut imports = imports.into_imports().flatten();
                if imports.any(|import| (import.module, import.name) == ("env", "memory")) {
                    let (mut old_section, mut new_section) = (Vec::new(), Vec::new());
                    component[module_range.clone()].encode(&mut old_section);
                    adapter.encode(&mut new_section);
                    let before = &component[..module_range.end - old_section.len()];
                    return Ok([before, &new_section, &component[module_range.end..]].concat());
                }
            }
            _ => {}
        }
    }
    // A module that imports no WASI function gets no adapter.
    Ok(component.to_vec())
}
