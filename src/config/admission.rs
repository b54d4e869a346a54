//! The section `admission`.

use quartermaster_runtime::config::{FaultKind, Faults};
use quartermaster_runtime::file::{SMALL_FILE, read_text};
use secrecy::ExposeSecret as _;

use super::keys::Config;
use super::sections::ClusterMode;

/// Minimum length of the secret, in characters. Servers can read what it has authenticated, and try to guess it.
pub(super) const MIN_SECRET: usize = 16;

impl Config {
    pub(super) fn complete_admission(&mut self, faults: &mut Faults) {
        let folder = self.folder();
        let Some(admission) = &mut self.admission else { return };
        let features = &mut self.cycle.features;
        (features.admission, self.roster.max_pending) = (true, admission.max_pending);
        if !features.pki && !features.ed25519 {
            let what = "evidence names the key that a server makes, and in this network servers make none";
            faults.error("admission", what, "set features.ed25519 or features.pki");
        }
        if !self.staging.shared && self.cluster.mode != ClusterMode::Off {
            let help = "add the section `fleet`, or set staging.shared";
            faults.error(
                "admission",
                "the instances of this cluster would not share the bindings of names",
                help,
            );
        }
        if self.state_dir.is_none() {
            let what = "without `state_dir`, this instance keeps no copy of the bindings of names";
            faults.warning("admission", what, "set state_dir, unless systemd provides it");
        }
        admission.key_file = admission.key_file.take().map(|file| folder.join(file));
        admission.secret = match admission.key_file.as_ref().map(|file| (file, read_text(file, SMALL_FILE))) {
            None => self.broker_provisioning_password.clone(),
            Some((_, Ok(text))) => text.trim().into(),
            Some((file, Err(error))) => {
                let what = format!("cannot read {}: {error}", file.display());
                let help = "copy it from another instance, or create it with `openssl rand -hex 32`";
                return faults
                    .with_kind(FaultKind::Files, |faults| faults.error("admission.key_file", what, help));
            }
        };
        if self.staging.shared && admission.secret.expose_secret().chars().count() < MIN_SECRET {
            let what =
                format!("instances that share bindings need a secret of at least {MIN_SECRET} characters");
            let help = "write the output of `openssl rand -hex 32` to a file, and name it in admission.key_file of all instances";
            faults.error(
                if admission.key_file.is_some() { "admission.key_file" } else { "admission" },
                what,
                help,
            );
        }
    }
}
