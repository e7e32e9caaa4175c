//! Messages that only format version 5 and later can carry, and that [`super::all_message_kinds`] lacks.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_cluster::catalog::{
    Catalog, CatalogChange, ChangeOrigin, Consistency, IndexDefinition, Indexes, LawCheckResult,
    ModuleKind, TableDefinition,
};

use super::{context, forward_message, forward_response, key, module_info};
use crate::changes;
use crate::editing::DocumentEdit;
use crate::message::{ItemOperation, Message, MessageId, Rejection, Response};
use crate::rpc::PeerRequest;

/// Returns a catalog with a strict table and the module kinds that release 0.3 added.
fn catalog() -> Catalog {
    let set_reconciler_change = |name: &str, kind| CatalogChange::SetReconciler {
        name: Arc::from(name),
        module: module_info(name, kind, LawCheckResult::Unchecked),
    };
    let index = IndexDefinition {
        lookup_field: "/email".into(),
        sort_field: Some("/day".into()),
        is_local: false,
    };
    let set_table_change = CatalogChange::SetTable {
        name: Arc::from("sales"),
        definition: TableDefinition {
            consistency: Consistency::Strict,
            history: Some(86_400_000),
            indexes: Indexes([(Arc::from("by_email"), index)].into()),
            ..TableDefinition::default()
        },
        base: None,
        file_edit: None,
    };
    let changes = [
        set_reconciler_change("account", ModuleKind::StrictType),
        set_reconciler_change("outline", ModuleKind::EditableType),
        set_table_change,
    ];
    let mut catalog = Catalog::default();
    for (at_us, change) in (1_000_000..).zip(changes) {
        let node_name = Arc::from("a");
        let apply_result = catalog.apply(&change, &ChangeOrigin { at_us, node_name });
        apply_result.expect("a valid change");
    }
    catalog.require_format_version(5);
    catalog
}

/// Returns samples of the messages added in release 0.3.
pub fn messages() -> Vec<Message> {
    let id = MessageId(1);
    let edit = DocumentEdit {
        is_replacement: false,
        body: Bytes::from_static(b"text"),
        is_full_document: true,
        client_context: context(),
        minimal_response: false,
    };
    let rejections =
        [Rejection::ValueRejected("why".into()), Rejection::KeyReused, Rejection::MergeTimedOut];
    let mut messages = vec![
        forward_message(1, ItemOperation::Edit(edit)),
        Message::PeerRequest {
            id,
            request: PeerRequest::Changes(changes::ChangeLogRequest::Poll(key().table())).into(),
        },
        Message::CatalogUpdate { id, catalog: Box::new(catalog()) },
    ];
    messages.extend(rejections.map(|rejection| forward_response(2, Response::Rejected(rejection))));
    messages
}
