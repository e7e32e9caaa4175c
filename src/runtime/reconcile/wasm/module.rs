//! Validates, compiles and links uploaded WebAssembly binaries.
//!
//! Guarantees: an accepted module exports `reconcile` or `validate`, exports each optional
//! interface with the correct types or not at all, and imports only types. Errors name the
//! offending import or export.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use kinfold_cluster::catalog::{Digest, ModuleInterfaces, ModuleKind, ModuleOptions};
use wasmparser::{Parser, Payload};
use wasmtime::component::types::{ComponentFunc, ComponentItem};
use wasmtime::component::{
    Component, ComponentExportIndex, ComponentNamedList, InstancePre, Lift, Linker, Lower,
};
use wasmtime::{Engine, Module};
use wit_component::ComponentEncoder;

use super::abi::{self, ModuleDescription};
use super::document_abi;
use super::failure::{InvalidModule, to_single_line};
use super::host_imports::reject_host_imports;
use super::host_memory::host_memory_bytes;
use super::sandbox::InstanceState;
use super::wasi::Variation;
use super::wit_metadata;
use crate::ModuleStats;
use crate::module_log::ModuleLog;

/// Maximum module size, which fits an interpreter such as Python. Each module is sent to every node in
/// one message.
pub const MAX_MODULE_BYTES: u64 = 32 << 20;

/// The memory that the compiler needs for each byte of WebAssembly code. Go takes 30, and Python 53.
const COMPILATION_BYTES_PER_CODE_BYTE: usize = 60;
/// Compilations that need more memory than this run one at a time. No built-in module does.
const LARGE_COMPILATION_BYTES: usize = 100 << 20;

/// The number of tables that have their own statistics per module, equal to the catalog's limit on
/// tables. Further names, which need dropped tables, share one entry.
const MAX_COUNTED_TABLES: usize = 1024;

/// The first bytes of a core module: magic number, version and layer.
const CORE_PREAMBLE: &[u8; 8] = b"\0asm\x01\0\0\0";
const COMPONENT_PREAMBLE: &[u8; 8] = b"\0asm\x0d\0\x01\0";

/// A compiled and linked module, ready to be instantiated.
pub struct LoadedModule {
    pub(super) digest: Digest,
    pub(super) size_bytes: u64,
    pub(super) description: ModuleDescription,
    /// Whether the module is for strict tables only.
    pub(super) is_strict_only: bool,
    /// Whether the law check may derive further values from the module's samples.
    pub allows_mutation: bool,
    /// The memory that the module has declared for a small call, or 0.
    pub(super) declared_memory_bytes: u64,
    pub(super) instance_pre: InstancePre<InstanceState>,
    pub(super) exports: ModuleExports,
    pub(super) counters: ModuleCallCounters,
    /// The number of small requests that go to the workers before the next inline attempt.
    pub(super) inline_backoff: AtomicU32,
    /// The recent failures and messages of calls that the worker pool ran.
    pub log: ModuleLog,
}

/// A module with the options that each of its calls receives.
#[derive(Clone, Copy)]
pub struct ConfiguredModule<'a> {
    module: &'a LoadedModule,
    pub(super) options: Option<&'a ModuleOptions>,
    pub(super) variation: Option<Variation>,
    pub(super) is_rule_disabled: bool,
}

impl ConfiguredModule<'_> {
    /// Returns the module with other results of its WASI stubs.
    pub(crate) fn with_variation(self, variation: Variation) -> Self {
        ConfiguredModule { variation: Some(variation), ..self }
    }

    /// Returns a document type without its rule, if it has one that can be disabled.
    pub(super) fn without_rule(self) -> Option<Self> {
        self.exports.disable_rule.map(|_| ConfiguredModule { is_rule_disabled: true, ..self })
    }
}

impl Deref for ConfiguredModule<'_> {
    type Target = LoadedModule;

    fn deref(&self) -> &LoadedModule {
        self.module
    }
}

impl<'a> From<&'a LoadedModule> for ConfiguredModule<'a> {
    fn from(module: &'a LoadedModule) -> Self {
        module.with_options(None)
    }
}

impl<'a> From<&'a Arc<LoadedModule>> for ConfiguredModule<'a> {
    fn from(module: &'a Arc<LoadedModule>) -> Self {
        module.with_options(None)
    }
}

