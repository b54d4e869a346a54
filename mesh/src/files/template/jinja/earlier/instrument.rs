//! Adds the calls of the guards to a template that follows the rules of version 0.2.0.
//!
//! MiniJinja has no hook for its operators and literals. So the calls are inserted into the compiled
//! template, where they can't change what its syntax means.

use minijinja::Value;
use minijinja::machinery::{Instruction, Instructions, Token, tokenize};
use minijinja::syntax::SyntaxConfig;

use super::guards::{COPY, Guard, OPERAND};

/// Tells MiniJinja to look a filter or test up by its name each time.
const UNCACHED: u8 = u8::MAX;

/// MiniJinja computes a constant such as `[0] * 100000000` while it compiles, where no guard can see it. This
/// puts a filter that changes nothing before each `*`, which leaves the product to the run.
pub(super) fn without_constant_products(source: &str, syntax: SyntaxConfig) -> String {
    let mut out = String::new();
    let mut copied = 0;
    let mut follows_operand = false;

    for (token, span) in tokenize(source, false, syntax).map_while(Result::ok) {
        if follows_operand && matches!(token, Token::Mul) {
            let start = span.start_offset as usize;
            out.extend([source.get(copied..start).unwrap_or_default(), "|", OPERAND]);
            copied = start;
        }
        follows_operand = ends_operand(&token);
    }

    out + source.get(copied..).unwrap_or_default()
}

const fn ends_operand(token: &Token<'_>) -> bool {
    matches!(
        token,
        Token::Ident(_)
            | Token::Str(_)
            | Token::String(_)
            | Token::Int(_)
            | Token::Int128(_)
            | Token::Float(_)
            | Token::ParenClose
            | Token::BracketClose
            | Token::BraceClose
    )
}

/// The same instructions, with the calls of the guards between them.
pub(super) fn with_guards<'s>(original: &Instructions<'s>) -> Instructions<'s> {
    let mut guarded = Instructions::new(original.name(), original.source());
    // For each original instruction, its new position.
    let mut positions = Vec::new();
    let mut jumps = Vec::new();
    let mut length = 0;

    for (at, instruction) in (0..).map_while(|at| Some((at, original.get(at)?))) {
        positions.push(length);
        if jump_target(&mut instruction.clone()).is_some() {
            jumps.push(length);
        }

        let line = original.get_line(at).and_then(|line| u16::try_from(line).ok()).unwrap_or(1);
        for added in expand(instruction, original.get(at + 1), length) {
            length = guarded.add_with_line(added, line) + 1;
        }
    }

    for jump in jumps {
        if let Some(target) = guarded.get_mut(jump).and_then(jump_target) {
            *target = positions.get(*target as usize).copied().unwrap_or(length);
        }
    }
    guarded
}

fn jump_target<'i>(instruction: &'i mut Instruction<'_>) -> Option<&'i mut u32> {
    match instruction {
        Instruction::Jump(target)
        | Instruction::JumpIfFalse(target)
        | Instruction::JumpIfFalseOrPop(target)
        | Instruction::JumpIfTrueOrPop(target)
        | Instruction::Iterate(target)
        | Instruction::BuildMacro(_, target, _) => Some(target),
        _ => None,
    }
}

/// The instructions that replace one, beginning at `position`. A jump stays the first of them.
fn expand<'s>(
    instruction: &Instruction<'s>,
    next: Option<&Instruction<'s>>,
    position: u32,
) -> Vec<Instruction<'s>> {
    use Instruction::{ApplyFilter, DiscardTop, DupTop, JumpIfFalse, LoadConst, Swap};

    let original = instruction.clone();
    let call = |guard: Guard| Instruction::PerformTest(guard.name(), Some(1), UNCACHED);
    let only_member_is_used = matches!(next, Some(Instruction::GetAttr(_) | Instruction::SetAttr(_)));

    match instruction {
        // These return a part of their input, or an argument.
        ApplyFilter("attr" | "d" | "default" | "first" | "last" | OPERAND, ..) => vec![original],
        ApplyFilter("items", ..)
        | Instruction::BuildList(_)
        | Instruction::BuildTuple(_)
        | Instruction::BuildMap(_)
        | Instruction::CallFunction(..)
        | Instruction::CallMethod(..)
        | Instruction::CallObject(_) => vec![original, DupTop, call(Guard::Built), DiscardTop],
        ApplyFilter(..) | Instruction::Add | Instruction::Mul | Instruction::Slice => {
            let copy = ApplyFilter(COPY, Some(1), UNCACHED);
            vec![original, DupTop, call(Guard::Computed), JumpIfFalse(position + 5), copy]
        }
        Instruction::Lookup(_) if !only_member_is_used => {
            vec![original, DupTop, call(Guard::Variable), DiscardTop]
        }
        Instruction::Iterate(_) => vec![original, DupTop, call(Guard::Iteration), DiscardTop],
        // The namespace is on top of the stack, and the value below it.
        Instruction::SetAttr(_) => {
            let before = [Swap, DupTop, call(Guard::Stored), DiscardTop, Swap];
            let after = [LoadConst(Value::from(())), call(Guard::Assigned), DiscardTop];
            before.into_iter().chain([original]).chain(after).collect()
        }
        _ => vec![original],
    }
}
