//! Tests the command lines of all programs: every command has a help text, and its examples are valid.

use quartermaster_runtime::cli::{Program, definition};

fn check<P: Program>() {
    definition::<P>().debug_assert();
    for line in P::EXAMPLES.lines().filter(|line| !line.starts_with("# ")) {
        let command = line.split(['<', '>']).next().unwrap();
        let words = shell_words::split(command).unwrap();
        if let Err(error) = definition::<P>().try_get_matches_from(words) {
            panic!("{line}\n{error}");
        }
    }
    let mut command = definition::<P>().disable_help_subcommand(true);
    command.build();
    check_help(&mut command);
}

fn check_help(command: &mut clap::Command) {
    let help = command.render_long_help().to_string();
    let subs: Vec<_> = command.get_subcommands_mut().filter(|sub| !sub.is_hide_set()).collect();
    let is_explained =
        !help.starts_with("Usage:") && (!subs.is_empty() || help.contains("Examples:\n  quartermaster"));
    assert!(is_explained, "description or examples are missing:\n{help}");
    subs.into_iter().for_each(check_help);
}

#[test]
fn every_command_has_a_description_and_examples_that_work() {
    check::<quartermaster::cli::Command>();
    check::<quartermaster_mesh::command::MeshCommand>();
    check::<quartermaster_lab::command::Command>();
}

#[test]
fn commands_are_listed_under_headings() {
    let help = definition::<quartermaster::cli::Command>().render_help().to_string();
    for lines in
        ["Servers:\n  hosts ", "\n\nOther:\n  help ", "  man          Print the manual page\n\nOptions:\n"]
    {
        assert!(help.contains(lines), "{lines}\n{help}");
    }
}