/// The indices of the module's functions.
pub(super) struct ModuleExports {
    /// `describe` and `fold` are `None` if the module only validates writes.
    pub describe: Option<ComponentExportIndex>,
    pub fold: Option<ComponentExportIndex>,
    pub validate: Option<ComponentExportIndex>,
    pub validate_ttl: Option<ComponentExportIndex>,
    pub allows_mutation: Option<ComponentExportIndex>,
    pub generate: Option<ComponentExportIndex>,
    pub equal: Option<ComponentExportIndex>,
    pub check_options: Option<ComponentExportIndex>,
    pub set_options: Option<ComponentExportIndex>,
    pub memory_bytes: Option<ComponentExportIndex>,
    pub disable_rule: Option<ComponentExportIndex>,
    pub data_type: Option<DataTypeExports>,
}

pub(super) struct DataTypeExports {
    pub apply: ComponentExportIndex,
    pub render: ComponentExportIndex,
    pub operations: ComponentExportIndex,
    /// The idempotent variant of `apply`, which deduplicates retried operations.
    pub apply_once: Option<ComponentExportIndex>,
    pub edit: Option<ComponentExportIndex>,
    pub migrate: Option<ComponentExportIndex>,
    pub strict: Option<StrictExports>,
    pub sync: Option<SyncExports>,
    pub document: Option<DocumentExports>,
}

/// The functions of the interface `document`.
#[derive(Clone, Copy)]
pub(super) struct DocumentExports {
    pub write: ComponentExportIndex,
    /// The function of `document-details` that replaces `write`.
    pub detailed_write: Option<ComponentExportIndex>,
    pub read: ComponentExportIndex,
    pub conflicts: ComponentExportIndex,
}

/// The functions of the interface `sync`.
#[derive(Clone, Copy)]
pub(super) struct SyncExports {
    pub combine: ComponentExportIndex,
    pub summarize: ComponentExportIndex,
    pub diff: ComponentExportIndex,
    pub inspect: ComponentExportIndex,
}

/// The functions that a module exports for strict tables.
#[derive(Clone, Copy)]
pub(super) struct StrictExports {
    pub is_strict_only: ComponentExportIndex,
    pub check: ComponentExportIndex,
}

#[derive(Default)]
pub(super) struct ModuleCallCounters {
    by_table: Mutex<BTreeMap<Arc<str>, ModuleStats>>,
    pub fuel_peak: AtomicU64,
    pub memory_peak: AtomicU64,
}

impl LoadedModule {
    /// Returns the module as a table with these options calls it.
    pub fn with_options<'a>(&'a self, options: Option<&'a ModuleOptions>) -> ConfiguredModule<'a> {
        ConfiguredModule { module: self, options, variation: None, is_rule_disabled: false }
    }

    /// Returns the SHA-256 digest of the uploaded binary.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// Returns the size of the uploaded binary.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Returns the metadata from the module's `describe` export.
    pub fn description(&self) -> &ModuleDescription {
        &self.description
    }

    /// Returns the module's kind, derived from the interfaces that it exports.
    pub fn kind(&self) -> ModuleKind {
        match &self.exports.data_type {
            Some(_) if self.is_strict_only => ModuleKind::StrictType,
            Some(exports) if exports.edit.is_some() || exports.document.is_some() => {
                ModuleKind::EditableType
            }
            Some(_) => ModuleKind::DataType,
            None if self.exports.fold.is_none() => ModuleKind::Validator,
            None => ModuleKind::Reconciler,
        }
    }

    /// Returns which of the optional interfaces the module exports.
    pub fn interfaces(&self) -> ModuleInterfaces {
        let data_type = self.exports.data_type.as_ref();
        ModuleInterfaces {
            validate: self.exports.validate.is_some(),
            migration: data_type.is_some_and(|exports| exports.migrate.is_some()),
            options: self.exports.set_options.is_some(),
            document: data_type.is_some_and(|exports| exports.document.is_some()),
        }
    }

    /// Returns true if the module deduplicates retried operations.
    pub fn supports_idempotency(&self) -> bool {
        let exports = self.exports.data_type.as_ref();
        exports.is_some_and(|exports| exports.apply_once.is_some())
    }

    /// Returns true if the module generates sample values for property tests of its merge function.
    #[cfg(test)]
    pub fn has_samples(&self) -> bool {
        self.exports.generate.is_some()
    }

    /// Returns the peak fuel and the peak memory in bytes used by any single call.
    pub fn peak_usage(&self) -> (u64, u64) {
        (
            self.counters.fuel_peak.load(Ordering::Relaxed),
            self.counters.memory_peak.load(Ordering::Relaxed),
        )
    }

