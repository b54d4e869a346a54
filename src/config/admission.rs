//! Checks the section `admission` against the other keys, and reads its secret.
//!
//! The secret authenticates the bindings, which the instances of a cluster share (docs/admission.md).

use quartermaster_runtime::config::{FaultKind, Faults};
use quartermaster_runtime::file::{SMALL_FILE, read_text};
use secrecy::ExposeSecret as _;

use super::sections::ClusterMode;
use crate::config::settings::Config;

/// Minimum length of the secret, in characters. Servers can read what it has authenticated, and try to guess
/// it.
pub(super) const MIN_SECRET: usize = 16;

impl Config {
    pub(super) fn complete_admission(&mut self, faults: &mut Faults) {
        let folder = self.folder();
        let Some(admission) = &mut self.admission else { return };
        let features = &mut self.cycle.features;
        features.admission = true;
        self.roster.max_pending = admission.max_pending;

        // A machine proves itself with evidence: its host key's signature over the key that the server has
        // made for its certificate (`pki`) or its token (`ed25519`).
        if !features.pki && !features.ed25519 {
            let what = "host key attestation requires each server to generate a key for its token or certificate, \
                but neither feature is enabled";
            faults.error("admission", what, "set features.ed25519 or features.pki");
        }
        // `staging.shared` makes instances share their records through JetStream, and the bindings with them.
        // In a cluster, the section `fleet` turns it on.
        if !self.staging.shared && self.cluster.mode != ClusterMode::Off {
            let help = "add the section `fleet`, or set staging.shared";
            faults.error(
                "admission",
                "the instances of this cluster would not share their host key bindings",
                help,
            );
        }
        if self.state_dir.is_none() {
            let what = "without `state_dir`, this instance does not save its host key bindings to disk";
            faults.warning("admission", what, "set state_dir, unless systemd provides it");
        }

        admission.key_file = admission.key_file.take().map(|file| folder.join(file));
        admission.secret = match &admission.key_file {
            None => self.broker_provisioning_password.clone(),
            Some(file) => match read_text(file, SMALL_FILE) {
                Ok(text) => text.trim().into(),
                Err(error) => {
                    let what = format!("cannot read {}: {error}", file.display());
                    let help = "copy it from another instance, or create it with `openssl rand -hex 32`";
                    faults
                        .with_kind(FaultKind::Files, |faults| faults.error("admission.key_file", what, help));
                    return;
                }
            },
        };

        if self.staging.shared && admission.secret.expose_secret().chars().count() < MIN_SECRET {
            let what = format!(
                "instances that share host key bindings need a secret of at least {MIN_SECRET} characters"
            );
            let help = "write the output of `openssl rand -hex 32` to a file, and set admission.key_file to a copy \
                of it on every instance";
            let key = if admission.key_file.is_some() { "admission.key_file" } else { "admission" };
            faults.error(key, what, help);
        }
    }
}
