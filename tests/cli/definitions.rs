//! Tests the command lines of all programs: every command has a help text, and its examples are valid.

use quartermaster_common::cli::{Program, definition};
use quartermaster_test_support::terminal::on_terminal;

fn check<P: Program>() {
    definition::<P>().debug_assert();
    for line in P::EXAMPLES.lines().filter(|line| !line.starts_with("# ")) {
        let command = line.split(['<', '>']).next().unwrap();
        let words = shell_words::split(command).unwrap();
        if let Err(error) = definition::<P>().try_get_matches_from(words) {
            panic!("{line}\n{error}");
        }
    }
    let mut command = definition::<P>().disable_help_subcommand(true).term_width(80);
    command.build();
    check_help(&mut command, P::EXAMPLES);
}

fn check_help(command: &mut clap::Command, examples: &str) {
    let help = command.render_long_help().to_string();

    // A shell reads each example that is shown as one of those that were written.
    let shown = help.split_once("Examples:\n").map_or("", |(_, rest)| rest.split("\n\n").next().unwrap());
    for line in shown.replace("\\\n", "").lines() {
        let is_same = |example: &str| shell_words::split(example) == shell_words::split(line);
        assert!(examples.lines().any(is_same), "{line}");
    }

    let name = command.get_bin_name().unwrap_or_else(|| command.get_name());
    let mut words = name.split(' ');
    let program = quartermaster_emulator::program(words.next().unwrap()).unwrap();
    let short =
        on_terminal(std::process::Command::new(program).args(words).arg("-h").env("NO_COLOR", "1"), 80);
    let fits = short.lines().count() < 24 && short.lines().all(|line| line.chars().count() <= 80);
    assert!(fits && short.contains(&format!("Usage: {name}")), "{short}");

    let subs: Vec<_> = command.get_subcommands_mut().filter(|sub| !sub.is_hide_set()).collect();
    let is_explained =
        !help.starts_with("Usage:") && (!subs.is_empty() || help.contains("Examples:\n  quartermaster"));
    assert!(is_explained, "description or examples are missing:\n{help}");
    for sub in subs {
        check_help(sub, examples);
    }
}

#[test]
fn every_command_has_a_description_and_examples_that_work() {
    check::<quartermaster::cli::Command>();
    check::<quartermaster_mesh::cli::MeshCommand>();
    check::<quartermaster_lab::command::Command>();
}

#[test]
fn commands_are_listed_under_headings() {
    let help = definition::<quartermaster::cli::Command>().render_help().to_string();
    for lines in
        ["Servers:\n  hosts ", "\n\nOther:\n  help ", "  version      Print the version\n\nOptions:\n"]
    {
        assert!(help.contains(lines), "{lines}\n{help}");
    }
}

fn program(name: &str) -> clap::Command {
    match name {
        "quartermaster" => definition::<quartermaster::cli::Command>(),
        "quartermaster-lab" => definition::<quartermaster_lab::command::Command>(),
        _ => definition::<quartermaster_mesh::cli::MeshCommand>(),
    }
}

/// Whether a line only names a command, without any argument.
fn is_name(line: &str) -> bool {
    let mut words = line.split_whitespace();
    let program = program(words.next().unwrap());
    words.try_fold(&program, |command, word| command.find_subcommand(word)).is_some()
}

/// Why a command line that a message or a page recommends is refused. Words in braces or capitals stand for a value.
fn refusal(line: &str) -> Option<String> {
    let line =
        line.replace("steps {name}", "steps --help").replace("quartermaster {name}", "quartermaster --help");
    let line = regex::Regex::new(r"\{[^}]*\}").unwrap().replace_all(&line, "x");
    let words = shell_words::split(&line).unwrap();
    let parsed = program(&words[0]).try_get_matches_from(&words);
    let is_about_a_value = |error: &clap::Error| {
        matches!(
            error.kind(),
            clap::error::ErrorKind::ValueValidation
                | clap::error::ErrorKind::DisplayHelp
                | clap::error::ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
        )
    };
    parsed
        .err()
        .filter(|error| !is_about_a_value(error))
        .map(|error| format!("{line}: {}", error.to_string().lines().take(2).collect::<String>()))
}