    /// Returns the module's execution statistics since it was loaded.
    pub fn stats(&self) -> ModuleStats {
        self.table_stats(&|_| true)
    }

    /// Like [`Self::stats`], for the selected tables.
    pub fn table_stats(&self, is_selected: &dyn Fn(&str) -> bool) -> ModuleStats {
        let by_table = self.counters.by_table.lock().unwrap_or_else(PoisonError::into_inner);
        let selected = by_table.iter().filter(|(table, _)| is_selected(table));
        selected.fold(ModuleStats::default(), |sum, (_, stats)| sum + *stats)
    }

    /// Adds a request to the statistics.
    pub(crate) fn count(&self, table: &Arc<str>, request: ModuleStats) {
        let mut by_table = self.counters.by_table.lock().unwrap_or_else(PoisonError::into_inner);
        let has_entry = by_table.len() < MAX_COUNTED_TABLES || by_table.contains_key(table);
        let stats = by_table.entry(if has_entry { table.clone() } else { "".into() }).or_default();
        *stats = *stats + request;
    }
}

/// Wraps a core module in a component. A component is returned unchanged.
pub(super) fn encode_component(engine: &Engine, bytes: &[u8]) -> Result<Vec<u8>, InvalidModule> {
    if bytes.len() as u64 > MAX_MODULE_BYTES {
        return Err(InvalidModule::TooLarge { size: bytes.len() as u64, limit: MAX_MODULE_BYTES });
    }
    if bytes.starts_with(COMPONENT_PREAMBLE) {
        return Ok(bytes.to_vec());
    }
    if !bytes.starts_with(CORE_PREAMBLE) {
        return Err(InvalidModule::NotWasm);
    }
    reject_host_imports(bytes)?;
    // Validate the core module first, because the component encoder assumes valid input.
    Module::validate(engine, bytes)
        .map_err(|error| InvalidModule::NotCompilable(to_single_line(&format!("{error:#}"))))?;
    // Encode the module as a component. This fails, naming the import, if the module has an import
    // without a WIT type.
    wit_metadata::embed_wit_types(bytes)
        .and_then(|typed_module| {
            ComponentEncoder::default().module(&typed_module)?.validate(true).encode()
        })
        .map_err(|error| InvalidModule::NotEncodable(to_single_line(&format!("{error:#}"))))
}

/// Estimates the memory for compiling a component. Data, such as an interpreter's heap, needs little.
fn compilation_bytes(component: &[u8]) -> usize {
    let payloads = Parser::new(0).parse_all(component).map_while(Result::ok);
    let code_sizes = payloads.filter_map(|payload| match payload {
        Payload::CodeSectionStart { size, .. } => Some(size as usize),
        _ => None,
    });
    code_sizes.sum::<usize>() * COMPILATION_BYTES_PER_CODE_BYTE + 4 * component.len()
}

/// Compiles a component, unless that could exhaust the node's memory.
pub(super) fn compile(engine: &Engine, component: &[u8]) -> Result<Component, InvalidModule> {
    static LARGE_COMPILATION: Mutex<()> = Mutex::new(());
    let needed_bytes = compilation_bytes(component);
    let is_large = needed_bytes > LARGE_COMPILATION_BYTES;
    if is_large && needed_bytes > host_memory_bytes() / 2 {
        return Err(InvalidModule::TooLargeToCompile { needed_mib: needed_bytes >> 20 });
    }
    let _guard = is_large.then(|| LARGE_COMPILATION.lock());
    Component::from_binary(engine, component)
        .map_err(|error| InvalidModule::NotCompilable(to_single_line(&format!("{error:#}"))))
}

