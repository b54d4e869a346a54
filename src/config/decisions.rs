//! The keys `rules` and `certificates`, which do the work of a helper.

use std::path::{Path, PathBuf};

use quartermaster_actors::vault::{LocalCa, VaultPki};
use quartermaster_proto::choria::Identity;
use quartermaster_runtime::config::Faults;

use super::keys::Config;

/// In the state folder.
const RECORD: &str = "issued-certificates.jsonl";

impl Config {
    pub(super) fn folder(&self) -> PathBuf {
        self.yaml_file.parent().unwrap_or_else(|| Path::new("/")).to_owned()
    }

    pub(super) fn complete_rules(&mut self, faults: &mut Faults) {
        let Some(file) = self.rules.take() else { return };
        self.rules = Some(self.folder().join(file));
        for key in ["helper", "helper_protocol", "helper_user"] {
            if faults.is_set(key) {
                faults.error(key, "it cannot be used together with `rules`", "remove one of the two");
            }
        }
    }

    pub(super) fn complete_certificates(&mut self, faults: &mut Faults) {
        let folder = self.folder();
        let Some(certificates) = &mut self.vault.certificates else { return };
        certificates.record = self.state_dir.as_ref().map(|state| state.join(RECORD));
        if certificates.names.is_empty() {
            faults.error(
                "certificates.names",
                "it is missing",
                "list the names that may get a certificate, such as '*.example.net'",
            );
        }
        for (index, name) in
            certificates.names.iter().enumerate().filter(|(_, name)| !Identity::is_pattern(name))
        {
            let help = "write a host name in which `*` stands for any text";
            faults.error(
                &format!("certificates.names[{index}]"),
                format!("no server can match {name:?}"),
                help,
            );
        }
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
                        "it needs either `ca` or `vault`",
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
        self.cycle.certified_names = Some(certificates.names.clone());
        let features = &mut self.cycle.features;
        if features.ed25519 || (faults.is_set("features.pki") && !features.pki) {
            let what = "it needs `features.pki`, and cannot be used with `features.ed25519`";
            faults.error("certificates", what, "remove it, or remove these two keys");
        } else {
            features.pki = true;
        }
    }
}
