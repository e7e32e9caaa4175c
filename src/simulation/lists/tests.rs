//! Scan scenario in which only one primary has the latest write.

use bytes::Bytes;

use super::super::{Settings, World};
use super::TABLE;
use crate::protocol::context::Context;
use crate::protocol::effect::{PageAsk, Place};
use crate::protocol::id::{ItemKey, Partition, Position};
use crate::protocol::message::{Ask, ItemRequest, Response};
use crate::protocol::scan::KeyRange;

/// Returns true if a quorum scan includes a write that only one of the two queried primaries has.
/// That primary missed the deletion of other items, so the two replicas' pages end at different
/// keys and the write lies beyond the shorter one.
pub fn shows_what_one_owner_alone_has() -> bool {
    const KEYS: usize = 10;
    let settings = Settings { partitions: 2, mixes_releases: false, ..Settings::quiet(3) };
    let mut world = World::new(1, settings);
    assert!(world.run_until(60_000, World::is_settled));
    let in_first = |number: &usize| {
        let position = Position::of(TABLE, format!("{number:03}").as_bytes());
        position.partition(2) == Partition(0)
    };
    let keys: Vec<String> =
        (0..1_000).filter(in_first).take(KEYS).map(|n| format!("{n:03}")).collect();
    let write = |world: &mut World, node, key: &str, value: Option<&'static str>, w| {
        let ask = match value {
            Some(value) => Ask::Put {
                client: Context::new(),
                value: Bytes::from_static(value.as_bytes()),
                content_type: "text/plain".into(),
                representation: false,
            },
            None => Ask::Delete { client: None },
        };
        let id = world.ask(node, TABLE, key.as_bytes(), |request| ItemRequest {
            ask,
            w,
            strict: true,
            ..request
        });
        world.run(2_000);
        let told = world.responses.remove(&id);
        assert!(matches!(told, Some(Response::Written { .. })), "{told:?}");
    };
    for key in &keys {
        write(&mut world, 0, key, Some("old"), 3);
    }
    for other in [0, 1] {
        world.cut(2, other);
        world.cut(other, 2);
    }
    for key in &keys[..3] {
        write(&mut world, 0, key, None, 2);
    }
    let last = &keys[6];
    write(&mut world, 2, last, Some("new"), 1);
    world.mend();
    let table = world.table_id(TABLE).expect("it is there");
    let ask = PageAsk {
        table,
        place: Place::default(),
        last: Partition(0),
        range: KeyRange::of_table(table),
        buckets: None,
        reverse: false,
        limit: 4,
        raw: true,
        brief: false,
        deleted: false,
        r: 2,
        strict: true,
        background: false,
        timeout_ms: 1_000,
    };
    let id = world.list(2, ask);
    world.run_until(2_000, |world| world.pages.contains_key(&id));
    let page = world.pages.remove(&id).expect("an answer").expect("a page");
    let item = ItemKey::new(table, last.as_bytes(), None);
    page.items.iter().any(|shown| match &shown.response {
        Response::Siblings { set, .. } if shown.key == item => {
            let mut versions = set.siblings();
            versions.any(|(_, version)| version.value.as_deref() == Some(b"new"))
        }
        _ => false,
    })
}
