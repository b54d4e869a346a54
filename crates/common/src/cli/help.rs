//! What our help has beyond clap's: commands under headings, examples, and a summary for `-h`.
//!
//! An example must do the same when it is pasted as shown. So it is broken with backslashes, into lines that
//! are no longer than those of the help, and clap never has to wrap it.

use std::ffi::OsString;
use std::fmt::Write as _;

use clap::builder::{PossibleValue, StyledStr};
use clap::error::ErrorKind;
use clap::{Arg, Command};

use super::columns::wrap;
use super::screen::Terminal;
use crate::fold::shell_words;

const SMALL_SCREEN: Terminal = Terminal { width: 80, has_color: false };
/// Without the line of the next prompt.
const SMALL_SCREEN_ROWS: usize = 23;
const MIN_WIDTH: usize = 40;
const MAX_WIDTH: usize = 100;
/// Includes the indentation. A manual page indents examples by seven more columns.
const EXAMPLE_WIDTH: usize = 70;

/// The width at which clap wraps.
pub(super) fn width() -> usize {
    Terminal::of_stdout().map_or(MAX_WIDTH, |terminal| terminal.width.clamp(MIN_WIDTH, MAX_WIDTH))
}

/// Adds examples to the help of each command: those that start with its name, but not with the name of a
/// subcommand.
pub(super) fn with_examples(command: Command, name: &str, mut examples: Vec<&str>) -> Command {
    let command = command.mut_subcommands(|sub| {
        let name = format!("{name} {}", sub.get_name());
        let is_own = |line: &&str| {
            line.strip_prefix(name.as_str()).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
        };
        let (own, rest) = std::mem::take(&mut examples).into_iter().partition(is_own);
        examples = rest;
        with_examples(sub, &name, own)
    });

    if examples.is_empty() {
        return command;
    }

    let width = EXAMPLE_WIDTH.min(width());
    let examples: Vec<_> = examples.into_iter().map(|line| wrap_example(line, width)).collect();
    let notes = command.get_after_help().map_or_default(|notes| format!("\n\n{notes}"));
    command.after_help(format!("Examples:\n{}{notes}", examples.join("\n")))
}

/// Indents a command line, and continues it on further lines if it is long. `fold` would take away the
/// indentation of a long word, and could put a backslash beyond `width`, where clap wraps it.
fn wrap_example(line: &str, width: usize) -> String {
    let mut text = " ".to_owned();
    let mut column = text.len();

    for argument in arguments_of(line, width.saturating_sub("     \\".len())) {
        if column + argument.len() + " ".len() + " \\".len() > width {
            // After a word that fills its line, clap would move a separate backslash to the next one.
            text.push_str(if column + " \\".len() > width { "\\\n   " } else { " \\\n   " });
            column = "   ".len();
        }
        let _ = write!(text, " {argument}");
        column += argument.len() + 1;
    }
    text
}

/// Splits a command line into its arguments. An option stays with the word after it, if both fit into `width`.
fn arguments_of(line: &str, width: usize) -> Vec<String> {
    let mut arguments: Vec<String> = Vec::new();
    for word in shell_words(line) {
        let option = arguments.last_mut().filter(|last| last.starts_with("--") && !last.contains(' '));
        match option {
            Some(option) if !word.starts_with('-') && option.len() + word.len() < width => {
                *option = format!("{option} {word}");
            }
            _ => arguments.push(word.to_owned()),
        }
    }
    arguments
}

/// The program's commands under the headings of its examples.
fn command_groups<'a>(command: &Command, examples: &'a str) -> Vec<(&'a str, Vec<Command>)> {
    let mut ungrouped: Vec<Command> = command.get_subcommands().cloned().collect();
    ungrouped.push(Command::new("help").about("Print the help of a command"));

    let mut groups = Vec::new();
    let mut sections = examples.trim_start_matches("# ").split("\n# ").peekable();
    while let Some(section) = sections.next() {
        let mut lines = section.lines();
        let heading = lines.next().unwrap_or_default();
        let names: Vec<&str> = lines.filter_map(|line| line.split(' ').nth(1)).collect();
        let is_last = sections.peek().is_none();

        let (group, rest): (Vec<_>, Vec<_>) =
            ungrouped.into_iter().partition(|sub| is_last || names.contains(&sub.get_name()));
        ungrouped = rest;
        if !group.is_empty() {
            groups.push((heading, group));
        }
    }
    groups
}

/// Returns the commands under their headings, followed by the heading of the options. clap itself supports
/// only one heading for all commands.
pub(super) fn grouped_commands(command: &Command, examples: &str) -> String {
    let header = command.get_styles().get_header();

    let mut text = String::new();
    for (heading, group) in command_groups(command, examples) {
        // A stand-in command with only this group lets clap format the list.
        let list = Command::new("list").disable_help_subcommand(true).subcommands(group);
        let list = list.term_width(width()).help_template("{subcommands}").render_help().ansi().to_string();
        let _ = write!(text, "{header}{heading}:{header:#}\n{}\n\n", list.trim_end());
    }

    let _ = writeln!(text, "{header}Options:{header:#}");
    text
}

/// Whether `-h` has asked for a help that doesn't fit a small screen.
pub(super) fn needs_summary(error: &clap::Error, arguments: &[OsString]) -> bool {
    let first_flag = arguments.iter().find(|argument| *argument == "-h" || *argument == "--help");
    if error.kind() != ErrorKind::DisplayHelp || first_flag.is_none_or(|flag| flag != "-h") {
        return false;
    }

    let help = error.to_string();
    let is_too_wide = help.lines().any(|line| line.chars().count() > SMALL_SCREEN.width);
    is_too_wide || help.lines().count() > SMALL_SCREEN_ROWS
}

