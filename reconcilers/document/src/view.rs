//! Computes the JSON of a tree. Each register's concurrent entries yield one winner.

use std::borrow::Cow;
use std::cmp::Reverse;

use kinfold_reconciler::json::text::{self, Ordered};
use kinfold_reconciler::varint::Fault;
use kinfold_sequence::embedded;

use crate::options::{self, Options, Policy, Step};
use crate::sum::{self, Sum};
use crate::tree::{Container, Content, Entry, Key, Node};
use crate::version::Version;

/// Receives a JSON Pointer and the concurrent values there, and may return their canonical merge.
pub type RuleFn = fn(&str, &[String]) -> Option<String>;

/// One of a register's concurrent values, which several entries may share.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Candidate<'a> {
    Json(&'a str),
    Container(Container),
    Sum,
    Text,
}

impl<'a> Candidate<'a> {
    pub fn of(entry: &Entry<'a>) -> Option<Self> {
        Some(match entry.content {
            Content::Json(json) | Content::Whole(json) => Candidate::Json(json),
            Content::Container(container) => Candidate::Container(container),
            Content::Sum(_) => Candidate::Sum,
            Content::Text(_) => Candidate::Text,
            Content::Position(_) | Content::Removed => return None,
        })
    }
}

/// The outcome of a register.
#[derive(Default)]
pub struct Resolution<'a> {
    /// `None` if the register has no value.
    pub winner: Option<Candidate<'a>>,
    /// The values that neither a policy nor the rule has merged, newest first.
    pub losers: Vec<Candidate<'a>>,
    /// What the rule has returned in place of the winner.
    pub ruling: Option<String>,
}

impl Resolution<'_> {
    /// Returns the kind of children that the value consists of.
    pub fn container(&self) -> Option<Container> {
        match self.winner {
            Some(Candidate::Container(container)) if self.ruling.is_none() => Some(container),
            _ => None,
        }
    }
}

/// An array element: its position, and its index among the children.
pub type Element<'n> = (&'n [u64], usize);

/// Walks a tree as one client sees it.
pub struct View<'a, 'v> {
    pub options: &'v Options,
    pub rule: Option<RuleFn>,
    pub version: &'v Version,
    /// The path of the node that is being visited.
    pub path: Vec<Step<'a>>,
}

