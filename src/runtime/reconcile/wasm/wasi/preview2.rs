//! Stubs WASI preview 2 by composition: a generated component exports all that the module imports, and
//! an outer component connects the two.
//!
//! Most stubs follow from a function's type, so any release of WASI 0.2 works.

use std::collections::BTreeSet;
use std::mem;

use wasm_encoder::{ComponentBuilder, ComponentExportKind};
use wasmparser::Validator;
use wit_component::{ComponentEncoder, DecodedWasm, StringEncoding, embed_component_metadata};
use wit_parser::abi::{AbiVariant, WasmType};
use wit_parser::{Function, Handle, Resolve, Type, TypeDefKind, TypeId, WorldId, WorldItem};

use super::{INTERFACE_PREFIX, helpers, link_error};
use crate::wasm::failure::{InvalidModule, to_single_line};

const MEMORY: &str = include_str!("preview2.wat");

/// Returns the component without WASI imports, and adds the stubbed interfaces to `stubbed`.
pub(super) fn link(
    component: Vec<u8>,
    stubbed: &mut BTreeSet<String>,
) -> Result<Vec<u8>, InvalidModule> {
    let DecodedWasm::Component(mut resolve, id) =
        wit_component::decode(&component).map_err(link_error)?
    else {
        return Err(link_error("this is a WIT package"));
    };
    let (mut imports, world) = (Vec::new(), &resolve.worlds[id]);
    for (key, item) in &world.imports {
        let name = resolve.name_world_key(key);
        let has_only_types = matches!(item, WorldItem::Interface { id, .. }
            if resolve.interfaces[*id].functions.is_empty());
        if !name.starts_with(INTERFACE_PREFIX) && !has_only_types {
            return Err(InvalidModule::ForbiddenImport(to_single_line(&name)));
        }
        imports.push(name);
    }
    let (wasi, types): (Vec<_>, Vec<_>) =
        imports.iter().cloned().partition(|name| name.starts_with(INTERFACE_PREFIX));
    if wasi.is_empty() {
        return Ok(component);
    }
    stubbed.extend(wasi);
    let exports = world.exports.keys().map(|key| resolve.name_world_key(key));
    let exports = Vec::from_iter(exports.filter(|name| name.starts_with("kinfold:")));

    let world = &mut resolve.worlds[id];
    world.exports = mem::take(&mut world.imports);
    let stubs = generate_stubs(&resolve, id).map_err(link_error)?;
    let linked = compose(&stubs, &component, &imports, &types, &exports);
    Validator::new().validate_all(&linked).map_err(link_error)?;
    Ok(linked)
}

/// Gives `component` its `imports` from `stubs`, and exports the interfaces `exports` with the `types`
/// that they use.
fn compose(
    stubs: &[u8],
    component: &[u8],
    imports: &[String],
    types: &[String],
    exports: &[String],
) -> Vec<u8> {
    const INSTANCE: ComponentExportKind = ComponentExportKind::Instance;
    let mut outer = ComponentBuilder::default();
    let [stubs, component] = [stubs, component].map(|bytes| outer.component_raw(None, bytes));
    let stubs = outer.instantiate(None, stubs, Vec::<(&str, _, _)>::new());
    let arguments = Vec::from_iter(imports.iter().map(|name| {
        let instance = outer.alias_export(stubs, name, INSTANCE);
        if types.contains(name) {
            outer.export(name.as_str(), INSTANCE, instance, None);
        }
        (name, INSTANCE, instance)
    }));
    let component = outer.instantiate(None, component, arguments);
    for name in exports {
        let instance = outer.alias_export(component, name, INSTANCE);
        outer.export(name.as_str(), INSTANCE, instance, None);
    }
    outer.finish()
}

/// Builds a component that implements the exports of `world`.
fn generate_stubs(resolve: &Resolve, world: WorldId) -> anyhow::Result<Vec<u8>> {
    let (mut constructors, mut functions) = (String::new(), String::new());
    for (key, item) in &resolve.worlds[world].exports {
        let WorldItem::Interface { id, .. } = item else { continue };
        let (name, interface) = (resolve.name_world_key(key), &resolve.interfaces[*id]);
        for (resource, id) in &interface.types {
            if resolve.types[*id].kind == TypeDefKind::Resource {
                constructors += &format!(
                    r#"(import "[export]{name}" "[resource-new]{resource}"
                    (func $new{} (param i32) (result i32)))"#,
                    id.index()
                );
            }
        }
        for function in interface.functions.values() {
            functions += &stub(resolve, world, &name, function);
        }
    }
    let helpers = helpers();
    let mut module = wat::parse_str(format!("{constructors} {MEMORY} {helpers} {functions}"))?;
    embed_component_metadata(&mut module, resolve, world, StringEncoding::UTF8, false)?;
    ComponentEncoder::default().module(&module)?.validate(true).encode()
}

