//! Checks a helper that runs in a wrapper, which turns it into a provider. The wrapper starts and prints its schema
//! without looking at the helper, so a mistake would otherwise only show with the first server.

use std::ffi::OsString;
use std::fs::File;
use std::path::Path;

use quartermaster_actors::helper::HelperWrapper;
use quartermaster_common::child::{find_program, lacks_interpreter_line, missing_interpreter};
use quartermaster_common::config::Faults;
use quartermaster_providers::provider::HELPER_PROVIDER;

use super::examine::{examine_executable, warn_if_world_writable};
use crate::config::HelperProtocol;
use crate::config::settings::Config;
use crate::daemon::settings;
use crate::unix_account::{how_to_read, user_name};

const KEY: &str = "helper";
const INSTALL_HINT: &str = "install the helper, or correct the path";

pub(super) fn examine(config: &Config, search_path: &OsString, faults: &mut Faults) {
    let words = settings::helper_words(config);
    let (Some(wrapper), [helper, ..]) = (words.wrapper(), words.unwrapped()) else {
        if words.has_preloader() {
            let help =
                "write the wrapper, optionally --preload=MODULE,MODULE, and then the path of the helper";
            faults.error(KEY, "the command names a wrapper, but no helper for the wrapper to run", help);
        }
        return;
    };

    if config.helper_protocol != HelperProtocol::Provider {
        let what = "the wrapper uses the provider protocol, but would be run as an ordinary helper";
        faults.error(KEY, what, "add `helper_protocol: provider`");
    }

    // The program of an entry in `providers` is checked with that entry.
    if config.providers.contains_key(HELPER_PROVIDER) {
        return;
    }

    let helper = Path::new(helper);
    // A launcher before the wrapper, such as a sandbox or `sudo`, may see other files than we do.
    if wrapper.has_launcher() && !helper.is_file() {
        let what =
            format!("`{}` cannot be found, unless `{}` provides it", helper.display(), config.helper.program);
        faults.warning(KEY, what, INSTALL_HINT);
    } else if wrapper.language.is_some() {
        examine_script(helper, &wrapper, search_path, faults);
    } else {
        let program = find_program(helper, search_path).unwrap_or_else(|| helper.into());
        examine_executable(KEY, &program, search_path, INSTALL_HINT, faults);
    }
}

/// The wrapper reads the script, which need not be executable.
fn examine_script(helper: &Path, wrapper: &HelperWrapper<'_>, search_path: &OsString, faults: &mut Faults) {
    let shown = helper.display();
    match File::open(helper).and_then(|file| file.metadata()) {
        Ok(metadata) if metadata.is_file() => warn_if_world_writable(KEY, helper, &metadata, faults),
        Ok(_) => return faults.error(KEY, format!("`{shown}` is not a file"), INSTALL_HINT),
        Err(error) => {
            let what = format!("the user `{}` cannot read `{shown}`: {error}", user_name());
            return faults.error(KEY, what, &how_to_read(helper).unwrap_or_else(|| INSTALL_HINT.to_owned()));
        }
    }

    let no_line = lacks_interpreter_line(helper).then(|| "it has no `#!` line".to_owned());
    if !wrapper.names_interpreter()
        && let Some(why) = no_line.or_else(|| missing_interpreter(helper, search_path))
    {
        let what = format!("`{shown}` may run with whichever interpreter is in the PATH, because {why}");
        faults.warning(
            KEY,
            what,
            "correct the script's first line, or put an interpreter before the wrapper",
        );
    }
}
