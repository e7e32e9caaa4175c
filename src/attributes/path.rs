//! Document paths, such as `a.b[3]`, and projections.

use serde::{Deserialize, Serialize};

use crate::{Attributes, Value};

/// One segment of a document path: a map key or a list index.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Step {
    Member(String),
    Element(usize),
}

/// A document path. Each path sorts immediately before its descendants.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Path {
    /// The name of the top-level attribute.
    pub attribute: String,
    /// The segments below the top-level attribute.
    pub steps: Vec<Step>,
}

impl Step {
    fn of<'v>(&self, value: &'v Value) -> Option<&'v Value> {
        match (self, value) {
            (Step::Member(name), Value::Map(map)) => map.get(name),
            (Step::Element(place), Value::List(list)) => list.get(*place),
            _ => None,
        }
    }

    fn of_mut<'v>(&self, value: &'v mut Value) -> Option<&'v mut Value> {
        match (self, value) {
            (Step::Member(name), Value::Map(map)) => map.get_mut(name),
            (Step::Element(place), Value::List(list)) => list.get_mut(*place),
            _ => None,
        }
    }
}

impl Path {
    /// Returns the path of a top-level attribute.
    pub fn of(attribute: &str) -> Self {
        Path { attribute: attribute.to_owned(), steps: Vec::new() }
    }

    /// Returns the item's value at this path, or `None` if there is none.
    pub fn get<'i>(&self, item: &'i Attributes) -> Option<&'i Value> {
        let mut steps = self.steps.iter();
        steps.try_fold(item.get(&self.attribute)?, |value, step| step.of(value))
    }

    /// Sets the value at this path, or removes it if `value` is `None`. An index past the end of a
    /// list appends. Returns `None` if the parent is missing or has the wrong type.
    pub(crate) fn set(&self, item: &mut Attributes, value: Option<Value>) -> Option<()> {
        let set_member = |map: &mut Attributes, name: &String, value| match value {
            Some(value) => drop(map.insert(name.clone(), value)),
            None => drop(map.remove(name)),
        };
        let Some((last, way)) = self.steps.split_last() else {
            set_member(item, &self.attribute, value);
            return Some(());
        };
        let first = item.get_mut(&self.attribute)?;
        let parent = way.iter().try_fold(first, |value, step| step.of_mut(value));
        match (last, parent?) {
            (Step::Member(name), Value::Map(map)) => set_member(map, name, value),
            (Step::Element(place), Value::List(list)) => match (value, *place < list.len()) {
                (Some(value), true) => list[*place] = value,
                (None, true) => drop(list.remove(*place)),
                (value, false) => list.extend(value),
            },
            _ => return None,
        }
        Some(())
    }
}

/// Projects an item onto `paths`. Selected list elements keep their order and are renumbered
/// without gaps.
pub fn project<'p>(item: &Attributes, paths: impl IntoIterator<Item = &'p Path>) -> Attributes {
    let mut paths: Vec<&Path> = paths.into_iter().collect();
    paths.sort_unstable();
    let attributes = paths.chunk_by(|one, other| one.attribute == other.attribute);
    let projected = attributes.filter_map(|paths| {
        let name = &paths[0].attribute;
        let ways: Vec<&[Step]> = paths.iter().map(|path| &path.steps[..]).collect();
        Some((name.clone(), part(item.get(name)?, &ways)?))
    });
    projected.collect()
}

/// Projects a value onto `subpaths`, which must be sorted. Returns `None` if none of them exists.
fn part(value: &Value, ways: &[&[Step]]) -> Option<Value> {
    if ways[0].is_empty() {
        return Some(value.clone());
    }
    let (mut map, mut list) = (Attributes::new(), Vec::new());
    for ways in ways.chunk_by(|one, other| one[0] == other[0]) {
        let (step, rests) = (&ways[0][0], ways.iter().map(|way| &way[1..]));
        let rests: Vec<&[Step]> = rests.collect();
        match (step, step.of(value).and_then(|value| part(value, &rests))) {
            (Step::Member(name), Some(found)) => drop(map.insert(name.clone(), found)),
            (_, found) => list.extend(found),
        }
    }
    match (map.is_empty(), list.is_empty()) {
        (true, true) => None,
        (false, _) => Some(Value::Map(map)),
        (true, false) => Some(Value::List(list)),
    }
}
