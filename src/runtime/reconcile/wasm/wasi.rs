//! Links a module's WASI imports to deterministic stubs, so that standard toolchains can build modules.
//!
//! | import | stub |
//! | --- | --- |
//! | clocks | start at [`NOW_SECONDS`] in every call |
//! | timers and sleeps | advance the clocks, and return at once |
//! | random bytes | the same sequence in every call |
//! | standard output and error | [debug output](super::debug_output) |
//! | arguments, environment, standard input | empty |
//! | files, sockets, HTTP | errors |
//! | exit | a trap |
//!
//! Guarantees: a module without WASI imports is unchanged. Any other becomes a component without
//! imports, which every release can run, and whose bytes depend only on the input.

mod preview1;
mod preview2;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use bytes::Bytes;
use wasmparser::{Parser, Payload, Validator, WasmFeatures};

use super::engine::MAX_TABLE_ELEMENTS;
use super::failure::{InvalidModule, to_single_line};
use super::host_imports::reject_host_imports;
use super::module::MAX_MODULE_BYTES;

/// The time at which a call starts: the start of the year 2000. Go's runtime rejects 0.
const NOW_SECONDS: u64 = 946_684_800;
/// The same with [`Variation::LaterClock`]: the year 2100, which is after any time in real data.
const LATER_SECONDS: u64 = 4_102_444_800;
/// The functions that the stubs of both WASI versions call.
const HELPERS: &str = include_str!("wasi/helpers.wat");
/// The start of the name of every interface of WASI preview 2.
const INTERFACE_PREFIX: &str = "wasi:";

/// A module as it is stored.
#[derive(Clone, Debug)]
pub struct LinkedModule {
    pub bytes: Bytes,
    /// The functions of WASI preview 1, and the interfaces of preview 2, that were replaced.
    pub stubbed_imports: BTreeSet<String>,
}

impl LinkedModule {
    /// Returns whether the module uses a WebAssembly feature that the previous release rejects.
    pub fn uses_new_feature(&self) -> bool {
        let is_valid =
            |features| Validator::new_with_features(features).validate_all(&self.bytes).is_ok();
        let new_features = WasmFeatures::WIDE_ARITHMETIC | WasmFeatures::CM_MAP;
        !is_valid(WasmFeatures::all() - new_features) && is_valid(WasmFeatures::all())
    }
}

/// A change of what the stubs return, with which the law check finds results that depend on them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Variation {
    LaterClock,
    OtherRandomBytes,
}

impl Variation {
    /// The largest [`Self::table_size`].
    pub(super) const MAX_TABLE_SIZE: usize = Variation::OtherRandomBytes.table_size();

    /// Returns the size of the table that the stubs request, and get only with this variation.
    pub(super) const fn table_size(self) -> usize {
        MAX_TABLE_ELEMENTS + 1 + self as usize
    }
}

/// Returns [`HELPERS`] with the constants that they use.
fn helpers() -> String {
    let [now_ns, later_ns] = [NOW_SECONDS, LATER_SECONDS].map(|seconds| seconds * 1_000_000_000);
    let [clock, random] =
        [Variation::LaterClock, Variation::OtherRandomBytes].map(Variation::table_size);
    format!(
        "(global $now_ns i64 (i64.const {now_ns}))
        (global $later_ns i64 (i64.const {later_ns}))
        (global $later_clock i32 (i32.const {clock}))
        (global $other_random_bytes i32 (i32.const {random}))
        {HELPERS}"
    )
}

/// Replaces a module's WASI imports. Can block for a tenth of a second.
pub fn link_wasi(bytes: Bytes) -> Result<LinkedModule, InvalidModule> {
    let mut stubbed_imports = BTreeSet::new();
    // Loading reports a module that is malformed or too large.
    if bytes.len() as u64 > MAX_MODULE_BYTES || !imports_wasi(&bytes).unwrap_or(false) {
        return Ok(LinkedModule { bytes, stubbed_imports });
    }
    let component = if Parser::is_core_wasm(&bytes) {
        reject_host_imports(&bytes)?;
        preview1::link(&bytes, &mut stubbed_imports)?
    } else {
        bytes.to_vec()
    };
    let component = preview2::link(component, &mut stubbed_imports)?;
    Ok(LinkedModule { bytes: component.into(), stubbed_imports })
}

/// Returns whether the outermost module or component imports anything from WASI.
fn imports_wasi(bytes: &[u8]) -> wasmparser::Result<bool> {
    let is_wasi = |name: &str| name == preview1::MODULE || name.starts_with(INTERFACE_PREFIX);
    let (mut depth, mut has_import) = (0, false);
    for payload in Parser::new(0).parse_all(bytes) {
        match payload? {
            Payload::Version { .. } => depth += 1,
            Payload::End(_) => depth -= 1,
            Payload::ImportSection(section) if depth == 1 => {
                for import in section.into_imports() {
                    has_import |= is_wasi(import?.module);
                }
            }
            Payload::ComponentImportSection(section) if depth == 1 => {
                for import in section {
                    has_import |= is_wasi(import?.name.name);
                }
            }
            _ => {}
        }
    }
    Ok(has_import)
}

fn link_error(error: impl std::fmt::Display) -> InvalidModule {
    InvalidModule::NotLinkable(to_single_line(&format!("{error:#}")))
}
