//! Reads a text in a dialect of INI: a map of sections, each a map of keys, each the list of its occurrences.
//!
//! Keys before the first header are in the section with the empty name. The dialect is a *guess* if the plan
//! doesn't name it; the reader is then stricter, because a refusal only rules out that dialect. All positions
//! are byte offsets. `Format::Ini` stands for the rules that the dialects have in common, and `Format::Env`
//! for a shell's file.

use std::collections::BTreeMap;
use std::ops::Range;

use quartermaster_mesh_proto::plan::Format;

use super::dialect::{Dialect, Repeats, Sections, Separators};
use super::hints::is_windows_directory;
use super::values::{ReadValue, ValueStart, may_be_header, shell};
use crate::managed::ManagedError;
use crate::managed::node::{NodeBody, NodeForm, TextNode, TextReader};
use crate::managed::text::{BLANKS, Spans as _};

/// The key for lines that are neither a header nor a key, such as commands and `!include`. No real key has
/// this name.
pub(super) const UNPARSED_LINES: &str = "\n";
pub(super) const NOT_A_KEY: &str = "a line is neither a section, a key nor a comment";

#[derive(Default)]
struct IndexedList<T> {
    members: Vec<T>,
    by_id: BTreeMap<String, usize>,
}

impl<T> IndexedList<T> {
    /// Returns the index of the member with this ID.
    fn find_or_insert(&mut self, id: &str, new: impl FnOnce() -> T) -> usize {
        *self.by_id.entry(id.to_owned()).or_insert_with(|| {
            self.members.push(new());
            self.members.len() - 1
        })
    }
}

struct IniReader<'a> {
    source: TextReader<'a>,
    dialect: &'a Dialect,
    /// The file's dialect isn't named, so what is unusual in this one rules it out.
    is_guess: bool,
    /// Each section with its keys.
    sections: IndexedList<(TextNode, IndexedList<TextNode>)>,
    /// An index into `sections`.
    current_section: usize,
    /// Reset at each section header.
    last_key_column: Option<usize>,
    /// How many conditions, loops and functions of a shell are open.
    nesting: usize,
}

pub(super) fn read(
    source: TextReader<'_>,
    dialect: &Dialect,
    is_guess: bool,
) -> Result<TextNode, ManagedError> {
    let text = source.text;
    if let Some((at, _)) = text
        .match_indices('\r')
        .find(|(at, _)| !text.after(at + 1).trim_start_matches('\r').starts_with('\n'))
        && !matches!(dialect.format, Format::Env | Format::Php)
    {
        return Err(source.error_at("a line ends with a carriage return but no line feed", at));
    }

    let mut reader = IniReader {
        source,
        dialect,
        is_guess,
        sections: IndexedList::default(),
        current_section: 0,
        last_key_column: None,
        nesting: 0,
    };

    reader.begin_section("", 0..0);
    let mut at = 0;
    while at < text.len() {
        let start = at + text.indentation(at).len();
        let last_line = reader.read_statement(start)?;
        at = text.next_line(last_line);
    }
    reader.end_section(text.len());

    let sections = reader.sections.members.into_iter();
    let sections = sections.map(|(section, keys)| TextNode { body: NodeBody::Map(keys.members), ..section });
    Ok(TextNode { body: NodeBody::Map(sections.collect()), ..TextNode::default() })
}

