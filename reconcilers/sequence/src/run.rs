//! Runs: units that stand side by side, and were made and deleted in a regular way. A typed word or a
//! pasted page is one run, so work and bytes go by the places that were edited, not by the letters.

/// What a sequence is made of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unit {
    /// Unicode code points.
    Letter,
    /// JSON values in their canonical text, which has no line break, each followed by one.
    Value,
}

impl Unit {
    /// How many units a content has.
    pub fn count(self, content: &str) -> u32 {
        match self {
            Unit::Letter => content.chars().count() as u32,
            Unit::Value => content.matches('\n').count() as u32,
        }
    }

    /// The first units of a content, one or more, and the rest; none if it has fewer.
    pub fn split(self, content: &str, count: u32) -> Option<(&str, &str)> {
        let count = count as usize;
        let end = match self {
            Unit::Letter if content.as_bytes().get(..count)?.is_ascii() => count,
            Unit::Letter => {
                let (start, last) = content.char_indices().nth(count - 1)?;
                start + last.len_utf8()
            }
            Unit::Value => content.match_indices('\n').nth(count - 1)?.0 + 1,
        };
        Some(content.split_at(end))
    }
}

/// One edit: its time by Lamport's clock, and its dot. `actor` is a place in the state's sorted list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Stamp {
    pub time: u32,
    pub actor: u32,
    pub counter: u64,
}

impl Stamp {
    /// The edit that the same node made so many edits later, if no other node came between.
    pub fn plus(self, edits: i64) -> Stamp {
        Stamp {
            time: self.time.wrapping_add(edits as u32),
            counter: self.counter.wrapping_add_signed(edits),
            ..self
        }
    }
}

/// The name of a unit: the edit that made it, and how many units that had made before.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Id {
    pub stamp: Stamp,
    pub offset: u32,
}

/// Which edits have deleted the units of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Gone {
    No,
    /// This edit deleted the first unit. The step leads to that of the next: 0 for a selection, 1 for
    /// the delete key, -1 for backspace.
    By(Stamp, i8),
    /// Each of these deleted all units. They are sorted.
    BySeveral(Vec<Stamp>),
}

impl Gone {
    /// The edits that deleted the first unit.
    pub fn stamps(&self) -> &[Stamp] {
        match self {
            Gone::No => &[],
            Gone::By(stamp, _) => std::slice::from_ref(stamp),
            Gone::BySeveral(stamps) => stamps,
        }
    }

    pub fn step(&self) -> i8 {
        match self {
            Gone::By(_, step) => *step,
            Gone::No | Gone::BySeveral(_) => 0,
        }
    }

    /// Whether [`Gone::and`] is right for all units of two runs, and not only for the first.
    pub fn goes_with(&self, other: &Gone) -> bool {
        let is_even = self.step() == 0 && other.step() == 0;
        is_even || self == other || *self == Gone::No || *other == Gone::No
    }

    /// What both say together.
    pub fn and(self, other: Gone) -> Gone {
        match (self, other) {
            (Gone::No, only) | (only, Gone::No) => only,
            (one, other) if one == other => one,
            (one, other) => {
                let mut stamps = [one.stamps(), other.stamps()].concat();
                stamps.sort_unstable();
                stamps.dedup();
                match stamps[..] {
                    [only] => Gone::By(only, 0),
                    _ => Gone::BySeveral(stamps),
                }
            }
        }
    }
}

/// One unit or more.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Run<'a> {
    pub first: Id,
    pub len: u32,
    /// Whether each unit came with an edit of its own. Otherwise one edit made all.
    pub is_typed: bool,
    pub gone: Gone,
    /// For a value that was moved here: the id that it had at first. It is alone in its run.
    pub origin: Option<Box<Id>>,
    /// Empty if the units were deleted long ago, and are forgotten.
    pub content: &'a str,
}

impl<'a> Run<'a> {
    /// The id of the unit at this place.
    pub fn id_at(&self, place: u32) -> Id {
        self.id_if(self.is_typed, place)
    }

    fn id_if(&self, is_typed: bool, place: u32) -> Id {
        let Id { stamp, offset } = self.first;
        match is_typed {
            true => Id { stamp: stamp.plus(place.into()), offset },
            false => Id { stamp, offset: offset.wrapping_add(place) },
        }
    }

    /// The first units, one or more, and the rest if there is one.
    pub fn split(mut self, count: u32, unit: Unit) -> (Run<'a>, Option<Run<'a>>) {
        if count >= self.len {
            return (self, None);
        }
        let (front, back) = unit.split(self.content, count).unwrap_or_default();
        let rest = Run {
            first: self.id_at(count),
            len: self.len - count,
            is_typed: self.is_typed,
            gone: match &self.gone {
                Gone::By(stamp, step) => {
                    Gone::By(stamp.plus(i64::from(*step) * i64::from(count)), *step)
                }
                even => even.clone(),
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
    pub fn absorb(&mut self, next: Run<'a>, unit: Unit) -> Option<Run<'a>> {
        let Some((is_typed, step)) = self.steps_to(&next) else {
            return Some(next);
        };
        self.is_typed = is_typed;
        if let Gone::By(_, own) = &mut self.gone {
            *own = step;
        }
        let goes_on = next.is_typed == is_typed && next.gone.step() == step;
        let count = if goes_on { next.len } else { 1 };
        self.len += count;
        next.split(count, unit).1
    }

    /// The steps of ids and of deletions by which the first unit of `next` continues this run.
    fn steps_to(&self, next: &Run<'_>) -> Option<(bool, i8)> {
        let is_open = self.len == 1;
        let fits = |is_typed: &bool| {
            (is_open || self.is_typed == *is_typed) && self.id_if(*is_typed, self.len) == next.first
        };
        let is_typed = [false, true].into_iter().find(fits)?;
        let step = match (&self.gone, &next.gone) {
            (Gone::By(first, own), Gone::By(last, _)) => [0, 1, -1].into_iter().find(|step| {
                let edits = i64::from(*step) * i64::from(self.len);
                (is_open || own == step) && first.plus(edits) == *last
            })?,
            (one, other) => (one == other).then_some(0)?,
        };
        let is_alike = self.content.is_empty() == next.content.is_empty()
            && self.origin.is_none()
            && next.origin.is_none()
            && self.len.checked_add(next.len).is_some();
        is_alike.then_some((is_typed, step))
    }
}