/// Returns the text of the core function that implements `function`.
fn stub(resolve: &Resolve, world: WorldId, interface: &str, function: &Function) -> String {
    let signature = resolve.wasm_signature(world, AbiVariant::GuestExport, function);
    let [params, results] = [&signature.params, &signature.results]
        .map(|types| Vec::from_iter(types.iter().map(core_type)).join(" "));
    let result = match function.result {
        Some(Type::Id(id)) => Some(&resolve.types[original_type(resolve, id)].kind),
        _ => None,
    };
    let unversioned = interface.split('@').next().unwrap_or_default();
    let body = match (unversioned, function.name.as_str(), result) {
        ("wasi:cli/exit", ..) => "unreachable".to_owned(),
        ("wasi:clocks/wall-clock", "now", _) => "(call $datetime (call $wall_time_ns))".to_owned(),
        ("wasi:clocks/wall-clock", "resolution", _) => "(call $datetime (i64.const 1))".to_owned(),
        ("wasi:clocks/monotonic-clock", "now", _) => "(global.get $elapsed_ns)".to_owned(),
        ("wasi:clocks/monotonic-clock", "resolution", _) => "(i64.const 1)".to_owned(),
        ("wasi:io/poll", "poll", _) => "(call $poll (local.get 0) (local.get 1))".to_owned(),
        (_, "[method]pollable.ready", _) => "(call $is_ready (local.get 0))".to_owned(),
        (_, "[method]pollable.block", _) => {
            "(call $sleep_until (call $deadline_ns (local.get 0)))".to_owned()
        }
        (_, "insecure-seed", _) => {
            "(call $fill_random (global.get $scratch) (i32.const 16)) (global.get $scratch)"
                .to_owned()
        }
        (_, "get-random-u64" | "get-insecure-random-u64", _) => "(call $random)".to_owned(),
        (_, "get-random-bytes" | "get-insecure-random-bytes", _) => {
            "(call $random_list (i32.wrap_i64 (local.get 0)))".to_owned()
        }
        (_, "[method]output-stream.check-write", _) => "(global.get $writable)".to_owned(),
        (
            _,
            "[method]output-stream.write" | "[method]output-stream.blocking-write-and-flush",
            _,
        ) => "(call $print (local.get 1) (local.get 2)) (global.get $empty)".to_owned(),
        (_, "[method]output-stream.flush" | "[method]output-stream.blocking-flush", _) => {
            "(global.get $empty)".to_owned()
        }
        ("wasi:io/streams", _, Some(TypeDefKind::Result(_))) => "(global.get $closed)".to_owned(),
        (.., Some(TypeDefKind::Result(_))) if signature.retptr => "(global.get $failed)".to_owned(),
        (.., Some(TypeDefKind::Result(_))) => "(i32.const 1)".to_owned(),
        (_, name, Some(TypeDefKind::Handle(Handle::Own(resource)))) => {
            let representation = match name {
                "subscribe-instant" => "(call $to_pollable (local.get 0))",
                "subscribe-duration" => {
                    "(call $to_pollable (i64.add (global.get $elapsed_ns) (call $limit (local.get 0))))"
                }
                _ => "(i32.const 0)",
            };
            format!("(call $new{} {representation})", original_type(resolve, *resource).index())
        }
        _ if results.is_empty() => String::new(),
        // As an address, this is `$empty`.
        _ => format!("({results}.const 0)"),
    };
    let name = &function.name;
    format!(r#"(func (export "{interface}#{name}") (param {params}) (result {results}) {body})"#)
}

/// Follows aliases, such as those of `use`, to the definition of a type.
fn original_type(resolve: &Resolve, mut id: TypeId) -> TypeId {
    while let TypeDefKind::Type(Type::Id(target)) = resolve.types[id].kind {
        id = target;
    }
    id
}

fn core_type(ty: &WasmType) -> &'static str {
    match ty {
        WasmType::I32 | WasmType::Pointer | WasmType::Length => "i32",
        WasmType::I64 | WasmType::PointerOrI64 => "i64",
        WasmType::F32 => "f32",
        WasmType::F64 => "f64",
    }
}
