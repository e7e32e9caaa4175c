//! The requests that each client sends, the statuses that it must get, and the value that must remain.

use std::collections::BTreeSet;

use kinfold_causality::client_base::ClientBase;
use kinfold_causality::context::Context;
use kinfold_protocol::editing::DocumentEdit;
use kinfold_protocol::editing::documents::BodyFormat;
use kinfold_protocol::editing::documents::DocumentBody;
use kinfold_protocol::message::ItemOperation;
use serde_json::{Value, json};

use crate::client_requests::put_text;
use crate::tests::item_cluster::{add_one, operation, put};

pub const GET: ItemOperation = ItemOperation::Get { raw: false };
const SUCCESS: &[u16] = &[200, 204];

/// What each client does in a loop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Workload {
    Counter,
    /// Adds unique elements, removes some, and deletes or clears what it has read.
    Set,
    Map,
    Cart,
    /// Appends unique elements.
    List,
    Text,
    /// Puts values without a context.
    Overwrite,
    /// Puts values with the context of its previous write.
    Update,
    /// Appends unique elements to a document's array.
    Append,
    /// Saves documents with one new field, each as a creation.
    Fields,
    /// Sends a patch whose test fails, and then one after which it would succeed.
    Guarded,
    /// Deletes an absent item without a context, puts a value, and deletes that.
    Reset,
    /// Puts one new product without a context, and deletes what it has read.
    Union,
}