impl IniReader<'_> {
    /// Each source range of a section reaches from one of its headers to the next header.
    fn begin_section(&mut self, name: &str, header: Range<usize>) {
        let id = (self.dialect.section_id)(name);
        let new = || {
            (
                TextNode { id: id.clone(), ..TextNode::default().named(name, header.clone()) },
                IndexedList::default(),
            )
        };
        self.current_section = self.sections.find_or_insert(&id, new);
        self.last_key_column = None;

        if let Some((section, _)) = self.sections.members.get_mut(self.current_section) {
            section.source_ranges.push(header);
        }
    }

    fn end_section(&mut self, end: usize) {
        if let Some(part) = self
            .sections
            .members
            .get_mut(self.current_section)
            .and_then(|(section, _)| section.source_ranges.last_mut())
        {
            part.end = end;
        }
    }

    fn section(&self) -> &str {
        self.sections.members.get(self.current_section).map_or("", |(section, _)| &section.id)
    }

    /// Adds an occurrence of a key to the current section, and counts it against the limit of values.
    /// Spellings that the dialect takes for the same key have the same ID.
    fn push_occurrence(&mut self, name: &str, occurrence: TextNode) -> Result<(), ManagedError> {
        self.source.count_against_limits(1, 0, occurrence.key.start)?;
        let id = if name == UNPARSED_LINES { name.to_owned() } else { (self.dialect.key_id)(name) };
        let Some((_, keys)) = self.sections.members.get_mut(self.current_section) else { return Ok(()) };

        let new = || TextNode {
            id: id.clone(),
            body: NodeBody::List(Vec::new()),
            ..TextNode::default().named(name, occurrence.key.clone())
        };
        let at = keys.find_or_insert(&id, new);
        if let Some(TextNode { body: NodeBody::List(all), .. }) = keys.members.get_mut(at) {
            all.push(occurrence);
        }
        Ok(())
    }

    fn push_unparsed(&mut self, range: Range<usize>) -> Result<usize, ManagedError> {
        let body = NodeBody::Text(self.source.text.span(range.clone()).to_owned());
        self.push_occurrence(UNPARSED_LINES, TextNode::inline(range.clone(), body))?;
        Ok(range.end)
    }

    /// Returns an offset in the statement's last line.
    fn read_statement(&mut self, at: usize) -> Result<usize, ManagedError> {
        let text = self.source.text;
        let format = self.dialect.format;
        let line = text.span(at..text.line_end(at)).trim_end();
        if line.is_empty() || line.starts_with(self.dialect.comment_prefixes) {
            let is_unusual = self.is_guess && format == Format::Php && line.starts_with('#');
            return if is_unusual { Err(self.source.error_at(NOT_A_KEY, at)) } else { Ok(at) };
        }

        if line.starts_with('[') && self.dialect.sections != Sections::Never {
            return self.read_bracket(line, at);
        }
        let is_shell_test = line.starts_with("[ ") || line.starts_with("[[ ");
        if line.starts_with('[') && !is_shell_test && (self.is_guess || format == Format::Env) {
            return Err(self.source.error_at("it has a section header", at));
        }

        if format == Format::Mysql && line.starts_with("!include") {
            return self.push_unparsed(at..at + line.len());
        }
        if self.dialect.sections == Sections::Required && self.current_section == 0 {
            return Err(self.source.error_at("a line comes before the first section", at));
        }

        match self.split_key(line) {
            Some((name, value)) => self.read_key(at, name, value),
            None if format == Format::Env => self.read_commands(at),
            // These programs skip such a line.
            None if !self.is_guess && matches!(format, Format::Ini | Format::Systemd | Format::Php) => {
                self.push_unparsed(at..at + line.len())
            }
            None => Err(self.source.error_at(NOT_A_KEY, at)),
        }
    }

    /// Reads a line that begins with `[`. That need not be a header: an address such as `[::1]` may be a key,
    /// or continue the value above.
    fn read_bracket(&mut self, line: &str, at: usize) -> Result<usize, ManagedError> {
        let is_common = self.dialect.format == Format::Ini;
        let is_deeper = self.last_key_column.is_some_and(|above| self.source.text.column(at) > above);
        let is_value = !may_be_header(line) && (is_deeper || self.section_name(line).is_none());
        if is_value && is_common {
            return match self.split_key(line) {
                Some((name, value @ Some(_))) => self.read_key(at, name, value),
                _ => self.push_unparsed(at..at + line.len()),
            };
        }
        if is_value && self.is_guess {
            return Err(self.source.error_at(NOT_A_KEY, at));
        }

        let name = match self.section_name(line) {
            None if is_common => unusual_section_name(line),
            name => name,
        };
        let name = name
            .ok_or_else(|| self.source.error_at("a line starts with `[`, but is not a section header", at))?;
        self.end_section(self.source.text.line_start(at));
        self.begin_section(name, at..at + line.len());
        Ok(at)
    }

    fn section_name<'l>(&self, line: &'l str) -> Option<&'l str> {
        let is_end = |end: &usize| {
            let rest = line.after(end + 1).trim_start();
            rest.is_empty() || self.dialect.allows_header_comments && rest.starts_with(['#', ';'])
        };
        let mut ends = line.match_indices(']').map(|(end, _)| end);
        // A bracket in quotes belongs to the name.
        let end = match self.dialect.format {
            Format::Python => ends.next_back(),
            _ => ends.find(|end| line.span(0..*end).replace("\\\"", "").matches('"').count() % 2 == 0),
        };

        let name = line.span(1..end.filter(is_end)?);
        let is_valid =
            !name.trim().is_empty() && (self.dialect.format != Format::Git || is_git_section(name));
        is_valid.then_some(name)
    }

    /// Returns the key of a line and the offset after its separator, if it has one.
    fn split_key<'l>(&self, line: &'l str) -> Option<(&'l str, Option<usize>)> {
        let Dialect { separators, format, .. } = *self.dialect;
        let mut separator_at = find_separator(line, separators);
        let mut key_end = separator_at.unwrap_or(line.len());

        // A comment may follow a key without a value.
        if format == Format::Mysql
            && let Some(comment) = line.find(['#', ';'])
            && comment < key_end
        {
            separator_at = None;
            key_end = comment;
        }

        let written = line.span(0..key_end);
        let name = if separators == Separators::Shell { written } else { written.trim_end_matches(BLANKS) };
        if name.is_empty() || !self.is_valid_key(name) {
            return None;
        }

        let rest = line.after(name.len()).trim_start_matches(BLANKS);
        let rest_start = line.len() - rest.len();
        // With flags, almost any line would be valid in these two dialects, and a guess could not rule them
        // out.
        let may_be_flag = self.dialect.allows_keys_without_value
            && !(self.is_guess && matches!(format, Format::Python | Format::Properties));
        match separator_at {
            Some(_) if rest.starts_with(['=', ':']) => Some((name, Some(rest_start + 1))),
            // Only white space separates the key from its value.
            Some(_) if may_be_flag => Some((name, Some(rest_start))),
            None if may_be_flag => Some((name, None)),
            _ => None,
        }
    }

    fn is_valid_key(&self, name: &str) -> bool {
        let Dialect { separators, format, key_punctuation, key_id, .. } = *self.dialect;
        let Some(marks) = key_punctuation else { return true };
        if !self.is_guess && matches!(format, Format::Systemd | Format::Php) {
            return true;
        }

        let id = if separators == Separators::Shell { key_id(name) } else { name.to_owned() };
        id.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
            && id.chars().all(|c| c.is_ascii_alphanumeric() || marks.contains(c))
            && id.matches('[').count() == id.matches(']').count()
    }

    /// Reads the value of the key at `at`. `offset` is the distance from there to the end of the separator.
    fn read_value(&self, at: usize, name: &str, offset: usize) -> Result<TextNode, ManagedError> {
        let text = self.source.text;
        let rest = text.after(at + offset);
        let rest = if self.dialect.format == Format::Env { rest } else { rest.trim_start_matches(BLANKS) };
        let start = text.len() - rest.len();

        let input = ValueStart { rest, section: self.section(), key: name, column: text.column(at) };
        let mut value = (self.dialect.value)(&input).map_err(|detail| self.source.error_at(detail, at))?;

        // Only properties keep blanks at the end of a value, where they are rarely meant.
        let trimmed = rest.span(0..value.length).trim_end_matches(BLANKS);
        if self.is_guess && trimmed.len() < value.length && !trimmed.ends_with('\\') {
            value = ReadValue {
                length: trimmed.len(),
                meaning: value.meaning.trim_end_matches(BLANKS).to_owned(),
            };
        }

        Ok(TextNode::inline(start..start + value.length, NodeBody::Text(value.meaning)))
    }

    /// The only source range of the new node is the text that follows the value on its line.
    fn read_key(
        &mut self,
        at: usize,
        name: &str,
        after_separator: Option<usize>,
    ) -> Result<usize, ManagedError> {
        let text = self.source.text;
        let format = self.dialect.format;
        let column = text.column(at);
        let is_deeper = self.last_key_column.is_some_and(|above| column > above);
        self.last_key_column = Some(column);
        let key = at..at + name.len();

        // A line such as `hash:/etc/aliases` is more likely to continue the value above.
        let is_address = text.after(key.end).starts_with("://");
        if self.is_guess && is_deeper && (is_address || super::hints::is_postfix_table(text.after(at))) {
            return Err(self.source.error_at(NOT_A_KEY, at));
        }

        let mut node = if let Some(offset) = after_separator {
            self.read_value(at, name, offset)?
        } else if self.is_guess && is_deeper && !is_mysql_group(self.section()) {
            // An indented word is more likely to continue the value above, except in the sections of MySQL,
            // which has flags.
            return Err(self.source.error_at(NOT_A_KEY, at));
        } else {
            TextNode::inline(key.end..key.end, NodeBody::Literal(String::new()))
        };

        node.key = key;
        let mut end = node.value.end;
        let rest = text.span(end..text.line_end(end)).trim_end();
        node.source_ranges.push(end..end + rest.len());

        let is_comment = rest.starts_with(BLANKS) && rest.trim_start().starts_with('#');
        let has_commands = format == Format::Env && !rest.is_empty() && !is_comment;
        // In `NAME=two words`, a shell sets the variable only for the command `words`.
        let is_part_of_command = has_commands && !rest.trim_start().starts_with(';');
        // Under the common rules, a key that is indented below another may be a part of that one's value.
        let is_doubted = || self.dialect.doubts_indented_keys && (is_deeper || has_deeper_key(text, &node));
        let may_continue =
            format == Format::Ini && (is_doubted() || is_unfinished(text.span(node.value.clone())));
        if may_continue || is_part_of_command {
            if self.is_guess {
                return Err(self.source.error_at(NOT_A_KEY, at));
            }
            // A merge refuses to replace a value whose end isn't certain.
            node.form = NodeForm::Unclear;
        } else if self.nesting > 0 {
            // The shell may skip this assignment, so a merge doesn't edit it in place.
            node.form = NodeForm::Implicit;
        }

        self.push_occurrence(name, node)?;
        if has_commands {
            end = self.read_commands(end)?;
        }
        Ok(end)
    }

    /// Reads the commands of a shell up to the end of their line. An assignment among them is implicit: it
    /// may or may not happen.
    fn read_commands(&mut self, start: usize) -> Result<usize, ManagedError> {
        let text = self.source.text;
        let mut at = start;
        // The number of words so far in the current command.
        let mut words = 0;
        // The word that ends a here-document, if this line opens one.
        let mut delimiter = None;

        loop {
            let rest = text.after(at).trim_start_matches(BLANKS);
            at = text.len() - rest.len();
            if rest.line_end(0) == 0 || rest.starts_with('#') {
                break;
            }

            let marker = rest.strip_prefix("<<").filter(|marker| !marker.starts_with('<'));
            let word = marker.map_or(rest, |marker| marker.trim_start_matches(['-', ' ', '\t']));
            let found = shell(&ValueStart { rest: word, section: "", key: "", column: 0 });
            let found = found.map_err(|detail| self.source.error_at(detail, at))?;
            let written = word.span(0..found.length);

            // `key: value`, `a.b=c` or `key = value` at the start of a line is a setting, not a command.
            let is_other_dialect = match words {
                0 => {
                    written.ends_with(':') && written.len() > 1
                        || written.contains('=') && self.split_key(written).is_none()
                }
                1 => written.starts_with('='),
                _ => false,
            };
            if is_other_dialect && start == text.line_start(start) + text.indentation(start).len() {
                return Err(self.source.error_at("a line is not a shell variable assignment", at));
            }

            match written {
                _ if marker.is_some() => delimiter = Some(found.meaning),
                "if" | "case" | "for" | "while" | "until" | "{" if words == 0 || written == "{" => {
                    self.nesting += 1;
                }
                "fi" | "esac" | "done" | "}" if words == 0 => self.nesting = self.nesting.saturating_sub(1),
                _ => {
                    if let Some((name, _)) = self.split_key(written) {
                        let node = TextNode::inline(at..at + written.len(), NodeBody::Text(found.meaning));
                        self.push_occurrence(name, TextNode { form: NodeForm::Implicit, ..node })?;
                    }
                }
            }

            words = if matches!(written, "" | "then" | "else" | "do" | "{") { 0 } else { words + 1 };
            // An operator such as `;` is read as an empty word, and must be stepped over.
            let is_operator = written.is_empty() && word.line_end(0) > 0;
            let length = if is_operator { 1 } else { written.len() };
            at = text.len() - word.len() + length;
        }

        if let Some(delimiter) = delimiter {
            at = here_document_end(text, at, &delimiter)
                .ok_or_else(|| self.source.error_at("a here-document is not closed", start))?;
        }
        self.push_unparsed(start..text.line_end(at))
    }
}

