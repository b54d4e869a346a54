//! Keeps text that `${…}` inserts from becoming syntax in its destination, such as a path or an address. What
//! a server reports is untrusted; the site's own values get more freedom. See docs/rules.md#inserted-values.
//!
//! `trace.rs` finds out which parts of an evaluated value were inserted. Each destination then checks every
//! [`Insertion`] by the text around it. This file has the checks that destinations share, and `builtin.rs`
//! those of steps.

mod builtin;
mod trace;

pub(super) use builtin::check_attributes;
pub(crate) use trace::TracedText;
pub use trace::TracedValue;

/// Who has chosen an inserted value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueOrigin {
    /// The operator: a value from the inventory, a label given to the machine, a claim of the signed
    /// provisioning.jwt, or the output of one of the site's programs.
    Site,
    /// It equals the name of the server.
    Name,
    /// Anything else that a server reports.
    Server,
}

/// How a value would change the text around it. Messages name at most one character, because values may be
/// secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InsertionProblem {
    #[error("contains {character:?}, which has a special meaning in {destination}")]
    Character { character: char, destination: &'static str },
    #[error("would {0}")]
    Effect(&'static str),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{place}`: the value of `{reference}` {problem}; correct the value, or see docs/rules.md#inserted-values"
)]
pub struct InsertionError {
    place: String,
    reference: String,
    problem: InsertionProblem,
}

pub type InsertionResult = Result<(), InsertionProblem>;

/// An inserted value, between the rest of its text.
#[derive(Clone, Copy)]
pub struct Insertion<'a> {
    pub before: &'a str,
    pub value: &'a str,
    pub after: &'a str,
    origin: ValueOrigin,
}

impl Insertion<'_> {
    /// The same value in its line, item or word.
    #[must_use]
    pub fn between(self, separators: &[char]) -> Self {
        Self {
            before: self.before.rsplit(separators).next().unwrap_or_default(),
            after: self.after.split(separators).next().unwrap_or_default(),
            ..self
        }
    }

    /// Without the line breaks at the end of the text, which values from files and programs often have.
    #[must_use]
    pub fn without_final_break(self) -> Self {
        if !self.after.trim().is_empty() {
            return self;
        }
        Self { value: self.value.trim_end_matches(['\r', '\n']), ..self }
    }

    pub fn text(self) -> String {
        [self.before, self.value, self.after].concat()
    }

    pub fn is_whole(self) -> bool {
        self.before.trim().is_empty() && self.after.trim().is_empty()
    }

    pub fn is_from_site(self) -> bool {
        self.origin == ValueOrigin::Site
    }

    /// Whether the site has written all of this text as one value, and so means its syntax.
    pub fn is_meant_as_syntax(self) -> bool {
        self.is_from_site() && self.is_whole()
    }

    /// Where dots are syntax, only the server's name and the site's values may contain them.
    pub fn may_have_dots(self) -> bool {
        self.origin != ValueOrigin::Server
    }

    pub fn refuse(self, destination: &'static str, is_syntax: impl Fn(char) -> bool) -> InsertionResult {
        match self.value.chars().find(|character| is_syntax(*character)) {
            Some(character) => Err(InsertionProblem::Character { character, destination }),
            None => Ok(()),
        }
    }

    /// Refuses white space, control characters and those in `syntax`.
    pub fn check_word(self, destination: &'static str, syntax: &str) -> InsertionResult {
        self.refuse(destination, |c| c.is_whitespace() || c.is_control() || syntax.contains(c))
    }

    /// A value may be the directory with which a path begins. Further on, it stays in its directory.
    pub fn check_path(self) -> InsertionResult {
        if self.before.is_empty() { Ok(()) } else { self.check_path_part() }
    }

    /// No value may form `..`, alone or with the text around it. Only the site's values may add or leave out
    /// directories.
    pub fn check_path_part(self) -> InsertionResult {
        const SEPARATORS: [char; 2] = ['/', '\\'];
        let name = self.between(&SEPARATORS).text();
        if name.trim().split(SEPARATORS).any(|part| part == "..") {
            return Err(InsertionProblem::Effect("escape from its directory with `..`"));
        }
        if self.is_from_site() {
            return Ok(());
        }

        if matches!(name.trim(), "" | ".") {
            return Err(InsertionProblem::Effect("leave a path component empty"));
        }
        self.refuse("a path", |c| c.is_control() || SEPARATORS.contains(&c))
    }

    /// For a URL or `HOST:PORT`.
    pub fn check_address(self) -> InsertionResult {
        // A value that stands alone has no address around it to change. The site may also supply the
        // beginning or the end of one, with several parts.
        let is_base = self.before.trim().is_empty() && self.after.starts_with(['/', ':', '?']);
        let is_rest = self.after.trim().is_empty();
        if self.is_whole() || (self.is_from_site() && (is_base || is_rest)) {
            return Ok(());
        }

        let behind_scheme = self.before.split_once("://").map_or(self.before, |(_, rest)| rest);
        if behind_scheme.contains('?') {
            return self.check_word("the query string of a URL", "&;#%");
        }
        if behind_scheme.contains('/') {
            self.check_word("a URL", "?#%")?;
            return self.between(&['?', '#']).check_path_part();
        }

        // A colon may add a port at the end, or belong to an IPv6 address in brackets.
        let may_have_colons = is_rest || self.is_from_site() || self.before.ends_with('[');
        self.check_word("an address", if may_have_colons { "/\\?#@" } else { "/\\?#@:" })
    }
}