#[test]
fn recommended_commands_are_whole() {
    let files = quartermaster_test_support::require::success(
        "git",
        std::process::Command::new("git").args([
            "ls-files",
            "*src/*.rs",
            ":!*test*",
            ":!*compat*",
            ":!crates/emulator",
            ":!crates/lab",
        ]),
    );
    let quoted = regex::Regex::new(r"`(quartermaster(?:-mesh)? [a-z][^`]*)`").unwrap();
    let (mut lines, mut faults) = (Vec::new(), Vec::new());
    for file in files.lines() {
        let text = std::fs::read_to_string(file).unwrap();
        let code = text
            .split("#[cfg(test)]\nmod tests {")
            .next()
            .unwrap()
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"));
        lines.extend(
            code.flat_map(|line| quoted.captures_iter(line)).map(|found| (file, found[1].to_owned())),
        );
    }
    for reason in quartermaster_actors::model::FailureReason::ALL {
        let fix = reason.fix("web1.example.net");
        lines.extend(fix.find("quartermaster ").map(|at| (reason.name(), fix[at..].to_owned())));
    }
    assert!(lines.len() > 80, "{lines:?}");
    for (place, line) in lines {
        faults.extend(refusal(&line).map(|why| format!("{place}: {why}")));
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// Most of these commands are also run, in tests/choria and tests/system.
#[test]
fn commands_in_the_manual_are_valid() {
    let pages = quartermaster_test_support::require::success(
        "git",
        std::process::Command::new("git").args([
            "ls-files",
            "*README.md",
            "SECURITY.md",
            "docs/*.md",
            ":!tests",
        ]),
    );
    let command = r"(quartermaster(?:-mesh|-lab)? [a-z][^`#|<>&\n]*)";
    let in_block =
        regex::Regex::new(&format!(r"(?m)(?:^ *(?:\$ )?|\| |&& |-- |exec quartermaster ){command}")).unwrap();
    let in_text = regex::Regex::new(&format!(r"([Rr]un )?`(?:[^`]* -- )?{command}")).unwrap();
    // A shell variable without quotes may be empty.
    let optional = regex::Regex::new(r" \$[a-z]+\b").unwrap();

    let (mut count, mut faults) = (0, Vec::new());
    for page in pages.lines() {
        let text = std::fs::read_to_string(page).unwrap().replace("\\\n", " ").replace(" 2>", " >");
        let text = optional.replace_all(&text, "");
        let blocks = text.split("```").skip(1).step_by(2);
        let prose = Vec::from_iter(text.split("```").step_by(2).flat_map(str::split_whitespace)).join(" ");

        let shown = blocks.flat_map(|block| in_block.captures_iter(block)).map(|found| found[1].to_owned());
        // A sentence may name a command without its arguments, unless it says to run it.
        let quoted = in_text
            .captures_iter(&prose)
            .filter(|found| found.get(1).is_some() || !is_name(&found[2]))
            .map(|found| found[2].to_owned());

        // Lines with these characters describe a syntax, or leave something out.
        for line in shown.chain(quoted).filter(|line| !line.contains(['[', '…'])) {
            count += 1;
            faults.extend(refusal(&line).map(|why| format!("{page}: {why}")));
        }
    }
    assert!(count > 250 && faults.is_empty(), "{count}:\n{}", faults.join("\n"));
}

#[test]
fn contents_list_every_page() {
    let pages = quartermaster_test_support::require::success(
        "git",
        std::process::Command::new("git").args(["ls-files", "docs/*.md", ":!docs/contents.md"]),
    );
    let contents = std::fs::read_to_string("docs/contents.md").unwrap();

    let is_listed = |page: &str| contents.contains(&format!("]({})", page.strip_prefix("docs/").unwrap()));
    let missing: Vec<_> = pages.lines().filter(|page| !is_listed(page)).collect();
    assert!(missing.is_empty(), "add these to docs/contents.md: {missing:?}");
}

#[test]
#[ignore = "long: builds the program from a clone"]
fn cargo_installs_it_as_the_readme_says() {
    let (readme, root) = (std::fs::read_to_string("README.md").unwrap(), tempfile::tempdir().unwrap());
    let line =
        readme.lines().find(|line| line.starts_with("cargo install")).unwrap().split('#').next().unwrap();
    let mut cargo = std::process::Command::new("cargo");
    cargo.args(line.split_whitespace().skip(1)).args(["--debug", "--root"]).arg(root.path());
    let target = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    assert!(cargo.env("CARGO_TARGET_DIR", target.path()).status().unwrap().success());
    let version =
        std::process::Command::new(root.path().join("bin/quartermaster")).arg("--version").output().unwrap();
    assert!(String::from_utf8(version.stdout).unwrap().contains(env!("CARGO_PKG_VERSION")));
}
