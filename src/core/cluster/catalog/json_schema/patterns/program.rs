//! Compiles a pattern into instructions for the [backtracker](super::backtracker).
//!
//! Counted repetitions are expanded, so that a matcher's state has no counters and can be memoized.

use std::collections::BTreeMap;

use regex_automata::util::look::Look;
use regex_syntax::ast::{self, Ast, Flag};
use regex_syntax::hir::translate::TranslatorBuilder;
use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, HirKind};

use super::ecmascript::{Irregular, Translation};
use super::{TOO_LARGE, size};

/// One step of a match. Offsets are relative to the instruction, so that code can be copied.
#[derive(Clone, Copy)]
pub(super) enum Instruction {
    /// Consumes a character of this entry of [`Program::classes`].
    Class(u32),
    Assert(Look),
    /// Continues at the first offset, and at the second if that fails.
    Split(i32, i32),
    Jump(i32),
    /// These enclose an optional iteration, which fails if it consumes nothing.
    BeginIteration,
    EndIteration,
    /// Stores the position in a slot. Each referenced group has two: start and end.
    Save(u32),
    /// Resets this range of slots.
    Clear(u32, u32),
    /// Consumes the text between this slot and the next, if both are set.
    Backreference {
        slot: u32,
        ignores_case: bool,
    },
    /// Tests the code up to the corresponding `Match`, and continues at the offset `next`.
    Lookaround {
        is_behind: bool,
        is_negated: bool,
        next: i32,
    },
    Match,
}

/// A compiled pattern.
pub(super) struct Program {
    pub code: Vec<Instruction>,
    pub classes: Vec<ClassUnicode>,
    /// Zero unless the pattern has backreferences.
    pub slot_count: u32,
}

/// The settings that last until the end of the enclosing group.
#[derive(Clone, Default)]
struct Mode {
    atoms: TranslatorBuilder,
    ignores_case: bool,
    swaps_greed: bool,
    /// A lookbehind matches from right to left.
    is_backward: bool,
}

impl Mode {
    fn set(&mut self, flags: &ast::Flags) {
        let state = |flag| flags.flag_state(flag);
        self.ignores_case = state(Flag::CaseInsensitive).unwrap_or(self.ignores_case);
        self.swaps_greed = state(Flag::SwapGreed).unwrap_or(self.swaps_greed);
        self.atoms.case_insensitive(self.ignores_case);
        state(Flag::MultiLine).map(|is_set| self.atoms.multi_line(is_set));
        state(Flag::DotMatchesNewLine).map(|is_set| self.atoms.dot_matches_new_line(is_set));
        state(Flag::Unicode).map(|is_set| self.atoms.unicode(is_set));
        state(Flag::CRLF).map(|is_set| self.atoms.crlf(is_set));
    }
}

struct Compiler<'a> {
    translation: &'a Translation,
    /// The first slot of each referenced group, by its number.
    slots: BTreeMap<u32, u32>,
    /// The end of the slots of the groups that have been opened so far.
    next_slot: u32,
    classes: Vec<ClassUnicode>,
    allowance: &'a mut usize,
}

type Code = Vec<Instruction>;

/// Compiles the syntax tree of a translation, and subtracts the expanded instructions from
/// `allowance`. Fails with a message for the pattern's author.
pub(super) fn compile(
    translation: &Translation,
    ast: &Ast,
    allowance: &mut usize,
) -> Result<Program, String> {
    let slots = translation.referenced_groups().into_iter().zip((0..).step_by(2)).collect();
    let mut compiler =
        Compiler { translation, slots, next_slot: 0, classes: Vec::new(), allowance };
    let mut code = compiler.compile(ast, &mut Mode::default())?;
    code.push(Instruction::Match);
    Ok(Program { code, classes: compiler.classes, slot_count: 2 * compiler.slots.len() as u32 })
}

