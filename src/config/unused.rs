//! Settings that no enabled feature uses. A mistake in one of them is a warning, unless `strict` is set.
//!
//! A provider is used if a step calls it, or if it is the helper.

use quartermaster_common::config::Faults;
use quartermaster_providers::provider::HELPER_PROVIDER;

use super::{ClusterMode, HelperProtocol};
use crate::config::settings::Config;

impl Config {
    /// Turns the errors in unused settings into warnings.
    pub(crate) fn downgrade_unused_errors(&mut self, faults: &mut Faults) {
        if faults.strict {
            return;
        }

        let excused_keys = faults.downgrade_unused(|key| self.why_unused(key));

        // Remove faulty settings that could be used after all: undoing a step from before the restart would
        // still run the provider, and the renewal of credentials would still read the signing key.
        for key in excused_keys {
            let mut parts = key.split(['.', '[']);
            match (parts.next(), parts.next()) {
                (Some("providers"), Some(name)) => self.providers.retain(|_, provider| provider.name != name),
                (Some("jwt_signing_key" | "jwt_signing_token"), _) => {
                    self.vault.jwt_signing_key = None;
                    self.vault.jwt_signing_token = None;
                }
                _ => {}
            }
        }
    }

    /// Why this key has no effect; `None` if it has one.
    fn why_unused(&self, key: &str) -> Option<&'static str> {
        let features = self.attempt.features;
        let mut parts = key.split(['.', '[']);
        let (is_used, why) = match (parts.next()?, parts.next()) {
            ("jwt_verify_cert", _) => (features.jwt, "`features.jwt` is off"),
            ("jwt_signing_key" | "jwt_signing_token", _) => (features.ed25519, "`features.ed25519` is off"),
            ("cert_deny_list" | "csr_names" | "allow_reserved_names", _) => {
                (features.pki, "`features.pki` is off")
            }
            ("upgrades_repository", _) => (features.upgrades, "`features.upgrades` is off"),
            ("cluster", Some("bucket" | "connection")) => {
                // With `staging.shared`, records are kept in JetStream even without a cluster.
                (self.cluster.mode != ClusterMode::Off || self.canary.shared, "there is no cluster")
            }
            ("web" | "listen_tls", Some(_)) => (self.listen.is_some(), "the web listener is disabled"),
            ("providers", Some(name)) => {
                let is_helper = name == HELPER_PROVIDER && self.helper_protocol == HelperProtocol::Provider;
                let has_step = self.steps.all().any(|step| step.provider == name);
                (is_helper || has_step, "no step uses this provider")
            }
            _ => return None,
        };
        (!is_used).then_some(why)
    }
}
