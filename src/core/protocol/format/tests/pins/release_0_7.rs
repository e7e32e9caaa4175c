//! Samples of the messages and records that release 0.7 added or extended.

use kinfold_cluster::catalog::{Catalog, Digest, ModuleInfo, ModuleInterfaces, ModuleKind};
use kinfold_cluster::membership::MembershipRecord;
use serde_json::json;

use crate::editing::documents::BodyFormat;
use crate::format::{self, record, samples};
use crate::message::Rejection;

/// Returns the name and the bytes of each sample about JSON documents.
pub(super) fn documents(version: u32) -> [(&'static str, Vec<u8>); 3] {
    let module = ModuleInfo {
        interfaces: ModuleInterfaces { options: true, document: true, ..Default::default() },
        ..ModuleInfo::new(Digest::of(b"json"), 300, ModuleKind::EditableType, "1.0")
    };
    let table = json!({"reconciler": "json", "reconciler_options": {"fields": {"/n": "sum"}}});
    let mut catalog = Catalog::default();
    catalog.set_reconciler("json", module);
    catalog.set_table("players", serde_json::from_value(table).expect("a definition"));
    let membership = MembershipRecord { catalog, ..samples::persisted_membership() };
    let rejections =
        [Rejection::PatchConflict("why".into()), Rejection::VersionTooOld, Rejection::ItemDeleted];
    let formats = [BodyFormat::Whole, BodyFormat::MergePatch, BodyFormat::JsonPatch];
    [
        ("documents catalog", record::write_membership(&membership)),
        ("documents rejections", format::encode(&rejections, version).expect("they encode")),
        ("documents formats", formats.map(|format| format.tag(b"{}")).concat()),
    ]
}
