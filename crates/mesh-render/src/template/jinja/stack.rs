//! Keeps a template from overflowing the stack.
//!
//! MiniJinja limits the nesting of brackets and statements. But it also recurses for each link of a chain,
//! such as `a + b + c` or `elif`, when it parses, compiles and drops a template. So chains are limited before
//! a template is parsed, and all work is done on a stack that is large enough for them.

use std::thread;

use minijinja::machinery::{Token, tokenize};
use minijinja::syntax::SyntaxConfig;

use super::JinjaError;

// limit: a Jinja template: {} tokens in an expression, where only the longest item of a list, mapping or call counts
const MAX_EXPRESSION_TOKENS: usize = 10_000;
// limit: a Jinja template: {} `elif` branches in nested `if` statements together
const MAX_BRANCHES: usize = 10_000;
/// Enough for both limits at once in a build without optimisation. Only the part in use takes memory.
const STACK_SIZE: usize = 128 << 20;

/// Runs `work` on a thread of its own, and waits for it.
pub(super) fn with_large_stack<T: Send>(
    work: impl FnOnce() -> Result<T, JinjaError> + Send,
) -> Result<T, JinjaError> {
    thread::scope(|scope| {
        let builder = thread::Builder::new().name("jinja".to_owned()).stack_size(STACK_SIZE);
        let worker = builder.spawn_scoped(scope, work).map_err(|error| {
            JinjaError::new(1, format!("cannot start a thread for the template: {error}"))
        })?;

        // MiniJinja panics on some mistakes, such as `loop.cycle()` without an argument.
        worker.join().unwrap_or_else(|_| Err(JinjaError::new(1, "the Jinja engine failed on this template")))
    })
}

/// Refuses a template whose chains are too long. Errors of syntax are left to the parser.
pub(super) fn check_chains(source: &str, syntax: &SyntaxConfig) -> Result<(), JinjaError> {
    let mut expression = ExpressionLength::default();
    let mut branches = OpenBranches::default();
    let mut is_keyword = false;

    for (token, span) in tokenize(source, false, syntax.clone()).map_while(Result::ok) {
        expression.add(&token);
        if is_keyword {
            branches.add(&token);
        }
        is_keyword = matches!(token, Token::BlockStart);

        let line = usize::from(span.start_line);
        if expression.tokens > MAX_EXPRESSION_TOKENS {
            return Err(JinjaError::new(line, "an expression has more than 10,000 tokens: split it"));
        }
        if branches.count > MAX_BRANCHES {
            return Err(JinjaError::new(line, "an `if` has more than 10,000 `elif` branches: use a mapping"));
        }
    }
    Ok(())
}

/// The length of the current tag, which bounds the depth of its syntax tree. Items with commas between them
/// are side by side in that tree, so only the longest one counts.
#[derive(Default)]
struct ExpressionLength {
    tokens: usize,
    open: Vec<OpenBracket>,
}

/// Both fields count tokens from the start of the tag.
struct OpenBracket {
    start: usize,
    longest_item_end: usize,
}

impl ExpressionLength {
    fn add(&mut self, token: &Token<'_>) {
        match token {
            Token::VariableStart | Token::VariableEnd | Token::BlockStart | Token::BlockEnd => {
                *self = Self::default();
            }
            Token::ParenOpen | Token::BracketOpen | Token::BraceOpen => {
                self.tokens += 1;
                self.open.push(OpenBracket { start: self.tokens, longest_item_end: self.tokens });
            }
            Token::ParenClose | Token::BracketClose | Token::BraceClose => {
                let longest_item_end = self.open.pop().map_or(0, |bracket| bracket.longest_item_end);
                self.tokens = self.tokens.max(longest_item_end) + 1;
            }
            Token::Comma => self.begin_item(),
            Token::TemplateData(_) => {}
            _ => self.tokens += 1,
        }
    }

    fn begin_item(&mut self) {
        let Some(bracket) = self.open.last_mut() else {
            self.tokens = 0;
            return;
        };
        bracket.longest_item_end = bracket.longest_item_end.max(self.tokens);
        self.tokens = bracket.start;
    }
}

/// The `elif` branches so far of all `if` statements around the current place.
#[derive(Default)]
struct OpenBranches {
    count: usize,
    /// The count at the start of each of these statements.
    starts: Vec<usize>,
}

impl OpenBranches {
    fn add(&mut self, keyword: &Token<'_>) {
        match keyword {
            Token::Ident("if") => self.starts.push(self.count),
            Token::Ident("elif") => self.count += 1,
            Token::Ident("endif") => self.count = self.starts.pop().unwrap_or_default(),
            _ => {}
        }
    }
}
