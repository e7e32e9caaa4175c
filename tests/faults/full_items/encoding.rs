//! Represents a collection of unique elements in each built-in type.

use serde_json::{Map, Value, json};

/// A built-in module of eventual tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BuiltIn {
    Lww,
    CartUnion,
    OrCart,
    PnCounter,
    OrSet,
    LwwMap,
    Text,
    List,
    Yjs,
}

/// Each module with its name, which is also the name of its table.
pub const BUILT_INS: [(BuiltIn, &str); 9] = [
    (BuiltIn::Lww, "lww"),
    (BuiltIn::CartUnion, "cart-union"),
    (BuiltIn::OrCart, "or-cart"),
    (BuiltIn::PnCounter, "pn-counter"),
    (BuiltIn::OrSet, "or-set"),
    (BuiltIn::LwwMap, "lww-map"),
    (BuiltIn::Text, "text"),
    (BuiltIn::List, "list"),
    (BuiltIn::Yjs, "yjs"),
];

/// An element, whose text can be recognized in JSON, plain text and Yjs updates.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Element {
    /// The number of the write that added the element, and its Yjs client id.
    pub write: usize,
    /// The element's position in that write, and its Yjs clock.
    pub index: usize,
    pub padding: usize,
}

impl Element {
    pub fn text(&self) -> String {
        format!("<{}-{}-{}>", self.write, self.index, "x".repeat(self.padding))
    }

    /// Returns the elements in a response body, in order.
    pub fn find_all(body: &[u8]) -> Vec<Element> {
        let parse = |text: &str| {
            let (write, rest) = text.split_once('>')?.0.split_once('-')?;
            let (index, padding) = rest.split_once('-')?;
            let padding = padding.len();
            Some(Element { write: write.parse().ok()?, index: index.parse().ok()?, padding })
        };
        String::from_utf8_lossy(body).split('<').filter_map(parse).collect()
    }
}

impl BuiltIn {
    /// Returns whether clients send operations instead of whole values.
    pub fn is_data_type(self) -> bool {
        !matches!(self, BuiltIn::Lww | BuiltIn::CartUnion)
    }

    /// Returns the number of elements that one request can add or remove.
    pub fn max_batch(self) -> usize {
        if self == BuiltIn::OrCart { 1 } else { usize::MAX }
    }

    /// Returns the operation that adds these elements, or the whole value that contains them.
    pub fn addition(self, elements: &[Element]) -> Vec<u8> {
        let texts: Vec<String> = elements.iter().map(Element::text).collect();
        let object = || texts.iter().map(|text| (text.clone(), json!(1))).collect::<Map<_, _>>();
        let body = match self {
            BuiltIn::Lww | BuiltIn::CartUnion => Value::Object(object()),
            BuiltIn::OrCart => json!({"add": texts[0]}),
            BuiltIn::PnCounter => json!({"add": texts.len()}),
            BuiltIn::OrSet => json!({"add_all": texts}),
            BuiltIn::LwwMap => json!({"set": object()}),
            BuiltIn::Text => json!({"insert": texts.concat()}),
            BuiltIn::List => json!({"insert_all": texts}),
            BuiltIn::Yjs => return yjs_insertion(elements),
        };
        body.to_string().into_bytes()
    }

    /// Returns the operation or whole value that removes the first `count` of an item's elements.
    pub fn removal(self, elements: &[Element], count: usize) -> Vec<u8> {
        let (removed, kept) = elements.split_at(count);
        let texts: Vec<String> = removed.iter().map(Element::text).collect();
        let body = match self {
            BuiltIn::Lww | BuiltIn::CartUnion => return self.addition(kept),
            BuiltIn::OrCart => json!({"remove": texts[0]}),
            BuiltIn::PnCounter => json!({"add": -(count as i64)}),
            BuiltIn::OrSet => json!({"remove_all": texts}),
            BuiltIn::LwwMap => json!({"unset": texts}),
            BuiltIn::Text => json!({"at": 0, "delete": texts.concat().len()}),
            BuiltIn::List => json!({"at": 0, "delete": count}),
            BuiltIn::Yjs => return yjs_deletion(removed),
        };
        body.to_string().into_bytes()
    }
}

fn push_varints(update: &mut Vec<u8>, numbers: &[usize]) {
    for mut number in numbers.iter().copied() {
        while number >= 0x80 {
            update.push(number as u8 | 0x80);
            number >>= 7;
        }
        update.push(number as u8);
    }
}

/// Encodes a v1 update in which a new client prepends each element to the array `a`. Unlike
/// appended elements, these remain separate blocks.
fn yjs_insertion(elements: &[Element]) -> Vec<u8> {
    const CONTENT_ANY: usize = 8;
    const HAS_RIGHT_ORIGIN: usize = 0x40;
    const ANY_STRING: usize = 119;
    let (mut update, client) = (Vec::new(), elements[0].write);
    push_varints(&mut update, &[1, elements.len(), client, 0]);
    for element in elements {
        match element.index {
            0 => push_varints(&mut update, &[CONTENT_ANY, 1, 1, b'a'.into()]),
            clock => {
                push_varints(&mut update, &[CONTENT_ANY | HAS_RIGHT_ORIGIN, client, clock - 1])
            }
        }
        let text = element.text();
        push_varints(&mut update, &[1, ANY_STRING, text.len()]);
        update.extend(text.bytes());
    }
    // The delete set is empty.
    update.push(0);
    update
}

/// Encodes a v1 update that has only a delete set. Each client's elements must be consecutive.
fn yjs_deletion(elements: &[Element]) -> Vec<u8> {
    let ranges: Vec<_> = elements.chunk_by(|left, right| left.write == right.write).collect();
    let mut update = Vec::new();
    push_varints(&mut update, &[0, ranges.len()]);
    for range in ranges {
        push_varints(&mut update, &[range[0].write, 1, range[0].index, range.len()]);
    }
    update
}
