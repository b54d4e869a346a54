//! Adds the calls of the guards to a template that follows the rules of version 0.2.0.
//!
//! MiniJinja has no hook for its operators and literals. So the calls are inserted into the compiled
//! template, where they can't change what its syntax means.

use minijinja::Value;
use minijinja::machinery::{Instruction, Instructions, Token, tokenize};
use minijinja::syntax::SyntaxConfig;

use super::guards::{ASSIGN, COPY_LAZY, Guard, LOOP_CHANGED, OPERAND, WRAP_MAP_VIEW, WRAP_SUM};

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
        for added in expand(instruction, length) {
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
fn expand<'s>(instruction: &Instruction<'s>, position: u32) -> Vec<Instruction<'s>> {
    use Instruction::{ApplyFilter, CompareAndPreserve, DiscardTop, DupTop, Jump, LoadConst, PerformTest};

    let original = vec![instruction.clone()];
    match instruction {
        ApplyFilter(OPERAND, ..) => Vec::new(),
        ApplyFilter("items", Some(1), _) => {
            vec![DupTop, instruction.clone(), ApplyFilter(WRAP_MAP_VIEW, Some(2), UNCACHED)]
        }
        ApplyFilter("dictsort" | "groupby" | "max" | "min" | "sort" | "unique", ..) => {
            [original, replace_lazy(COPY_LAZY, position + 1), guard(Guard::Sorted)].concat()
        }
        ApplyFilter(..) | Instruction::Mul | Instruction::Slice => {
            [original, replace_lazy(COPY_LAZY, position + 1)].concat()
        }
        Instruction::CallMethod("changed", count) => vec![ApplyFilter(LOOP_CHANGED, *count, UNCACHED)],
        Instruction::BuildList(_)
        | Instruction::BuildTuple(_)
        | Instruction::BuildMap(_)
        | Instruction::CallFunction(..)
        | Instruction::CallMethod(..)
        | Instruction::CallObject(_) => [original, guard(Guard::Built)].concat(),
        // Numbers and texts take the last instruction, which needs no guard.
        Instruction::Add => {
            let operands = guard_operands(Guard::Added, position + 14);
            let result = replace_lazy(WRAP_SUM, position + 9);
            [operands, original.clone(), result, vec![Jump(position + 15)], original].concat()
        }
        // A link of a chain of comparisons may be an `in`.
        Instruction::In | CompareAndPreserve(_) => {
            [guard_operands(Guard::Sought, position + 8), original].concat()
        }
        Instruction::Eq
        | Instruction::Ne
        | Instruction::Lt
        | Instruction::Lte
        | Instruction::Gt
        | Instruction::Gte => [guard_operands(Guard::Compared, position + 8), original].concat(),
        Instruction::PushLoop(_) => [guard(Guard::Iterated), original].concat(),
        Instruction::Iterate(_) => [original, guard(Guard::Iteration)].concat(),
        Instruction::PopLoopFrame => {
            vec![LoadConst(Value::from(true)), call(Guard::Ended), DiscardTop, instruction.clone()]
        }
        // The namespace is on top of the stack, and the value below it.
        Instruction::SetAttr(name) => {
            vec![LoadConst(Value::from(*name)), PerformTest(ASSIGN, Some(3), UNCACHED), DiscardTop]
        }
        _ => original,
    }
}

const fn call(guard: Guard) -> Instruction<'static> {
    Instruction::PerformTest(guard.name(), Some(1), UNCACHED)
}

/// Three instructions that show the top of the stack to a guard.
fn guard<'s>(guard: Guard) -> Vec<Instruction<'s>> {
    vec![Instruction::DupTop, call(guard), Instruction::DiscardTop]
}

/// Four instructions, beginning at `position`, that check a new value, and apply `filter` if it is lazy.
fn replace_lazy(filter: &str, position: u32) -> Vec<Instruction<'_>> {
    use Instruction::{ApplyFilter, DupTop, JumpIfFalse};

    vec![DupTop, call(Guard::Computed), JumpIfFalse(position + 4), ApplyFilter(filter, Some(1), UNCACHED)]
}

/// Eight instructions that show both operands to the guards, or jump to `scalar_target` if the right operand
/// is a scalar.
fn guard_operands<'s>(left: Guard, scalar_target: u32) -> Vec<Instruction<'s>> {
    use Instruction::{DiscardTop, DupTop, JumpIfFalse, Swap};

    vec![DupTop, call(Guard::Right), JumpIfFalse(scalar_target), Swap, DupTop, call(left), DiscardTop, Swap]
}
