//! Checks the section `admission` against the other keys, and reads its secret.
//!
//! The secret authenticates the bindings, which the instances of a cluster share (docs/admission.md).

use quartermaster_actors::admission::{AdmissionSettings, AttestationRequirement, NewNames};
use quartermaster_actors::servers::DuplicatePolicy;
use quartermaster_common::config::{FaultKind, Faults};
use quartermaster_common::file::{SMALL_FILE, read_text};
use secrecy::ExposeSecret as _;

use super::sections::ClusterMode;
use crate::config::settings::Config;

/// Minimum length of the secret, in characters. Servers can read the data that it authenticates, and could try to guess
/// it from that.
pub(super) const MIN_SECRET_CHARS: usize = 16;

impl Config {
    /// The settings by which machines get names: the section `admission`, or implicit ones that only protect the names
    /// of confirmed servers. `None` if any machine may have any name.
    pub(crate) fn effective_admission(&self) -> Option<AdmissionSettings> {
        let protects_names = self.fleet.is_some();
        if let Some(section) = &self.admission {
            return Some(AdmissionSettings { protects_names, ..section.clone() });
        }

        let is_wanted = protects_names && self.duplicates != DuplicatePolicy::Allow;
        (is_wanted && !self.lacks_shared_secret()).then(|| AdmissionSettings {
            new: NewNames::Anyone,
            machine_keys: AttestationRequirement::Optional,
            // The last secret is the broker's password, if that is usable. An `admission` section that is added later
            // defaults to the same secret.
            secret: self.facts_secrets.last().cloned().unwrap_or_default(),
            is_implicit: true,
            protects_names,
            ..AdmissionSettings::default()
        })
    }

    /// Whether instances share their state, and have no secret with which to authenticate it.
    const fn lacks_shared_secret(&self) -> bool {
        self.canary.shared && self.facts_secrets.is_empty()
    }

    /// Reports what keeps an instance from storing or protecting its state. Only `run` and `check` do so, because other
    /// commands don't see the `STATE_DIRECTORY` of the service.
    pub(crate) fn check_storage(&self, has_state_dir: bool, faults: &mut Faults) {
        let features = [
            ("renewal.enabled", self.renewal.enabled, "when credentials expire, and would not renew them"),
            ("admission", self.admission.is_some(), "its host key bindings and removals"),
        ];
        for (key, is_enabled, lost) in features {
            if is_enabled && !has_state_dir && !self.canary.shared {
                let what =
                    format!("`state_dir` is not set, so after a restart this instance would not know {lost}");
                faults.error(key, what, "set `state_dir`, for example to /var/lib/quartermaster");
            }
        }

        if self.fleet.is_some()
            && self.duplicates != DuplicatePolicy::Allow
            && self.effective_admission().is_none()
        {
            let what = format!(
                "the names of servers are not protected, because the instances share no secret of at least \
                 {MIN_SECRET_CHARS} characters"
            );
            let help = "write the output of `openssl rand -hex 32` to a file, and set facts_key_file to a copy of it \
                on every instance";
            faults.warning("facts_key_file", what, help);
        }
    }

    pub(super) fn complete_admission(&mut self, faults: &mut Faults) {
        let folder = self.folder();
        let Some(admission) = &mut self.admission else { return };
        let features = &mut self.attempt.features;
        features.admission = true;
        self.roster.max_pending = admission.max_pending;

        // Host key attestation signs the key that the server has made for its certificate (`pki`) or its token
        // (`ed25519`).
        if !features.pki && !features.ed25519 {
            let what = "host key attestation requires each server to generate a key for its token or certificate, \
                but neither feature is enabled";
            faults.error("admission", what, "set features.ed25519 or features.pki");
        }
        // Instances only share their bindings with `staging.shared`. In a cluster, the section `fleet` turns it on.
        if !self.canary.shared && self.cluster.mode != ClusterMode::Off {
            let help = "add the section `fleet`, or set staging.shared";
            faults.error(
                "admission",
                "the instances of this cluster would not share their host key bindings",
                help,
            );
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

        // A password file that can't be read has been reported already.
        let is_unread = admission.key_file.is_none()
            && self.broker_provisioning_password_file.is_some()
            && admission.secret.expose_secret().is_empty();
        if self.canary.shared
            && !is_unread
            && admission.secret.expose_secret().chars().count() < MIN_SECRET_CHARS
        {
            let what = format!(
                "instances that share host key bindings need a secret of at least {MIN_SECRET_CHARS} characters"
            );
            let help = "write the output of `openssl rand -hex 32` to a file, and set admission.key_file to a copy \
                of it on every instance";
            let key = if admission.key_file.is_some() { "admission.key_file" } else { "admission" };
            faults.error(key, what, help);
        }
    }
}
