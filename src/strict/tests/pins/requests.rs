//! Samples of the requests and responses that nodes forward to group leaders.

use bytes::Bytes;

use super::Pins;
use super::rows::{attempt_id, chores, decision};
use crate::derived::Shelf;
use crate::id::{ItemKey, Partition, TableId};
use crate::range::KeyRange;
use crate::request::{
    Ask, Attempt, Begin, Changed, Condition, Ends, Followed, Following, Item, Left, Listed,
    Listing, Name, Part, Refusal, Request, Response, Verdict, Version,
};
use crate::transactions::{self, Step, Transaction, Who};

pub(super) const TABLE: TableId = TableId(0x0102_0304_0506_0708);
pub(super) const KEY_PREFIX: Shelf = Shelf(*b"prefix01");

pub(crate) fn key() -> ItemKey {
    ItemKey::new(TABLE, b"alice\0", Some(b"\xff"))
}

pub(super) fn value() -> Bytes {
    Bytes::from_static(b"value")
}

pub(crate) fn item() -> Item {
    Item {
        version: Version(300),
        value: value(),
        content_type: "text/plain".into(),
        ends_us: Some(5_000_000),
        written_us: 1_000_000,
        state: Some(Bytes::from_static(b"state")),
    }
}

pub(crate) fn request(ask: Ask) -> Request {
    Request {
        partition: Partition(3),
        key: key(),
        ask,
        attempt: Attempt {
            name: Name(*b"request-id-00001"),
            digest: 77,
            sent_us: 2_000_000,
            is_first: true,
        },
    }
}

fn transaction_steps() -> Vec<Step> {
    let of = attempt_id();
    vec![
        Step::Claim { of, ask: Ask::Get, waits: true },
        Step::Settle { of, committed: true },
        Step::Ask { of, who: Who::Coordinator },
        Step::Decide { of, decision: decision() },
        Step::Release { of },
        Step::Look,
    ]
}

fn operations() -> Vec<Ask> {
    let following = || Following { begin: Begin::After(Version(9)), limit: 10, max_bytes: 1_000 };
    let listing = |reverse| Listing {
        range: KeyRange::of_table(TABLE),
        reverse,
        limit: 10,
        max_bytes: 1_000,
        part: Part::States,
        background: !reverse,
    };
    let part = transactions::Part { partition: Partition(4), key: key(), ask: Ask::Get };
    vec![
        Ask::Get,
        Ask::GetStale,
        Ask::Put {
            value: value(),
            content_type: "text/plain".into(),
            ends: Ends::At(5_000_000),
            condition: Condition::Absent,
        },
        Ask::Delete { condition: Condition::Exists },
        Ask::Operate {
            operation: Bytes::from_static(b"{}"),
            ends: Ends::Unchanged,
            condition: Condition::Exists,
        },
        Ask::List(listing(true)),
        Ask::Follow(following()),
        Ask::Restore { item: Box::new(item()), keeps_version: true },
        Ask::Check { condition: Condition::Absent },
        Ask::Transact(Box::new(Transaction { parts: vec![part] })),
        Ask::Step(Box::new(Step::Look)),
        Ask::Drop,
        Ask::History(KEY_PREFIX, following()),
        Ask::Chore(Box::new(chores().remove(0))),
        Ask::Edit(Bytes::from_static(b"edit")),
    ]
}

pub(super) fn outcomes() -> Vec<Verdict> {
    let version = Version(300);
    vec![
        Verdict::Done { version },
        Verdict::Unmet { version: Some(version) },
        Verdict::NotFound,
        Verdict::Operated { version, value: value(), content_type: "text/plain".into() },
        Verdict::NotOperated { why: "below zero".into(), is_wrong: true },
    ]
}

fn rejections() -> Vec<Refusal> {
    vec![
        Refusal::QuorumUnmet { may_be_done: true },
        Refusal::OutcomeForgotten,
        Refusal::KeyReused,
        Refusal::Overloaded,
        Refusal::NotReady("why".into()),
        Refusal::Storage("why".into()),
        Refusal::Failed("why".into()),
        Refusal::Quarantined("why".into()),
        Refusal::ChangesGone,
        Refusal::Busy,
        Refusal::TableGone,
        Refusal::ValueRefused("why".into()),
    ]
}

pub(crate) fn responses() -> Vec<Response> {
    let changed = Changed { key: key(), at: Version(301), at_us: 1_000_000, left: Left::Ended };
    vec![
        Response::Item(Some(item())),
        Response::Written { verdict: Verdict::NotFound, present: Some(item()) },
        Response::Refused(Refusal::Busy),
        Response::Listed(Listed {
            items: vec![(key(), item())],
            reached: Some(ItemKey::new(TABLE, b"bob", None)),
        }),
        Response::Followed(Followed { changes: vec![changed], reached: Version(302), done: true }),
        Response::Transacted { is_done: true, answers: vec![None, Some(Response::Item(None))] },
        Response::Decided(Some(Box::new(decision()))),
        Response::Seen { item: Some(item()), at: Version(303) },
        Response::Built(vec![KEY_PREFIX]),
    ]
}

pub(super) fn pin(pins: &mut Pins) {
    let expiries = [Ends::Never, Ends::At(1), Ends::After(2), Ends::Unchanged];
    pins.variants("expiry", &expiries);
    let conditions = [
        Condition::None,
        Condition::Exists,
        Condition::Absent,
        Condition::Is(vec![Version(1), Version(300)]),
    ];
    pins.variants("precondition", &conditions);
    pins.variants("list-projection", &[Part::Heads, Part::Values, Part::States]);
    let starts = [Begin::Now, Begin::Start, Begin::After(Version(9))];
    pins.variants("feed-start", &starts);
    let images = [Left::Item(Box::new(item())), Left::Nothing, Left::Ended];
    pins.variants("new-image", &images);
    let callers = [Who::Reader, Who::Coordinator, Who::Stranger];
    pins.variants("transaction-caller", &callers);
    pins.variants("transaction-step", &transaction_steps());
    pins.variants("operation", &operations());
    let requests: Vec<Request> = operations().into_iter().map(request).collect();
    pins.values("request", &requests);
    pins.variants("outcome", &outcomes());
    pins.variants("rejection", &rejections());
    pins.variants("response", &responses());
}
