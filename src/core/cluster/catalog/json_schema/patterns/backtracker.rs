//! Runs a [`Program`] with the semantics of ECMAScript, and charges each step that it takes.
//!
//! A match that backtracks heavily starts to memoize the states that have failed, so that its time is
//! polynomial. With backreferences that is impossible, and only the budget stops it.

use std::collections::BTreeMap;

use regex_automata::util::look::{Look, LookMatcher};
use regex_syntax::hir::ClassUnicode;

use super::program::{Instruction, Program, class_of};
use crate::catalog::json_schema::evaluate::{Budget, STEP_COST, TooComplex};

/// The cost of one instruction.
const INSTRUCTION_COST: usize = 2;
/// The cost of one access to the memoized failures.
const MEMO_COST: usize = 8;
/// Memoization starts after this many backtracks per byte. Everyday patterns need fewer.
const UNMEMOIZED_BACKTRACKS_PER_BYTE: usize = 8;
/// Bounds the stack to 128 MiB. A repetition takes one frame per iteration.
const MAX_FRAMES: usize = 1 << 23;
/// Bounds the memoized failures to about 32 MiB. Further ones are not recorded.
const MAX_MEMO_ENTRIES: usize = 1 << 20;

/// Everything except the slots that decides whether the rest of a pattern matches.
#[derive(Clone, Copy)]
struct State {
    instruction: u32,
    position: u32,
    /// Whether nothing was consumed since the last [`Instruction::BeginIteration`].
    is_iteration_empty: bool,
}

/// A [`State`] with 64 adjacent positions.
type MemoKey = (u32, u32, bool);

impl State {
    fn at(instruction: u32, position: u32) -> Self {
        State { instruction, position, is_iteration_empty: false }
    }

    fn jump(self, offset: i32) -> Self {
        State { instruction: self.instruction.wrapping_add_signed(offset), ..self }
    }

    fn memo_key_and_bit(self) -> (MemoKey, u64) {
        let key = (self.instruction, self.position / u64::BITS, self.is_iteration_empty);
        (key, 1 << (self.position % u64::BITS))
    }
}

/// What to do after a failure.
enum Frame {
    Retry(State),
    Memoize(State),
    RestoreSlot(u32, Option<u32>),
}

struct Matcher<'a> {
    program: &'a Program,
    text: &'a str,
    budget: &'a mut Budget,
    stack: Vec<Frame>,
    slots: Vec<Option<u32>>,
    failures: BTreeMap<MemoKey, u64>,
    backtracks_until_memo: usize,
}

