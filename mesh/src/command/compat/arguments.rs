//! Translates a command line of the first release.
//!
//! For example, `quartermaster mesh --servers HOST node add web1` becomes
//! `quartermaster-mesh machine --server HOST add web1`. This happens before clap sees the arguments, so the
//! old forms appear in no help text.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

use clap::error::ErrorKind;

/// Set by `quartermaster` when it starts this program for one of its former commands.
const OLD_COMMAND: &str = "QM_OLD_COMMAND";
const OLD_SERVER_VARIABLE: &str = "QM_MESH_SERVERS";
const SERVER_VARIABLE: &str = "QM_MESH_SERVER";

/// Old and new names of the services' options. The operator's commands had only the first.
const RENAMED: [(&str, &str); 3] =
    [("--servers", "--server"), ("--credentials", "--creds"), ("--state", "--state-dir")];
const SERVICES: [&str; 3] = ["node", "engine", "vault"];
/// Options that were allowed anywhere after `mesh`, also in front of the command.
const SITE_OPTIONS: [&str; 3] = ["--site", "--servers", "--server"];
/// Commands that accepted [`SITE_OPTIONS`] and ignored them.
const OFFLINE: [&str; 3] = ["check", "accounts", "help"];
/// Commands that read [`OLD_SERVER_VARIABLE`].
const ONLINE: [&str; 10] =
    ["init", "machine", "publish", "assign", "unassign", "config", "bind", "report", "needs", "show"];

/// A command line in today's form.
#[derive(Debug)]
pub(crate) struct Translated {
    pub(crate) arguments: Vec<OsString>,
    /// One line that names the new forms, if old ones were used. It has no values, because they may be
    /// secret.
    pub(crate) notice: Option<String>,
}

/// A word, or an option with the value that follows it.
struct Item {
    /// The word; of an option, the part before `=`.
    name: String,
    words: Vec<OsString>,
}

impl Item {
    fn new(word: impl Into<OsString>) -> Self {
        let word = word.into();
        let text = word.to_string_lossy();
        let name = match text.split_once('=') {
            Some((name, _)) if text.starts_with("--") => name,
            _ => &*text,
        };
        Self { name: name.to_owned(), words: vec![word] }
    }

    fn is_option(&self) -> bool {
        self.name.starts_with('-') && self.name != "-"
    }

    fn is_site_option(&self) -> bool {
        SITE_OPTIONS.contains(&self.name.as_str())
    }

    fn rename(&mut self, name: &str) {
        if let Some(word) = self.words.first_mut() {
            let value = word.as_bytes().get(self.name.len()..).unwrap_or_default();
            *word = OsString::from_vec([name.as_bytes(), value].concat());
        }
        name.clone_into(&mut self.name);
    }
}

/// Translates a command line, whose first word is the program. One in today's form is returned unchanged.
///
/// # Errors
/// An option that is moved or dropped has no value.
pub(crate) fn translate(
    arguments: &[OsString],
    variable: impl Fn(&str) -> Option<OsString>,
) -> Result<Translated, clap::Error> {
    let (program, rest) = arguments.split_at(arguments.len().min(1));
    let end_of_options = rest.iter().position(|word| word == "--").unwrap_or(rest.len());
    let (options, literal) = rest.split_at(end_of_options);
    let mut items = items(options)?;
    let mut changes = Vec::new();

    let is_old_program = variable(OLD_COMMAND).is_some();
    let old_command = rename_command(&mut items);
    let command = word(&items, 0).unwrap_or_default().to_owned();
    let program_name = if is_old_program { "quartermaster" } else { "quartermaster-mesh" };
    let renamed = match &old_command {
        Some((old, new)) => Some((old, new)),
        None if is_old_program => Some((&command, &command)),
        None => None,
    };
    if let Some((old, new)) = renamed {
        let new = format!("quartermaster-mesh {new}");
        changes.push(format!("`{program_name} {old}` is now `{}`", new.trim_end()));
    }

    let is_service = SERVICES.contains(&command.as_str());
    if command.is_empty() || OFFLINE.contains(&command.as_str()) {
        if items.iter().any(Item::is_site_option) && !command.is_empty() {
            changes.push(format!("`{command}` needs neither --site nor --server"));
        }
        items.retain(|item| !item.is_site_option());
    }

    for (old, new) in RENAMED.into_iter().take(if is_service { RENAMED.len() } else { 1 }) {
        if items.iter().any(|item| item.name == old) {
            changes.push(format!("{old} is now {new}"));
        }
        for item in items.iter_mut().filter(|item| item.name == old) {
            item.rename(new);
        }
    }

    if !is_service {
        let has_moved = move_site_options(&mut items);
        if has_moved {
            changes.push("--site and --server now follow the command".to_owned());
        }
    }

    let has_server = variable(SERVER_VARIABLE).is_some() || items.iter().any(|item| item.name == "--server");
    if let Some(servers) = variable(OLD_SERVER_VARIABLE).filter(|servers| !servers.is_empty())
        && ONLINE.contains(&command.as_str())
        && !has_server
    {
        let mut option = OsString::from("--server=");
        option.push(servers);
        insert_after_command(&mut items, [Item::new(option)]);
        changes.push(format!("{OLD_SERVER_VARIABLE} is now {SERVER_VARIABLE}"));
    }

    // Scripts that call `mesh show --json` expect the states under their old names.
    if old_command.is_some() && command == "show" {
        insert_after_command(&mut items, [Item::new("--old-states")]);
    }

    let words = items.into_iter().flat_map(|item| item.words);
    Ok(Translated {
        arguments: program.iter().cloned().chain(words).chain(literal.iter().cloned()).collect(),
        notice: (!changes.is_empty()).then(|| format!("warning: {}", changes.join("; "))),
    })
}

