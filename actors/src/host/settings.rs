//! The settings that all provisioning attempts share, and the checks that follow from them alone, such as which names
//! may get a certificate. The daemon, the preflight check and `helper test` read the same settings.

use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::sync::Arc;

use quartermaster_common::section;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::csr::{self, CheckedCsr, CsrPolicy};
use quartermaster_proto::helper::{Features, HelperReply};
use quartermaster_providers::steps::StepSpec;
use secrecy::{ExposeSecret as _, SecretString};

use super::ReplyCheck;
use crate::broker::ReservedNames;
use crate::model::AttemptError;

section! {
    #[derive(Debug)]
    pub struct AttemptSettings {
        /// The provisioning token: the shared secret in each server's provisioning.jwt. Servers refuse requests with a
        /// different token.
        token: SecretString = SecretString::default();
        /// (+) File that contains `token`. The path is relative to this file. See docs/git.md#secrets.
        token_file: Option<PathBuf> = None, example "provisioning.token";
        /// (+) The provisioning token for servers that don't have the new `token` yet. See docs/rotation.md.
        previous_token: SecretString = SecretString::default();
        /// (+) File that contains `previous_token`. The path is relative to this file.
        previous_token_file: Option<PathBuf> = None, example "previous.token";
        /// (+) With `features.jwt`, refuse a server whose provisioning.jwt contains neither `token` nor
        /// `previous_token`, even if it accepts requests.
        jwt_verify_token: bool = false;
        /// Optional parts of the provisioning process.
        features: FeatureKeys = FeatureKeys::default();
        /// Base URL from which servers download Choria upgrades.
        upgrades_repository: String = String::new(), example "https://releases.example.net/choria";
        /// If an upgrade fails, log a warning and configure the server anyway.
        upgrades_optional: bool = false;
    }
    and {
        /// Rules for certificate requests.
        csr: CsrPolicy = CsrPolicy::default();
        /// Names for which no server may get a certificate.
        reserved_names: ReservedNames = ReservedNames::default();
        steps: SiteSteps = SiteSteps::default();
        /// `certificates.names`; `None` if Quartermaster signs no certificates.
        certified_names: Option<Vec<String>> = None;
        // Checks whether a server would come into service with the helper's reply.
        replies: Arc<ReplyCheck> = Arc::default();
    }
}

impl AttemptSettings {
    /// `previous_token`, if it is set.
    pub(crate) fn previous(&self) -> Option<&str> {
        Some(self.previous_token.expose_secret()).filter(|token| !token.is_empty())
    }

    /// Whether this is `token` or `previous_token`.
    pub fn knows_token(&self, token: &str) -> bool {
        token == self.token.expose_secret() || Some(token) == self.previous()
    }

    /// Whether Quartermaster signs a certificate to go with this response of the rules or the helper. Fails if one is
    /// needed, but the server's name may not get one.
    ///
    /// None is needed if the response has a certificate or a private key of its own, or has no configuration.
    pub fn certifies(&self, name: &Identity, reply: &HelperReply) -> Result<bool, AttemptError> {
        // We sign the server's own key, which is of no use if the helper sends it another one.
        let is_needed =
            reply.certificate.is_empty() && reply.key.is_none() && !reply.configuration.is_empty();
        Ok(is_needed && self.may_certify(name)?)
    }

    /// Like `certifies`, but regardless of any response: false if Quartermaster signs no certificates at all, and an
    /// error if it does, but not for this name.
    pub(crate) fn may_certify(&self, name: &Identity) -> Result<bool, AttemptError> {
        match &self.certified_names {
            None => Ok(false),
            Some(names) if names.iter().any(|pattern| name.matches(pattern)) => Ok(true),
            Some(_) => Err(AttemptError::Csr(format!("{name} matches no pattern in `certificates.names`"))),
        }
    }

    /// Checks a certificate request, and encodes it again, so that a CA gets exactly the bytes that were checked.
    pub(crate) fn check_csr(&self, server: &Identity, text: &str) -> Result<CheckedCsr, AttemptError> {
        let checked =
            csr::check(text, server, &self.csr).map_err(|error| AttemptError::Csr(error.to_string()))?;

        match checked.names.iter().find(|name| self.reserved_names.contains(name)) {
            None => Ok(checked),
            Some(name) => Err(AttemptError::Csr(format!(
                "{name} is the name of the provisioner or of a broker; add it to `allow_reserved_names` to provision it"
            ))),
        }
    }

    /// The address from which servers download updates, if there is one.
    pub fn repository(&self) -> Option<&str> {
        Some(self.upgrades_repository.as_str()).filter(|address| !address.is_empty())
    }
}

/// The provider steps, which change other systems such as DNS, in order.
#[derive(Debug, Clone, Default)]
pub struct SiteSteps {
    /// Steps before `configure`.
    pub before: Arc<[StepSpec]>,
    /// Steps between `configure` and the restart.
    pub after: Arc<[StepSpec]>,
}

/// The section `features`. [`Features`] belongs to the helper's protocol, which knows nothing of
/// configuration files.
#[derive(Debug, Clone, Copy, Default)]
pub struct FeatureKeys(pub Features);

impl Deref for FeatureKeys {
    type Target = Features;

    fn deref(&self) -> &Features {
        &self.0
    }
}

impl DerefMut for FeatureKeys {
    fn deref_mut(&mut self) -> &mut Features {
        &mut self.0
    }
}

section! {
    FeatureKeys:
    /// Fetch a certificate signing request from each server, in x509 networks. It cannot be combined with `ed25519`.
    pki;
    /// Fetch and verify each server's provisioning.jwt. Requires `jwt_verify_cert`.
    jwt;
    /// Fetch each server's Ed25519 public key and issue a server JWT, in issuer networks. It enables `jwt`, and
    /// requires `jwt_signing_key`.
    ed25519;
    /// Upgrade Choria before configuring a server, if the helper requests it.
    upgrades;
}
