//! Stands in for removed values, so that the log is small and does not reveal them.
//!
//! To see that a client has left a value alone, a hash of it is enough. A write from an older version first
//! [recovers](Values) each value that occurs anywhere in its body. The others differ from all that the client
//! has sent, so the view shows them as *placeholders*: strings that no canonical JSON contains. Comparisons
//! then have the same results as with the real values. A write that would store a placeholder is rejected.

use std::borrow::Cow;
use std::collections::BTreeMap;

use kinfold_reconciler::bytes::hash;
use kinfold_reconciler::json::text;

use crate::tree::{Container, Content, Entry, Key, Node};
use crate::view::RuleFn;

/// With 1,000 strings in a request and 1,000 digests, one request in 7 × 10^10 has a false match.
pub const DIGEST_BYTES: usize = 7;
/// The size up to which a string's JSON is kept, because its digest would not be smaller.
const MAX_SHORT_STRING_BYTES: usize = DIGEST_BYTES + 1;
/// The size up to which a value with the policy `whole` is kept, so that a patch can change a part of it. It
/// fits a pair of coordinates.
const MAX_SHORT_WHOLE_BYTES: usize = 40;
/// How a placeholder starts. Canonical JSON does not escape a slash.
const PLACEHOLDER_PREFIX: &str = r#""\/"#;

/// The hash of a string, or of a value with the policy `whole`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Digest {
    pub bytes: [u8; DIGEST_BYTES],
    pub is_container: bool,
}

impl Digest {
    fn of(json: &str) -> Self {
        let [bytes @ .., _] = hash(0, text::normalized(json).as_bytes()).to_le_bytes();
        Digest { bytes, is_container: Container::of(json).is_some() }
    }

    /// Returns the JSON string that stands for the value.
    pub fn placeholder(self) -> String {
        let number = self.bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        format!("{PLACEHOLDER_PREFIX}{number}\"")
    }
}

/// Returns whether a value contains a [placeholder](Digest::placeholder).
pub fn has_placeholder(json: &str) -> bool {
    json.contains(PLACEHOLDER_PREFIX)
}

/// Returns whether a tree has a value of which only the digest is known.
pub fn has_digest(tree: &Node<'_>) -> bool {
    tree.entries.iter().any(Entry::is_digest)
        || tree.children.iter().any(|(_, child)| has_digest(child))
}

/// What a log keeps of removed values.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// The values, which a module's rule needs.
    Values,
    /// Digests of the long ones.
    Digests,
}

impl Retention {
    /// Returns what a module with this rule keeps.
    pub fn of(rule: Option<RuleFn>) -> Self {
        if rule.is_some() { Retention::Values } else { Retention::Digests }
    }

    /// Reduces a removed tree to what the log keeps. `is_in_array` says whether its path has an element.
    pub fn apply(self, tree: &mut Node<'_>, is_in_array: bool) {
        if self == Retention::Values {
            return;
        }
        // The keys and positions of packed elements follow from their values.
        if tree.entries.iter().any(|it| it.packed().is_some_and(|(_, json)| json.contains('"'))) {
            tree.unpack();
        }
        for entry in &mut tree.entries {
            entry.content = Content::Digest(Digest::of(match entry.content {
                Content::Json(json)
                    if json.starts_with('"') && json.len() > MAX_SHORT_STRING_BYTES =>
                {
                    json
                }
                // A field of such a value can identify an element.
                Content::Whole(_) if is_in_array => continue,
                Content::Whole(json) if json.len() > MAX_SHORT_WHOLE_BYTES => json,
                _ => continue,
            }));
        }
        for (key, child) in &mut tree.children {
            self.apply(child, is_in_array || key.is_element());
        }
    }
}

/// Finds the values of some digests.
#[derive(Default)]
pub struct Values<'a> {
    wanted: BTreeMap<Digest, Option<&'a str>>,
    wants_container: bool,
}

impl<'a> Values<'a> {
    /// Looks for the digests of this tree too.
    pub fn want(&mut self, tree: &Node<'_>) {
        tree.for_each(&mut |entry| {
            if let Content::Digest(digest) = entry.content {
                self.wanted.entry(digest).or_default();
                self.wants_container |= digest.is_container;
            }
        });
    }

    pub fn is_empty(&self) -> bool {
        self.wanted.is_empty()
    }

    /// Looks at a value and at all that it contains.
    pub fn search(&mut self, json: &'a str) {
        let container = Container::of(json);
        let may_be_wanted = match container {
            Some(_) => self.wants_container,
            None => json.starts_with('"'),
        };
        if may_be_wanted && let Some(value) = self.wanted.get_mut(&Digest::of(json)) {
            *value = Some(json);
        }
        match container {
            Some(Container::Object) => text::members(json).for_each(|(_, it)| self.search(it)),
            Some(Container::Array) => text::items(json).for_each(|item| self.search(item)),
            None => {}
        }
    }

    /// Looks at the values and the element keys of a tree.
    pub fn search_tree(&mut self, tree: &Node<'a>) {
        for entry in &tree.entries {
            if let Content::Json(json) | Content::Whole(json) = entry.content {
                self.search(json);
            }
        }
        for (key, child) in &tree.children {
            if let Key::Id(Cow::Borrowed(id)) = key {
                self.search(id);
            }
            self.search_tree(child);
        }
    }

    /// Replaces each digest of a tree whose value was found.
    pub fn recover(&self, tree: &mut Node<'a>) {
        for entry in &mut tree.entries {
            if let Content::Digest(digest) = entry.content
                && let Some(Some(json)) = self.wanted.get(&digest)
            {
                entry.content =
                    if digest.is_container { Content::Whole(json) } else { Content::Json(json) };
            }
        }
        tree.children.iter_mut().for_each(|(_, child)| self.recover(child));
    }

    /// Returns the values that were found, in the order of their digests.
    pub fn found(&self) -> impl Iterator<Item = &'a str> {
        self.wanted.values().flatten().copied()
    }

    /// Returns the digests whose values were not found.
    pub fn missing(&self) -> impl Iterator<Item = Digest> {
        self.wanted.iter().filter(|(_, value)| value.is_none()).map(|(digest, _)| *digest)
    }

    pub fn wants(&self, digest: Digest) -> bool {
        self.wanted.contains_key(&digest)
    }
}
