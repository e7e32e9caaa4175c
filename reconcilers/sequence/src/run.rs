//! Run-length encoding of adjacent elements whose insertions and deletions follow a regular
//! pattern. A typed word or pasted page is one run, so cost grows with the number of edit locations
//! rather than characters.

/// The element type of a sequence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ElementKind {
    /// Unicode code points.
    Char,
    /// Canonical JSON values, each terminated by a newline. Canonical JSON contains no newlines
    /// itself.
    Value,
}

impl ElementKind {
    /// Returns the number of elements in `content`.
    pub fn count(self, content: &str) -> u32 {
        match self {
            ElementKind::Char => content.chars().count() as u32,
            ElementKind::Value => content.matches('\n').count() as u32,
        }
    }

    /// Splits `content` after `count` (at least one) elements. Returns `None` if it has fewer.
    pub fn split(self, content: &str, count: u32) -> Option<(&str, &str)> {
        let count = count as usize;
        let end = match self {
            ElementKind::Char if content.as_bytes().get(..count)?.is_ascii() => count,
            ElementKind::Char => {
                let (start, last) = content.char_indices().nth(count - 1)?;
                start + last.len_utf8()
            }
            ElementKind::Value => content.match_indices('\n').nth(count - 1)?.0 + 1,
        };
        Some(content.split_at(end))
    }
}

/// The Lamport time and dot of an edit. `actor` is an index into the state's sorted actor list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct EditStamp {
    pub time: u32,
    pub actor: u32,
    pub counter: u64,
}

impl EditStamp {
    /// Returns the stamp of the same actor `edits` edits later, assuming no other actor intervened.
    pub fn plus(self, edits: i64) -> EditStamp {
        EditStamp {
            time: self.time.wrapping_add(edits as u32),
            counter: self.counter.wrapping_add_signed(edits),
            ..self
        }
    }
}

/// An element's id: the edit that inserted it and its offset within that edit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ElementId {
    pub stamp: EditStamp,
    pub offset: u32,
}

/// The edits that deleted the elements of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Deletion {
    Live,
    /// One edit per element: the stamp of the first element's deletion, and the *step* from each
    /// element's stamp to the next: 0 for a selection, 1 for the delete key, -1 for backspace.
    Single(EditStamp, i8),
    /// Several edits, sorted, each of which deleted the entire run.
    Multiple(Vec<EditStamp>),
}

impl Deletion {
    /// Returns the edits that deleted the first element.
    pub fn stamps(&self) -> &[EditStamp] {
        match self {
            Deletion::Live => &[],
            Deletion::Single(stamp, _) => std::slice::from_ref(stamp),
            Deletion::Multiple(stamps) => stamps,
        }
    }

    pub fn step(&self) -> i8 {
        match self {
            Deletion::Single(_, step) => *step,
            Deletion::Live | Deletion::Multiple(_) => 0,
        }
    }

    /// Returns whether [`Deletion::union`] is valid for all elements of two runs rather than only
    /// the first.
    pub fn is_compatible(&self, other: &Deletion) -> bool {
        let is_uniform = self.step() == 0 && other.step() == 0;
        is_uniform || self == other || *self == Deletion::Live || *other == Deletion::Live
    }

    /// Returns the union of two sets of deletions.
    pub fn union(self, other: Deletion) -> Deletion {
        match (self, other) {
            (Deletion::Live, only) | (only, Deletion::Live) => only,
            (one, other) if one == other => one,
            (one, other) => {
                let mut stamps = [one.stamps(), other.stamps()].concat();
                stamps.sort_unstable();
                stamps.dedup();
                match stamps[..] {
                    [only] => Deletion::Single(only, 0),
                    _ => Deletion::Multiple(stamps),
                }
            }
        }
    }
}

/// One or more adjacent elements with consecutive ids.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Run<'a> {
    pub first: ElementId,
    pub len: u32,
    /// Whether each element was inserted by a separate edit, rather than all by one.
    pub is_keystrokes: bool,
    pub deletion: Deletion,
    /// The original id of a moved value. A moved value always has its own run. In a text, it marks
    /// a separator instead.
    pub origin: Option<Box<ElementId>>,
    /// The elements' content. Empty if it was purged: discarded after deletion to save space.
    pub content: &'a str,
}