/// Type-checks a component's imports and exports, and pre-links it for fast instantiation.
pub(super) fn link(
    engine: &Engine,
    component: &Component,
) -> Result<(InstancePre<InstanceState>, ModuleExports), InvalidModule> {
    check_imports(engine, component)?;
    let interface = ExportedInterface { component, name: abi::RECONCILE_INTERFACE };
    let exports_interface = |name| ExportedInterface { component, name }.is_exported();
    let is_validator =
        exports_interface(abi::VALIDATE_INTERFACE) && !exports_interface(abi::DATA_TYPE_INTERFACE);
    if !interface.is_exported() && !is_validator {
        return Err(InvalidModule::MissingExport(abi::RECONCILE_INTERFACE));
    }
    let mut exports = ModuleExports {
        describe: interface.optional_func::<abi::DescribeParams, abi::DescribeResult>(
            abi::RECONCILE_INTERFACE,
            "describe",
        )?,
        fold: interface
            .optional_func::<abi::FoldParams, abi::FoldResult>(abi::RECONCILE_INTERFACE, "fold")?,
        validate: interface.optional_func::<abi::ValidateParams, abi::CheckResult>(
            abi::VALIDATE_INTERFACE,
            "check",
        )?,
        validate_ttl: interface.optional_func::<abi::ValidateTtlParams, abi::CheckResult>(
            abi::VALIDATE_TTL_INTERFACE,
            "check",
        )?,
        allows_mutation: interface.optional_func::<abi::FlagParams, abi::FlagResult>(
            abi::SAMPLING_INTERFACE,
            "allows-mutation",
        )?,
        generate: interface.optional_func::<abi::GenerateParams, abi::GenerateResult>(
            abi::SAMPLES_INTERFACE,
            "generate",
        )?,
        equal: interface.optional_func::<abi::EqualParams, abi::EqualResult>(
            abi::EQUIVALENCE_INTERFACE,
            "equal",
        )?,
        check_options: interface
            .optional_func::<abi::CheckParams, abi::CheckResult>(abi::OPTIONS_INTERFACE, "check")?,
        set_options: interface
            .optional_func::<abi::CheckParams, ()>(abi::OPTIONS_INTERFACE, "set")?,
        memory_bytes: interface
            .optional_func::<(), (u64,)>(abi::LIMITS_INTERFACE, "memory-bytes")?,
        disable_rule: interface.optional_func::<(), ()>(abi::RULE_INTERFACE, "disable")?,
        data_type: None,
    };
    let interface = ExportedInterface { name: abi::DATA_TYPE_INTERFACE, ..interface };
    if interface.is_exported() {
        exports.data_type = Some(DataTypeExports {
            apply_once: interface.optional_func::<abi::ApplyIdempotentParams, abi::ApplyResult>(
                abi::IDEMPOTENCY_INTERFACE,
                "apply-once",
            )?,
            edit: interface.optional_func::<abi::EditParams, abi::ApplyResult>(
                abi::EDITING_INTERFACE,
                "edit",
            )?,
            migrate: interface.optional_func::<abi::MigrateParams, abi::ApplyResult>(
                abi::MIGRATION_INTERFACE,
                "migrate",
            )?,
            strict: find_strict_table_exports(interface)?,
            sync: find_sync_exports(interface)?,
            document: find_document_exports(interface)?,
            apply: interface.typed_func::<abi::ApplyParams, abi::ApplyResult>("apply")?,
            render: interface.typed_func::<abi::RenderParams, abi::RenderResult>("render")?,
            operations: interface
                .typed_func::<abi::GenerateParams, abi::GenerateResult>("operations")?,
        });
    }
    let instance_pre = Linker::new(engine)
        .instantiate_pre(component)
        .map_err(|error| InvalidModule::ForbiddenImport(to_single_line(&format!("{error:#}"))))?;
    Ok((instance_pre, exports))
}

/// Looks up the exports for strict tables. Returns `None` if the component lacks that interface.
fn find_strict_table_exports(
    interface: ExportedInterface<'_>,
) -> Result<Option<StrictExports>, InvalidModule> {
    let interface = ExportedInterface { name: abi::STRICT_INTERFACE, ..interface };
    if !interface.is_exported() {
        return Ok(None);
    }
    Ok(Some(StrictExports {
        is_strict_only: interface.typed_func::<abi::FlagParams, abi::FlagResult>("is-only")?,
        check: interface.typed_func::<abi::CheckParams<'_>, abi::CheckResult>("check")?,
    }))
}

/// Looks up the exports of `sync`. Returns `None` if the component lacks that interface.
fn find_sync_exports(
    interface: ExportedInterface<'_>,
) -> Result<Option<SyncExports>, InvalidModule> {
    let interface = ExportedInterface { name: abi::SYNC_INTERFACE, ..interface };
    if !interface.is_exported() {
        return Ok(None);
    }
    Ok(Some(SyncExports {
        combine: interface.typed_func::<abi::CombineParams<'_>, abi::ApplyResult>("combine")?,
        summarize: interface.typed_func::<abi::RenderParams<'_>, abi::ApplyResult>("summarize")?,
        diff: interface.typed_func::<abi::DiffParams<'_>, abi::ApplyResult>("diff")?,
        inspect: interface.typed_func::<abi::RenderParams<'_>, abi::ApplyResult>("inspect")?,
    }))
}