impl<'a, 'v> View<'a, 'v> {
    pub fn policy(&self) -> &'v Policy {
        self.options.policy(&self.path)
    }

    pub fn is_visible(&self, entry: &Entry<'_>) -> bool {
        self.version.has_seen(entry.stamp)
    }

    /// Returns whether a register has a value.
    pub fn is_present(&self, node: &Node<'_>) -> bool {
        node.entries.iter().any(|entry| entry.is_value() && self.is_visible(entry))
    }

    /// Runs `visit` with a child's path.
    pub fn enter<T>(
        &mut self,
        key: &Key<'a>,
        index: usize,
        visit: impl FnOnce(&mut Self) -> T,
    ) -> T {
        self.path.push((key.clone(), index));
        let result = visit(self);
        self.path.pop();
        result
    }

    /// Chooses a register's value.
    pub fn resolve(&mut self, node: &Node<'a>) -> Result<Resolution<'a>, Fault> {
        let visible = node.entries.iter().filter(|entry| self.is_visible(entry));
        let mut candidates =
            visible.filter_map(|entry| Some((Reverse(entry.stamp.time), Candidate::of(entry)?)));
        let (Some(first), Some(second)) = (candidates.next(), candidates.next()) else {
            let winner =
                node.entries.iter().filter(|entry| self.is_visible(entry)).find_map(Candidate::of);
            return Ok(Resolution { winner, ..Resolution::default() });
        };
        let mut by_age = Vec::from_iter([first, second].into_iter().chain(candidates));
        by_age.sort_unstable();
        let mut distinct: Vec<(Candidate<'a>, Option<Cow<'a, str>>)> = Vec::new();
        for (_, candidate) in by_age {
            if distinct.iter().all(|(other, _)| *other != candidate) {
                let json = self.scalar(node, candidate)?;
                if json.is_none() || distinct.iter().all(|(_, other)| *other != json) {
                    distinct.push((candidate, json));
                }
            }
        }
        if let Some(index) = self.choose_by_policy(&distinct) {
            return Ok(Resolution { winner: Some(distinct[index].0), ..Resolution::default() });
        }
        let mut losers = Vec::from_iter(distinct.into_iter().map(|(candidate, _)| candidate));
        let ruling = match self.rule.filter(|_| losers.len() > 1) {
            Some(rule) => {
                let values = losers.iter().map(|candidate| self.json_of(node, *candidate));
                let values = values.collect::<Result<Vec<_>, _>>()?;
                rule(&options::pointer(&self.path), &values)
            }
            None => None,
        };
        let winner = Some(losers.remove(0));
        losers.retain(|_| ruling.is_none());
        Ok(Resolution { winner, losers, ruling })
    }

    fn choose_by_policy(&self, values: &[(Candidate<'a>, Option<Cow<'a, str>>)]) -> Option<usize> {
        let values = values.iter().map(|(_, json)| json.as_deref()).collect::<Option<Vec<_>>>()?;
        let indexes = 0..values.len();
        match self.policy() {
            Policy::Max => indexes.max_by_key(|index| Ordered(values[*index])),
            // Without this filter, null would be the minimum of any values.
            Policy::Min => {
                indexes.min_by_key(|index| (values[*index] == "null", Ordered(values[*index])))
            }
            Policy::Order(order) => {
                let rank = |index: usize| {
                    Some((order.iter().position(|value| value == values[index])?, index))
                };
                indexes.filter_map(rank).max().map(|(_, index)| index)
            }
            _ => None,
        }
    }

    /// Returns a candidate's JSON, unless it consists of children.
    fn scalar(
        &self,
        node: &Node<'a>,
        candidate: Candidate<'a>,
    ) -> Result<Option<Cow<'a, str>>, Fault> {
        Ok(Some(match candidate {
            Candidate::Json(json) => json.into(),
            Candidate::Container(_) => return Ok(None),
            Candidate::Sum => sum::format(self.sum(node)).into(),
            Candidate::Text => {
                let state = join_texts(node.entries.iter(), None)?.ok_or("a text has no state")?;
                let mut json = Vec::new();
                text::put_string(&mut json, &embedded::text(&state, &self.version.unseen)?);
                String::from_utf8(json).expect("escaping preserves UTF-8").into()
            }
        }))
    }

    /// Returns the value of a register's summed entries.
    pub fn sum(&self, node: &Node<'_>) -> sum::Amount {
        let mut joined = Sum::default();
        for entry in node.entries.iter().filter(|entry| self.is_visible(entry)) {
            let Content::Sum(sum) = &entry.content else { continue };
            match sum.missed {
                Some((stamp, own_value)) if !self.version.has_seen(stamp) => return own_value,
                _ => sum.parts.iter().for_each(|part| joined.include(*part)),
            }
        }
        joined.total()
    }

    /// Returns a register's value, or `None` if it has none.
    pub fn json(&mut self, node: &Node<'a>) -> Result<Option<String>, Fault> {
        let mut out = Vec::new();
        self.put(&mut out, node)?;
        let json = String::from_utf8(out).map_err(|_| "a value is not UTF-8")?;
        Ok(Some(json).filter(|json| !json.is_empty()))
    }

    /// Returns the JSON of one of a register's values.
    pub fn json_of(&mut self, node: &Node<'a>, candidate: Candidate<'a>) -> Result<String, Fault> {
        let mut out = Vec::new();
        self.put_candidate(&mut out, node, candidate)?;
        String::from_utf8(out).map_err(|_| "a value is not UTF-8")
    }

    /// Appends a register's value, if it has one.
    pub fn put(&mut self, out: &mut Vec<u8>, node: &Node<'a>) -> Result<(), Fault> {
        match self.resolve(node)? {
            Resolution { ruling: Some(json), .. } => out.extend_from_slice(json.as_bytes()),
            Resolution { winner: Some(winner), .. } => self.put_candidate(out, node, winner)?,
            _ => {}
        }
        Ok(())
    }

    fn put_child(
        &mut self,
        out: &mut Vec<u8>,
        (key, child): &(Key<'a>, Node<'a>),
        index: usize,
    ) -> Result<(), Fault> {
        match &child.entries[..] {
            [Entry { content: Content::Json(json), .. }] => out.extend_from_slice(json.as_bytes()),
            _ => self.enter(key, index, |view| view.put(out, child))?,
        }
        out.push(b',');
        Ok(())
    }

    fn put_candidate(
        &mut self,
        out: &mut Vec<u8>,
        node: &Node<'a>,
        candidate: Candidate<'a>,
    ) -> Result<(), Fault> {
        if let Some(json) = self.scalar(node, candidate)? {
            out.extend_from_slice(json.as_bytes());
            return Ok(());
        }
        let is_object = candidate == Candidate::Container(Container::Object);
        out.push(if is_object { b'{' } else { b'[' });
        if is_object {
            for child in &node.children {
                if let (Key::Field(name), true) = (&child.0, self.is_present(&child.1)) {
                    text::put_string(out, name);
                    out.push(b':');
                    self.put_child(out, child, 0)?;
                }
            }
        } else if self.is_set(node) {
            let mut members = Vec::from_iter(self.members(node)?.into_iter().map(|(json, _)| json));
            members.sort_by(|one, other| Ordered(one).cmp(&Ordered(other)));
            members.dedup();
            members.iter().for_each(|json| out.extend(json.bytes().chain([b','])));
        } else {
            for (index, (_, child)) in self.elements(node).into_iter().enumerate() {
                self.put_child(out, &node.children[child], index)?;
            }
        }
        out.pop_if(|last| *last == b',');
        out.push(if is_object { b'}' } else { b']' });
        Ok(())
    }

    /// Returns whether an array was edited as a set.
    pub fn is_set(&self, node: &Node<'_>) -> bool {
        let members =
            node.children.iter().rev().take_while(|(key, _)| matches!(key, Key::Member(_)));
        members.into_iter().any(|(_, child)| self.is_present(child))
    }

    /// Returns each value of an array with its index among the children, in no particular order.
    pub fn members(&mut self, node: &Node<'a>) -> Result<Vec<(Cow<'a, str>, usize)>, Fault> {
        let mut members = Vec::new();
        for (index, (key, child)) in node.children.iter().enumerate() {
            let json = match key {
                Key::Field(_) => None,
                Key::Member(json) => self.is_present(child).then_some(Cow::Borrowed(*json)),
                _ => self.enter(key, index, |view| view.json(child))?.map(Cow::Owned),
            };
            members.extend(json.map(|json| (json, index)));
        }
        Ok(members)
    }

    /// Returns the elements of an array, in order. One that was moved twice is at its later destination.
    pub fn elements<'n>(&self, node: &'n Node<'a>) -> Vec<Element<'n>> {
        let children =
            node.children.iter().enumerate().filter(|(_, (_, child))| self.is_present(child));
        let mut elements = Vec::from_iter(children.filter_map(|(index, (key, child))| {
            let positions = child.entries.iter().filter_map(|entry| match &entry.content {
                Content::Position(position) => Some((entry.stamp.time, &position[..])),
                _ => None,
            });
            match key {
                Key::Slot(position) => Some((&position[..], index)),
                Key::Id(_) => Some((positions.max().unwrap_or_default().1, index)),
                Key::Field(_) | Key::Member(_) => None,
            }
        }));
        elements.sort();
        elements
    }
}

/// Joins the states of the texts among `entries` with `first`. Returns `None` if there is none.
pub fn join_texts<'e>(
    entries: impl Iterator<Item = &'e Entry<'e>>,
    first: Option<Cow<'e, [u8]>>,
) -> Result<Option<Cow<'e, [u8]>>, Fault> {
    let mut joined = first;
    for entry in entries {
        if let Content::Text(state) = &entry.content
            && !state.is_empty()
        {
            joined = Some(match joined {
                Some(joined) => embedded::join_texts(&joined, state)?.into(),
                None => Cow::Borrowed(state),
            });
        }
    }
    Ok(joined)
}
