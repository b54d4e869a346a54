//! Edits the dialects of INI, and files whose dialect isn't named.
//!
//! This is the [`Syntax`] with which `edit` merges a fragment into a target. A text is read as a map of
//! sections, each a map of keys, each the list of the key's *occurrences*. A *flag* is a key without a value.
//! An *implicit* occurrence is an assignment that a shell may or may not execute, which is never edited in
//! place. An *unclear* one has a value whose end isn't certain.
//!
//! A section has one source range for each occurrence of its header, and the keys before the first header
//! form a section with an empty `id`.

mod dialect;
mod hints;
mod plain;
mod read;
mod values;

use std::ops::Range;

use quartermaster_mesh_proto::plan::Format;

pub(super) use self::dialect::DIALECTS;
use self::dialect::{COMMON, Dialect, Repeats};
use self::read::{NOT_A_KEY, UNPARSED_LINES, effective_occurrences};
use self::values::UNIT_SECTIONS;
pub(super) use self::values::{EXPANSION, may_be_header};
use super::edit::{self, EditResult, NodeInText, Syntax};
use super::node::{NodeBody, NodeForm, TextNode, TextReader};
use super::text::{BLANKS, SpanEdit, Spans as _, reindent};
use super::{FileClaims, ManagedError, MergeInput, OriginalText};

#[derive(Clone, Copy)]
pub(super) struct IniSyntax {
    dialect: Dialect,
    /// Without a named dialect, values are compared and copied as they are written, with their comments.
    is_dialect_unnamed: bool,
    /// The fragment is new, or differs from that of the last merge.
    is_fragment_changed: bool,
    /// A comment after a value is replaced with it, which is right whether the program knows comments or not.
    drops_comments: bool,
}

impl IniSyntax {
    /// For plain `ini`, uses the rules that the dialects have in common.
    pub(super) fn for_format(format: Format) -> Self {
        let dialect = DIALECTS.into_iter().find(|dialect| dialect.format == format);
        Self {
            dialect: dialect.unwrap_or(COMMON),
            is_dialect_unnamed: dialect.is_none(),
            is_fragment_changed: false,
            drops_comments: false,
        }
    }

    pub(super) fn for_guessed_dialect(format: Format) -> Self {
        Self { is_dialect_unnamed: true, ..Self::for_format(format) }
    }

    /// Checks that a fragment has only keys, and each as often as the dialect allows.
    fn check_fragment(&self, fragment: &str) -> Result<(), ManagedError> {
        let root = self.read(MergeInput::Fragment, fragment)?;
        let line = |node: &TextNode| fragment.line_number(node.key.start);

        for key in root.members().iter().flat_map(TextNode::members) {
            // Without a dialect, a line of several words would pass for a flag.
            let is_sentence =
                self.dialect.format == Format::Ini && key.name.contains(BLANKS) && key.any(&is_flag);
            if key.id == UNPARSED_LINES || is_sentence {
                return Err(TextReader::new(MergeInput::Fragment, self.name(), fragment)
                    .error_at(NOT_A_KEY, key.key.start));
            }

            if let Some(unclear) = key.children().iter().find(|node| node.form == NodeForm::Unclear) {
                return Err(ManagedError::Unclear { line: line(unclear) });
            }
            if self.dialect.repeats != Repeats::List
                && let Some(second) = key.children().get(1)
            {
                return Err(ManagedError::Doubled { text: MergeInput::Fragment, line: line(second) });
            }
        }
        Ok(())
    }

