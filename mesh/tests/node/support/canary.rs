//! Searches for secrets in everything that may leak them: all messages on the bus, all files of the site
//! (including the broker's data, logs, audit, state and core files), the programs' metrics and statuses, and
//! their arguments and environments.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use quartermaster_test_support::canaries::Canaries;

use super::{Program, Tap};

/// Shorter secrets could also occur by chance.
const SHORTEST: usize = 8;

/// The secrets of a site.
#[derive(Default)]
pub struct Canary {
    known: Canaries,
    is_any: bool,
}

impl Canary {
    /// Includes a secret in the search, unless it is too short.
    pub fn watch(&mut self, what: &str, value: &[u8]) {
        if value.len() >= SHORTEST {
            self.known.bytes(what, value);
            self.is_any = true;
        }
    }

    /// Fails if a secret is anywhere but below a machine's root. `outputs` are the programs' metrics and
    /// statuses.
    pub fn check(&self, site: &Path, tap: &Tap, programs: &[&Program], outputs: BTreeMap<String, Vec<u8>>) {
        assert!(self.is_any, "no secret was ever stored");
        let mut outputs = outputs;
        let mut folders = vec![site.to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(&folder).unwrap().flatten() {
                let (path, kind) = (entry.path(), entry.file_type().unwrap());
                // The files below a machine's root may contain secrets.
                let is_root = folder.parent() == Some(site) && path.ends_with("root");
                if kind.is_dir() && !is_root {
                    folders.push(path);
                } else if kind.is_file() && !path.ends_with(super::COPIED) {
                    let name = path.strip_prefix(site).unwrap().display().to_string();
                    outputs.insert(name, fs::read(&path).unwrap_or_default());
                }
            }
        }
        assert!(outputs.contains_key("vault.log"), "there are logs to look at");
        for (number, heard) in tap.all().into_iter().enumerate() {
            let headers = heard.headers.map_or_default(|headers| format!("{headers:?}"));
            let whole = [heard.subject.as_bytes(), headers.as_bytes(), &heard.body].join(&b' ');
            outputs.insert(format!("message {number} on {}", heard.subject), whole);
        }
        for program in programs {
            for file in ["cmdline", "environ"] {
                let path = format!("/proc/{}/{file}", program.pid());
                outputs.insert(path.clone(), fs::read(&path).unwrap_or_default());
            }
        }
        self.known.assert_unseen(&outputs);
    }
}
