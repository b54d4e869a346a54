//! Tests what users expect from other command lines: usual spellings, `version`, suggestions, and narrow terminals.

use std::process::Command;

use quartermaster_common::cli::{Program, definition};
use quartermaster_test_support::process::Ran;
use quartermaster_test_support::terminal::on_terminal;

fn command(line: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = Command::new(quartermaster_emulator::program(words.next().unwrap()).unwrap());
    command.args(words).env("NO_COLOR", "1");
    command
}

fn run(line: &str) -> Ran {
    Ran::from(command(line).output().unwrap())
}

/// Every command of a program, with its subcommands.
fn commands<P: Program>() -> Vec<clap::Command> {
    let mut program = definition::<P>().disable_help_subcommand(true);
    program.build();

    let (mut found, mut left) = (Vec::new(), vec![program]);
    while let Some(next) = left.pop() {
        left.extend(next.get_subcommands().filter(|sub| !sub.is_hide_set()).cloned());
        found.push(next);
    }
    found
}

#[test]
fn old_spellings_work_but_are_not_shown() {
    for (operation, field, old, new) in
        [("pause", "why", "--why", "--reason"), ("hosts", "most", "--most", "--limit")]
    {
        for option in [old, new] {
            let line = ["quartermaster", operation, option, "7"];
            let matches = definition::<quartermaster::cli::Command>().try_get_matches_from(line).unwrap();
            assert_eq!(matches.subcommand().unwrap().1.get_one::<String>(field).unwrap(), "7");
        }

        let help = run(&format!("quartermaster {operation} --help")).out;
        assert!(help.contains(&format!("{new} <")), "{help}");
    }

    let manual = run("quartermaster man --markdown").out;
    assert!(manual.contains("--reason") && !manual.contains("--why") && !manual.contains("--most"));
}

#[test]
fn version_is_a_command() {
    for program in ["quartermaster", "quartermaster-mesh", "quartermaster-lab"] {
        for words in ["version", "--debug version", "version --debug"] {
            let ran = run(&format!("{program} {words}"));
            assert_eq!((ran.code, ran.out), (Some(0), format!("{program} {}\n", env!("CARGO_PKG_VERSION"))));
        }
        assert_eq!(run(&format!("{program} version 2")).code, Some(2));
    }
}

#[test]
fn suggestions_follow_the_meaning() {
    for (line, expected) in [
        ("quartermaster renew", &["reprovision"][..]),
        ("quartermaster RENEW", &["reprovision"]),
        ("quartermaster unpause", &["resume"]),
        ("quartermaster restart", &["retry", "reprovision"]),
        ("quartermaster approve", &["accept"]),
        ("quartermaster history", &["host"]),
        ("quartermaster site delete", &["remove"]),
        ("quartermaster frget", &["forget"]),
    ] {
        let ran = run(line);
        let tip = ran.err.lines().find(|line| line.contains("tip:")).unwrap_or_default();
        assert_eq!(tip.split('\'').skip(1).step_by(2).collect::<Vec<_>>(), expected, "{ran:?}");
        assert_eq!(ran.code, Some(2));
    }
}

#[test]
fn similar_letters_suggest_nothing_disruptive() {
    for (line, harmful) in [
        ("quartermaster restore", "'remove'"),
        ("quartermaster recover", "'remove'"),
        ("quartermaster reload", "'remove'"),
        ("quartermaster format", "'forget'"),
        ("quartermaster uninstall", "'uninvite'"),
        ("quartermaster rotate rollout", "'rollback'"),
        ("quartermaster-mesh renew", "'remove'"),
    ] {
        let ran = run(line);
        assert!(ran.code == Some(2) && !ran.err.contains(harmful), "{ran:?}");
    }
}

/// Only a line with a single word may be wider than the terminal.
#[track_caller]
fn assert_fits(shown: &str, columns: usize) {
    for line in shown.lines() {
        let fits = line.chars().count() <= columns || !line.trim_end_matches(" \\").trim().contains(' ');
        assert!(fits, "wider than {columns}: {line}\n{shown}");
    }
}

#[test]
fn help_fits_narrow_terminals() {
    let programs = [
        (commands::<quartermaster::cli::Command>(), quartermaster::cli::Command::EXAMPLES),
        (commands::<quartermaster_mesh::cli::MeshCommand>(), quartermaster_mesh::cli::MeshCommand::EXAMPLES),
    ];

    for (commands, examples) in programs {
        for name in commands.iter().map(|command| command.get_bin_name().unwrap_or(command.get_name())) {
            for (flag, columns) in [("--help", 80), ("--help", 60), ("-h", 60)] {
                let help = on_terminal(&command(&format!("{name} {flag}")), columns);
                assert_fits(&help, columns);

                let shown =
                    help.split_once("Examples:\n").map_or("", |(_, rest)| rest.split("\n\n").next().unwrap());
                for line in shown.replace("\\\n", "").lines() {
                    let is_same = |example: &str| shell_words::split(example) == shell_words::split(line);
                    assert!(examples.lines().any(is_same), "cannot be pasted: {line}\n{help}");
                }
            }
        }
    }
}

#[test]
fn messages_fit_narrow_terminals() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("p.yaml"), "wokers: 4\ninterval: soon\n").unwrap();

    for (line, word) in [
        ("quartermaster check --config p.yaml", "`workers`"),
        ("quartermaster run", "`quartermaster"),
        ("quartermaster hosts --state gone", "unconfirmed"),
    ] {
        for columns in [80, 50] {
            let shown = on_terminal(command(line).current_dir(folder.path()), columns);
            assert!(shown.contains(word), "{shown}");
            assert_fits(&shown, columns);
        }
    }
}

#[test]
fn next_steps_of_init_fit_80_columns() {
    let folder = tempfile::tempdir().unwrap();
    let line = "quartermaster init --broker choria.example.net --names *.example.net";

    let shown = on_terminal(command(line).current_dir(folder.path()), 80);
    let (_, steps) = shown.split_once("\nNext:\n").unwrap();
    assert_fits(steps, 80);
    assert!(steps.contains("  scp -r image SERVER: &&\n  ssh SERVER image/install.sh &&\n"), "{steps}");
}