    fn value_text_to_copy<'t>(&self, text: &'t str, node: &TextNode) -> &'t str {
        let end = if self.is_dialect_unnamed { end_with_comment(node) } else { node.value.end };
        text.span(node.value.start..end)
    }

    /// Only Python's continuation lines depend on the indentation of their key.
    fn reindented(&self, new: NodeInText<'_>, text: &str, indentation: &str) -> String {
        match self.dialect.format {
            Format::Python | Format::Ini => reindent(text, new.text.column(new.node.key.start), indentation),
            _ => text.to_owned(),
        }
    }

    /// The lines for these occurrences of the fragment, with this indentation.
    fn occurrence_lines(&self, new: NodeInText<'_>, occurrences: &[TextNode], indentation: &str) -> String {
        let line = |node: &TextNode| {
            let written = new.text.span(node.key.start..end_with_comment(node));
            [indentation, &self.reindented(new.with_node(node), written, indentation)].concat()
        };
        occurrences.iter().map(line).collect::<Vec<_>>().join("\n")
    }

    fn is_same_occurrence(&self, old: NodeInText<'_>, new: NodeInText<'_>) -> bool {
        if old.node.form == NodeForm::Implicit
            || lacks_export(old, new)
            || !old.node.has_same_meaning(new.node)
        {
            return false;
        }
        if !self.is_dialect_unnamed {
            return true;
        }

        // Without a known dialect, the spelling must be the same too.
        let trimmed = |text: &str| text.lines().map(|line| line.trim().to_owned()).collect::<Vec<_>>();
        let wanted = trimmed(self.value_text_to_copy(new.text, new.node));
        let is_same_without_comment = !self.drops_comments && wanted == trimmed(old.value());
        is_same_without_comment || wanted == trimmed(self.value_text_to_copy(old.text, old.node))
    }

    /// Whether the old value is followed by a comment that the file had before the engine took the key, and
    /// that can stay after the new value.
    fn keeps_comment(
        &self,
        old: NodeInText<'_>,
        new: NodeInText<'_>,
        original: Option<&OriginalText>,
    ) -> bool {
        let comment = comment_of(old);

        // In plain `ini`, only a mark after a blank and outside of quotes counts as a comment.
        let is_separate =
            comment.starts_with(BLANKS) || (comment.starts_with(';') && self.dialect.format == Format::Env);
        let is_outside_quotes = old.value().matches('\'').count().is_multiple_of(2);
        let has_new_comment = end_with_comment(new.node) != new.node.value.end;
        let is_original = original.is_some_and(|old| old.iter().any(|(_, text)| text.contains(comment)));

        !self.drops_comments && is_separate && is_outside_quotes && !has_new_comment && is_original
    }

    /// The end of the text that a new value replaces: that of the old value, of its comment or of its line.
    fn replaced_end(
        &self,
        old: NodeInText<'_>,
        new: NodeInText<'_>,
        original: Option<&OriginalText>,
    ) -> usize {
        if self.is_dialect_unnamed && !self.keeps_comment(old, new, original) {
            let end = end_with_comment(old.node);
            // In a file of properties, blanks after the value would become a part of it.
            let may_be_property = old.parents.last().is_some_and(|section| section.id.is_empty());
            return if may_be_property { old.text.line_end(end) } else { end };
        }

        // Git allows no comment after a key without a value.
        if self.dialect.format == Format::Git && is_flag(new.node) {
            end_with_comment(old.node)
        } else {
            old.node.value.end
        }
    }

    /// Replaces the value of one occurrence, and keeps as much of its line as possible.
    fn replace_value(
        &self,
        old: NodeInText<'_>,
        new: NodeInText<'_>,
        original: Option<&OriginalText>,
    ) -> SpanEdit {
        let end = self.replaced_end(old, new, original);
        let separator = old.text.span(old.node.key.end..old.node.value.start);
        let mut value = self.reindented(
            new,
            self.value_text_to_copy(new.text, new.node),
            old.text.indentation(old.node.key.start),
        );

        // The new value must not run into the comment that followed an empty one.
        let touches_comment = end < end_with_comment(old.node) && !comment_of(old).starts_with(BLANKS);
        if old.node.value.is_empty() && touches_comment && !separator.is_empty() {
            value.push(' ');
        }

        // If the old key or separator doesn't suit the new value, the whole entry is replaced.
        let looks_like_separator = !separator.contains(['=', ':']) && value.starts_with(['=', ':']);
        if is_flag(old.node) || is_flag(new.node) || lacks_export(old, new) || looks_like_separator {
            let start = new.text.span(new.node.key.start..new.node.value.start);
            return SpanEdit::replace(old.node.key.start..end, [start, &value].concat());
        }

        // In `a= # why`, the dialects disagree on whether the blank is a part of the separator.
        let is_only_comment =
            old.text.after(old.node.value.start).trim_start_matches(BLANKS).starts_with(['#', ';']);
        if self.drops_comments && is_only_comment {
            let separator = new.text.span(new.node.key.end..new.node.value.start);
            return SpanEdit::replace(old.node.key.end..end, [separator, &value].concat());
        }

        // `key =` becomes `key = value`, unless the value begins on the next line.
        let needs_space = separator.starts_with(BLANKS)
            && !separator.ends_with(BLANKS)
            && old.node.value.is_empty()
            && value.line_end(0) > 0;
        SpanEdit::replace(old.node.value.start..end, [if needs_space { " " } else { "" }, &value].concat())
    }
}

