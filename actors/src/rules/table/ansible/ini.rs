//! Reads Ansible's inventories in INI format, so that rules can look servers up in them.
//!
//! A section `[group]` lists hosts, `[group:vars]` has variables, and `[group:children]` lists other groups.
//! Reading only notes the line of each host; [`host_variables`] parses it when the host's row is needed.
//!
//! `Table::parse` calls this reader. A mistake in a host's line fails only that host, and any other rejects the file.
//!
//! Malformed text that may contain a host's name is marked as unparsed: a lookup of such a host fails with an error,
//! instead of reporting that the inventory doesn't list it.

use std::collections::BTreeSet;

use quartermaster_kit::provider::Members;

use super::variables::variable_cell;
use super::{ALL, AnsibleInventory, UNGROUPED, literal};
use crate::rules::table::index::EntryKind;
use crate::rules::table::{Remark, TableError, TableReader};

const COMMENT_IN_VALUE: Remark =
    ("as in Ansible, the comment in this line is a part of the value", "put it on a line of its own");

#[derive(Clone, Copy, PartialEq, Eq)]
enum Section {
    Hosts,
    Variables,
    Children,
}

/// Whether the text has a section header, by which an inventory without a known file extension is recognized as INI.
pub(in crate::rules::table) fn has_sections(text: &str) -> bool {
    lines(text).any(|line| heading(line).is_some())
}

/// The trimmed lines, without empty ones and comments.
pub(super) fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty() && !line.starts_with(['#', ';']))
}

fn without_comment(line: &str) -> &str {
    line.split('#').next().unwrap_or(line).trim_end()
}

fn is_group_name(name: &str) -> bool {
    !name.is_empty() && !name.contains(|next: char| next.is_whitespace() || matches!(next, ':' | ']' | '"'))
}

fn heading(line: &str) -> Option<(&str, Section)> {
    let inside = without_comment(line.strip_prefix('[')?).strip_suffix(']')?;
    let (name, section) = match inside.split_once(':') {
        None => (inside, Section::Hosts),
        Some((name, "hosts")) => (name, Section::Hosts),
        Some((name, "vars")) => (name, Section::Variables),
        Some((name, "children")) => (name, Section::Children),
        Some(_) => return None,
    };
    is_group_name(name).then_some((name, section))
}

impl AnsibleInventory {
    /// Reads the groups with their variables, and indexes the hosts. A mistake outside of a host's line concerns a
    /// whole group, so it rejects the file.
    pub(in crate::rules::table) fn read_ini(reader: &mut TableReader<'_>) -> Result<Self, TableError> {
        let mut inventory = Self { is_ini: true, ..Self::new() };
        let mut defined = BTreeSet::from([ALL, UNGROUPED]);
        // A group may be used before its section, so these are only checked at the end.
        let mut mentioned = Vec::new();

        let mut group = UNGROUPED;
        let mut section = Section::Hosts;
        for line in lines(reader.text) {
            if let Some((name, kind)) = heading(line) {
                group = inventory.intern_group(name);
                section = kind;
                // `[group:vars]` alone doesn't define a group, so a misspelled name there is an error.
                if section == Section::Variables {
                    mentioned.push((group, line));
                } else {
                    defined.insert(group);
                }
                continue;
            }

            if line.starts_with('[') && !begins_with_range(line) {
                let help = "write `[group]`, `[group:vars]` or `[group:children]`";
                return Err(reader.error(line, "this line is not a valid section header", help));
            }

            match section {
                Section::Hosts => {
                    let pattern = without_comment(line).split_whitespace().next().unwrap_or_default();
                    let pattern = pattern.trim_matches(['"', '\'']);
                    // A pattern such as `web[1:3]` stands for several hosts, which share the line's variables.
                    inventory.add_hosts(pattern, line, EntryKind::Member(group), reader);

                    // In a line such as `web1 web2`, a line break may be missing, and `web2` must not count as
                    // unlisted. `host_variables` rules out that the word is only a part of a quoted value.
                    let mut words = without_comment(line).split_whitespace().skip(1);
                    if words.any(|word| !word.contains('=')) && host_variables(line).is_none() {
                        reader.mark_unparsed(line);
                    }
                }
                Section::Variables => inventory.read_group_variable(group, line, reader)?,
                Section::Children => {
                    let child = inventory.add_child(group, without_comment(line));
                    mentioned.push((child, line));
                }
            }
        }

        if let Some((_, line)) = mentioned.iter().find(|(group, _)| !defined.contains(group)) {
            return Err(reader.error(
                line,
                "this group is not defined",
                "correct its name, or add its section",
            ));
        }
        inventory.with_group_depths()
    }

    fn read_group_variable(
        &mut self,
        group: u32,
        line: &str,
        reader: &mut TableReader<'_>,
    ) -> Result<(), TableError> {
        let Some((name, value)) = line.split_once('=') else {
            return Err(reader.error(line, "this line is not a variable assignment", "write `name=value`"));
        };
        let parsed = literal::parse_python(value.trim());

        // A line such as `web3 role=db` is probably a host that was appended to a file that ends with this section.
        if name.trim().contains(char::is_whitespace) {
            reader.mark_unparsed(name);
        }

        // A value that is no Python literal stays text, including what looks like a comment. Only warn about
        // variables that the rules read.
        let has_comment = value.split_whitespace().skip(1).any(|word| word.starts_with(['#', ';']));
        let is_kept_verbatim = parsed.as_str() == Some(value.trim());
        if has_comment && is_kept_verbatim && reader.layout.rules_read(name) {
            reader.remark(line, COMMENT_IN_VALUE);
        }

        self.set_variable(group, name.trim(), variable_cell(parsed), reader.layout);
        Ok(())
    }
}

/// Whether a line that begins with `[` is a host, such as `[a:c].example.net` or an IPv6 address with a port.
fn begins_with_range(line: &str) -> bool {
    let parts = without_comment(line).split_once(']');
    parts.is_some_and(|(inside, after)| {
        inside.contains(':') && after.starts_with(|next: char| !next.is_whitespace())
    })
}

/// Parses the `name=value` words after the host. `None` if a word has no `=` or a quote is not closed.
pub(super) fn host_variables(line: &str) -> Option<Members> {
    let assignment = |word: &String| {
        word.split_once('=').map(|(name, value)| (name.to_owned(), literal::parse_python(value)))
    };
    words(line)?.iter().skip(1).map(assignment).collect()
}

/// Splits like Python's `shlex`. Unlike in a shell, `#` also begins a comment in the middle of a word.
fn words(line: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quote = None;

    let mut characters = line.chars().peekable();
    while let Some(character) = characters.next() {
        match (quote, character) {
            (None, '#') => break,
            (None, ' ' | '\t') => words.push(std::mem::take(&mut word)),
            (None, '"' | '\'') => quote = Some(character),
            (None, '\\') => word.push(characters.next()?),
            (Some('"'), '\\') => {
                word.push(characters.next_if(|next| matches!(next, '"' | '\\')).unwrap_or('\\'));
            }
            (Some(open), _) if open == character => quote = None,
            _ => word.push(character),
        }
    }

    words.push(word);
    words.retain(|word| !word.is_empty());
    quote.is_none().then_some(words)
}