/// The help of the command that `arguments` name, with as much as fits a small screen.
pub(super) fn summary(mut program: Command, examples: &str, arguments: &[OsString]) -> String {
    let headings = list_of_groups(&program, examples);
    program = program.disable_help_subcommand(true);
    program.build();

    let command = named_command(&program, arguments);
    let name = command.get_bin_name().unwrap_or_else(|| command.get_name());
    let about = command.get_about().map_or_default(ToString::to_string);
    let usage = command.clone().render_usage().to_string();
    let usage: String =
        usage.replacen("Usage:", "", 1).lines().map(|line| hanging_indent("Usage: ", line)).collect();
    let head = format!("{}\n{usage}\n", hanging_indent("", &about));
    let foot = format!("\n{}More: {name} --help\n", first_example(command));

    if std::ptr::eq(command, &raw const program) {
        return format!("{head}{headings}{foot}");
    }

    let rows = SMALL_SCREEN_ROWS.saturating_sub(SMALL_SCREEN.height(&head) + SMALL_SCREEN.height(&foot));
    format!("{head}{}{foot}", list_within(&help_entries(command), rows))
}

/// The innermost command that a command line names.
pub(super) fn named_command<'a>(program: &'a Command, arguments: &[OsString]) -> &'a Command {
    arguments.iter().skip(1).fold(program, |command, word| command.find_subcommand(word).unwrap_or(command))
}

fn list_of_groups(program: &Command, examples: &str) -> String {
    let groups = command_groups(program, examples);
    let indent = groups.iter().map(|(heading, _)| heading.len()).max().unwrap_or(0) + ":  ".len();

    let mut text = String::new();
    for (heading, group) in groups {
        let names: Vec<_> = group.iter().filter(|sub| !sub.is_hide_set()).map(Command::get_name).collect();
        text.push_str(&hanging_indent(&format!("{:indent$}", format!("{heading}:")), &names.join(", ")));
    }
    text
}

/// Empty if the command has none.
fn first_example(command: &Command) -> String {
    let after = command.get_after_help().map_or_default(ToString::to_string);
    let Some(examples) = after.strip_prefix("Examples:\n") else { return String::new() };

    let mut text = "Example:\n".to_owned();
    for line in examples.lines() {
        let _ = writeln!(text, "{line}");
        if !line.ends_with('\\') {
            break;
        }
    }
    text + "\n"
}

/// Name and description of the subcommands, arguments and options. Those that the command shares with others
/// have a heading or are global, and are left out unless they are required.
fn help_entries(command: &Command) -> Vec<(String, String)> {
    let describe = |text: Option<&StyledStr>| text.map_or_default(ToString::to_string);
    let subcommands = command.get_subcommands().filter(|sub| !sub.is_hide_set());
    let subcommands = subcommands.map(|sub| (sub.get_name().to_owned(), describe(sub.get_about())));

    let is_own = |arg: &&Arg| {
        let is_builtin = ["help", "version"].contains(&arg.get_id().as_str());
        let is_shared = arg.get_help_heading().is_some() && !arg.is_required_set();
        !arg.is_hide_set() && !is_builtin && !is_shared
    };
    let mut own: Vec<_> = command.get_arguments().filter(is_own).collect();
    own.sort_by_key(|arg| (!arg.is_positional(), !arg.is_required_set(), arg.is_global_set()));

    subcommands
        .chain(own.into_iter().map(|arg| (arg.to_string(), describe(arg.get_help()) + &choices(arg))))
        .collect()
}

/// Empty unless the argument takes one of some words.
fn choices(arg: &Arg) -> String {
    let values = arg.get_possible_values();
    let names: Vec<_> =
        values.iter().filter(|value| !value.is_hide_set()).map(PossibleValue::get_name).collect();

    let has_choices = !names.is_empty() && !arg.is_hide_possible_values_set();
    if has_choices { format!(" [{}]", names.join(", ")) } else { String::new() }
}

/// Describes as many entries as fit into `rows`, and only names the others.
fn list_within(entries: &[(String, String)], rows: usize) -> String {
    let lists = (0..=entries.len()).rev().map(|count| {
        let (described, rest) = entries.split_at(count);
        let indent = described.iter().map(|(name, _)| name.len()).max().unwrap_or(0) + "  ".len();
        let mut text: String = described
            .iter()
            .map(|(name, about)| hanging_indent(&format!("  {name:indent$}"), about))
            .collect();

        if !rest.is_empty() {
            let names: Vec<_> = rest.iter().filter_map(|(name, _)| name.split([' ', '[']).next()).collect();
            text.push_str(&hanging_indent("  Also: ", &names.join(", ")));
        }
        text
    });
    lists.into_iter().find(|text| SMALL_SCREEN.height(text) <= rows).unwrap_or_default()
}

/// Wraps `text` into the columns to the right of `start`.
fn hanging_indent(start: &str, text: &str) -> String {
    let lines = wrap(text, SMALL_SCREEN.width.min(width()).saturating_sub(start.len()), usize::MAX);
    format!("{start}{}\n", lines.join(&format!("\n{:1$}", "", start.len())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_example_continues_between_arguments() {
        let line =
            r#"quartermaster reprovision --expires-within 30d --reason "the CA was replaced" --dry-run"#;

        assert_eq!(
            wrap_example(line, EXAMPLE_WIDTH),
            "  quartermaster reprovision --expires-within 30d \\\n    --reason \"the CA was replaced\" --dry-run"
        );
    }
}