/// Joins the options that may stand in front of a command with their values, so that no value is taken for a
/// command.
fn items(words: &[OsString]) -> Result<Vec<Item>, clap::Error> {
    let mut items = Vec::new();
    let mut words = words.iter().peekable();
    while let Some(word) = words.next() {
        let mut item = Item::new(word);
        let takes_value = item.is_site_option() || item.name == "--log-format";
        let has_inline_value = *word != *item.name;
        if takes_value && !has_inline_value {
            let Some(value) = words.next_if(|next| !Item::new(next).is_option()) else {
                let message = format!("a value is required for '{}' but none was supplied\n", item.name);
                return Err(clap::Error::raw(ErrorKind::InvalidValue, message));
            };
            item.words.push(value.clone());
        }
        items.push(item);
    }
    Ok(items)
}

/// The position of the `nth` item that is not an option.
fn position(items: &[Item], nth: usize) -> Option<usize> {
    items.iter().enumerate().filter(|(_, item)| !item.is_option()).nth(nth).map(|(at, _)| at)
}

fn word(items: &[Item], nth: usize) -> Option<&str> {
    items.get(position(items, nth)?).map(|item| item.name.as_str())
}

/// Removes the prefix `mesh` and turns `mesh node` into `machine`. For an old command, returns its old and
/// its new name.
fn rename_command(items: &mut Vec<Item>) -> Option<(String, String)> {
    if word(items, 0) == Some("node") && word(items, 1) == Some("check") {
        // It stays a command of its own, because its output differs.
        return Some(("node check".to_owned(), "check".to_owned()));
    }
    if word(items, 0) != Some("mesh") {
        return None;
    }

    let prefix = position(items, 0)?;
    items.remove(prefix);

    let old = format!("mesh {}", word(items, 0).unwrap_or_default().escape_debug());
    let topic = if word(items, 0) == Some("help") { position(items, 1) } else { position(items, 0) };
    if let Some(item) = topic.and_then(|at| items.get_mut(at)).filter(|item| item.name == "node") {
        item.rename("machine");
    }

    let new = word(items, 0).unwrap_or_default().escape_debug().to_string();
    Some((old.trim_end().to_owned(), new))
}

/// Moves `--site` and `--server` behind the command, unless they are given there again. Returns true if there
/// were any.
fn move_site_options(items: &mut Vec<Item>) -> bool {
    let command = position(items, 0).unwrap_or_default();
    let mut moved: Vec<Item> = items.extract_if(..command, |item| item.is_site_option()).collect();
    let is_any = !moved.is_empty();

    moved.retain(|option| items.iter().all(|later| later.name != option.name));
    insert_after_command(items, moved);
    is_any
}

fn insert_after_command(items: &mut Vec<Item>, options: impl IntoIterator<Item = Item>) {
    let at = position(items, 0).map_or(items.len(), |command| command + 1);
    items.splice(at..at, options);
}
