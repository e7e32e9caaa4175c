//! Links a module's WASI imports to deterministic stubs, so that standard toolchains can build modules.
//!
//! | import | stub |
//! | --- | --- |
//! | clocks | always [`NOW_SECONDS`] |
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
use wasmparser::{Parser, Payload};

use super::failure::{InvalidModule, to_single_line};
use super::module::MAX_MODULE_BYTES;

/// The time of all clocks: the start of the year 2000. Go's runtime rejects 0.
const NOW_SECONDS: u64 = 946_684_800;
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
    /// Returns a warning that lists the stubs, if there are any.
    pub fn warning(&self) -> Option<String> {
        let names = Vec::from_iter(self.stubbed_imports.iter().map(String::as_str));
        (!names.is_empty()).then(|| {
            format!(
                "the module's WASI imports were linked to stubs ({}). Every call gets the same time \
                 and the same random bytes, so ids made from them are not unique",
                names.join(", ")
            )
        })
    }
}

/// Replaces a module's WASI imports. Can block for a tenth of a second.
pub fn link_wasi(bytes: Bytes) -> Result<LinkedModule, InvalidModule> {
    let mut stubbed_imports = BTreeSet::new();
    // Loading reports a module that is malformed or too large.
    if bytes.len() as u64 > MAX_MODULE_BYTES || !imports_wasi(&bytes).unwrap_or(false) {
        return Ok(LinkedModule { bytes, stubbed_imports });
    }
    let component = if Parser::is_core_wasm(&bytes) {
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