/// Looks up the exports of `document`. Returns `None` if the component lacks that interface.
fn find_document_exports(
    interface: ExportedInterface<'_>,
) -> Result<Option<DocumentExports>, InvalidModule> {
    let interface = ExportedInterface { name: abi::DOCUMENT_INTERFACE, ..interface };
    if !interface.is_exported() {
        return Ok(None);
    }
    Ok(Some(DocumentExports {
        write: interface
            .typed_func::<document_abi::WriteParams<'_>, document_abi::WriteResult>("write")?,
        detailed_write: interface
            .optional_func::<document_abi::DetailedParams<'_>, document_abi::DetailedResult>(
                abi::DOCUMENT_DETAILS_INTERFACE,
                "write",
            )?,
        read: interface.typed_func::<abi::RenderParams<'_>, document_abi::ReadResult>("read")?,
        conflicts: interface.typed_func::<abi::RenderParams<'_>, abi::ApplyResult>("conflicts")?,
    }))
}

/// Rejects all imports except type definitions. Those must be allowed, because a component imports
/// the interface that defines the record types of its exports.
fn check_imports(engine: &Engine, component: &Component) -> Result<(), InvalidModule> {
    let component_type = component.component_type();
    for (name, import) in component_type.imports(engine) {
        match import.ty {
            ComponentItem::Type(_) => {}
            ComponentItem::ComponentInstance(instance) => {
                let non_type_imports: Vec<&str> = instance
                    .exports(engine)
                    .filter(|(_, item)| !matches!(item.ty, ComponentItem::Type(_)))
                    .map(|(item, _)| item)
                    .collect();
                if !non_type_imports.is_empty() {
                    return Err(InvalidModule::ForbiddenImport(to_single_line(&format!(
                        "{name} ({})",
                        non_type_imports.join(", ")
                    ))));
                }
            }
            _ => return Err(InvalidModule::ForbiddenImport(to_single_line(name))),
        }
    }
    Ok(())
}

/// A named WIT interface to look up among a component's exports.
#[derive(Clone, Copy)]
struct ExportedInterface<'a> {
    component: &'a Component,
    name: &'static str,
}

impl ExportedInterface<'_> {
    fn is_exported(&self) -> bool {
        self.component.get_export_index(None, self.name).is_some()
    }

    /// Looks up `function` in the optional interface `name`. Returns `None` if that interface is
    /// not exported.
    fn optional_func<Params, Return>(
        self,
        name: &'static str,
        function: &str,
    ) -> Result<Option<ComponentExportIndex>, InvalidModule>
    where
        Params: ComponentNamedList + Lower,
        Return: ComponentNamedList + Lift,
    {
        let interface = ExportedInterface { name, ..self };
        let lookup_result =
            interface.is_exported().then(|| interface.typed_func::<Params, Return>(function));
        lookup_result.transpose()
    }

    /// Looks up an exported function, checks its type and returns its index.
    fn typed_func<Params, Return>(&self, name: &str) -> Result<ComponentExportIndex, InvalidModule>
    where
        Params: ComponentNamedList + Lower,
        Return: ComponentNamedList + Lift,
    {
        let mistyped_error = |reason: String| InvalidModule::MistypedExport {
            export: format!("{} {name}", self.name),
            reason,
        };
        let export = self
            .component
            .get_export(None, self.name)
            .and_then(|(_, instance)| self.component.get_export(Some(&instance), name));
        let (item, index) = export.ok_or_else(|| mistyped_error("it is missing".to_owned()))?;
        let ComponentItem::ComponentFunc(typed_func) = item else {
            return Err(mistyped_error("not a function".to_owned()));
        };
        self.typecheck::<Params, Return>(&typed_func)
            .map_err(|error| mistyped_error(to_single_line(&format!("{error:#}"))))?;
        Ok(index)
    }

    fn typecheck<Params, Return>(&self, func: &ComponentFunc) -> wasmtime::Result<()>
    where
        Params: ComponentNamedList + Lower,
        Return: ComponentNamedList + Lift,
    {
        func.typecheck::<Params, Return>(&self.component.component_type().instance_type())
    }
}
