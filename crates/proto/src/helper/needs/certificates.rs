//! Checks that a helper's reply has what a server needs in order to authenticate with a certificate.

use super::{NetworkTrust, ReplyChecker, ReplyProblems, bounded_for_message, is_file_in};
use crate::choria::authority::CertificateUse;
use crate::choria::certificate::{self, CERTIFICATE, CertificateFacts, blocks};
use crate::choria::trust::{ChainRefusal, verify};

/// How far the clock of a CA may be ahead, in seconds. The server keeps connecting until its certificate is
/// valid.
const MAX_CLOCK_LEAD: i64 = 300;

impl ReplyChecker<'_> {
    /// Checks that the settings name the files in which the server will save its key and certificates.
    pub(super) fn check_certificate_files(&mut self) {
        let (reply, csr) = (self.reply, self.server.csr);
        let folder = csr.map_or(reply.ssldir.as_str(), |csr| &csr.ssldir);
        let is_certified = self.gets_certificate();
        if is_certified && folder.is_empty() {
            return self.error_if_trust_known_else_warn(
                "without `ssldir`, the server does not save its certificate".to_owned(),
            );
        }

        let has_key = is_certified && (csr.is_some() || reply.key.is_some());
        let files = [
            ("certificate", "certificate.pem", is_certified),
            ("key", "private.pem", has_key),
            ("ca", "ca.pem", is_certified),
        ];
        let key = |name: &str| format!("plugin.security.file.{name}");

        let unset: Vec<_> =
            files.iter().map(|(name, ..)| key(name)).filter(|key| self.setting(key).is_none()).collect();
        if let Some(first) = unset.first() {
            let problem = format!(
                "without `{}`, the server exits unless Choria was built without TLS",
                unset.join("`, `")
            );
            let report = if is_certified {
                Self::error_if_trust_known_else_warn
            } else {
                Self::error_if_our_network_else_warn
            };
            return self.report_setting(first, report, problem);
        }

        for (name, file, is_written) in files {
            let path = self.setting(&key(name)).unwrap_or_default();
            match (is_written, is_file_in(path, folder, file)) {
                (true, true) => {}
                // The CA may be a file that the machine already has, but the new key and certificate must be
                // used.
                (true, false) if name != "ca" => {
                    self.error_if_trust_known_else_warn(format!(
                        "`{}` must be `{}/{file}`, where the server saves that file",
                        key(name),
                        bounded_for_message(folder)
                    ));
                }
                // The setting names the usual file, but no certificate will be saved for the new key.
                (false, true) if csr.is_some() => {
                    return self.error_if_trust_known_else_warn(
                        "the server generated a new key, but gets no `certificate`: return one from the helper, \
                         or add the section `certificates` to Quartermaster's configuration".to_owned(),
                    );
                }
                _ => self.warn(format!(
                    "the server exits unless `{}` is already on its disk",
                    bounded_for_message(path)
                )),
            }
        }
    }

    /// Checks the reply's certificate itself, and then that the server and our broker will trust each other.
    pub(super) fn check_certificate(&mut self, now: i64) {
        let reply = self.reply;
        let valid_from = CertificateFacts::first(&reply.certificate).map_or(now, |leaf| leaf.validity.start);
        let now = valid_from.clamp(now, now.saturating_add(MAX_CLOCK_LEAD));

        // If the reply has a private key, the server's request isn't used.
        let csr = self.server.csr.filter(|_| reply.key.is_none()).map(|csr| csr.csr.as_str());
        let found =
            certificate_problems(&reply.certificate, &reply.ca, csr, self.server.identity.as_str(), now);
        let is_usable = found.errors.is_empty();
        self.problems.errors.extend(found.errors);
        self.problems.warnings.extend(found.warnings);

        let NetworkTrust::Certificates { ca } = &self.network.trust else { return };
        let [chain, sent_cas, trusted_cas] =
            [&reply.certificate, &reply.ca, ca].map(|pem| blocks(pem, CERTIFICATE));
        if !is_usable || trusted_cas.is_empty() {
            return;
        }

        let any_chains_to = |certificates: &[Vec<u8>], roots: &[Vec<u8>]| {
            certificates.iter().any(|one| certificate::chains_to_root(std::slice::from_ref(one), roots, now))
        };
        // Either side may have an intermediate CA where the other has its root.
        if !any_chains_to(&sent_cas, &trusted_cas) && !any_chains_to(&trusted_cas, &sent_cas) {
            self.error_if_our_network_else_warn(
                "`ca` does not contain the CA that choria.cfg trusts, so the server cannot verify its broker"
                    .to_owned(),
            );
        }

        match verify(&chain, &trusted_cas, CertificateUse::Client, now) {
            Ok(()) => return,
            Err(ChainRefusal::UnknownIssuer) => {}
            Err(refusal) => {
                return self
                    .error_if_our_network_else_warn(format!("the broker refuses `certificate`: {refusal}"));
            }
        }

        // The chain doesn't reach our CA. Either its intermediate is only in `ca`, or it has another CA,
        // which the broker may trust without our knowledge.
        if certificate::chains_to_root(&[chain.as_slice(), &sent_cas].concat(), &trusted_cas, now) {
            self.error_if_our_network_else_warn(
                "the intermediate certificate must follow the server's certificate in `certificate`, \
                or the broker refuses the connection"
                    .to_owned(),
            );
        } else if let Err(refusal @ ChainRefusal::Defect { .. }) =
            verify(&chain, &sent_cas, CertificateUse::Client, now)
        {
            self.error_if_our_network_else_warn(format!(
                "even a broker that trusts `ca` refuses `certificate`: {refusal}"
            ));
        } else if certificate::chains_to_root(&chain, &sent_cas, now) {
            self.warn(
                "`certificate` was not issued by the CA in choria.cfg: make sure that the broker also trusts the \
                 issuing CA"
                    .to_owned(),
            );
        } else {
            self.error_if_our_network_else_warn(
                "the broker refuses `certificate`: it does not chain to the CA in choria.cfg".to_owned(),
            );
        }
    }
}

