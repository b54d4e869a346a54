//! The index of an inventory: finds the rows for a key, such as a server's name, in the inventory's text. The reader
//! of each format fills it, and `Table` searches it.
//!
//! To keep large tables small, the index stores positions and sorted hashes in place of a map of strings. Keys are
//! compared after `normalize_key`. Repeated and defective rows are indexed too, so that a lookup reports them instead
//! of taking the server for unknown.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

/// A part of a text. The limits of tables keep texts far below 4 GiB.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Span {
    start: u32,
    length: u32,
}

impl Span {
    /// `part` must be a slice of `text`.
    pub(super) fn of(part: &str, text: &str) -> Self {
        let start = part.as_ptr().addr().saturating_sub(text.as_ptr().addr());
        Self { start: saturating_u32(start), length: saturating_u32(part.len()) }
    }

    pub(super) fn within(self, text: &str) -> &str {
        let start = self.start as usize;
        text.get(start..start + self.length as usize).unwrap_or_default()
    }

    /// The line number of the span. Counting starts at the top of the text, so use this only for messages.
    pub(super) fn line(self, text: &str) -> usize {
        let before = text.get(..self.start as usize).unwrap_or_default();
        let lone_returns = before.split('\r').skip(1).filter(|rest| !rest.starts_with('\n')).count();
        1 + before.matches('\n').count() + lone_returns
    }
}

pub(super) fn saturating_u32(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// What is wrong with one row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RowDefect {
    OpenQuote,
    ExtraCells,
    OtherDelimiter,
    NotAMap,
    RepeatedMember,
    TooDeep,
    TooLarge,
    HostVariables,
}

impl RowDefect {
    /// What is wrong, and what to do.
    pub(super) const fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::OpenQuote => (
                "a quote in this row is not closed",
                "close it; to write a quote inside a quoted cell, double it",
            ),
            Self::ExtraCells => (
                "this row has more cells than the header",
                "put a value that contains the delimiter in quotes",
            ),
            Self::OtherDelimiter => {
                ("this row uses a different delimiter than the header", "use the same delimiter in all rows")
            }
            Self::NotAMap => ("this row is not a map", "write a map from names to rows, or a list of rows"),
            Self::RepeatedMember => ("a value in this row is set twice", "remove one of the two"),
            Self::TooLarge => {
                ("a value that the rules read is larger than 4 MiB", "make it smaller, or use fewer aliases")
            }
            Self::TooDeep => ("this row is nested too deeply", "use fewer levels"),
            Self::HostVariables => {
                ("the variables of this host cannot be read", "write `name=value`, and close all quotes")
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryKind {
    Row,
    Defect(RowDefect),
    /// A line in a quoted CSV cell that looks like a row, because two stray quotes may have swallowed it. If the key
    /// has no other entry, its lookup fails.
    Quoted,
    /// A host in an Ansible inventory, listed in the group with this number.
    Member(u32),
}

/// One place in the text that belongs to a key.
pub(super) struct Entry {
    /// A span of `RowIndex::keys`, whereas `row` is a span of the inventory's text.
    key: Span,
    pub row: Span,
    pub kind: EntryKind,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct HashedEntry {
    /// The hash of the entry's key.
    hash: u32,
    /// The entry's position in [`RowIndex::entries`].
    position: u32,
}

#[derive(Default)]
pub(super) struct RowIndex {
    /// All keys as they are written, one after the other.
    keys: String,
    /// In the order of the text.
    entries: Vec<Entry>,
    /// Sorted, for a binary search.
    hashes: Vec<HashedEntry>,
}

impl RowIndex {
    /// Makes room for a row in each line of this text. Growing step by step would cost more memory, because
    /// the allocator keeps the outgrown buffers.
    pub(crate) fn reserve_lines(&mut self, text: &str) {
        const MAX_RESERVED: usize = 1 << 20;
        const USUAL_KEY: usize = 24;

        let lines = text.lines().take(MAX_RESERVED).count();
        self.entries.reserve(lines);
        self.keys.reserve(text.len().min(lines * USUAL_KEY));
    }

    pub(super) fn add(&mut self, key: &str, row: Span, kind: EntryKind) {
        let span = Span { start: saturating_u32(self.keys.len()), length: saturating_u32(key.len()) };
        self.keys.push_str(key);
        self.entries.push(Entry { key: span, row, kind });
    }

    /// Must be called before the first search.
    pub(super) fn finish(&mut self) {
        let hashes = self
            .entries
            .iter()
            .zip(0..)
            .map(|(entry, position)| HashedEntry { hash: hash(&normalize_key(self.key(entry))), position });
        self.hashes = hashes.collect();
        self.hashes.sort_unstable();
    }

    pub(super) fn entries(&self) -> &[Entry] {
        &self.entries
    }

    pub(super) fn key(&self, entry: &Entry) -> &str {
        entry.key.within(&self.keys)
    }

    fn entry_at(&self, position: u32) -> Option<&Entry> {
        self.entries.get(position as usize)
    }

    /// The entries of a key, in the order of the text.
    pub(super) fn find(&self, key: &str) -> impl Iterator<Item = &Entry> + use<'_> {
        let key = normalize_key(key);
        let wanted = hash(&key);
        let first = self.hashes.partition_point(|hashed| hashed.hash < wanted);

        let candidates = self.hashes.iter().skip(first).take_while(move |hashed| hashed.hash == wanted);
        candidates
            .filter_map(|hashed| self.entry_at(hashed.position))
            .filter(move |entry| normalize_key(self.key(entry)) == key)
    }

    /// The keys that `file.rs` checks for errors, in the order of the text. These are all keys except those that
    /// certainly have exactly one entry, of the kind `Row`.
    pub(crate) fn keys_to_examine(&self) -> impl Iterator<Item = &str> {
        let mut positions = Vec::new();
        for run in self.hashes.chunk_by(|one, other| one.hash == other.hash) {
            // Different keys can have the same hash. Each is listed once.
            let mut keys = Vec::new();
            for &HashedEntry { position, .. } in run {
                let Some(found) = self.entry_at(position) else { continue };
                if run.len() == 1 && found.kind == EntryKind::Row {
                    continue;
                }

                let key = normalize_key(self.key(found));
                if !keys.contains(&key) {
                    keys.push(key);
                    positions.push(position);
                }
            }
        }

        positions.sort_unstable();
        positions.into_iter().filter_map(|position| self.entry_at(position)).map(|entry| self.key(entry))
    }
}

/// The form in which keys are compared: in lower case, without the final dot of DNS, and without the
/// invisible characters that come with pasted text.
pub(in crate::rules) fn normalize_key(key: &str) -> String {
    let is_blank = |next: char| next.is_whitespace() || matches!(next, '\u{200b}'..='\u{200f}' | '\u{feff}');
    key.trim_matches(is_blank).trim_end_matches('.').to_lowercase()
}

fn hash(key: &str) -> u32 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    (hasher.finish() >> 32) as u32
}