impl Compiler<'_> {
    fn charge(&mut self, instruction_count: usize) -> Result<(), String> {
        *self.allowance = self.allowance.checked_sub(instruction_count).ok_or(TOO_LARGE)?;
        Ok(())
    }

    fn compile(&mut self, ast: &Ast, mode: &mut Mode) -> Result<Code, String> {
        match ast {
            Ast::Empty(_) => Ok(Code::new()),
            Ast::Flags(set) => {
                mode.set(&set.flags);
                Ok(Code::new())
            }
            Ast::Concat(concat) => {
                let mut parts = self.compile_each(&concat.asts, mode)?;
                if mode.is_backward {
                    parts.reverse();
                }
                Ok(parts.concat())
            }
            Ast::Alternation(branches) => Ok(alternate(self.compile_each(&branches.asts, mode)?)),
            Ast::Group(group) => self.group(group, mode.clone()),
            Ast::Repetition(repetition) => self.repetition(repetition, mode),
            _ => Ok(vec![self.atom(ast, mode)?]),
        }
    }

    fn compile_each(&mut self, asts: &[Ast], mode: &mut Mode) -> Result<Vec<Code>, String> {
        asts.iter().map(|ast| self.compile(ast, mode)).collect()
    }

    /// Compiles a character, a class or an assertion. The library supplies the Unicode tables.
    fn atom(&mut self, ast: &Ast, mode: &Mode) -> Result<Instruction, String> {
        let hir = mode.atoms.build().translate(&self.translation.regular, ast);
        let class = match hir.map_err(|error| error.kind().to_string())?.into_kind() {
            HirKind::Look(look) => {
                let look = Look::from_repr(look.as_repr()).ok_or("unsupported assertion")?;
                return Ok(Instruction::Assert(look));
            }
            HirKind::Class(Class::Unicode(class)) => Some(class),
            HirKind::Class(Class::Bytes(class)) => class.to_unicode_class(),
            HirKind::Literal(bytes) => {
                String::from_utf8_lossy(&bytes.0).chars().next().map(class_of)
            }
            _ => None,
        };
        self.classes.push(class.ok_or("unsupported character class")?);
        Ok(Instruction::Class(self.classes.len() as u32 - 1))
    }

    fn group(&mut self, group: &ast::Group, mut mode: Mode) -> Result<Code, String> {
        if let Some(flags) = group.flags() {
            mode.set(flags);
        }
        let slot = group.capture_index().and_then(|number| self.slots.get(&number).copied());
        let translation = self.translation;
        match (translation.irregular.get(&group.span.start.offset), slot) {
            (Some(&Irregular::Lookaround { is_behind, is_negated }), _) => {
                let body =
                    self.compile(&group.ast, &mut Mode { is_backward: is_behind, ..mode })?;
                let next = body.len() as i32 + 2;
                let start = Instruction::Lookaround { is_behind, is_negated, next };
                Ok(enclose(start, &body, Instruction::Match))
            }
            (Some(Irregular::Backreference(name)), _) => {
                let numbers = translation.groups.get(name);
                let numbers = numbers.ok_or_else(|| format!("there is no group {name}"))?;
                self.charge(numbers.len())?;
                // Groups in different alternatives can share a name. Only one of them is set.
                let slots = numbers.iter().map(|number| self.slots[number]);
                let ignores_case = mode.ignores_case;
                Ok(slots.map(|slot| Instruction::Backreference { slot, ignores_case }).collect())
            }
            (None, Some(slot)) => {
                self.next_slot = slot + 2;
                let body = self.compile(&group.ast, &mut mode)?;
                let [first, last] =
                    if mode.is_backward { [slot + 1, slot] } else { [slot, slot + 1] };
                Ok(enclose(Instruction::Save(first), &body, Instruction::Save(last)))
            }
            (None, None) => self.compile(&group.ast, &mut mode),
        }
    }

    fn repetition(
        &mut self,
        repetition: &ast::Repetition,
        mode: &mut Mode,
    ) -> Result<Code, String> {
        let first_slot = self.next_slot;
        let mut body = self.compile(&repetition.ast, mode)?;
        let always_consumes = body.last().is_some_and(|last| matches!(last, Instruction::Class(_)))
            && !body.iter().any(|step| matches!(step, Instruction::Split(..)));
        if self.next_slot > first_slot {
            body.insert(0, Instruction::Clear(first_slot, self.next_slot));
        }
        let (min, max) = size::bounds(&repetition.op.kind);
        let is_greedy = repetition.greedy != mode.swaps_greed;
        let split = |exit| {
            if is_greedy { Instruction::Split(1, exit) } else { Instruction::Split(exit, 1) }
        };

        // Loop over the required copy, because a second one would double the code at each level of
        // nesting. That allows a last, empty iteration, which only a backreference can observe.
        if (min, max) == (1, None) && !always_consumes && self.slots.is_empty() {
            let restart = Instruction::Jump(-(body.len() as i32 + 3));
            let tail = [split(4), Instruction::EndIteration, Instruction::BeginIteration, restart];
            self.charge(tail.len())?;
            body.extend(tail);
            return Ok(body);
        }

        let optional = if always_consumes {
            body.clone()
        } else {
            enclose(Instruction::BeginIteration, &body, Instruction::EndIteration)
        };

        let (optional_count, stride) = (max.map_or(1, |max| max - min), optional.len() + 1);
        let length = min * body.len() + optional_count * stride + usize::from(max.is_none());
        self.charge(length.saturating_sub(body.len()))?;
        let mut code = body.repeat(min);
        for _ in 0..optional_count {
            code.push(split((length - code.len()) as i32));
            code.extend(&optional);
        }
        if max.is_none() {
            code.push(Instruction::Jump(-(stride as i32)));
        }
        Ok(code)
    }
}

/// Returns the class that has only this character.
pub(super) fn class_of(character: char) -> ClassUnicode {
    ClassUnicode::new([ClassUnicodeRange::new(character, character)])
}

fn enclose(first: Instruction, body: &[Instruction], last: Instruction) -> Code {
    [&[first], body, &[last]].concat()
}

/// Returns code that tries the branches in order.
fn alternate(mut branches: Vec<Code>) -> Code {
    let last = branches.pop().unwrap_or_default();
    let length = last.len() + branches.iter().map(|branch| branch.len() + 2).sum::<usize>();
    let mut code = Code::with_capacity(length);
    for branch in branches {
        code.push(Instruction::Split(1, branch.len() as i32 + 2));
        code.extend(branch);
        code.push(Instruction::Jump((length - code.len()) as i32));
    }
    code.extend(last);
    code
}
