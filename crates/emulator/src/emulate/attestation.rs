//! The facts with which an emulated machine shows who it is, as the script of `quartermaster init` writes
//! them.
//!
//! The machine's SSH host key signs the server's fresh key together with its name, which ties both to this
//! machine.

use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::attestation::{ATTESTATION_FACT, FreshKey, INVITATION_FACT, NAMESPACE, SSH};
use quartermaster_proto::choria::filter::Filter;
use rand::RngExt as _;
use serde_json::json;
use ssh_key::private::Ed25519Keypair;
use ssh_key::{HashAlg, LineEnding, PrivateKey};

use super::network::seeded_rng;
use super::server::{EmulatedServer, after};

impl EmulatedServer {
    /// Notes the key that the server has just made, and when its attestation will appear: the real script takes a
    /// moment. `key` is only called if the machine has attestation enabled.
    pub(super) fn schedule_attestation(&mut self, key: impl FnOnce() -> Option<FreshKey>, now: WallClock) {
        self.disk.key_to_attest =
            self.settings.attestation.and_then(|delay| Some(Box::new((key()?, after(now, delay)))));
    }

    /// Adds the attestation and the invitation to `facts`, a JSON object.
    pub(super) fn with_admission_facts(&self, facts: &str, now: WallClock) -> String {
        let signed = self.disk.key_to_attest.as_deref().filter(|(_, at)| *at <= now);
        let attestation = signed.and_then(|(key, _)| self.attestation(key));
        let invitation = self
            .settings
            .invitation
            .as_ref()
            .map(|secret| format!("\"{INVITATION_FACT}\":{}", json!(secret)));
        let other_facts = facts
            .trim()
            .strip_prefix('{')
            .and_then(|rest| rest.strip_suffix('}'))
            .filter(|other_facts| !other_facts.trim().is_empty());
        let members: Vec<_> =
            [other_facts, attestation.as_deref(), invitation.as_deref()].into_iter().flatten().collect();
        format!("{{{}}}", members.join(","))
    }

    /// Whether a request with this filter is for this server. Of the facts, a filter can only search the signature of
    /// the attestation, by which a provisioner addresses one of several machines with one name.
    pub(super) fn matches(&self, filter: &Filter, agents: &[&str], identity: &str) -> bool {
        if filter.fact.is_empty() {
            return filter.matches(agents, identity);
        }

        let signed = self.disk.key_to_attest.as_deref().and_then(|(key, _)| self.sign(key));
        let Some((_, signature)) = signed else { return false };
        filter.fact.iter().all(|fact| fact.finds(&format!("{ATTESTATION_FACT}.signature"), &signature))
            && Filter { fact: Vec::new(), ..filter.clone() }.matches(agents, identity)
    }

    /// Returns the statement and its signature. The host key depends on name and seed, so a fleet with
    /// another seed consists of other machines. `web1` is the machine `web1.example.net` without its domain.
    fn sign(&self, key: &FreshKey) -> Option<(String, String)> {
        let domain = if self.identity.as_str().contains('.') { "" } else { ".example.net" };
        let seed = seeded_rng(self.settings.seed, &format!("host key of {}{domain}", self.identity)).random();
        let statement = format!("{} {}", key.as_str(), self.identity);
        let signature = PrivateKey::from(Ed25519Keypair::from_seed(&seed)).sign(
            NAMESPACE,
            HashAlg::Sha512,
            statement.as_bytes(),
        );
        let signature = signature.and_then(|signature| signature.to_pem(LineEnding::LF)).ok()?;
        Some((statement, signature))
    }

    fn attestation(&self, key: &FreshKey) -> Option<String> {
        let (statement, signature) = self.sign(key)?;
        Some(format!(
            "\"{ATTESTATION_FACT}\":{}",
            json!({"kind": SSH, "statement": statement, "signature": signature})
        ))
    }
}

/// The key in a certificate request.
pub(super) fn requested_key(csr: &str) -> Option<FreshKey> {
    use x509_parser::prelude::{FromDer as _, X509CertificationRequest};
    let block = pem::parse(csr).ok()?;
    let (_, request) = X509CertificationRequest::from_der(block.contents()).ok()?;
    Some(FreshKey::of_der(request.certification_request_info.subject_pki.raw))
}
