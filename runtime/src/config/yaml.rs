//! Parses YAML into a tree that records the position of every value.
//!
//! Plain scalars are resolved like in the Choria Provisioner's YAML library (YAML 1.1: `yes` and `on` are booleans, `010` is 8,
//! `0x1f` is 31). Only the first document is used; aliases and merge keys are resolved.

use std::collections::HashMap;

use saphyr_parser::{Event, Parser, ScalarStyle, Span, Tag};

use super::fault::TextPosition;

#[derive(Debug, Clone, PartialEq)]
pub struct YamlNode {
    pub place: TextPosition,
    pub value: YamlValue,
}

impl YamlNode {
    /// Turns numbers and booleans into text where YAML would change them, such as `1.10`, `0640` and `no`. `text` is the file.
    pub fn keep_as_written(&mut self, text: &str) {
        let usual = match &mut self.value {
            YamlValue::List(items) => return items.iter_mut().for_each(|item| item.keep_as_written(text)),
            YamlValue::Map(entries) => {
                return entries.iter_mut().for_each(|(_, node)| node.keep_as_written(text));
            }
            YamlValue::Null | YamlValue::Text(_) => return,
            YamlValue::Bool(flag) => flag.to_string(),
            YamlValue::Integer(number) => number.to_string(),
            YamlValue::Float(number) => number.to_string(),
        };
        let written = text.get(self.place.offset..self.place.offset.saturating_add(self.place.length));
        // An alias has only its own name at this place.
        if let Some(written) = written
            .map(str::trim)
            .filter(|written| !written.eq_ignore_ascii_case(&usual) && !written.starts_with('*'))
        {
            self.value = YamlValue::Text(written.to_owned());
        }
    }

    /// Where to report problems with this value of `key`: at the key if the value is empty or on another line.
    pub const fn position(&self, key: &YamlKey) -> TextPosition {
        if self.place.line == key.place.line && self.place.length > 0 { self.place } else { key.place }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub enum YamlValue {
    /// `null`, `~` or an empty value.
    Null,
    Bool(bool),
    Integer(i64),
    /// Any other number, including integers that exceed `i64`.
    Float(f64),
    Text(String),
    List(Vec<YamlNode>),
    /// The entries in the order of the file, including duplicates.
    Map(Vec<(YamlKey, YamlNode)>),
}

impl YamlValue {
    /// The type for messages.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "a boolean",
            Self::Integer(_) | Self::Float(_) => "a number",
            Self::Text(_) => "text",
            Self::List(_) => "a list",
            Self::Map(_) => "a map",
        }
    }
}

/// A key of a map. Numbers and booleans are converted to strings, like in the Choria Provisioner.
#[derive(Debug, Clone, PartialEq)]
pub struct YamlKey {
    pub text: String,
    pub place: TextPosition,
}

#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{what}")]
pub struct YamlError {
    pub what: String,
    pub place: TextPosition,
}

#[derive(Debug, Clone, PartialEq)]
pub struct YamlDocument {
    /// The first document; `None` if there is none.
    pub root: Option<YamlNode>,
    /// The start of a second document, which is ignored.
    pub second: Option<TextPosition>,
}

const MAX_DEPTH: usize = 32;
/// Maximum number of nodes, including copies made by aliases.
const MAX_NODES: usize = 20_000;

/// Parses `text`.
///
/// # Errors
/// A syntax error with its position, or too many or too deeply nested values.
pub fn parse(text: &str) -> Result<YamlDocument, YamlError> {
    parse_up_to(text, MAX_NODES)
}

/// Like [`parse`], for data with up to this many values.
pub fn parse_up_to(text: &str, max_nodes: usize) -> Result<YamlDocument, YamlError> {
    let mut text = std::borrow::Cow::Borrowed(text);
    loop {
        match parse_strictly(&text, max_nodes) {
            Err(error) => match without_tab(&text, error.place) {
                Some(patched) => text = patched.into(),
                None => return Err(error),
            },
            read => return read,
        }
    }
}

/// The Choria Provisioner's YAML library accepts tabs after the colon of a key; ours only accepts spaces. If the error follows
/// such tabs, replaces them by spaces, which keeps all positions.
fn without_tab(text: &str, place: TextPosition) -> Option<String> {
    let (before, after) = text.split_at_checked(place.offset)?;
    let kept = before.trim_end_matches([' ', '\t']);
    let blanks = before.get(kept.len()..)?;
    (kept.ends_with(':') && blanks.contains('\t')).then(|| [kept, &blanks.replace('\t', " "), after].concat())
}

