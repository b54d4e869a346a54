//! Manages keys in TOML files and preserves comments and layout. The TOML library frees its parsed data without wiping it (see
//! docs/node.md); copies made here are wiped.

use toml_edit::{DocumentMut, Item, Table, TableLike, Value};
use zeroize::Zeroizing;

use super::settings::SettingsReader;
use super::{Buffer, Keys, ManagedError, MergeInput, StaleKeys, bare, ending, lines, push_lines};

const FORMAT: &str = "TOML";

fn parse(text: MergeInput, bytes: &[u8]) -> Result<DocumentMut, ManagedError> {
    let line_of = |at: usize| bytes.iter().take(at).filter(|byte| **byte == b'\n').count() + 1;
    let string = std::str::from_utf8(bytes).map_err(|error| {
        ManagedError::unreadable(text, FORMAT, "it is not UTF-8", line_of(error.valid_up_to()))
    })?;
    string.parse::<DocumentMut>().map_err(|error| {
        let line = line_of(error.span().map_or(0, |span| span.start));
        ManagedError::unreadable(text, FORMAT, "it is not valid TOML", line)
    })
}

/// Serializes the document with this line ending.
fn render(document: &DocumentMut, ending: &[u8]) -> Vec<u8> {
    let mut text = Zeroizing::new(document.to_string());
    if ending == b"\n" {
        return std::mem::take(&mut *text).into_bytes();
    }
    let mut out = Buffer::with_capacity(text.len() * 2);
    push_lines(&mut out, text.as_bytes(), ending);
    out.take()
}

/// Parses the target. Rejects it if serializing it would change its layout.
fn target(bytes: &[u8]) -> Result<DocumentMut, ManagedError> {
    let document = parse(MergeInput::Target, bytes)?;
    let again = Zeroizing::new(render(&document, ending(bytes)));
    let same = lines(bytes).iter().zip(lines(&again)).position(|(a, b)| a != &b && bare(a) != bare(b));
    let mixed = lines(bytes).iter().rev().skip(1).any(|line| !line.ends_with(ending(bytes)));
    if let Some(at) = same {
        let detail = "its layout could not be preserved";
        return Err(ManagedError::unreadable(MergeInput::Target, FORMAT, detail, at + 1));
    }
    if mixed {
        let detail = "it has mixed line endings";
        return Err(ManagedError::unreadable(MergeInput::Target, FORMAT, detail, 1));
    }
    Ok(document)
}

/// Collects all leaves with their paths. Empty tables count as leaves.
fn leaves(table: &dyn TableLike, at: &[String], out: &mut Vec<(Vec<String>, Item)>) {
    for (key, item) in table.iter() {
        let path: Vec<String> = at.iter().cloned().chain([key.to_owned()]).collect();
        match item {
            Item::Table(inner) if !inner.is_empty() => leaves(inner, &path, out),
            Item::Value(Value::InlineTable(inner)) if inner.is_dotted() => leaves(inner, &path, out),
            Item::None => {}
            leaf => out.push((path, leaf.clone())),
        }
    }
}

/// Collects all values, including those in arrays and inline tables.
pub(super) fn keys(bytes: &[u8], found: &mut SettingsReader) -> Result<(), ManagedError> {
    table_keys(parse(found.whose, bytes)?.as_table(), found)
}

fn table_keys(table: &dyn TableLike, found: &mut SettingsReader) -> Result<(), ManagedError> {
    if table.is_empty() {
        return found.value("");
    }
    for (key, item) in table.iter() {
        found.enter(key)?;
        match item {
            Item::Table(inner) => table_keys(inner, found)?,
            Item::ArrayOfTables(tables) => {
                for (at, inner) in tables.iter().enumerate() {
                    found.within(&at.to_string(), |found| table_keys(inner, found))?;
                }
            }
            Item::Value(value) => value_keys(value, found)?,
            Item::None => {}
        }
        found.leave();
    }
    Ok(())
}

fn value_keys(value: &Value, found: &mut SettingsReader) -> Result<(), ManagedError> {
    match value {
        Value::InlineTable(inner) => table_keys(inner, found),
        Value::Array(items) if !items.is_empty() => items
            .iter()
            .enumerate()
            .try_for_each(|(at, item)| found.within(&at.to_string(), |found| value_keys(item, found))),
        _ => {
            let mut value = value.clone();
            value.decor_mut().clear();
            let text = Zeroizing::new(value.to_string());
            // The escapes `\e` and `\x` need TOML 1.1. Many programs would reject the whole file.
            let bare = text.replace("\\\\", "");
            if text.starts_with('"') && (bare.contains("\\e") || bare.contains("\\x")) {
                found.value("")?;
            }
            found.value(&text)
        }
    }
}

