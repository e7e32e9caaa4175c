//! Messages that only format version 5 and later can carry, and that [`super::one_of_each`] lacks.

use std::sync::Arc;

use bytes::Bytes;

use super::{context, forward, forwarded, key, module_info};
use crate::catalog::{
    Catalog, CatalogChange, Consistency, IndexDefinition, Indexes, Lawfulness, ModuleKind, Stamp,
    TableDefinition,
};
use crate::changes;
use crate::editing::Edit;
use crate::message::{Ask, Message, MessageId, Refusal, Response};
use crate::questions::Question;

/// Returns a catalog with a strict table and the module kinds that release 0.3 added.
fn catalog() -> Catalog {
    let module = |name: &str, kind| CatalogChange::SetReconciler {
        name: Arc::from(name),
        module: module_info(name, kind, Lawfulness::Unchecked),
    };
    let index =
        IndexDefinition { first: "/email".into(), second: Some("/day".into()), within: false };
    let table = CatalogChange::SetTable {
        name: Arc::from("sales"),
        definition: TableDefinition {
            consistency: Consistency::Strict,
            history: Some(86_400_000),
            indexes: Indexes([(Arc::from("by_email"), index)].into()),
            ..TableDefinition::default()
        },
        seen: None,
    };
    let changes = [
        module("account", ModuleKind::StrictType),
        module("outline", ModuleKind::EditedType),
        table,
    ];
    let mut catalog = Catalog::default();
    for (at_us, change) in (1_000_000..).zip(changes) {
        let by = Arc::from("a");
        let applied = catalog.apply(&change, &Stamp { at_us, by });
        applied.expect("a valid change");
    }
    catalog
}

/// Returns samples of the messages added in release 0.3.
pub fn messages() -> Vec<Message> {
    let id = MessageId(1);
    let edit = Edit {
        body: Bytes::from_static(b"text"),
        is_whole: true,
        client: context(),
        is_brief: false,
    };
    let rejections =
        [Refusal::ValueRefused("why".into()), Refusal::KeyReused, Refusal::StillFolding];
    let mut messages = vec![
        forward(1, Ask::Edit(edit)),
        Message::Ask {
            id,
            question: Question::Changes(changes::Question::Peek(key().table())).into(),
        },
        Message::Adopt { id, catalog: Box::new(catalog()) },
    ];
    messages.extend(rejections.map(|rejection| forwarded(2, Response::Refused(rejection))));
    messages
}
