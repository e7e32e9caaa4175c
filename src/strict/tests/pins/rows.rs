//! Samples of the internal rows that groups store beside items: write intents, transaction records,
//! outbox records, index entries and history records. Their keys are pinned too.

use bytes::Bytes;

use super::Pins;
use super::requests::{KEY_PREFIX, TABLE, item, key, value};
use crate::derived::history::{History, Record};
use crate::derived::index::{self, Index};
use crate::derived::outbox::{self, Letter};
use crate::derived::{Chore, Derivation, Shelf};
use crate::id::Partition;
use crate::request::{Item, Left, Name, Response, Version};
use crate::transactions::claim::{After, Claim};
use crate::transactions::{Decision, Try};

pub(super) fn attempt_id() -> Try {
    Try { name: Name(*b"transaction-0001"), digest: 78, home: Partition(5), begun_us: 2_500_000 }
}

pub(super) fn decision() -> Decision {
    Decision {
        committed: true,
        digest: 78,
        begun_us: 2_500_000,
        told: Some(vec![Some(Response::Item(None)), None]),
        items: vec![(Partition(4), key())],
    }
}

fn secondary_index(is_within: bool) -> Index {
    Index {
        name: "by_email".into(),
        shelf: KEY_PREFIX,
        first: "/email".into(),
        second: (!is_within).then(|| "/day".into()),
        is_within,
        is_born_with_table: !is_within,
    }
}

pub(crate) fn derivation() -> Derivation {
    Derivation {
        table: TABLE,
        revision: 14,
        history: Some(History { shelf: Shelf(*b"prefix02"), for_us: 15 }),
        indexes: vec![secondary_index(false), secondary_index(true)],
    }
}

fn outbox_records() -> Vec<Letter> {
    let record = |(number, value)| Letter { number: Version(number), entry: key(), value };
    [(16, Some(value())), (17, None)].map(record).into()
}

pub(super) fn chores() -> Vec<Chore> {
    vec![
        Chore::Adopt { built: Some(KEY_PREFIX) },
        Chore::Mend { index: KEY_PREFIX, stale: Some(key()) },
        Chore::Deliver { from: Partition(6), letters: outbox_records() },
        Chore::Remove { keys: vec![key()], revision: 14 },
    ]
}

fn pin_transactions(pins: &mut Pins) {
    let results = [After::Same, After::Gone, After::Item(item())];
    pins.variants("intent-result", &results);
    let intents = results.map(|after| Claim { of: attempt_id(), before: Some(item()), after });
    pins.values("intent", &intents);
    pins.value("intent-row", &intents[0].lay(Some(1)));
    pins.value("intent-request-id", &attempt_id().claim(1));
    pins.value("transaction-record", &decision());
    pins.bytes("transaction-record-key", attempt_id().home_key().as_bytes());
}

fn pin_indexes(pins: &mut Pins) {
    pins.variants("background-task", &chores());
    pins.values("outbox-record", &outbox_records());
    pins.bytes("outbox-key", Letter::key(Version(16)).as_bytes());
    let key_of_cursor = outbox::mark_key(Partition(6));
    pins.bytes("outbox-cursor-key", key_of_cursor.as_bytes());
    pins.value("key-prefix", &Shelf::of(&[b"index", b"by_email"]));
    let entry = index::Entry { key: key(), item: Some(item()) };
    pins.value("index-entry", &entry);
    let document = Item {
        value: Bytes::from_static(br#"{"email":"a@example.org","day":-1.5}"#),
        content_type: "application/json".into(),
        ..item()
    };
    for (name, is_local) in [("global", false), ("local", true)] {
        let definition = secondary_index(is_local);
        let entry = definition.key(&key(), &document);
        let entry = entry.expect("valid fields").expect("the item is indexed");
        pins.bytes(&format!("index-key {name}"), entry.as_bytes());
        if !is_local {
            pins.value("index-partition", &index::home(&entry, 256));
        }
    }
}

pub(super) fn pin(pins: &mut Pins) {
    pin_transactions(pins);
    pin_indexes(pins);
    let record = Record {
        key: key(),
        version: Version(301),
        old: Some(item()),
        new: Left::Nothing,
        transaction: Some(attempt_id().name),
    };
    pins.value("history-record", &record);
    let key_of_record = KEY_PREFIX.record(TABLE, Version(301));
    pins.bytes("history-key", key_of_record.as_bytes());
}