/// A request, and the statuses that it may get.
pub type Step = (ItemOperation, &'static [u16]);

/// What a client remembers between its requests.
#[derive(Default)]
pub struct Session {
    request_count: u64,
    /// The last element that the client has added and not removed.
    last_element: Option<String>,
    pub last_write: Context,
    /// The context of a read whose elements the client will remove next.
    pub read: Option<Context>,
}

/// What an item must contain once all requests have succeeded.
#[derive(Default)]
pub struct Expected {
    count: u64,
    elements: BTreeSet<String>,
    last_value: Option<String>,
}

fn apply(body: &Value) -> ItemOperation {
    operation(&body.to_string())
}

/// Returns the PUT of a client that has read a 404. It merges with all other creations.
fn save(document: &Value) -> ItemOperation {
    ItemOperation::Edit(DocumentEdit {
        is_replacement: false,
        body: document.to_string().into(),
        is_full_document: true,
        client_context: ClientBase::Absent.to_context(),
        minimal_response: true,
    })
}

fn json_patch(patch: &Value) -> ItemOperation {
    let operation = DocumentBody {
        format: Some(BodyFormat::JsonPatch),
        has_decimals: false,
        json: patch.to_string().as_bytes(),
    }
    .encode()
    .unwrap();
    ItemOperation::ApplyOperation { operation, minimal_response: false, incarnation: None }
}

impl Workload {
    /// Returns whether several clients can use one item, and still know its value.
    pub fn can_share_items(self) -> bool {
        !matches!(self, Self::Overwrite | Self::Update | Self::Guarded | Self::Reset | Self::Union)
    }

    /// Returns whether a request that is applied twice still counts once.
    pub fn cancels_duplicates(self) -> bool {
        matches!(self, Self::Counter | Self::Append | Self::Fields)
    }

    /// Returns the write that creates an item before the clients start, if they need one.
    pub fn creation(self) -> Option<ItemOperation> {
        matches!(self, Self::Append | Self::Guarded)
            .then(|| save(&json!({"entries": [], "gate": 0})))
    }

    /// Chooses a client's next request, and records its effect. `new` is a unique element, and `choice`
    /// a random number below 12.
    pub fn next_step(
        self,
        session: &mut Session,
        expected: &mut Expected,
        (new, choice): (String, u64),
    ) -> Step {
        let is_collection = matches!(self, Self::Set | Self::Map | Self::Cart);
        let append = json!({"op": "add", "path": "/entries/-", "value": new});
        let number = session.request_count;
        session.request_count += 1;
        let operation = match (self, session.read.take(), choice) {
            (_, Some(client_context), 0..4) if is_collection => {
                let body = r#"{"clear":true}"#.into();
                ItemOperation::Edit(DocumentEdit {
                    body,
                    client_context,
                    ..DocumentEdit::default()
                })
            }
            (_, client_context @ Some(_), _) => ItemOperation::Delete { client_context },
            (_, _, 0) if is_collection => return (GET, &[200, 404]),
            (Self::Union, _, 0..3) => return (GET, &[200, 404]),
            (_, _, 1..8) if is_collection && session.last_element.is_some() => {
                let old = session.last_element.take().unwrap();
                expected.elements.remove(&old);
                apply(&if self == Self::Map {
                    json!({"unset": [old]})
                } else {
                    json!({"remove": old})
                })
            }
            (Self::Counter, ..) => {
                expected.count += 1;
                add_one()
            }
            (Self::Reset, ..) if number % 3 != 1 => {
                let status: &[u16] =
                    if expected.last_value.take().is_some() { &[204] } else { &[404] };
                return (ItemOperation::Delete { client_context: None }, status);
            }
            (Self::Overwrite | Self::Reset, ..) => put(expected.last_value.insert(new)),
            (Self::Update, ..) => {
                put_text(session.last_write.clone(), expected.last_value.insert(new).clone().into())
            }
            (Self::Guarded, ..) if number.is_multiple_of(2) => {
                let test = json!({"op": "test", "path": "/gate", "value": number + 1});
                return (json_patch(&json!([test, append])), &[409]);
            }
            (Self::Guarded, ..) => {
                json_patch(&json!([{"op": "add", "path": "/gate", "value": number}]))
            }
            _ => {
                expected.elements.insert(new.clone());
                session.last_element = Some(new.clone());
                match self {
                    Self::Map => apply(&json!({"set": {new: 1}})),
                    Self::List => apply(&json!({"insert": new})),
                    Self::Text => apply(&json!({"insert": new + " "})),
                    Self::Append => json_patch(&json!([append])),
                    Self::Fields => save(&json!({new: 1})),
                    Self::Union => put(&json!({new: 1}).to_string()),
                    _ => apply(&json!({"add": new})),
                }
            }
        };
        (operation, SUCCESS)
    }

    /// Records that a client will remove the elements of this view.
    pub fn on_read(self, expected: &mut Expected, view: &[u8]) {
        self.elements(view).iter().for_each(|element| _ = expected.elements.remove(element));
    }

    /// Compares an item's view, or its absence, with the expected one.
    pub fn check(self, expected: &Expected, view: Option<&[u8]>) -> Result<(), String> {
        let text = view.map(|view| String::from_utf8_lossy(view).into_owned());
        match self {
            Self::Counter if text != Some(expected.count.to_string()) => {
                Err(format!("the counter is {text:?} after {} additions", expected.count))
            }
            Self::Overwrite | Self::Update | Self::Reset if text != expected.last_value => {
                Err(format!("the value is {text:?}, not {:?}", expected.last_value))
            }
            Self::Counter | Self::Overwrite | Self::Update | Self::Reset => Ok(()),
            _ => {
                let mut missing = expected.elements.clone();
                let mut unexpected = view.map(|view| self.elements(view)).unwrap_or_default();
                unexpected.retain(|element| !missing.remove(element));
                if !unexpected.is_empty() {
                    Err(format!("an item has the unexpected elements {unexpected:?}"))
                } else if !missing.is_empty() {
                    Err(format!("an item lacks {missing:?}"))
                } else {
                    Ok(())
                }
            }
        }
    }

    /// Returns each element of a view as often as the view has it.
    fn elements(self, view: &[u8]) -> Vec<String> {
        if self == Self::Text {
            return String::from_utf8_lossy(view).split_whitespace().map(str::to_owned).collect();
        }
        match serde_json::from_slice(view).unwrap() {
            Value::Object(mut document) if self.creation().is_some() => {
                serde_json::from_value(document["entries"].take()).unwrap()
            }
            Value::Object(counts) => {
                let repeat = |(element, count): (String, Value)| {
                    vec![element; count.as_u64().unwrap() as usize]
                };
                counts.into_iter().flat_map(repeat).collect()
            }
            list => serde_json::from_value(list).unwrap(),
        }
    }
}