fn parse_strictly(text: &str, max_nodes: usize) -> Result<YamlDocument, YamlError> {
    let places = Places::new(text);
    let mut builder = Builder {
        places: &places,
        open: Vec::new(),
        anchors: HashMap::new(),
        root: None,
        nodes: 0,
        max_nodes,
    };
    let mut parser = Parser::new_from_str(text);
    let mut second = None;
    let mut finished = false;
    while let Some(event) = parser.next_event() {
        let (event, span) = match event {
            Ok(found) => found,
            // Errors after the first document don't matter.
            Err(_) if finished => break,
            Err(error) => return Err(places.explain(text, &error)),
        };
        match event {
            Event::DocumentStart(_) if finished => {
                second = Some(places.of(span));
                break;
            }
            Event::DocumentEnd => finished = true,
            Event::StreamEnd => break,
            event => builder.take(event, span)?,
        }
    }
    Ok(YamlDocument { root: builder.root, second })
}

/// Converts the parser's character positions to byte offsets.
struct Places {
    /// Byte offset of each character and of the end.
    offsets: Vec<usize>,
}

impl Places {
    fn new(text: &str) -> Self {
        Self { offsets: text.char_indices().map(|(at, _)| at).chain(std::iter::once(text.len())).collect() }
    }

    fn offset(&self, index: usize) -> usize {
        self.offsets.get(index).or(self.offsets.last()).copied().unwrap_or_default()
    }

    fn of(&self, span: Span) -> TextPosition {
        let offset = self.offset(span.start.index());
        TextPosition {
            line: span.start.line(),
            column: span.start.col().saturating_add(1),
            offset,
            length: self.offset(span.end.index()).saturating_sub(offset),
        }
    }

    fn explain(&self, text: &str, error: &saphyr_parser::ScanError) -> YamlError {
        let mark = error.marker();
        // Tabs are the most common cause, but the parser's message rarely mentions them. Report the first line indented with a
        // tab.
        let mut offset = 0_usize;
        for (number, line) in text.split_inclusive('\n').enumerate() {
            let blank = line.trim_start_matches([' ', '\t']);
            let indent = line.len().saturating_sub(blank.len());
            let tab = line.get(..indent).and_then(|blank| blank.find('\t'));
            if let Some(at) =
                tab.filter(|_| number.saturating_add(1) <= mark.line() && !blank.trim().is_empty())
            {
                let place = TextPosition {
                    line: number.saturating_add(1),
                    column: at.saturating_add(1),
                    offset: offset.saturating_add(at),
                    length: 1,
                };
                return YamlError {
                    what: "the line is indented with a tab; YAML only allows spaces".to_owned(),
                    place,
                };
            }
            offset = offset.saturating_add(line.len());
        }
        let place = TextPosition {
            line: mark.line(),
            column: mark.col().saturating_add(1),
            offset: self.offset(mark.index()),
            length: 0,
        };
        YamlError { what: format!("invalid YAML: {}", error.info()), place }
    }
}

enum Open {
    List(Vec<YamlNode>),
    Map { entries: Vec<(YamlKey, YamlNode)>, key: Option<YamlKey> },
}

struct Builder<'p> {
    places: &'p Places,
    open: Vec<(Open, TextPosition, usize)>,
    anchors: HashMap<usize, YamlNode>,
    root: Option<YamlNode>,
    nodes: usize,
    max_nodes: usize,
}

