use clap::CommandFactory as _;
use quartermaster_common::telemetry::LogFormat;

use super::*;

fn parsed(line: &str) -> Result<CommandLine<Command>, clap::Error> {
    Command::parse(&line.split(' ').map(OsString::from).collect::<Vec<_>>())
}

/// Parses a command line that runs the provisioner.
fn run_args(line: &str) -> (RunArgs, LogArgs) {
    match parsed(line) {
        Ok(CommandLine { command: AnyCommand::Own(Command::Run(args)), log }) => (args, log),
        other => panic!("{line}: {other:?}"),
    }
}

fn refused(line: &str, words: &str) {
    let error = parsed(line).unwrap_err().to_string();
    assert!(error.contains(words), "{line}: {error}");
}

#[test]
fn the_definition_of_the_choria_provisioner_is_valid() {
    ChoriaCli::command().debug_assert();
}

#[test]
fn the_command_line_of_the_choria_provisioner_works_under_its_name() {
    for line in [
        "choria-provisioner --config p.yaml --choria-config c.cfg --pid p.pid --debug",
        "/usr/sbin/choria-provisioner run --config=p.yaml --choria-config=c.cfg --pid=p.pid --debug",
        "choria-provisioner --debug run --pid p.pid --choria-config c.cfg --config p.yaml",
        "choria-provisioner --config p.yaml run --debug --choria-config c.cfg --pid p.pid",
    ] {
        let (args, log) = run_args(line);
        assert_eq!(args.config.as_deref(), Some(Path::new("p.yaml")), "{line}");
        assert_eq!(args.choria_config.as_deref(), Some(Path::new("c.cfg")), "{line}");
        assert_eq!(args.pid.as_deref(), Some(Path::new("p.pid")), "{line}");
        assert!(log.debug, "{line}");
    }
}

#[test]
fn our_own_command_is_the_same() {
    let (args, log) = run_args("quartermaster run --config p.yaml --debug --log-format json");
    assert_eq!(
        (args.config.as_deref().and_then(Path::to_str), log.debug, log.log_format),
        (Some("p.yaml"), true, Some(LogFormat::Json))
    );
}

#[rustfmt::skip]
mod debug_can_be_undone {
    use super::*;
    #[test] fn after() { assert!(!run_args("choria-provisioner --debug --no-debug --config p").1.debug) }
    #[test] fn before() { assert!(run_args("choria-provisioner --no-debug --debug --config p").1.debug) }
    #[test] fn alone() { assert!(!run_args("quartermaster run --no-debug --config p").1.debug) }
}

#[rustfmt::skip]
mod refused {
    use super::*;
    #[test] fn no_config() { refused("choria-provisioner", "--config"); }
    #[test] fn no_command() { assert!(parsed("quartermaster").is_err()) }
    #[test] fn our_commands_under_the_name_choria_provisioner() { refused("choria-provisioner check --config p", "check") }
    #[test] fn unknown_flags() { refused("quartermaster run --config p --confg q", "--config") }
}
