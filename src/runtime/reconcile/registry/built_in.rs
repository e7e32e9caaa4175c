//! The modules that are embedded in the server. Their source is in `reconcilers/built-in/`.

use std::sync::{LazyLock, OnceLock};

use kinfold_cluster::catalog::{Digest, LawCheckResult, ModuleInfo, ModuleInterfaces, ModuleKind};

/// Embeds the modules. Each entry repeats what the module reports about itself, so that a node can
/// list it without compiling it. A test compares the two.
macro_rules! built_ins {
    ($($name:literal: $kind:ident, eager = $eager:literal, $summary:literal;)*) => {
        /// The built-in modules as first released. Catalogs refer to the digests of these binaries.
        static BUILT_INS: &[(&str, &[u8])] =
            &[$(($name, include_bytes!(concat!("../prebuilt/released/", $name, ".wasm")))),*];

        /// The latest builds of the built-in modules, which run in place of the released binaries.
        pub(crate) static LATEST_BUILT_INS: &[(&str, &[u8])] =
            &[$(($name, include_bytes!(concat!("../prebuilt/", $name, ".wasm")))),*];

        /// The kind, eagerness and summary of each of `BUILT_INS`.
        static DESCRIPTIONS: &[(ModuleKind, bool, &str)] =
            &[$((ModuleKind::$kind, $eager, $summary)),*];
    };
}

built_ins! {
    "cart-union": Reconciler, eager = false,
        "The Dynamo paper's cart: the union of items, the larger quantity of each; a removed item \
         can come back";
    "counter": StrictType, eager = false,
        "A counter for strict tables: each change gives the new number, and none goes below min";
    "json": EditableType, eager = true,
        "A JSON document: concurrent edits of different fields all stay";
    "list": EditableType, eager = true,
        "A list of JSON values in an order of their own, which several people edit";
    "lww": Reconciler, eager = true,
        "Last write wins: the newest written-at, then the greatest dot; a delete is a version like \
         any other";
    "lww-map": DataType, eager = true,
        "A JSON object, last write wins field by field; an unset removes what it saw";
    "or-cart": DataType, eager = true,
        "A cart: concurrent additions add up, a removal removes what it saw and nothing else";
    "or-set": DataType, eager = true,
        "A set of JSON values: a removal removes what it saw, an addition made meanwhile stays";
    "pn-counter": DataType, eager = true,
        "A counter: concurrent additions and subtractions all count, each once";
    "text": EditableType, eager = true,
        "A text that several people edit: all their changes stay";
    "yjs": DataType, eager = true,
        "A Yjs document, which several people edit";
}

/// The name of the built-in module for Yjs documents.
pub const YJS: &str = "yjs";
/// The name of the built-in module for JSON documents.
pub const JSON: &str = "json";

/// The digests of `BUILT_INS`, in the same order.
static BUILT_IN_DIGESTS: LazyLock<Vec<Digest>> =
    LazyLock::new(|| BUILT_INS.iter().map(|(_, bytes)| digest_of(bytes)).collect());

/// Returns the digest of a module. A built-in module is hashed only once per process.
pub(crate) fn digest_of(bytes: &[u8]) -> Digest {
    static DIGESTS: LazyLock<Vec<(&[u8], OnceLock<Digest>)>> = LazyLock::new(|| {
        let builds = BUILT_INS.iter().chain(LATEST_BUILT_INS);
        builds.map(|(_, build)| (*build, OnceLock::new())).collect()
    });
    match DIGESTS.iter().find(|(build, _)| *build == bytes) {
        Some((_, digest)) => *digest.get_or_init(|| Digest::of(bytes)),
        None => Digest::of(bytes),
    }
}

/// Returns the name and released binary of each built-in module.
pub fn built_ins() -> &'static [(&'static str, &'static [u8])] {
    BUILT_INS
}

/// Returns true if `name` is a built-in reconciler.
pub fn is_built_in(name: &str) -> bool {
    BUILT_INS.iter().any(|(built_in, _)| *built_in == name)
}

/// Returns whether a module is declared to render every state that its operations produce. The
/// property tests of the built-in modules show that, whereas the law check can miss a rare state.
pub(crate) fn renders_every_state(digest: Digest) -> bool {
    is_built_in_digest(digest)
}

/// Returns whether a digest is that of a built-in module.
pub(crate) fn is_built_in_digest(digest: Digest) -> bool {
    BUILT_IN_DIGESTS.contains(&digest)
}

/// Returns the binary of the built-in module with this digest, or `None` if there is none.
pub(super) fn built_in_binary(digest: Digest) -> Option<&'static [u8]> {
    let index = BUILT_IN_DIGESTS.iter().position(|candidate| *candidate == digest)?;
    Some(BUILT_INS[index].1)
}

/// Returns the name and metadata of each built-in module, without compiling any.
pub fn describe_built_ins() -> Vec<(&'static str, ModuleInfo)> {
    let modules = BUILT_INS.iter().zip(DESCRIPTIONS);
    let modules = modules.map(|(&(name, bytes), &(kind, eager, summary))| {
        let info = ModuleInfo {
            eager,
            summary: summary.into(),
            law_check: LawCheckResult::BuiltIn,
            built_in: true,
            interfaces: ModuleInterfaces {
                options: name == JSON,
                document: name == JSON,
                ..ModuleInterfaces::default()
            },
            ..ModuleInfo::new(digest_of(bytes), bytes.len() as u64, kind, "0.1.0")
        };
        (name, info)
    });
    modules.collect()
}
