//! Adapters for the benchmarked CRDTs. All operate on serialized states.

use diamond_types::list::encoding::ENCODE_FULL;
use diamond_types::list::{Branch, OpLog};
use kinfold_reconciler::testing::{event, item, join, view};
use kinfold_reconciler::{Change, DataType, Editable, Span};
use kinfold_sequence::Text;
use serde_json::{Value, json};
use yrs::updates::decoder::Decode;
use yrs::{Doc, GetString, OffsetKind, Options, ReadTxn, StateVector, Text as _, Transact, Update};

use crate::Edit;

pub trait Crdt {
    const NAME: &str;
    /// Applies all edits and returns the serialized state.
    fn replay(edits: &[Edit]) -> Vec<u8>;
    fn text(state: &[u8]) -> String;
    /// Inserts one character as a new author and returns the serialized state.
    fn insert_char(state: &[u8], author: u8, position: usize) -> Vec<u8>;
    fn fold(one: &[u8], other: &[u8]) -> Vec<u8>;
}

pub struct Kinfold;

impl Crdt for Kinfold {
    const NAME: &str = "kinfold";

    fn replay(edits: &[Edit]) -> Vec<u8> {
        let mut state: Option<Vec<u8>> = None;
        for (index, edit) in edits.iter().enumerate() {
            if index % 20_000 == 0 {
                eprintln!("edit {index} of {}", edits.len());
            }
            let step = |(at, count, text)| json!({"at": at, "delete": count, "insert": text});
            let unseen = edit.seen.iter().zip(0..).map(|(count, author)| Span {
                actor: event(author, 1).dot.actor,
                first: *count as u64 + 1,
                last: u64::MAX,
            });
            let change = Change {
                body: edit.patches().map(step).collect::<Value>().to_string().into(),
                is_whole: false,
                unseen: unseen.collect(),
            };
            let event = event(edit.agent as u8, edit.seen[edit.agent] as u64 + 1);
            let edited = Text::edit(&item(), state.as_deref(), &change, &event);
            state = Some(edited.expect("the edit is valid"));
        }
        state.unwrap_or_default()
    }

    fn text(state: &[u8]) -> String {
        view::<Text>(state)
    }

    fn insert_char(state: &[u8], author: u8, position: usize) -> Vec<u8> {
        let operation = json!({"at": position, "insert": "x"}).to_string();
        Text::apply(&item(), Some(state), operation.as_bytes(), &event(author, 1))
            .expect("the edit is valid")
    }

    fn fold(one: &[u8], other: &[u8]) -> Vec<u8> {
        join::<Text>(&[one, other])
    }
}

pub struct Yrs;

impl Yrs {
    pub fn load(author: u64, states: &[&[u8]]) -> Doc {
        let doc = Doc::with_options(Options {
            offset_kind: OffsetKind::Utf16,
            ..Options::with_client_id(yrs::ClientID::new(author))
        });
        states.iter().for_each(|state| Yrs::apply(&doc, state));
        doc
    }

    fn apply(doc: &Doc, update: &[u8]) {
        let update = Update::decode_v2(update).expect("an update");
        doc.transact_mut().apply_update(update).expect("the edit is valid");
    }

    pub fn save(doc: &Doc) -> Vec<u8> {
        doc.transact().encode_state_as_update_v2(&StateVector::default())
    }
}

impl Crdt for Yrs {
    const NAME: &str = "yrs";

    /// Keeps one document per author, and delivers other authors' updates when an edit depends on
    /// them.
    fn replay(edits: &[Edit]) -> Vec<u8> {
        let author_count = edits.first().map_or(0, |edit| edit.seen.len());
        let docs: Vec<Doc> = (0..author_count).map(|index| Yrs::load(index as u64, &[])).collect();
        let mut updates = vec![Vec::<Vec<u8>>::new(); author_count];
        let mut delivered = vec![vec![0; author_count]; author_count];
        for edit in edits {
            let doc = &docs[edit.agent];
            for other in (0..author_count).filter(|other| *other != edit.agent) {
                let from = std::mem::replace(&mut delivered[edit.agent][other], edit.seen[other]);
                for update in &updates[other][from..edit.seen[other]] {
                    Yrs::apply(doc, update);
                }
            }
            let text = doc.get_or_insert_text("text");
            let mut transaction = doc.transact_mut();
            for (at, count, inserted) in edit.patches() {
                text.remove_range(&mut transaction, at as u32, count as u32);
                text.insert(&mut transaction, at as u32, inserted);
            }
            if author_count > 1 {
                updates[edit.agent].push(transaction.encode_update_v2());
            }
        }
        let states = docs.iter().map(Yrs::save);
        states.reduce(|one, other| Yrs::fold(&one, &other)).unwrap_or_default()
    }

    fn text(state: &[u8]) -> String {
        let doc = Yrs::load(9, &[state]);
        doc.get_or_insert_text("text").get_string(&doc.transact())
    }

    fn insert_char(state: &[u8], author: u8, position: usize) -> Vec<u8> {
        let doc = Yrs::load(author.into(), &[state]);
        doc.get_or_insert_text("text").insert(&mut doc.transact_mut(), position as u32, "x");
        Yrs::save(&doc)
    }

    fn fold(one: &[u8], other: &[u8]) -> Vec<u8> {
        Yrs::save(&Yrs::load(9, &[one, other]))
    }
}

pub struct DiamondTypes;

impl Crdt for DiamondTypes {
    const NAME: &str = "diamond-types";

    fn replay(edits: &[Edit]) -> Vec<u8> {
        let (mut log, mut versions) = (OpLog::new(), Vec::<Vec<usize>>::new());
        for edit in edits {
            let agent = log.get_or_create_agent_id(&edit.agent.to_string());
            let parents = edit.parents.iter().flatten();
            let mut version: Vec<usize> =
                parents.flat_map(|index| versions[*index].clone()).collect();
            version.sort_unstable();
            for (at, count, inserted) in edit.patches() {
                if count > 0 {
                    version = vec![log.add_delete_at(agent, &version, at..at + count)];
                }
                if !inserted.is_empty() {
                    version = vec![log.add_insert_at(agent, &version, at, inserted)];
                }
            }
            versions.push(version);
        }
        log.encode(ENCODE_FULL)
    }

    fn text(state: &[u8]) -> String {
        let log = OpLog::load_from(state).expect("a log");
        Branch::new_at_tip(&log).content().to_string()
    }

    fn insert_char(state: &[u8], author: u8, position: usize) -> Vec<u8> {
        let mut log = OpLog::load_from(state).expect("a log");
        let agent = log.get_or_create_agent_id(&author.to_string());
        log.add_insert(agent, position, "x");
        log.encode(ENCODE_FULL)
    }

    fn fold(one: &[u8], other: &[u8]) -> Vec<u8> {
        let mut log = OpLog::load_from(one).expect("a log");
        log.decode_and_add(other).expect("a log");
        log.encode(ENCODE_FULL)
    }
}