/// The table that contains the last part of `path`, and that part.
fn holder<'a, 'p>(
    document: &'a mut DocumentMut,
    path: &'p [String],
) -> Option<(&'a mut dyn TableLike, &'p str)> {
    let (last, parents) = path.split_last()?;
    let mut table: &mut dyn TableLike = document.as_table_mut();
    for part in parents {
        table = table.get_mut(part)?.as_table_like_mut()?;
    }
    Some((table, last))
}

fn plain(item: &Item) -> String {
    let mut item = item.clone();
    if let Some(value) = item.as_value_mut() {
        value.decor_mut().clear();
    }
    item.to_string()
}

/// Sets a value, and adds the containers that it creates to `ours`.
fn set(
    document: &mut DocumentMut,
    path: &[String],
    leaf: &Item,
    ours: &mut Keys,
) -> Result<(), ManagedError> {
    let detail = "a managed key is a table in only one of the two";
    let other_kind = || ManagedError::unreadable(MergeInput::Target, FORMAT, detail, 1);
    let mut table: &mut dyn TableLike = document.as_table_mut();
    let Some((last, parents)) = path.split_last() else { return Ok(()) };
    for (depth, part) in parents.iter().enumerate() {
        if table.get(part).is_none_or(Item::is_none) {
            let mut inner = Table::new();
            inner.set_implicit(true);
            table.insert(part, Item::Table(inner));
            ours.insert(path.iter().take(depth + 1).cloned().collect());
        }
        table = table.get_mut(part).and_then(Item::as_table_like_mut).ok_or_else(other_kind)?;
    }
    let mut leaf = leaf.clone();
    if let Some(tables) = leaf.as_array_of_tables_mut() {
        tables.iter_mut().for_each(|table| table.set_position(None));
    }
    if let Some(inner) = leaf.as_table_mut() {
        inner.set_position(None);
    }
    match table.get_mut(last) {
        Some(old) if old.is_table_like() && old.as_inline_table().is_none() => {
            if !leaf.is_table() {
                return Err(other_kind());
            }
        }
        Some(old) if *Zeroizing::new(plain(old)) == *Zeroizing::new(plain(&leaf)) => {}
        Some(old) => {
            if let (Some(old), Some(new)) = (old.as_value(), leaf.as_value_mut()) {
                *new.decor_mut() = old.decor().clone();
            }
            *old = leaf;
        }
        None => {
            if let Some(value) = leaf.as_value_mut() {
                value.decor_mut().clear();
            }
            if leaf.is_table() {
                ours.insert(path.to_vec());
            }
            table.insert(last, leaf);
        }
    }
    Ok(())
}

/// Removes the engine's old values, then its empty tables, deepest first.
fn remove(document: &mut DocumentMut, stale: &StaleKeys) {
    for path in &stale.leaves {
        if let Some((table, key)) = holder(document, path)
            && table.get(key).is_some_and(|item| !item.is_table())
        {
            table.remove(key);
        }
    }
    for path in stale.containers.iter().rev() {
        if let Some((table, key)) = holder(document, path)
            && table.get(key).and_then(Item::as_table).is_some_and(Table::is_empty)
        {
            table.remove(key);
        }
    }
}

pub(super) fn merge(bytes: &[u8], fragment: &[u8], before: &Keys) -> Result<(Vec<u8>, Keys), ManagedError> {
    let fragment = parse(MergeInput::Fragment, fragment)?;
    let mut document = target(bytes)?;
    let mut wanted = Vec::new();
    leaves(fragment.as_table(), &[], &mut wanted);
    let (stale, mut ours) =
        StaleKeys::of(before, wanted.iter().map(|(path, leaf)| (path.as_slice(), leaf.is_table())));
    let original = Zeroizing::new(document.to_string());
    remove(&mut document, &stale);
    for (path, leaf) in &wanted {
        set(&mut document, path, leaf, &mut ours)?;
    }
    if *Zeroizing::new(document.to_string()) == *original {
        return Ok((bytes.to_vec(), ours));
    }
    Ok((render(&document, ending(bytes)), ours))
}
