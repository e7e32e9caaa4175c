//! Computes the JSON of a tree. Each register's concurrent entries yield one winner.

use std::borrow::Cow;
use std::cmp::Reverse;

use kinfold_reconciler::json::text::{self, Ordered};
use kinfold_reconciler::varint::Fault;
use kinfold_sequence::embedded;

use crate::digests::{self, Digest};
use crate::instant;
use crate::options::{self, Options, Policy, Step};
use crate::state::Actor;
use crate::sum::{self, Sum};
use crate::texts::{self, Seed};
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
    Text(Seed),
    Digest(Digest),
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

/// Walks a tree as one client sees it.
#[derive(Clone)]
pub struct View<'a, 'v> {
    pub options: &'v Options,
    pub rule: Option<RuleFn>,
    pub actors: &'v [Actor<'v>],
    pub version: &'v Version,
    /// Whether the request is a JSON Patch, which can read values that it does not contain.
    pub is_json_patch: bool,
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

    /// Returns the value to which an entry contributes, if any.
    pub fn candidate(&self, entry: &Entry<'a>) -> Option<Candidate<'a>> {
        Some(match &entry.content {
            Content::Json(json) | Content::Whole(json) => Candidate::Json(json),
            Content::Container(container) => Candidate::Container(*container),
            Content::Sum(_) => Candidate::Sum,
            Content::Text(state) => Candidate::Text(texts::seed_of(state, self.actors)),
            Content::Digest(digest) => Candidate::Digest(*digest),
            Content::Position(_) | Content::Removed => return None,
        })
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
        let values =
            || node.entries.iter().filter(|entry| entry.is_value() && self.is_visible(entry));
        let changes = || values().filter(|entry| !entry.is_filler());
        if changes().nth(1).is_none() {
            let winner = changes().chain(values()).next().and_then(|entry| self.candidate(entry));
            return Ok(Resolution { winner, ..Resolution::default() });
        }
        let by_age = changes().filter_map(|it| Some((Reverse(it.stamp.time), self.candidate(it)?)));
        let mut by_age = Vec::from_iter(by_age);
        by_age.sort_unstable();
        let mut distinct: Vec<(Candidate<'a>, Option<Cow<'a, str>>)> = Vec::new();
        for (_, candidate) in by_age {
            if distinct.iter().all(|(other, _)| *other != candidate) {
                let json = self.scalar(node, candidate)?;
                let is_known = json.as_deref().is_some_and(|json| {
                    let mut known = distinct.iter().filter_map(|(_, other)| other.as_deref());
                    known.any(|other| text::is_equal(other, json))
                });
                if !is_known {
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
        let is_known = |index: &usize| !digests::has_placeholder(values[*index]);
        let indexes = (0..values.len()).filter(is_known);
        let unknown = (0..values.len()).find(|index| !is_known(index));
        let is_time =
            |index: usize| values[index] == "null" || instant::parse(values[index]).is_some();
        let are_times = indexes.clone().all(is_time);
        let magnitude = |index: usize| {
            (instant::parse(values[index]).filter(|_| are_times), Ordered(values[index]))
        };
        match self.policy() {
            // An unknown value could be the extreme, and a write that depends on it is rejected. Any other
            // request has the extreme unless its client has changed it, and then the choice does not matter.
            Policy::Max | Policy::Min if unknown.is_some() && self.is_json_patch => unknown,
            Policy::Max => indexes.max_by_key(|index| magnitude(*index)),
            // Without this filter, null would be the minimum of any values.
            Policy::Min => {
                indexes.min_by_key(|index| (values[*index] == "null", magnitude(*index)))
            }
            Policy::Order(order) => {
                let rank = |index: usize| {
                    Some((order.iter().position(|it| text::is_equal(it, values[index]))?, index))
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
            Candidate::Digest(digest) => digest.placeholder().into(),
            Candidate::Container(_) => return Ok(None),
            Candidate::Sum => sum::format(self.sum(node)).into(),
            Candidate::Text(_) => {
                let entries =
                    node.entries.iter().filter(|it| self.candidate(it) == Some(candidate));
                let state = texts::join(entries, None)?.ok_or("a text has no state")?;
                let mut json = Vec::new();
                text::put_string(
                    &mut json,
                    &embedded::text(&state, &self.version.unseen(self.actors))?,
                );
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

    /// Returns the value of an array's child that has one, and is at `index`.
    pub fn element_json(
        &mut self,
        (key, child): &(Key<'a>, Node<'a>),
        index: usize,
    ) -> Result<Cow<'a, str>, Fault> {
        if let Some(Entry { content: Content::Json(json), .. }) = child.sole_entry() {
            return Ok(Cow::Borrowed(json));
        }
        Ok(self.enter(key, index, |view| view.json(child))?.unwrap_or_default().into())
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
            members.dedup_by(|one, other| text::is_equal(one, other));
            members.iter().for_each(|json| out.extend(json.bytes().chain(*b",")));
        } else {
            for (index, element) in self.elements(node)?.shown.into_iter().enumerate() {
                self.put_child(out, &node.children[element.child], index)?;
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
}
