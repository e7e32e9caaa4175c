//! Recognizes the imports with which toolchains expect a JavaScript host, and names the remedy.

use wasmparser::{Parser, Payload};

use super::failure::{InvalidModule, to_single_line};

/// Fails if a core module has such an import. Other errors are left to validation.
pub(super) fn reject_host_imports(module: &[u8]) -> Result<(), InvalidModule> {
    let payloads = Parser::new(0).parse_all(module).map_while(Result::ok);
    let mut sections = payloads.filter_map(|payload| match payload {
        Payload::ImportSection(section) => Some(section),
        _ => None,
    });
    let imports = sections.next().into_iter().flat_map(|section| section.into_imports());
    for import in imports.map_while(Result::ok) {
        let remedy = match (import.module, import.name) {
            ("env", "abort") => "compile AssemblyScript with `--use abort=`, so that errors trap",
            ("env", "seed" | "trace") => "remove the calls of `Math.random` and `trace`",
            (module, _) if module.starts_with("__wbindgen") => {
                "find the crate that calls JavaScript with `cargo tree --target wasm32-unknown-unknown \
                 --invert wasm-bindgen`, and turn off its feature, such as `wasmbind` of chrono or `js` \
                 of getrandom and uuid"
            }
            _ => continue,
        };
        let import = to_single_line(&format!("{}.{}", import.module, import.name));
        return Err(InvalidModule::HostImport { import, remedy });
    }
    Ok(())
}
