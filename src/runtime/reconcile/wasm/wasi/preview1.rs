//! Stubs WASI preview 1 with an *adapter*: a second core module that shares the module's memory.

use std::collections::{BTreeMap, BTreeSet};

use wasmparser::types::EntityType;
use wasmparser::{FuncType, Validator};
use wit_component::ComponentEncoder;

use super::{HELPERS, NOW_SECONDS, link_error};
use crate::wasm::failure::InvalidModule;
use crate::wasm::wit_metadata::embed_wit_types;

/// The name under which a core module imports WASI preview 1.
pub(super) const MODULE: &str = "wasi_snapshot_preview1";
const STUBS: &str = include_str!("preview1.wat");
/// The result of all other functions, `EBADF`. To a runtime, it also means that no directory is open.
const BAD_DESCRIPTOR: u32 = 8;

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

fn encode(module: &[u8], functions: &BTreeMap<&str, &FuncType>) -> anyhow::Result<Vec<u8>> {
    let now_ns = NOW_SECONDS * 1_000_000_000;
    let mut adapter = format!(
        r#"(import "env" "memory" (memory 0))
        (global $now_ns i64 (i64.const {now_ns}))
        (global $bad_descriptor i32 (i32.const {BAD_DESCRIPTOR}))
        {HELPERS} {STUBS}"#
    );
    for (name, signature) in functions {
        let export = format!("(export {name:?})");
        if !STUBS.contains(&export) {
            let params = String::from_iter(signature.params().iter().map(|ty| format!(" {ty}")));
            adapter += &format!(
                "(func {export} (param{params}) (result i32) (global.get $bad_descriptor))"
            );
        }
    }
    let encoder = ComponentEncoder::default().module(&embed_wit_types(module)?)?;
    encoder.adapter(MODULE, &wat::parse_str(adapter)?)?.validate(true).encode()
}
