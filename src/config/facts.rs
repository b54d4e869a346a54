//! The secrets with which the stored facts of servers are encrypted.
//!
//! Facts are kept for preflight checks. The instances of a cluster share them, and so need a secret that all of them
//! have and servers don't.

use quartermaster_common::config::{FaultKind, Faults};
use quartermaster_common::file::{SMALL_FILE, read_text};
use secrecy::{ExposeSecret as _, SecretString};

use super::admission::MIN_SECRET_CHARS;
use crate::config::settings::Config;

fn is_long_enough(secret: &SecretString) -> bool {
    secret.expose_secret().chars().count() >= MIN_SECRET_CHARS
}

impl Config {
    /// Collects the usable secrets in the order of preference: that of `facts_key_file`, that of admission,
    /// and the broker's password.
    pub(super) fn complete_facts_key(&mut self, faults: &mut Faults) {
        let folder = self.folder();
        self.facts_key_file = self.facts_key_file.take().map(|file| folder.join(file));

        // Without its `key_file`, the secret of admission is the broker's password, which comes next anyway.
        let of_admission = self.admission.as_ref().filter(|admission| admission.key_file.is_some());
        let secrets = [
            self.read_facts_key(faults),
            of_admission.map(|admission| admission.secret.clone()),
            Some(self.broker_provisioning_password.clone()),
        ];

        // Every server knows the provisioning token, so it would protect nothing.
        let is_token = |secret: &SecretString| self.attempt.knows_token(secret.expose_secret());
        self.facts_secrets = secrets
            .into_iter()
            .flatten()
            .filter(|secret| is_long_enough(secret) && !is_token(secret))
            .collect();
    }

    fn read_facts_key(&self, faults: &mut Faults) -> Option<SecretString> {
        let file = self.facts_key_file.as_ref()?;
        let what = match read_text(file, SMALL_FILE).map(|text| SecretString::from(text.trim())) {
            Ok(secret) if is_long_enough(&secret) => return Some(secret),
            Ok(_) => format!("the secret in {} has fewer than {MIN_SECRET_CHARS} characters", file.display()),
            Err(error) => format!("cannot read {}: {error}", file.display()),
        };

        let help = "copy it from another instance, or create it with `openssl rand -hex 32`";
        faults.with_kind(FaultKind::Files, |faults| faults.error("facts_key_file", what, help));
        None
    }
}
