//! Checks that the SDK's bindings match wit-bindgen's output for `wit/reconciler.wit`.
//!
//! The bindings are committed so that SDK users need not compile a generator or WIT parser. Set
//! `KINFOLD_BLESS=1` to regenerate them.

use std::path::{Path, PathBuf};
use std::{env, fs};

use wit_bindgen_core::wit_parser::Resolve;
use wit_bindgen_core::{Files, WorldGenerator};
use wit_bindgen_rust::{Opts, WithOption};

/// The WIT types that map directly to SDK types, without conversion.
const TYPES: &[&str] = &["dot", "item", "sibling", "outcome"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Generates the Rust bindings for one WIT world.
fn generate(world: &str, export_macro: &str) -> String {
    // wit-bindgen rejects mappings for types that a world does not use.
    let uses_types = ![
        "strict-exporter",
        "meaning-exporter",
        "sampling-exporter",
        "sync-exporter",
        "options-exporter",
        "limits-exporter",
        "rule-exporter",
    ]
    .contains(&world);
    let mut resolve = Resolve::default();
    let (package, _) = resolve.push_path(root().join("wit")).expect("a WIT");
    let world = resolve.select_world(&[package], Some(world)).expect("the world is there");
    let types = TYPES.iter().filter(|_| uses_types);
    let with = types.map(|name| {
        let mut chars = name.chars();
        let first = chars.next().expect("a name").to_ascii_uppercase();
        (
            format!("kinfold:reconciler/types@1.0.0/{name}"),
            WithOption::Path(format!("crate::{first}{}", chars.as_str())),
        )
    });
    let mut files = Files::default();
    Opts {
        format: true,
        generate_all: true,
        pub_export_macro: true,
        export_macro_name: Some(export_macro.to_owned()),
        runtime_path: Some("wit_bindgen::rt".to_owned()),
        with: with.collect(),
        ..Opts::default()
    }
    .build()
    .generate(&mut resolve, world, &mut files)
    .expect("bindings");
    let (_, text) = files.iter().next().expect("one file");
    // Two worlds export `reconcile`, and exported macro names must be unique within a crate.
    let text = std::str::from_utf8(text)
        .expect("text")
        .replace("_1_0_0_cabi", &format!("_1_0_0_for_{export_macro}"));
    format!(
        "//! Rust bindings for one WIT world, generated from `wit/reconciler.wit` by the test\n\
         //! `encode/tests/bindings.rs`, which fails if they are out of date.\n\n{text}"
    )
}

#[test]
fn committed_bindings_match_wit() {
    for (world, file, export_macro) in [
        ("checked-reconciler", "reconciler.rs", "export_reconciler"),
        ("data-type-reconciler", "data_type.rs", "export_data_type"),
        ("once-exporter", "once.rs", "export_once"),
        ("strict-exporter", "strict.rs", "export_strict"),
        ("editing-exporter", "editing.rs", "export_editing"),
        ("meaning-exporter", "meaning.rs", "export_meaning"),
        ("migration-exporter", "migration.rs", "export_migration"),
        ("validator", "validator.rs", "export_validator"),
        ("validate-ttl-exporter", "validate_ttl.rs", "export_validate_ttl"),
        ("sync-exporter", "sync.rs", "export_sync"),
        ("options-exporter", "options.rs", "export_options"),
        ("limits-exporter", "limits.rs", "export_limits"),
        ("detailed-document-exporter", "document.rs", "export_document"),
        ("rule-exporter", "rule.rs", "export_rule"),
        ("sampling-exporter", "sampling.rs", "export_sampling"),
    ] {
        let path = root().join("reconcilers/sdk/src/bindings").join(file);
        let expected = generate(world, export_macro);
        if env::var_os("KINFOLD_BLESS").is_some() {
            fs::write(&path, &expected).expect("failed to write the bindings");
        }
        let committed = fs::read_to_string(&path).unwrap_or_default();
        assert!(
            committed == expected,
            "{} does not match wit/reconciler.wit: run this test with KINFOLD_BLESS=1",
            path.display()
        );
    }
}