const fn is_flag(node: &TextNode) -> bool {
    matches!(node.body, NodeBody::Literal(_))
}

fn comment_of(occurrence: NodeInText<'_>) -> &str {
    occurrence.text.span(occurrence.node.value.end..end_with_comment(occurrence.node))
}

fn end_with_comment(node: &TextNode) -> usize {
    node.source_ranges.first().map_or(node.value.end, |rest| rest.end)
}

fn whole_lines(text: &str, node: &TextNode) -> Range<usize> {
    text.line_start(node.key.start)..text.line_end(node.value.end)
}

/// Whether the fragment exports a shell variable that the file only sets. An equal value is not enough then.
fn lacks_export(old: NodeInText<'_>, new: NodeInText<'_>) -> bool {
    new.key().starts_with("export ") && !old.key().starts_with("export ")
}

/// Where a new key of a section goes, and its indentation. Both are the same in every dialect.
fn insertion_point(section: NodeInText<'_>) -> (usize, &str) {
    let text = section.text;
    let part = section.node.source_ranges.last().cloned().unwrap_or_default();
    let lines = text.span(part.clone()).split_inclusive('\n');
    let is_comment = |line: &&str| line.trim_start().starts_with(['#', ';']);

    let mut body = lines.clone();
    let has_header = !section.node.id.is_empty();
    if has_header {
        body.next();
    }
    let keys = body.filter(|line| !is_comment(line) && !line.trim().is_empty());
    let indentation =
        keys.map(|line| line.indentation(0)).min_by_key(|blanks| blanks.len()).unwrap_or_default();

    // Comments directly above the next header belong to the next section.
    let kept = lines
        .rev()
        .skip_while(|line| part.end < text.len() && is_comment(line))
        .skip_while(|line| line.trim().is_empty());
    (part.start + kept.map(str::len).sum::<usize>(), indentation)
}

/// Finds the variables that the fragment sets after `new` and whose values expand it. Returns the start of
/// the first line that sets one of them in the target.
fn first_dependent_line(section: NodeInText<'_>, new: NodeInText<'_>) -> Option<usize> {
    let expands_new = |node: &TextNode| match &node.body {
        NodeBody::Text(text) => text.contains(EXPANSION) && text.contains(&new.node.id),
        _ => false,
    };

    let siblings = new.parents.last()?.members();
    siblings
        .iter()
        .filter(|key| key.key.start > new.node.key.start && key.any(&expands_new))
        .filter_map(|key| section.node.member(&key.id)?.children().last())
        .filter(|user| user.form != NodeForm::Implicit)
        .map(|user| section.text.line_start(user.key.start))
        .min()
}

/// Whether a line can be inserted at this offset: inside of the section, but not inside of one of its values.
fn can_insert_at(section: &TextNode, at: usize) -> bool {
    let mut occurrences = section.members().iter().flat_map(TextNode::children);
    section.source_ranges.iter().any(|part| part.start < at && at <= part.end)
        && !occurrences.any(|node| node.key.start < at && at <= node.value.end)
}