/// The start of the line that closes a here-document, which begins in the line after `at`.
fn here_document_end(text: &str, mut at: usize, delimiter: &str) -> Option<usize> {
    loop {
        at = text.next_line(at);
        if at == text.len() {
            return None;
        }
        if text.span(at..text.line_end(at)).trim_start_matches('\t') == delimiter {
            return Some(at);
        }
    }
}

fn find_separator(line: &str, separators: Separators) -> Option<usize> {
    match separators {
        Separators::Equals | Separators::Shell => line.find('='),
        Separators::EqualsOrColon => line.find(['=', ':']),
        Separators::EqualsOrSpacedColon => line.find('=').into_iter().chain(line.find(": ")).min(),
        Separators::Any => {
            let mut is_escaped = false;
            for (at, c) in line.char_indices() {
                if !is_escaped && "=: \t\u{c}".contains(c) {
                    return Some(at);
                }
                is_escaped = c == '\\' && !is_escaped;
            }
            None
        }
    }
}

/// Git allows `[section]` and `[section "subsection"]`.
fn is_git_section(name: &str) -> bool {
    let is_name = |section: &str| section.chars().all(|c| c.is_ascii_alphanumeric() || "-.".contains(c));
    match name.split_once(BLANKS) {
        Some((section, subsection)) => is_name(section) && subsection.trim_start().starts_with('"'),
        None => is_name(name),
    }
}