impl<'a> Run<'a> {
    /// Returns the id of the element at `index`.
    pub fn id_at(&self, index: u32) -> ElementId {
        self.id_for_pattern(self.is_keystrokes, index)
    }

    /// Returns the edit that inserted the last element.
    pub fn last_stamp(&self) -> EditStamp {
        self.id_at(self.len - 1).stamp
    }

    /// Returns the edit that hides this run if it is a [shadow](crate::draft): a run whose deletion
    /// is older than its insertion.
    pub fn shadowed_edit(&self) -> Option<EditStamp> {
        self.deletion.stamps().first().copied().filter(|edit| edit.time < self.first.stamp.time)
    }

    fn id_for_pattern(&self, is_keystrokes: bool, index: u32) -> ElementId {
        let ElementId { stamp, offset } = self.first;
        match is_keystrokes {
            true => ElementId { stamp: stamp.plus(index.into()), offset },
            false => ElementId { stamp, offset: offset.wrapping_add(index) },
        }
    }

    /// Splits the run after `count` (at least one) elements. The second part is `None` if nothing
    /// remains.
    pub fn split(mut self, count: u32, kind: ElementKind) -> (Run<'a>, Option<Run<'a>>) {
        if count >= self.len {
            return (self, None);
        }
        let (front, back) = kind.split(self.content, count).unwrap_or_default();
        let rest = Run {
            first: self.id_at(count),
            len: self.len - count,
            is_keystrokes: self.is_keystrokes,
            deletion: match &self.deletion {
                Deletion::Single(stamp, step) => {
                    Deletion::Single(stamp.plus(i64::from(*step) * i64::from(count)), *step)
                }
                uniform => uniform.clone(),
            },
            origin: None,
            content: back,
        };
        (self.len, self.content) = (count, front);
        (self, Some(rest))
    }

    /// Extends this run with the elements of `next` that continue it, and returns the remainder.
    /// Equivalent to appending elements one at a time, so the result does not depend on run
    /// boundaries. Does not update `content`.
    pub fn coalesce(&mut self, next: Run<'a>, kind: ElementKind) -> Option<Run<'a>> {
        let Some((is_keystrokes, step)) = self.continuation(&next) else {
            return Some(next);
        };
        self.is_keystrokes = is_keystrokes;
        if let Deletion::Single(_, own_step) = &mut self.deletion {
            *own_step = step;
        }
        let same_pattern = next.is_keystrokes == is_keystrokes && next.deletion.step() == step;
        let count = if same_pattern { next.len } else { 1 };
        self.len += count;
        next.split(count, kind).1
    }

    /// Returns the [`Run::is_keystrokes`] and [`Deletion::step`] values that this run would have
    /// after being extended with `next`, or `None` if `next` does not continue it.
    fn continuation(&self, next: &Run<'_>) -> Option<(bool, i8)> {
        let is_single = self.len == 1;
        let fits = |is_keystrokes: &bool| {
            (is_single || self.is_keystrokes == *is_keystrokes)
                && self.id_for_pattern(*is_keystrokes, self.len) == next.first
        };
        let is_keystrokes = [false, true].into_iter().find(fits)?;
        let step = match (&self.deletion, &next.deletion) {
            (Deletion::Single(first, own_step), Deletion::Single(last, _)) => {
                [0, 1, -1].into_iter().find(|step| {
                    let edits = i64::from(*step) * i64::from(self.len);
                    (is_single || own_step == step) && first.plus(edits) == *last
                })?
            }
            (one, other) => (one == other).then_some(0)?,
        };
        let can_coalesce = self.content.is_empty() == next.content.is_empty()
            && self.origin.is_none()
            && next.origin.is_none()
            && self.len.checked_add(next.len).is_some();
        can_coalesce.then_some((is_keystrokes, step))
    }
}
