//! Names the replacement in the error for a command, option or variable that was renamed.
//!
//! A copied unit or a file in `/etc/default` may still have one, and then stops a service after an upgrade.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};

const OLD_SERVER_VARIABLE: &str = "QM_MESH_SERVERS";
const SERVER_VARIABLE: &str = "QM_MESH_SERVER";

/// Replaces the error for a word that was renamed. Other errors stay as they are.
pub(super) fn explain(error: clap::Error, arguments: &[OsString]) -> clap::Error {
    let word = error.get(ContextKind::InvalidArg).or_else(|| error.get(ContextKind::InvalidSubcommand));
    let is_unknown = matches!(
        error.kind(),
        ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand | ErrorKind::ArgumentConflict
    );
    let (true, Some(ContextValue::String(word))) = (is_unknown, word) else { return error };

    let has = |words: &[&str]| arguments.windows(words.len()).any(|found| found == words);
    let is_service = has(&["node"]) || has(&["engine"]) || has(&["vault"]);
    let is_first = arguments.get(1).is_some_and(|first| first.to_string_lossy().starts_with(word));
    let message = match word.as_str() {
        "mesh" if has(&["mesh", "node"]) => "`mesh node` is now `quartermaster-mesh machine`",
        "mesh" if is_first => "`mesh COMMAND` is now `quartermaster-mesh COMMAND`",
        "check" if has(&["node", "check"]) => "`node check` is now `quartermaster-mesh check FILE`",
        "--servers" => "--servers is now --server, after the command",
        "--credentials" if is_service => "--credentials is now --creds",
        "--state" if is_service => "--state is now --state-dir",
        "--site" | "--server" if is_first => "--site and --server now follow the command",
        _ => return error,
    };
    refusal(message)
}

/// Without this, a command would ignore the variable and use the brokers of the site directory.
pub(super) fn refuse_old_variable(variable: impl Fn(&str) -> Option<OsString>) -> Result<(), clap::Error> {
    let is_set = |name| variable(name).is_some_and(|value| !value.is_empty());
    if is_set(OLD_SERVER_VARIABLE) && !is_set(SERVER_VARIABLE) {
        return Err(refusal(&format!("the variable {OLD_SERVER_VARIABLE} is now {SERVER_VARIABLE}")));
    }
    Ok(())
}

fn refusal(message: &str) -> clap::Error {
    let message = format!("{message}: correct it in your scripts, in copied units and in /etc/default\n");
    clap::Error::raw(ErrorKind::UnknownArgument, message)
}

#[cfg(test)]
mod tests {
    use quartermaster_common::cli::Program as _;

    use super::*;
    use crate::cli::MeshCommand;

    fn error_of(line: &str) -> String {
        let arguments: Vec<_> = format!("program {line}").split(' ').map(OsString::from).collect();
        MeshCommand::parse(&arguments).unwrap_err().to_string()
    }

    #[test]
    fn old_forms_are_refused_with_their_replacement() {
        for (line, replacement) in [
            ("mesh show --json", "`quartermaster-mesh COMMAND`"),
            ("mesh node add web1", "`quartermaster-mesh machine`"),
            ("node check module.json", "`quartermaster-mesh check FILE`"),
            ("node --node web1 --servers=broker:4222", "is now --server,"),
            ("engine --credentials file", "is now --creds"),
            ("node key --state directory", "is now --state-dir"),
            ("--site mesh show", "follow the command"),
        ] {
            assert!(error_of(line).contains(replacement), "{line}: {}", error_of(line));
        }
        assert!(error_of("status --state failed").contains("unexpected argument"));
    }

    #[test]
    fn old_variable_is_refused_unless_the_new_one_is_set() {
        let check =
            |set: &[&str]| refuse_old_variable(|name| set.contains(&name).then(|| "broker:4222".into()));
        assert!(check(&["QM_MESH_SERVERS"]).unwrap_err().to_string().contains("is now QM_MESH_SERVER:"));
        assert!(check(&["QM_MESH_SERVERS", "QM_MESH_SERVER"]).is_ok());
        assert!(check(&[]).is_ok());
    }
}
