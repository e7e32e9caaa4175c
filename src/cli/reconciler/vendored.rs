//! The embedded copy of the module SDK, which `kinfold reconciler new` vendors into each new crate.
//!
//! Guarantees: the copy has all files of its crates in `reconcilers/`, and of `wit` (a test
//! checks this), so a new crate uses the same law check as this binary's nodes. Relative paths are
//! preserved, so the manifests work unchanged.
//!
//! `vendored/` contains symlinks to the files, because cargo only packages files inside the crate's
//! directory.

/// A vendored file: its path relative to the new crate's `kinfold/` directory, and its contents.
pub type VendoredFile = (&'static str, &'static str);

macro_rules! files {
    ($($folder:literal: $($file:literal)*;)*) => {
        &[$(
            // Manifests are linked as `manifest.toml`, because cargo excludes any directory with a
            // `Cargo.toml` from the package.
            (
                concat!($folder, "/Cargo.toml"),
                include_str!(concat!("vendored/", $folder, "/manifest.toml")),
            ),
            $((
                concat!($folder, "/", $file),
                include_str!(concat!("vendored/", $folder, "/", $file)),
            )),*
        ),*]
    };
}

/// The WIT interface definition that modules implement.
pub const WIT_INTERFACE: VendoredFile =
    ("wit/reconciler.wit", include_str!("../../../wit/reconciler.wit"));

/// The source files and manifests of the SDK and law check crates.
pub const CRATES: &[VendoredFile] = files! {
    "sdk":
        "src/arena.rs"
        "src/bindings.rs"
        "src/bindings/data_type.rs"
        "src/bindings/document.rs"
        "src/bindings/editing.rs"
        "src/bindings/limits.rs"
        "src/bindings/meaning.rs"
        "src/bindings/migration.rs"
        "src/bindings/once.rs"
        "src/bindings/options.rs"
        "src/bindings/reconciler.rs"
        "src/bindings/rule.rs"
        "src/bindings/sampling.rs"
        "src/bindings/strict.rs"
        "src/bindings/sync.rs"
        "src/bindings/validate_ttl.rs"
        "src/bindings/validator.rs"
        "src/bytes.rs"
        "src/causal.rs"
        "src/causal/clear.rs"
        "src/causal/encoded.rs"
        "src/dice.rs"
        "src/document.rs"
        "src/export.rs"
        "src/json.rs"
        "src/json/text.rs"
        "src/json/text/checked.rs"
        "src/json/text/number.rs"
        "src/json/text/order.rs"
        "src/json/text/recognize.rs"
        "src/json/text/spelling.rs"
        "src/json/unknown_fields.rs"
        "src/lib.rs"
        "src/libraries.rs"
        "src/names.rs"
        "src/names/list.rs"
        "src/operation.rs"
        "src/options.rs"
        "src/sorted_map.rs"
        "src/strict.rs"
        "src/testing.rs"
        "src/testing/replica.rs"
        "src/testing/subject.rs"
        "src/validator.rs"
        "src/varint.rs"
        "src/words.rs";
    "laws":
        "src/case.rs"
        "src/check.rs"
        "src/dice.rs"
        "src/finding.rs"
        "src/hint.rs"
        "src/lib.rs"
        "src/mutate.rs"
        "src/play.rs"
        "src/probe.rs"
        "src/samples.rs"
        "src/shrink.rs"
        "src/subject.rs"
        "src/tell.rs"
        "src/text.rs"
        "src/validator.rs";
};

/// The further crates that a document type needs.
pub const DOCUMENT_CRATES: &[VendoredFile] = files! {
    "document":
        "src/base.rs"
        "src/change.rs"
        "src/codec.rs"
        "src/conflicts.rs"
        "src/digests.rs"
        "src/edit.rs"
        "src/edit/arrays.rs"
        "src/edit/cleanup.rs"
        "src/edit/new_elements.rs"
        "src/edit/pairing.rs"
        "src/edit/sets.rs"
        "src/edit/sums.rs"
        "src/elements.rs"
        "src/history.rs"
        "src/history/edits.rs"
        "src/history/log.rs"
        "src/history/records.rs"
        "src/history/removals.rs"
        "src/instant.rs"
        "src/lib.rs"
        "src/limits.rs"
        "src/old_tuples.rs"
        "src/options.rs"
        "src/orphans.rs"
        "src/patch.rs"
        "src/position.rs"
        "src/scope.rs"
        "src/state.rs"
        "src/sum.rs"
        "src/texts.rs"
        "src/tree.rs"
        "src/types.rs"
        "src/variants.rs"
        "src/version.rs"
        "src/view.rs"
        "src/write.rs";
    "sequence":
        "src/array.rs"
        "src/change.rs"
        "src/diff/align.rs"
        "src/diff/mod.rs"
        "src/diff/text.rs"
        "src/diff/tokens.rs"
        "src/draft/deque.rs"
        "src/draft/list_dedup.rs"
        "src/draft/mod.rs"
        "src/draft/separators.rs"
        "src/draft/text_dedup.rs"
        "src/embedded.rs"
        "src/entry.rs"
        "src/lib.rs"
        "src/run.rs"
        "src/save.rs"
        "src/state.rs"
        "src/types.rs";
};

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    fn collect_files(dir: &Path, name: &str, paths: &mut Vec<String>) {
        for entry in fs::read_dir(dir).unwrap() {
            let entry = entry.unwrap();
            let name = format!("{name}/{}", entry.file_name().to_str().unwrap());
            if entry.file_name() == "tests" {
                // Skip the SDK's own tests, which new crates do not need.
                continue;
            }
            if entry.path().is_dir() {
                collect_files(&entry.path(), &name, paths);
            } else {
                paths.push(name);
            }
        }
    }

    #[test]
    fn all_sdk_files_are_vendored() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("reconcilers");
        let mut paths_on_disk = Vec::new();
        for name in ["sdk", "laws", "document", "sequence"] {
            collect_files(&root.join(name), name, &mut paths_on_disk);
        }
        paths_on_disk.sort();
        let mut vendored_paths: Vec<&str> =
            CRATES.iter().chain(DOCUMENT_CRATES).map(|(path, _)| *path).collect();
        vendored_paths.sort_unstable();
        assert_eq!(vendored_paths, paths_on_disk, "`CRATES` must list every SDK file");
    }

    /// Vendored crates are built outside this repository, where there is no workspace to inherit
    /// from.
    #[test]
    fn vendored_manifests_do_not_inherit_from_workspace() {
        for (path, text) in
            CRATES.iter().chain(DOCUMENT_CRATES).filter(|(path, _)| path.ends_with("Cargo.toml"))
        {
            assert!(
                !text.contains("workspace =") && !text.contains(".workspace"),
                "{path} inherits something"
            );
        }
    }
}
