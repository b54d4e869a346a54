//! Finds the program for a `validate` command: one in `--commands`, or else a built-in validator of the package.
//!
//! A built-in validator runs a service's program as root outside of the engine's sandbox, on files that a module
//! has written. It is therefore only available where modules can write /etc anyway, and gets no argument from them.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::Stdio;

use quartermaster_mesh_proto::plan::CANDIDATE;

use super::{CommandFailure, CommandKind, SystemRunner, isolated_command, run};
use crate::engine::disk::{FilePath, Roots};
use crate::engine::validation::Validation;

const DIRECTORY: &str = "/usr/lib/quartermaster/validators";
const NAMES: [&str; 4] = ["check-nginx", "check-sshd", "check-sudo", "check-systemd"];
/// The validators see a copy of this directory, so they would miss a change of any other.
const VALIDATED_ROOT: &str = "/etc";

impl SystemRunner {
    /// Makes the built-in validators available, if the engine may write all that they validate.
    pub(in crate::engine) fn with_validators_for(self, roots: &Roots) -> Self {
        Self { validators: roots.contains(VALIDATED_ROOT).then(|| DIRECTORY.into()), ..self }
    }

    /// The built-in validator that the `validate` command of this file stands for. Returns `None` for any other
    /// command, and if `--commands` has one of the same name.
    ///
    /// # Errors
    /// Why the validator can't be used.
    fn built_in_validator(&self, words: &[String], file: &FilePath) -> Result<Option<PathBuf>, String> {
        let Some((name, arguments)) = words.split_first() else { return Ok(None) };
        // The machine's own command wins even if it can't be run, so that its checks are never skipped.
        let is_overridden = |commands: &PathBuf| {
            !commands.join(name).symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };
        if !NAMES.contains(&name.as_str()) || self.commands.as_ref().is_some_and(is_overridden) {
            return Ok(None);
        }

        let Some(directory) = &self.validators else {
            return Err(format!(
                "the built-in validators need an engine with --root {VALIDATED_ROOT}: add that option, or put your \
                 own {name} into the directory of --commands"
            ));
        };
        // The candidate is the only argument, whether or not the module asks for it.
        if !arguments.is_empty() && arguments != [CANDIDATE] {
            return Err(format!(
                r#"the built-in validator takes no arguments: write "validate": ["{name}"]"#
            ));
        }
        if !file.is_below(VALIDATED_ROOT) {
            return Err(format!(
                "the built-in validator only sees files in {VALIDATED_ROOT}: validate {file} with a command in the \
                 directory of --commands"
            ));
        }

        let program = directory.join(name);
        if !program.exists() {
            return Err(format!("{} is missing: install the package quartermaster", program.display()));
        }
        Ok(Some(program))
    }

    /// Why the `validate` command of this file can't be run, if that is so.
    pub(in crate::engine) fn why_no_validator(&self, words: &[String], file: &FilePath) -> Option<String> {
        match self.built_in_validator(words, file) {
            Ok(Some(_)) => None,
            Ok(None) => {
                let program = self.commands.clone().unwrap_or_default().join(words.first()?);
                self.why_no_command(&program.to_string_lossy(), false).map(str::to_owned)
            }
            Err(why) => Some(why),
        }
    }

    /// Runs a `validate` command, with the list of changes as its `input`.
    pub(in crate::engine) async fn validate(
        &self,
        validation: &Validation,
        input: Stdio,
    ) -> Result<(), CommandFailure> {
        let words = validation.command();
        let built_in = self.built_in_validator(&validation.words, &validation.target);
        let Some(program) = built_in.map_err(CommandFailure::new)? else {
            return self.command(&words, input, CommandKind::Validate).await;
        };

        let command = isolated_command(&program, words.get(1..).unwrap_or_default());
        run(command, input, CommandKind::Validate).await
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn built_in_validators_need_the_root_etc() {
        for (root, is_available) in [
            ("/etc", true),
            ("/etc/", true),
            ("/", true),
            ("/etc/nginx", false),
            ("/et", false),
            ("/var", false),
        ] {
            let mut roots = Roots::default();
            roots.add(root).unwrap();
            let runner = SystemRunner::new(None, false).with_validators_for(&roots);
            assert_eq!(runner.validators.is_some(), is_available, "{root}");
        }
    }

    #[test]
    fn built_in_validator_is_the_last_choice_and_takes_no_arguments() {
        let [commands, built_in] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        for name in ["check-nginx", "check-sshd", "with-changes"] {
            fs::write(built_in.path().join(name), "").unwrap();
        }
        std::os::unix::fs::symlink("nowhere", commands.path().join("check-sshd")).unwrap();
        let mut runner = SystemRunner::new(Some(commands.path().to_owned()), false);
        runner.validators = Some(built_in.path().to_owned());

        let find = |runner: &SystemRunner, line: &str, file: &str| {
            let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
            runner.built_in_validator(&words, &FilePath::parse(file).unwrap())
        };
        for line in ["check-nginx", "check-nginx %s"] {
            assert_eq!(find(&runner, line, "/etc/f"), Ok(Some(built_in.path().join("check-nginx"))));
        }
        for line in ["check-sshd -x", "with-changes id", "/usr/lib/quartermaster/validators/check-nginx"] {
            assert_eq!(find(&runner, line, "/etc/f"), Ok(None), "{line}");
        }
        for (line, file, reason) in [
            ("check-nginx -c", "/etc/f", "takes no arguments"),
            ("check-nginx %s %s", "/etc/f", "takes no arguments"),
            ("check-nginx", "/var/lib/f", "only sees files in /etc"),
            ("check-sudo", "/etc/f", "check-sudo is missing"),
        ] {
            assert!(find(&runner, line, file).unwrap_err().contains(reason), "{line}");
        }

        runner.validators = None;
        assert!(find(&runner, "check-nginx", "/etc/f").unwrap_err().contains("--root /etc"));
    }
}