/// Checks a certificate against the CA certificates that are sent with it, the request and the time.
pub fn certificate_problems(
    certificate: &str,
    ca: &str,
    csr: Option<&str>,
    identity: &str,
    now: i64,
) -> ReplyProblems {
    let ReplyProblems { mut errors, mut warnings } = ReplyProblems::default();
    let (chain, authorities) = (blocks(certificate, CERTIFICATE), blocks(ca, CERTIFICATE));
    let Some(leaf) = chain.first().and_then(|der| CertificateFacts::of(der)) else {
        return ReplyProblems { errors: vec!["`certificate` is not a PEM certificate".to_owned()], warnings };
    };

    if csr.and_then(certificate::request_key).is_some_and(|key| key != leaf.public_key) {
        errors.push("`certificate` does not match the key of the certificate request".to_owned());
    }
    if !leaf.validity.contains(&now) {
        let [from, to] = [leaf.validity.start, leaf.validity.end].map(certificate::date);
        let state = if now < leaf.validity.start { "not valid yet" } else { "expired" };
        errors.push(format!("`certificate` is valid from {from} to {to}, so it is {state}"));
    }
    if !leaf.is_for_clients {
        errors.push(
            "the broker refuses `certificate`, because its extended key usage lacks `clientAuth`".to_owned(),
        );
    }
    if leaf.common_name.as_deref() != Some(identity) {
        warnings
            .push(format!("`certificate` is for {}, not for {identity}", bounded_for_message(&leaf.subject)));
    }

    if authorities.is_empty() {
        errors.push(
            "`ca` does not contain a PEM certificate, so the server cannot verify its broker".to_owned(),
        );
    } else if errors.is_empty() && !certificate::chains_to_root(&chain, &authorities, now) {
        warnings.push("`certificate` was not signed by any certificate in `ca`".to_owned());
    }

    ReplyProblems { errors, warnings }
}
