//! What has to be observed in the running network before a phase of a key rotation may end.
//!
//! The goal is read from the site directory, which has the keys of the phase already. `quartermaster rotate` compares
//! it with what brokers, instances and servers really use.
//!
//! A signing key is replaced in one phase. The provisioning token takes `Switch` (both are accepted) and `Retire`. A
//! CA takes `Trust` (both roots are trusted), `Reissue` (servers get new certificates), `Switch` (brokers and
//! instances do) and `Retire`.

use std::collections::BTreeSet;

use quartermaster_actors::snapshot::{key_fingerprint, signer_fingerprint, token_fingerprint};
use quartermaster_proto::choria::authority::Authority;
use quartermaster_proto::choria::token::parse_client;

use super::{KeyKind, KeySide, Phase, Rotation, material};
use crate::site::files::unusable;
use crate::site::keys::certificate_terms;
use crate::site::{Site, SiteError};

/// Roots are PEM, and the other keys are fingerprints. What is `None` doesn't matter in this phase.
#[derive(Default)]
pub(crate) struct PhaseGoal {
    /// The key that the network moves to: the new one, or in a rollback the old one.
    pub key_side: KeySide,
    /// Instances that have left the site. The goal doesn't hold for them, unless they still answer.
    pub removed_instances: BTreeSet<String>,
    /// The key that must sign the credentials of servers.
    pub signer: Option<String>,
    /// The provisioning token that must be in use.
    pub token: Option<String>,
    /// The second token that instances accept. If `token` is set, `None` means that they must accept no
    /// other.
    pub previous_token: Option<String>,
    /// The root CA that must be trusted.
    pub root: Option<String>,
    /// The root CA that `root` replaces.
    pub replaced_root: Option<String>,
    /// The root CA that must no longer be trusted.
    pub retired_root: Option<String>,
    /// The CA that must have signed the instances' own certificate.
    pub login_signer: Option<String>,
    /// Brokers must accept the clients of `root`.
    pub brokers_must_accept_root: bool,
    /// Brokers must have a certificate of `root`.
    pub brokers_must_present_root: bool,
    pub applies_to_servers: bool,
    /// The end of this phase may lock servers out, so each has to answer once more. A signing key stays valid.
    pub servers_must_answer: bool,
    /// Servers must have been provisioned after this time, in Unix seconds. The provisioning.jwt that they
    /// showed earlier may have been replaced since.
    pub provisioned_after: Option<i64>,
}

impl Rotation {
    pub(crate) fn goal(&self, site: &Site) -> Result<PhaseGoal, SiteError> {
        let key_side = self.target();
        let mut goal = PhaseGoal {
            key_side,
            removed_instances: site.history.removed_instances.clone(),
            servers_must_answer: self.phase >= Phase::Switch,
            ..PhaseGoal::default()
        };

        match self.kind {
            KeyKind::Signer => {
                goal.signer = Some(current_signer_fingerprint(site)?);
                goal.applies_to_servers = true;
            }
            KeyKind::Token => {
                goal.token = Some(token_fingerprint(&site.shared.token));
                goal.previous_token =
                    material::previous_token(site, self)?.map(|token| token_fingerprint(&token));
                goal.applies_to_servers = true;

                // Servers only show their provisioning.jwt while they are provisioned. Any of them may have
                // got the new file since, so a rollback has to see all of them again.
                if self.is_rollback && self.phase == Phase::Switch {
                    goal.provisioned_after = Some(self.since);
                }
            }
            KeyKind::Ca => {
                // In a network with tokens, the CA only certifies brokers, so nothing changes for servers.
                let uses_certificates = !site.description.uses_tokens();
                goal.root = Some(material::root(site, key_side)?);
                goal.replaced_root = Some(material::root(site, key_side.other())?);
                goal.brokers_must_accept_root = uses_certificates;
                goal.brokers_must_present_root = self.phase >= Phase::Switch;

                if uses_certificates && self.phase >= Phase::Reissue {
                    goal.signer = Some(current_signer_fingerprint(site)?);
                    goal.applies_to_servers = true;
                }
                if uses_certificates && self.phase >= Phase::Switch {
                    goal.login_signer = Some(signer_of(site, "provisioner/provisioner.pem")?);
                }
                if self.phase == Phase::Retire {
                    goal.retired_root.clone_from(&goal.replaced_root);
                }
            }
        }
        Ok(goal)
    }
}

/// The fingerprint of the signing key in the site directory.
fn current_signer_fingerprint(site: &Site) -> Result<String, SiteError> {
    let found = if site.description.uses_tokens() {
        let claims = parse_client(site.files.read("provisioner/signer.jwt")?.trim()).ok();
        claims.and_then(|claims| claims.standard.public_key).as_deref().map(key_fingerprint)
    } else {
        // A CA is recognised by the certificates that it signs, so this signs one as a sample.
        let chain = site.files.read("provisioner/signer.pem")?;
        let authority = Authority::from_pem(&chain, &site.files.read("provisioner/signer.key")?)?;
        let terms = certificate_terms(site.description.validity)?;
        signer_fingerprint(&authority.try_signing("rotation.invalid", terms)?)
    };
    found.ok_or_else(|| {
        unusable(
            &site.dir.join("provisioner"),
            "the signing key can't be identified from \
         signer.jwt or signer.pem; restore that file from a backup",
        )
    })
}

/// The fingerprint of the key that has signed this certificate of the site.
fn signer_of(site: &Site, certificate: &str) -> Result<String, SiteError> {
    signer_fingerprint(&site.files.read(certificate)?)
        .ok_or_else(|| unusable(&site.dir.join(certificate), "it contains no PEM certificate"))
}