impl Builder<'_> {
    fn take(&mut self, event: Event<'_>, span: Span) -> Result<(), YamlError> {
        let place = self.places.of(span);
        match event {
            Event::SequenceStart(anchor, _) => self.begin(Open::List(Vec::new()), place, anchor),
            Event::MappingStart(anchor, _) => {
                self.begin(Open::Map { entries: Vec::new(), key: None }, place, anchor)
            }
            Event::SequenceEnd | Event::MappingEnd => match self.open.pop() {
                Some((Open::List(items), start, anchor)) => self.add(YamlValue::List(items), start, anchor),
                Some((Open::Map { entries, .. }, start, anchor)) => {
                    self.add(YamlValue::Map(entries), start, anchor)
                }
                None => Ok(()),
            },
            Event::Scalar(text, style, anchor, tag) => {
                // Keys are always strings.
                if let Some((Open::Map { key: key @ None, .. }, ..)) = self.open.last_mut() {
                    if anchor > 0 {
                        self.anchors
                            .insert(anchor, YamlNode { place, value: YamlValue::Text(text.to_string()) });
                    }
                    *key = Some(YamlKey { text: text.into_owned(), place });
                    return Ok(());
                }
                self.add(resolve(&text, style, tag.as_deref()), place, anchor)
            }
            Event::Alias(anchor) => {
                let copy = self.anchors.get(&anchor).cloned();
                let value = copy.map_or(YamlValue::Null, |node| node.value);
                self.nodes = self.nodes.saturating_add(count(&value));
                if let (Some((Open::Map { key: key @ None, .. }, ..)), YamlValue::Text(text)) =
                    (self.open.last_mut(), &value)
                {
                    *key = Some(YamlKey { text: text.clone(), place });
                    return Ok(());
                }
                self.add(value, place, 0)
            }
            _ => Ok(()),
        }
    }

    fn begin(&mut self, what: Open, place: TextPosition, anchor: usize) -> Result<(), YamlError> {
        if self.open.len() >= MAX_DEPTH {
            return Err(YamlError { what: format!("it is nested more than {MAX_DEPTH} levels deep"), place });
        }
        self.open.push((what, place, anchor));
        Ok(())
    }

    fn add(&mut self, value: YamlValue, place: TextPosition, anchor: usize) -> Result<(), YamlError> {
        self.nodes = self.nodes.saturating_add(1);
        if self.nodes > self.max_nodes {
            return Err(YamlError { what: format!("it has more than {} values", self.max_nodes), place });
        }
        let node = YamlNode { place, value };
        if anchor > 0 {
            self.anchors.insert(anchor, node.clone());
        }
        match self.open.last_mut() {
            Some((Open::List(items), ..)) => items.push(node),
            Some((Open::Map { entries, key }, ..)) => match key.take() {
                Some(key) if key.text == "<<" => merge(entries, node),
                Some(key) => entries.push((key, node)),
                None => return Err(YamlError { what: "a list or map cannot be a key".to_owned(), place }),
            },
            None => self.root = Some(node),
        }
        Ok(())
    }
}

/// Resolves a merge key: inserts the entries of a map, or of each map in a list.
fn merge(entries: &mut Vec<(YamlKey, YamlNode)>, node: YamlNode) {
    match node.value {
        YamlValue::Map(merged) => {
            for (key, value) in merged {
                entries.retain(|(known, _)| known.text != key.text);
                entries.push((key, value));
            }
        }
        YamlValue::List(maps) => maps.into_iter().for_each(|map| merge(entries, map)),
        _ => {}
    }
}

fn count(value: &YamlValue) -> usize {
    match value {
        YamlValue::List(items) => items.iter().map(|item| count(&item.value)).fold(1, usize::saturating_add),
        YamlValue::Map(entries) => {
            entries.iter().map(|(_, item)| count(&item.value)).fold(1, usize::saturating_add)
        }
        _ => 1,
    }
}

fn resolve(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> YamlValue {
    let core = tag.filter(|tag| tag.is_yaml_core_schema()).map(|tag| tag.suffix.as_str());
    match core.or(tag.map(|_| "str")) {
        Some("int" | "float" | "bool" | "null") => plain(text),
        None if style == ScalarStyle::Plain => plain(text),
        _ => YamlValue::Text(text.to_owned()),
    }
}

/// Resolves a plain scalar according to YAML 1.1.
fn plain(text: &str) -> YamlValue {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => return YamlValue::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            return YamlValue::Bool(true);
        }
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            return YamlValue::Bool(false);
        }
        _ => {}
    }
    let looks_numeric = text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.'));
    if !looks_numeric {
        return YamlValue::Text(text.to_owned());
    }
    let bare = text.replace('_', "");
    if let Some(number) = integer(&bare) {
        return YamlValue::Integer(number);
    }
    let digits = bare.trim_start_matches(['+', '-']);
    let is_float = digits.starts_with(|c: char| c.is_ascii_digit() || c == '.')
        && digits.contains(|c: char| c.is_ascii_digit())
        && digits.bytes().all(|b| b.is_ascii_digit() || matches!(b, b'.' | b'e' | b'E' | b'+' | b'-'));
    match bare.parse::<f64>() {
        // Numbers that exceed `f64` become strings, like in the Choria Provisioner.
        Ok(number) if is_float && number.is_finite() => YamlValue::Float(number),
        _ => YamlValue::Text(text.to_owned()),
    }
}

fn integer(text: &str) -> Option<i64> {
    let (negative, digits) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let (digits, base) = match digits.get(..2) {
        Some("0x" | "0X") => (digits.get(2..)?, 16),
        Some("0b" | "0B") => (digits.get(2..)?, 2),
        Some("0o" | "0O") => (digits.get(2..)?, 8),
        Some(start) if start.starts_with('0') => (digits.get(1..)?, 8),
        _ => (digits, 10),
    };
    if digits.starts_with(['+', '-']) {
        return None;
    }
    let number = i128::from_str_radix(digits, base).ok()?;
    i64::try_from(if negative { -number } else { number }).ok()
}

#[cfg(test)]
#[path = "yaml_tests.rs"]
mod tests;
