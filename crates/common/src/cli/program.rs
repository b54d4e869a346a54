//! What all programs share: the setup of the process, log options, completions and manual pages.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use clap_complete::env::Shells;
use clap_complete::{CompleteEnv, Shell};
use rustix::process::{DumpableBehavior, Resource, Rlimit, set_dumpable_behavior, setrlimit};

use super::out::{Out, allows_color, say};
use super::{help, suggestions};
use crate::exit::Exit;
use crate::fold::fold_for_stdout;
use crate::init::run_as_init_if_pid_1;
use crate::telemetry;
use crate::telemetry::{LogConfig, LogFormat, LogLevel, LogTarget};

pub trait Program: Subcommand {
    const NAME: &'static str;
    /// A one-sentence description for the help.
    const ABOUT: &'static str;
    /// The text after the options in the help.
    const NOTES: &'static str;
    /// Example command lines, one per line. The help of a command shows those that start with its name. A
    /// line `# Heading` groups the commands below it in the help of the program. Commands without an example
    /// are in the last group.
    const EXAMPLES: &'static str;

    fn run(&self, log: &LogArgs) -> Exit;

    /// Parses a command line. The first word is the name under which the program was started.
    fn parse(arguments: &[OsString]) -> Result<CommandLine<Self>, clap::Error> {
        parse(arguments)
    }
}

/// The command line of a program whose own commands are `P`.
#[derive(Debug, Parser)]
#[command(version, propagate_version = true)]
pub struct CommandLine<P: Subcommand> {
    /// What to do.
    #[command(subcommand)]
    pub command: AnyCommand<P>,
    /// Log settings.
    #[command(flatten)]
    pub log: LogArgs,
}

/// A command of one program, or one that all programs have.
#[derive(Debug, Subcommand)]
pub enum AnyCommand<P: Subcommand> {
    /// The program's own
    #[command(flatten)]
    Own(P),
    /// Print a completion script for a shell
    Completions(CompletionsArgs),
    /// Print the manual page
    Man(ManArgs),
    /// Print the version
    Version,
}

/// Log settings of every command.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Global options")]
pub struct LogArgs {
    /// Enable debug logging
    #[arg(long, global = true, overrides_with = "no_debug")]
    pub debug: bool,
    /// Undo --debug
    #[arg(long, global = true, overrides_with = "debug", hide = true)]
    pub no_debug: bool,
    /// Log format: text or json [default: json in a file, text elsewhere]
    #[arg(long, global = true, value_name = "FORMAT", hide_possible_values = true)]
    pub log_format: Option<LogFormat>,
}

/// Prepares the process and runs its command.
pub fn start<P: Program>() -> ExitCode {
    // First of all, because every command handles secrets, at least its credentials.
    forbid_core_files();

    // As process 1 of a container, this process only acts as init, and runs the command in a child.
    if let Some(code) = run_as_init_if_pid_1() {
        return code;
    }

    // The capabilities are meant for the service only; without this call, every program it starts would
    // inherit them. Fails on kernels without ambient capabilities, where there is nothing to clear.
    let _ = rustix::thread::clear_ambient_capability_set();

    // For libraries that use the default provider; our own code always passes one. Fails only if a default is
    // already set.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();

    run::<P>().into()
}

/// Keeps the process's memory out of core files, and away from other processes of the same account.
///
/// The limit is 1 byte instead of 0: kernels that pipe core files to a program ignore every limit except 1,
/// which disables core dumps. A process that is not dumpable never leaves a core file, and only root can read
/// its memory. Programs it starts are dumpable again.
fn forbid_core_files() {
    let limit = Rlimit { current: Some(1), maximum: Some(1) };
    if let Err(error) = setrlimit(Resource::Core, limit) {
        tracing::warn!(%error, "could not limit the size of core dumps");
    }
    if let Err(error) = set_dumpable_behavior(DumpableBehavior::NotDumpable) {
        tracing::warn!(%error, "could not disable core dumps");
    }
}

/// Parses a command line, regardless of the name under which the program was started.
pub fn parse<P: Program>(arguments: &[OsString]) -> Result<CommandLine<P>, clap::Error> {
    let mut command = definition::<P>();
    let matches = command.try_get_matches_from_mut(arguments)?;
    CommandLine::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}

/// Runs the command line of this process. If the shell requests completions, prints them instead.
fn run<P: Program>() -> Exit {
    CompleteEnv::with_factory(definition::<P>).complete();

    let arguments: Vec<_> = std::env::args_os().collect();
    let CommandLine { command, log } = match P::parse(&arguments) {
        Ok(parsed) => parsed,
        Err(error) if help::needs_summary(&error, &arguments) => {
            Out::stdout().text(&fold_for_stdout(&help::summary(definition::<P>(), P::EXAMPLES, &arguments)));
            return Exit::Success;
        }
        Err(mut error) => {
            if matches!(error.kind(), ErrorKind::InvalidSubcommand | ErrorKind::InvalidValue) {
                suggestions::replace_suggestions(
                    &mut error,
                    help::named_command(&definition::<P>(), &arguments),
                );
            }
            print_error(&error);
            // Help and version are successful output.
            return if error.use_stderr() { Exit::Usage } else { Exit::Success };
        }
    };

    match command {
        AnyCommand::Own(command) => command.run(&log),
        AnyCommand::Completions(args) => completions(&args, P::NAME, &mut Out::stdout()),
        AnyCommand::Man(args) => man(&args, definition::<P>(), &mut Out::stdout()),
        AnyCommand::Version => {
            Out::stdout().text(&definition::<P>().render_version());
            Exit::Success
        }
    }
}