/// Returns whether the program matches any part of `text`.
pub(super) fn is_match(
    program: &Program,
    text: &str,
    budget: &mut Budget,
) -> Result<bool, TooComplex> {
    let length = u32::try_from(text.len()).map_err(|_| TooComplex)?;
    budget.charge(program.slot_count as usize)?;
    let mut matcher = Matcher {
        program,
        text,
        budget,
        stack: Vec::new(),
        slots: vec![None; program.slot_count as usize],
        failures: BTreeMap::new(),
        backtracks_until_memo: match program.slot_count {
            0 => text.len() * UNMEMOIZED_BACKTRACKS_PER_BYTE,
            _ => usize::MAX,
        },
    };
    let is_anchored = matches!(program.code[0], Instruction::Assert(Look::Start));
    for start in 0..=if is_anchored { 0 } else { length } {
        if text.is_char_boundary(start as usize) && matcher.run(State::at(0, start), false)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn contains(class: &ClassUnicode, character: char) -> bool {
    let ranges = class.ranges();
    let candidate = ranges.get(ranges.partition_point(|range| range.end() < character));
    candidate.is_some_and(|range| range.start() <= character)
}

/// Returns the first character of a text in the direction of matching.
fn next_char(characters: &mut std::str::Chars<'_>, is_backward: bool) -> Option<char> {
    if is_backward { characters.next_back() } else { characters.next() }
}

impl Matcher<'_> {
    /// Returns whether a `Match` is reachable. If not, the stack and the slots are unchanged.
    fn run(&mut self, mut state: State, is_backward: bool) -> Result<bool, TooComplex> {
        let base = self.stack.len();
        loop {
            self.budget.charge(INSTRUCTION_COST)?;
            let next = state.jump(1);
            let successor = match self.program.code[state.instruction as usize] {
                Instruction::Match => return Ok(true),
                Instruction::Class(index) => {
                    let class = &self.program.classes[index as usize];
                    // The binary search dominates in a Unicode class.
                    self.budget.charge((1 + class.ranges().len() / 8).ilog2() as usize)?;
                    self.consume(next, is_backward, |found| contains(class, found))
                }
                Instruction::Assert(look) => LookMatcher::new()
                    .matches(look, self.text.as_bytes(), state.position as usize)
                    .then_some(next),
                Instruction::Split(first, second) => self.split(state, first, second)?,
                Instruction::Jump(offset) => Some(state.jump(offset)),
                Instruction::BeginIteration => Some(State { is_iteration_empty: true, ..next }),
                Instruction::EndIteration => (!state.is_iteration_empty).then_some(next),
                Instruction::Save(slot) => {
                    self.set_slot(slot, Some(state.position))?;
                    Some(next)
                }
                Instruction::Clear(start, end) => {
                    (start..end).try_for_each(|slot| self.set_slot(slot, None))?;
                    Some(next)
                }
                Instruction::Backreference { slot, ignores_case } => {
                    self.consume_group(next, is_backward, slot as usize, ignores_case)?
                }
                Instruction::Lookaround { is_behind, is_negated, next: offset } => {
                    let is_match =
                        self.look(State::at(next.instruction, next.position), is_behind)?;
                    (is_match != is_negated).then_some(state.jump(offset))
                }
            };
            match successor.or_else(|| self.backtrack(base)) {
                Some(successor) => state = successor,
                None => return Ok(false),
            }
        }
    }

    fn push(&mut self, frame: Frame) -> Result<(), TooComplex> {
        if self.stack.len() == MAX_FRAMES {
            return Err(TooComplex);
        }
        self.stack.push(frame);
        Ok(())
    }

    fn split(
        &mut self,
        state: State,
        first: i32,
        second: i32,
    ) -> Result<Option<State>, TooComplex> {
        if self.backtracks_until_memo == 0 {
            self.budget.charge(2 * MEMO_COST)?;
            let (key, bit) = state.memo_key_and_bit();
            if self.failures.get(&key).is_some_and(|bits| bits & bit != 0) {
                return Ok(None);
            }
            self.push(Frame::Memoize(state))?;
        }
        self.push(Frame::Retry(state.jump(second)))?;
        Ok(Some(state.jump(first)))
    }

    /// Returns the latest alternative above `base`. Each frame was charged when it was pushed.
    fn backtrack(&mut self, base: usize) -> Option<State> {
        while self.stack.len() > base {
            match self.stack.pop()? {
                Frame::Retry(state) => {
                    self.backtracks_until_memo = self.backtracks_until_memo.saturating_sub(1);
                    return Some(state);
                }
                Frame::Memoize(state) if self.failures.len() < MAX_MEMO_ENTRIES => {
                    let (key, bit) = state.memo_key_and_bit();
                    *self.failures.entry(key).or_default() |= bit;
                }
                Frame::Memoize(_) => {}
                Frame::RestoreSlot(slot, position) => self.slots[slot as usize] = position,
            }
        }
        None
    }

    /// Tests a lookaround. It keeps the groups of its first match, and is never retried.
    fn look(&mut self, state: State, is_behind: bool) -> Result<bool, TooComplex> {
        let base = self.stack.len();
        let is_match = self.run(state, is_behind)?;
        self.budget.charge(self.stack.len() - base)?;
        self.stack
            .extract_if(base.., |frame| !matches!(frame, Frame::RestoreSlot(..)))
            .for_each(drop);
        Ok(is_match)
    }

    fn set_slot(&mut self, slot: u32, position: Option<u32>) -> Result<(), TooComplex> {
        self.budget.charge(1)?;
        let previous = std::mem::replace(&mut self.slots[slot as usize], position);
        self.push(Frame::RestoreSlot(slot, previous))
    }

    /// Moves past the next character, if there is one and it is accepted.
    fn consume(
        &self,
        state: State,
        is_backward: bool,
        accepts: impl Fn(char) -> bool,
    ) -> Option<State> {
        let (before, after) = self.text.split_at(state.position as usize);
        let found = next_char(&mut if is_backward { before } else { after }.chars(), is_backward)?;
        let length = found.len_utf8() as u32;
        let position = if is_backward { state.position - length } else { state.position + length };
        accepts(found).then_some(State::at(state.instruction, position))
    }

    /// Moves past a copy of a group's text, which is empty if the group has not matched.
    fn consume_group(
        &mut self,
        mut state: State,
        is_backward: bool,
        slot: usize,
        ignores_case: bool,
    ) -> Result<Option<State>, TooComplex> {
        let (start, end) = self.slots[slot].zip(self.slots[slot + 1]).unwrap_or_default();
        let mut characters = self.text[start as usize..end as usize].chars();
        while let Some(expected) = next_char(&mut characters, is_backward) {
            self.budget.charge(if ignores_case { STEP_COST } else { INSTRUCTION_COST })?;
            let accepts =
                |found| found == expected || ignores_case && differs_in_case(found, expected);
            let Some(next) = self.consume(state, is_backward, accepts) else { return Ok(None) };
            state = next;
        }
        Ok(Some(state))
    }
}

fn differs_in_case(one: char, other: char) -> bool {
    let mut cases = class_of(one);
    cases.case_fold_simple();
    contains(&cases, other)
}
