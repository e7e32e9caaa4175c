//! Locates and describes the keyword that a value has failed.

use std::cmp::Ordering;

use serde_json::Value;

use super::graph::{Keyword, Rule, type_name};

/// Maximum number of allowed values that a message lists.
const MAX_LISTED_VALUES: usize = 10;

/// A failed keyword. It is cheap to create, because most failures occur in branches and are discarded.
pub(super) struct Failure<'g> {
    rule: &'g Rule,
    name: &'static str,
    /// The positions of the members and items that lead to the value, innermost first.
    path: Vec<usize>,
    /// Whether several branches of a `oneOf` match.
    is_ambiguous: bool,
}

impl<'g> Failure<'g> {
    /// Returns the failure of a keyword on the current value.
    pub fn of(keyword: &'g Keyword) -> Self {
        Failure { rule: &keyword.rule, name: keyword.name, path: Vec::new(), is_ambiguous: false }
    }

    /// Returns the failure of a `oneOf` of which several branches match.
    pub fn ambiguous(keyword: &'g Keyword) -> Self {
        Failure { is_ambiguous: true, ..Failure::of(keyword) }
    }

    /// Converts the failure of a member or item, to which the keyword `name` applied a subschema.
    pub fn in_child(mut self, name: &'static str, position: usize) -> Self {
        if self.path.is_empty() && matches!(self.rule, Rule::Never) {
            self.name = name;
        }
        self.path.push(position);
        self
    }

    /// Returns the message for the client. `root` is the value that was validated.
    pub fn describe(&self, root: &Value) -> String {
        let (value, pointer) = self.locate(root);
        let (name, reason) = (self.name, self.reason(value));
        format!("the value at \"{pointer}\" fails the json_schema keyword {name}: {reason}")
    }

    /// Names the keyword and the part of `root` that it was checking.
    pub fn place(&self, root: &Value) -> String {
        let pattern = match self.rule {
            Rule::Pattern(pattern) => format!(" {}", pattern.source),
            _ => String::new(),
        };
        format!("the keyword {}{pattern} at \"{}\"", self.name, self.locate(root).1)
    }

    /// Returns the failed part of `root`, and its JSON Pointer.
    fn locate<'v>(&self, root: &'v Value) -> (&'v Value, String) {
        let (mut value, mut pointer) = (root, String::new());
        for position in self.path.iter().rev() {
            let (segment, child) = match value {
                Value::Object(members) => {
                    let (name, member) = members.iter().nth(*position).expect("the member exists");
                    (name.replace('~', "~0").replace('/', "~1"), member)
                }
                _ => (position.to_string(), &value[position]),
            };
            pointer.extend(["/", &segment]);
            value = child;
        }
        (value, pointer)
    }

    fn reason(&self, value: &Value) -> String {
        let relation = |side: &Ordering, is_exclusive| match (side, is_exclusive) {
            (Ordering::Greater, false) => "at least",
            (Ordering::Greater, true) => "more than",
            (_, false) => "at most",
            (_, true) => "less than",
        };
        match self.rule {
            Rule::Type(names) => {
                format!("expected {}, found {}", names.join(" or "), type_name(value))
            }
            Rule::Enum(values, _) => {
                let listed =
                    Vec::from_iter(values.iter().take(MAX_LISTED_VALUES).map(Value::to_string));
                let more = if values.len() > listed.len() { ", …" } else { "" };
                format!("the allowed values are [{}{more}]", listed.join(", "))
            }
            Rule::Bound { limit, side, is_exclusive } => {
                format!("expected {} {limit}, found {value}", relation(side, *is_exclusive))
            }
            Rule::MultipleOf(divisor) => format!("expected a multiple of {divisor}"),
            Rule::Length { limit, side, .. } => {
                format!("expected a length of {} {limit}", relation(side, false))
            }
            Rule::Required { names, .. } => {
                let missing = names.iter().filter(|name| value.get(name).is_none());
                format!(
                    "missing members: {}",
                    Vec::from_iter(missing.map(|name| format!("{name:?}"))).join(", ")
                )
            }
            Rule::Pattern(pattern) => format!("expected a match of {}", pattern.source),
            Rule::UniqueItems => "an item occurs twice".to_owned(),
            Rule::MemberNames(_) => "this member name is not allowed".to_owned(),
            Rule::Contains { min, max: u64::MAX, .. } => {
                format!("expected at least {min} matching items")
            }
            Rule::Contains { min, max, .. } => format!("expected {min} to {max} matching items"),
            Rule::Union { .. } if self.is_ambiguous => "it matches several alternatives".to_owned(),
            Rule::Union { .. } => "it matches none of the alternatives".to_owned(),
            _ => "it is not allowed".to_owned(),
        }
    }
}

/// How close a value came to matching a branch, from least to most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Closeness {
    WrongType,
    /// The value, or one of its tags, is not among the allowed ones. This many other tags match.
    WrongConstant(usize),
    /// Another keyword has failed, at this depth.
    DeeperFailure(usize),
}

/// Selects the branch of a failed union that the client has most likely meant.
#[derive(Default)]
pub(super) struct BranchFailures<'g> {
    /// The closest failure, with the name of the tag that it concerns.
    closest: Option<(Closeness, Failure<'g>, Option<&'g str>)>,
    is_tied: bool,
}

impl<'g> BranchFailures<'g> {
    /// Adds the failure of a branch.
    pub fn add(&mut self, failure: Failure<'g>) {
        let closeness = match (failure.rule, failure.path.len()) {
            (Rule::Type(_) | Rule::Never, 0) => Closeness::WrongType,
            (Rule::Enum(..) | Rule::Union { .. }, 0) => Closeness::WrongConstant(0),
            (_, depth) => Closeness::DeeperFailure(depth),
        };
        self.consider((closeness, failure, None));
    }

    /// Adds a branch that was skipped because the member `name` fails `keyword`.
    pub fn add_wrong_tag(&mut self, name: &'g str, keyword: &'g Keyword, matching_count: usize) {
        self.consider((Closeness::WrongConstant(matching_count), Failure::of(keyword), Some(name)));
    }

    fn consider(&mut self, candidate: (Closeness, Failure<'g>, Option<&'g str>)) {
        match self.closest.as_ref().map(|(closeness, ..)| candidate.0.cmp(closeness)) {
            None | Some(Ordering::Greater) => {
                (self.closest, self.is_tied) = (Some(candidate), false)
            }
            Some(Ordering::Equal) => self.is_tied = true,
            Some(Ordering::Less) => {}
        }
    }

    /// Returns the failure to report for `union`, none of whose branches matches `value`.
    pub fn into_closest(self, union: &'g Keyword, value: &Value) -> Failure<'g> {
        let (closeness, failure, tag) = self.closest.expect("a union has a branch");
        let is_arbitrary = self.is_tied && !matches!(closeness, Closeness::DeeperFailure(_));
        let mut failure = if is_arbitrary { Failure::of(union) } else { failure };
        let mut names = value.as_object().into_iter().flat_map(|members| members.keys());
        failure.path.extend(tag.and_then(|tag| names.position(|name| name == tag)));
        failure
    }
}