/// Prints an error, a help or the version. On a terminal it is folded, because clap doesn't wrap all of its lines.
fn print_error(error: &clap::Error) {
    let is_terminal =
        if error.use_stderr() { std::io::stderr().is_terminal() } else { std::io::stdout().is_terminal() };
    if !is_terminal {
        // Ignore a failed write: the reader may have closed the output.
        let _ = error.print();
        return;
    }

    let has_color = allows_color(|name| std::env::var(name).ok());
    let text = if has_color { error.render().ansi().to_string() } else { error.render().to_string() };
    if error.use_stderr() {
        say(&text);
    } else {
        Out::stdout().text(&fold_for_stdout(&text));
    }
}

/// Sets up logging for interactive commands: errors and warnings on standard error, with `--debug`
/// everything.
pub fn log_to_stderr(log: &LogArgs) {
    let level = if log.debug { LogLevel::Debug } else { LogLevel::Warn };
    // It can't fail, because it opens no file.
    let _ = telemetry::init(&LogConfig { target: LogTarget::Stderr, level }, log.log_format, None);
}

pub fn definition<P: Program>() -> clap::Command {
    let command = CommandLine::<P>::command().name(P::NAME).about(P::ABOUT);
    let command = command.term_width(help::width());
    let examples = P::EXAMPLES.lines().filter(|line| !line.starts_with("# "));
    // Examples of commands that this build lacks would otherwise appear in the help of the program itself.
    let command = help::with_examples(command, P::NAME, examples.collect()).after_help(P::NOTES);

    let commands = help::grouped_commands(&command, P::EXAMPLES);
    command.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{commands}{{options}}{{after-help}}"
    ))
}

#[derive(Debug, Clone, clap::Args)]
pub struct CompletionsArgs {
    /// Shell to generate the script for
    pub shell: Shell,
}

#[derive(Debug, Clone, clap::Args)]
pub struct ManArgs {
    /// Write one page per command to this directory instead of printing the main page
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Print the help of all commands as one Markdown page
    #[arg(long, conflicts_with = "dir")]
    pub markdown: bool,
}

/// Prints the script that sets up completion for `program` in a shell.
fn completions(args: &CompletionsArgs, program: &str, out: &mut Out) -> Exit {
    let (mut script, shell) = (Vec::new(), args.shell.to_string());
    let written = Shells::builtins()
        .completer(&shell)
        .map(|shell| shell.write_registration("COMPLETE", program, program, program, &mut script));

    if !matches!(written, Some(Ok(()))) {
        say(&format!("error: completion is not available for the shell {shell}\n"));
        return Exit::Failure;
    }

    out.bytes(&script);
    if args.shell == Shell::Zsh {
        // Zsh loads a file from its `fpath` as the body of a function. The first call of that function must
        // complete, too.
        let name = program.replace('-', "_");
        out.text(&format!("[[ $funcstack[1] != _{program} ]] || _clap_dynamic_completer_{name} \"$@\"\n"));
    }
    Exit::Success
}

/// Prints the manual page, or the manual of all commands as Markdown, or writes one page per command to a
/// directory.
fn man(args: &ManArgs, command: clap::Command, out: &mut Out) -> Exit {
    let written = if let Some(dir) = &args.dir {
        std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(command, dir))
    } else if args.markdown {
        let mut command = command.term_width(100).disable_help_subcommand(true);
        command.build();
        out.text(&markdown(&mut command, 2));
        Ok(())
    } else {
        let mut page = Vec::new();
        clap_mangen::Man::new(command).render(&mut page).map(|()| out.bytes(&page))
    };

    match written {
        Ok(()) => Exit::Success,
        Err(error) => {
            say(&format!("error: could not write the manual page: {error}\n"));
            Exit::Failure
        }
    }
}

/// Returns the help of a command and of all its subcommands, each under its own heading.
fn markdown(command: &mut clap::Command, level: usize) -> String {
    let name = command.get_bin_name().unwrap_or_else(|| command.get_name()).to_owned();
    let help = command.render_help();
    let mut text =
        format!("{} {name}\n\n```text\n{}\n```\n\n", "#".repeat(level), help.to_string().trim_end());

    for sub in command.get_subcommands_mut().filter(|sub| !sub.is_hide_set()) {
        let _ = write!(text, "{}", markdown(sub, level + 1));
    }
    text
}

/// The position of the first argument from `at` on that is neither a global flag nor its value.
pub fn skip_global_flags(arguments: &[OsString], mut at: usize) -> Option<usize> {
    loop {
        at += match arguments.get(at)?.to_str() {
            Some("--debug" | "--no-debug") => 1,
            Some("--log-format") => 2,
            Some(flag) if flag.starts_with("--log-format=") => 1,
            _ => return Some(at),
        };
    }
}
