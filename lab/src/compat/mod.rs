//! Keeps old scripts working by translating the command lines of the release in which the lab's commands were part
//! of `quartermaster`. `command` translates the arguments before it parses them, and prints a notice that names the
//! current form.

use std::ffi::{OsStr, OsString};
use std::path::Path;

use quartermaster_runtime::cli::skip_global_flags;

/// The name under which `quartermaster` starts this program for one of its former commands.
const OLD_PROGRAM: &str = "quartermaster";
const PROGRAM: &str = "quartermaster-lab";

/// Command, old flag and current flag. Their values have the same meaning.
const RENAMED: [(&str, &str, &str); 5] = [
    ("emulate", "--broker", "--server"),
    ("emulate", "--time-limit", "--timeout"),
    ("demo", "--time-limit", "--timeout"),
    ("bench", "--time-limit", "--timeout"),
    ("bench", "--state", "--on-disk"),
];

/// Flags of `emulate` that have no current form.
#[derive(Debug, Clone, clap::Args)]
pub struct OldEmulateArgs {
    /// Number of RSA keys that all certificate requests share
    #[arg(long, value_name = "N", hide = true)]
    pub rsa_keys: Option<usize>,
}

/// A command line in its current form.
#[derive(Debug)]
pub(crate) struct Translated {
    /// Starts with the name of the program.
    pub(crate) arguments: Vec<OsString>,
    /// The line that names the current form, if an old one was used.
    pub(crate) notice: Option<String>,
}

/// Translates a command line that starts with the name of the program.
pub(crate) fn translate(original: &[OsString]) -> Translated {
    let mut arguments = original.to_vec();
    let found = skip_global_flags(original, 1).and_then(|at| Some((at, original.get(at)?.to_str()?)));
    let Some((at, command)) = found else { return Translated { arguments, notice: None } };

    let (mut old, mut new) = (vec![PROGRAM, command], vec![PROGRAM, command]);
    if let Some(name) = arguments.first_mut()
        && Path::new(name).file_name() == Some(OsStr::new(OLD_PROGRAM))
    {
        *name = PROGRAM.into();
        old = vec![OLD_PROGRAM, if command == "bench-node" { "node bench" } else { command }];
    }
    for argument in arguments.iter_mut().skip(at + 1).take_while(|argument| *argument != "--") {
        for (_, from, to) in RENAMED.into_iter().filter(|(of, ..)| *of == command) {
            let rest = argument.to_str().and_then(|text| text.strip_prefix(from));
            if let Some(value) = rest.filter(|rest| rest.is_empty() || rest.starts_with('=')) {
                *argument = format!("{to}{value}").into();
                if !old.contains(&from) {
                    old.push(from);
                    new.push(to);
                }
            }
        }
    }
    let notice = (old != new).then(|| format!("warning: `{}` is now `{}`\n", old.join(" "), new.join(" ")));
    Translated { arguments, notice }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn translates(line: &str, expected: &str, notice: Option<&str>) {
        let translated = translate(&line.split(' ').map(OsString::from).collect::<Vec<_>>());
        assert_eq!(translated.arguments.join(OsStr::new(" ")), expected);
        assert_eq!(translated.notice, notice.map(|notice| format!("warning: {notice}\n")));
    }

    #[test]
    fn old_flags_are_renamed() {
        translates(
            "quartermaster --log-format json emulate --broker a --broker=b --time-limit 5",
            "quartermaster-lab --log-format json emulate --server a --server=b --timeout 5",
            Some(
                "`quartermaster emulate --broker --time-limit` is now `quartermaster-lab emulate --server --timeout`",
            ),
        );
        translates(
            "quartermaster-lab bench --state --broker x",
            "quartermaster-lab bench --on-disk --broker x",
            Some("`quartermaster-lab bench --state` is now `quartermaster-lab bench --on-disk`"),
        );
    }

    #[test]
    fn current_forms_stay() {
        for line in ["lab", "lab emulate --server a --brokers", "lab bench --provide-as d -- --state"] {
            translates(line, line, None);
        }
    }
}