fn is_mysql_group(section: &str) -> bool {
    ["mysql", "maria", "client", "server", "galera"].iter().any(|start| section.starts_with(start))
}

/// The name in a header that only some programs know: `[[inner]]`, `[outer][inner]`, or `[name] // comment`.
fn unusual_section_name(line: &str) -> Option<&str> {
    let (name, rest) = line.strip_prefix('[')?.rsplit_once(']')?;
    let is_nested = name.contains('[') && !name.contains('"');
    let has_key = rest.contains('=');
    let is_valid = !name.trim().is_empty() && !has_key && (is_nested || rest.trim_start().starts_with("//"));
    is_valid.then_some(name)
}

/// True if some dialect would continue the value in the next line.
fn is_unfinished(value: &str) -> bool {
    let has_open_quote =
        ['"', '\''].iter().any(|quote| value.starts_with(*quote) && value.matches(*quote).count() == 1);
    has_open_quote || (value.ends_with('\\') && !is_windows_directory(value))
}

fn has_deeper_key(text: &str, node: &TextNode) -> bool {
    let next = text.next_line(node.value.end);
    let below = text.span(next..text.line_end(next));
    let is_deeper = below.indentation(0).len() > text.column(node.key.start);
    is_deeper && below.contains('=') && !below.trim_start().starts_with(['#', ';'])
}

pub(super) fn effective_occurrences<'n>(dialect: &Dialect, key: &'n TextNode) -> &'n [TextNode] {
    let all = key.children();
    if dialect.repeats == Repeats::LastWins {
        all.get(all.len().saturating_sub(1)..).unwrap_or(all)
    } else {
        all
    }
}
