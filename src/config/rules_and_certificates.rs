//! Checks the keys `rules` and `certificates`, and makes their paths absolute.
//!
//! With them, no helper is needed: rules produce the configuration, and a local CA or Vault signs the servers'
//! certificates.

use std::path::{Path, PathBuf};

use quartermaster_actors::vault::{LocalCa, VaultPki};
use quartermaster_common::config::Faults;
use quartermaster_proto::choria::Identity;

use crate::config::settings::Config;

/// The file in the state directory that lists the issued certificates.
pub(crate) const ISSUED_CERTIFICATES_FILE: &str = "issued-certificates.jsonl";

impl Config {
    /// The directory of the YAML file, at which its relative paths begin.
    pub(super) fn folder(&self) -> PathBuf {
        self.yaml_file.parent().unwrap_or_else(|| Path::new("/")).to_owned()
    }

    pub(super) fn complete_rules(&mut self, faults: &mut Faults) {
        let Some(file) = self.rules.take() else { return };
        self.rules = Some(self.folder().join(file));

        for key in ["helper", "helper_protocol", "helper_user"] {
            if faults.is_set(key) {
                faults.error(key, "this key cannot be used together with `rules`", "remove one of the two");
            }
        }
    }

    pub(super) fn complete_certificates(&mut self, faults: &mut Faults) {
        let folder = self.folder();
        let Some(certificates) = &mut self.vault.certificates else { return };
        certificates.record = self.state_dir.as_ref().map(|state| state.join(ISSUED_CERTIFICATES_FILE));

        check_certified_names(&certificates.names, faults);

        // Each kind of CA has its own required keys and files.
        let (required, paths): (&[&str], Vec<&mut PathBuf>) =
            match (&mut certificates.ca, &mut certificates.vault) {
                (Some(LocalCa { certificate, key }), None) => {
                    (&["ca.certificate", "ca.key"], vec![certificate, key])
                }
                (None, Some(VaultPki { token_file, ca, .. })) => (
                    &["vault.address", "vault.path", "vault.token_file"],
                    ca.iter_mut().chain([token_file]).collect(),
                ),
                _ => {
                    faults.error(
                        "certificates",
                        "this section needs either `ca` or `vault`",
                        "see docs/certificates.md",
                    );
                    (&[], Vec::new())
                }
            };
        for path in paths.into_iter().filter(|path| !path.as_os_str().is_empty()) {
            *path = folder.join(&path);
        }
        for key in required.iter().map(|key| format!("certificates.{key}")) {
            if !faults.is_set(&key) {
                faults.error(&key, "it is missing", "see docs/certificates.md");
            }
        }

        self.attempt.certified_names = Some(certificates.names.clone());

        // Only `features.pki` fetches certificate requests, so it is implied. `features.ed25519` gives
        // servers tokens instead of certificates.
        let features = &mut self.attempt.features;
        let is_pki_disabled = faults.is_set("features.pki") && !features.pki;
        if features.ed25519 || is_pki_disabled {
            let what =
                "signing certificates needs `features.pki`, and cannot be used with `features.ed25519`";
            faults.error("certificates", what, "remove `certificates`, or remove these two keys");
        } else {
            features.pki = true;
        }
    }
}

fn check_certified_names(names: &[String], faults: &mut Faults) {
    if names.is_empty() {
        let help = "list the names that may get a certificate, such as '*.example.net'";
        faults.error("certificates.names", "it is missing", help);
    }

    for (index, name) in names.iter().enumerate() {
        if !Identity::is_pattern(name) {
            let what = format!("no server can match {name:?}");
            let help = "write a host name, with `*` as a wildcard";
            faults.error(&format!("certificates.names[{index}]"), what, help);
        }
    }
}