/// Refuses to add a key that another section of php.ini has, because the last value counts whatever its
/// section. `PATH=` and `HOST=` sections have a scope of their own. Other files that PHP reads have no
/// section `PHP`.
fn check_php_sections(map: NodeInText<'_>, new: NodeInText<'_>) -> Result<(), ManagedError> {
    let root = map.parents.first().copied().unwrap_or(map.node);
    let (section, keys) = if map.parents.is_empty() {
        (new.node, new.node.members())
    } else {
        (map.node, std::slice::from_ref(new.node))
    };

    let is_global =
        |section: &&TextNode| !section.id.starts_with("PATH=") && !section.id.starts_with("HOST=");
    if root.member("PHP").is_none() || !is_global(&section) {
        return Ok(());
    }

    let global_sections = root.members().iter().filter(is_global);
    let found =
        global_sections.flat_map(TextNode::members).find(|other| keys.iter().any(|key| key.id == other.id));
    found.map_or(Ok(()), |other| Err(ManagedError::OtherSection { line: map.with_node(other).line() }))
}

/// In the files of networkd and `WireGuard`, each `[Route]` or `[Peer]` section describes a separate object.
/// A merge by name couldn't tell which is meant, so it is refused. In a systemd unit, a repeated header just
/// continues its section.
fn check_repeated_sections(format: Format, target: &str, fragment: &str) -> Result<(), ManagedError> {
    let read = |input, text| IniSyntax::for_format(format).read(input, text).unwrap_or_default();
    let wanted = read(MergeInput::Fragment, fragment);
    // Such sections have names in CamelCase.
    let may_be_repeatable = |name: &str| {
        name.starts_with(char::is_uppercase)
            && name.contains(char::is_lowercase)
            && !UNIT_SECTIONS.contains(&name)
    };
    let names: Vec<&str> = wanted
        .members()
        .iter()
        .map(|section| section.id.as_str())
        .filter(|name| may_be_repeatable(name))
        .collect();
    if names.is_empty() {
        return Ok(());
    }

    for (input, text) in [(MergeInput::Fragment, fragment), (MergeInput::Target, target)] {
        let root = read(input, text);
        // In plain `ini`, a repeated header is harmless if the wanted keys single out one of its parts, or if
        // the parts share no key and so seem to be one section.
        let is_clear = |section: &TextNode| {
            let has_keys = input == MergeInput::Target && hints::has_keys_in_one_part(section, &wanted);
            format == Format::Ini && (has_keys || hints::is_one_continued_section(section))
        };
        let mut unclear =
            names.iter().filter_map(|name| root.member(name)).filter(|section| !is_clear(section));
        if let Some(second) = unclear.find_map(|section| section.source_ranges.get(1)) {
            return Err(ManagedError::DoubledSection { text: input, line: text.line_number(second.start) });
        }
    }
    Ok(())
}

