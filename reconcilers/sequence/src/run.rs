//! Runs: units that stand side by side, and were made and deleted in a regular way. A typed word or a
//! pasted page is one run, so work and bytes go by the places that were edited, not by the letters.

/// What a sequence is made of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ElementKind {
    /// Unicode code points.
    Char,
    /// JSON values in their canonical text, which has no line break, each followed by one.
    Value,
}

impl ElementKind {
    /// How many units a content has.
    pub fn count(self, content: &str) -> u32 {
        match self {
            ElementKind::Char => content.chars().count() as u32,
            ElementKind::Value => content.matches('\n').count() as u32,
        }
    }

    /// The first units of a content, one or more, and the rest; none if it has fewer.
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

/// One edit: its time by Lamport's clock, and its dot. `actor` is a place in the state's sorted list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct EditStamp {
    pub time: u32,
    pub actor: u32,
    pub counter: u64,
}

impl EditStamp {
    /// The edit that the same node made so many edits later, if no other node came between.
    pub fn plus(self, edits: i64) -> EditStamp {
        EditStamp {
            time: self.time.wrapping_add(edits as u32),
            counter: self.counter.wrapping_add_signed(edits),
            ..self
        }
    }
}

/// The name of a unit: the edit that made it, and how many units that had made before.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ElementId {
    pub stamp: EditStamp,
    pub offset: u32,
}

/// Which edits have deleted the units of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Deletion {
    Live,
    /// This edit deleted the first unit. The step leads to that of the next: 0 for a selection, 1 for
    /// the delete key, -1 for backspace.
    Single(EditStamp, i8),
    /// Each of these deleted all units. They are sorted.
    Multiple(Vec<EditStamp>),
}

impl Deletion {
    /// The edits that deleted the first unit.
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

    /// Whether [`Gone::and`] is right for all units of two runs, and not only for the first.
    pub fn is_compatible(&self, other: &Deletion) -> bool {
        let is_uniform = self.step() == 0 && other.step() == 0;
        is_uniform || self == other || *self == Deletion::Live || *other == Deletion::Live
    }

    /// What both say together.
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

/// One unit or more.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Run<'a> {
    pub first: ElementId,
    pub len: u32,
    /// Whether each unit came with an edit of its own. Otherwise one edit made all.
    pub is_keystrokes: bool,
    pub deletion: Deletion,
    /// For a value that was moved here: the id that it had at first. It is alone in its run.
    pub origin: Option<Box<ElementId>>,
    /// Empty if the units were deleted long ago, and are forgotten.
    pub content: &'a str,
}

impl<'a> Run<'a> {
    /// The id of the unit at this place.
    pub fn id_at(&self, index: u32) -> ElementId {
        self.id_for_pattern(self.is_keystrokes, index)
    }

    fn id_for_pattern(&self, is_keystrokes: bool, index: u32) -> ElementId {
        let ElementId { stamp, offset } = self.first;
        match is_keystrokes {
            true => ElementId { stamp: stamp.plus(index.into()), offset },
            false => ElementId { stamp, offset: offset.wrapping_add(index) },
        }
    }

    /// The first units, one or more, and the rest if there is one.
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

    /// Takes as many units of the next run as continue this one, and returns the rest. The result is the
    /// same as if they came one by one, so it does not depend on where a sequence was cut into runs.
    /// The content is not touched.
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

    /// The steps of ids and of deletions by which the first unit of `next` continues this run.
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