impl Syntax for IniSyntax {
    fn name(&self) -> &'static str {
        if self.is_dialect_unnamed { Format::Ini.name() } else { self.dialect.format.name() }
    }

    fn read(&self, input: MergeInput, text: &str) -> Result<TextNode, ManagedError> {
        let is_guess = self.is_dialect_unnamed && self.dialect.format != Format::Ini;
        read::read(TextReader::new(input, self.name(), text), &self.dialect, is_guess)
    }

    fn id(&self, depth: usize, name: &str) -> String {
        let normalize = if depth == 0 { self.dialect.section_id } else { self.dialect.key_id };
        normalize(name)
    }

    fn has_same_value(&self, old: NodeInText<'_>, new: NodeInText<'_>) -> bool {
        // Where the last occurrence wins, only that one counts.
        let old_occurrences = effective_occurrences(&self.dialect, old.node);
        let new_occurrences = new.node.children();
        old_occurrences.len() == new_occurrences.len()
            && old_occurrences
                .iter()
                .zip(new_occurrences)
                .all(|(a, b)| self.is_same_occurrence(old.with_node(a), new.with_node(b)))
    }

    fn add(&self, map: NodeInText<'_>, new: NodeInText<'_>) -> EditResult {
        if self.dialect.format == Format::Php {
            check_php_sections(map, new)?;
        }

        // A member of the root is a whole section.
        if map.parents.is_empty() {
            let keys =
                new.node.members().iter().map(|key| {
                    self.occurrence_lines(new, key.children(), new.text.indentation(key.key.start))
                });
            let keys: Vec<String> = keys.collect();
            let section =
                SpanEdit::paragraph(map.text.len(), format!("[{}]\n{}", new.node.name, keys.join("\n")));
            return Ok(if keys.is_empty() { Vec::new() } else { vec![section] });
        }

        let (mut at, indentation) = insertion_point(map);
        // A shell must set a name before the lines that use it.
        if self.dialect.format == Format::Env
            && let Some(line_start) = first_dependent_line(map, new)
        {
            at = at.min(line_start);
        }
        Ok(vec![SpanEdit::lines(at, 0, self.occurrence_lines(new, new.node.children(), indentation))])
    }

    fn replace(
        &self,
        old: NodeInText<'_>,
        new: NodeInText<'_>,
        original: Option<&OriginalText>,
    ) -> EditResult {
        let old_occurrences = effective_occurrences(&self.dialect, old.node);
        let new_occurrences = new.node.children();
        if self.dialect.repeats == Repeats::Refused
            && let Some(second) = old_occurrences.get(1)
        {
            return Err(ManagedError::Doubled {
                text: MergeInput::Target,
                line: old.with_node(second).line(),
            });
        }
        if let Some(unclear) = old_occurrences.iter().find(|node| node.form == NodeForm::Unclear) {
            return Err(ManagedError::Unclear { line: old.with_node(unclear).line() });
        }

        // After an assignment that a shell may skip, only a line at the end sets the value for certain.
        let Some(last) = old_occurrences.last().filter(|last| last.form != NodeForm::Implicit) else {
            return Ok(vec![SpanEdit::lines(
                old.text.len(),
                0,
                self.occurrence_lines(new, new_occurrences, ""),
            )]);
        };

        let pairs =
            old_occurrences.iter().zip(new_occurrences).map(|(a, b)| (old.with_node(a), new.with_node(b)));
        let changed = pairs.filter(|(old, new)| !self.is_same_occurrence(*old, *new));
        let mut edits: Vec<SpanEdit> =
            changed.map(|(old, new)| self.replace_value(old, new, original)).collect();

        // If the fragment is unchanged and the last line is not the file's original one, somebody has added
        // it below the engine's. That line now gets the value. The engine's earlier line is removed, because
        // `restore_original` only handles the last one, and would leave it behind.
        let is_added = !self.is_fragment_changed
            && original.is_none_or(|original| {
                original.iter().all(|(_, text)| text != old.text.span(whole_lines(old.text, last)))
            });
        let overridden = old.node.children().iter().take(old.node.children().len() - old_occurrences.len());
        let overridden = overridden.filter(|node| {
            is_added
                && node.form == NodeForm::Inline
                && new_occurrences.iter().any(|new| new.has_same_meaning(node))
        });
        let surplus = old_occurrences.iter().skip(new_occurrences.len());
        for node in surplus.chain(overridden) {
            edits.push(SpanEdit::remove(old.text.lines_of(node.entry_range())));
        }

        if let Some(more) = new_occurrences.get(old_occurrences.len()..).filter(|more| !more.is_empty()) {
            let lines = self.occurrence_lines(new, more, old.text.indentation(last.key.start));
            edits.push(SpanEdit::lines(old.text.next_line(last.value.end), 1, lines));
        }
        Ok(edits)
    }

    /// Saves each occurrence with the number of lines between it and the previous one.
    fn save_original(&self, old: NodeInText<'_>) -> OriginalText {
        let editable = effective_occurrences(&self.dialect, old.node)
            .iter()
            .filter(|node| node.form != NodeForm::Implicit);

        let mut saved = OriginalText::new();
        let mut previous_end = None;
        for node in editable {
            let lines = whole_lines(old.text, node);
            let gap = match previous_end {
                Some(end) => old.text.span(end..lines.start).matches('\n').count().saturating_sub(1),
                None => 0,
            };
            previous_end = Some(lines.end);
            saved.push((gap, old.text.span(lines).to_owned()));
        }
        saved
    }

    fn restore_original(&self, claimed: NodeInText<'_>, old: &OriginalText) -> EditResult {
        let text = claimed.text;
        let nodes = effective_occurrences(&self.dialect, claimed.node);
        let Some(last) = nodes.last().filter(|last| last.form != NodeForm::Implicit) else {
            return Ok(Vec::new());
        };

        // The value continues in the next line, but the dialect is unknown. Restoring only this line would
        // leave the rest behind.
        if let Some(unclear) = nodes
            .iter()
            .find(|node| text.span(whole_lines(text, node)).ends_with('\\') && node.form == NodeForm::Unclear)
        {
            return Err(ManagedError::Unclear { line: claimed.with_node(unclear).line() });
        }

        let pairs = nodes.iter().zip(old);
        let mut edits: Vec<SpanEdit> =
            pairs.map(|(node, (_, old))| SpanEdit::replace_verbatim(whole_lines(text, node), old)).collect();
        edits.extend(
            nodes.iter().skip(old.len()).map(|node| SpanEdit::remove(text.lines_of(node.entry_range()))),
        );

        // Occurrences that the engine removed return at their old distance, if that place is still usable.
        let mut at = text.next_line(last.value.end);
        for (gap, lines) in old.iter().skip(nodes.len()) {
            let after_gap = (0..*gap).fold(at, |at, _| text.next_line(at));
            if claimed.parents.last().is_some_and(|section| can_insert_at(section, after_gap)) {
                at = after_gap;
            }
            edits.push(SpanEdit::lines(at, 0, lines.clone()));
        }
        Ok(edits)
    }

    fn remove(&self, claimed: NodeInText<'_>) -> Vec<SpanEdit> {
        if claimed.node.is_map() {
            return vec![SpanEdit::remove(
                claimed.text.lines_with_empty_line_before(claimed.node.key.clone()),
            )];
        }
        let editable = effective_occurrences(&self.dialect, claimed.node)
            .iter()
            .filter(|node| node.form != NodeForm::Implicit);
        editable.map(|node| SpanEdit::remove(claimed.text.lines_of(node.entry_range()))).collect()
    }

    fn has_no_foreign_content(&self, map: NodeInText<'_>) -> bool {
        let is_empty =
            |part: &Range<usize>| map.text.span(map.text.next_line(part.start)..part.end).trim().is_empty();
        !map.node.id.is_empty() && matches!(map.node.source_ranges.as_slice(), [part] if is_empty(part))
    }
}

/// Merges a fragment into a file.
pub(super) fn merge(
    format: Format,
    target: &str,
    fragment: &str,
    previous_claims: &FileClaims,
) -> Result<(String, FileClaims), ManagedError> {
    if matches!(format, Format::Ini | Format::Systemd) {
        check_repeated_sections(format, target, fragment)?;
    }

    let is_fragment_changed = previous_claims.is_changed || previous_claims.keys.is_empty();
    if format == Format::Ini {
        return plain::PlainMerge { target, fragment, previous_claims, is_fragment_changed }.run();
    }

    let syntax = IniSyntax { is_fragment_changed, ..IniSyntax::for_format(format) };
    syntax.check_fragment(fragment)?;
    let (text, mut claims) = edit::merge(&syntax, target, fragment, previous_claims)?;
    // The dialect is named now, so the guesses of earlier merges are forgotten.
    claims.taken.dialects.clear();
    Ok((text, claims))
}
