//! What a Choria server needs in order to start, log in and accept requests. `tests/choria/replies.rs` compares this with real
//! servers.

use std::path::Path;

use quartermaster_kit::text::escape_bounded;

use super::HelperReply;
use crate::choria::agents::CsrReply;
use crate::choria::certificate::{self, CERTIFICATE, CertificateFacts, blocks};
use crate::choria::chain::ServerTokenOrder;
use crate::choria::identity::Identity;

const PROVISION: &str = "plugin.choria.server.provision";
const BROKERS: &str = "plugin.choria.middleware_hosts";
const PROVIDER: &str = "plugin.security.provider";
const SERVER_ANONYMOUS: &str = "plugin.security.server_anon_tls";
const CLIENT_ANONYMOUS: &str = "plugin.security.client_anon_tls";
const ISSUERS: &str = "plugin.security.issuer.names";
const SIGNERS: &str = "plugin.security.choria.trusted_signers";
/// The provider `choria` refuses to start with these.
const OTHER_TOKENS: [&str; 4] = [
    "plugin.choria.security.server.token_file",
    "plugin.choria.security.server.seed_file",
    "plugin.choria.security.request_signer.token_file",
    "plugin.choria.security.request_signer.seed_file",
];
/// Maximum length of a value in messages, in characters.
const MAX_SHOWN: usize = 120;

/// How the brokers of a network let servers in.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum NetworkTrust {
    /// There is no choria.cfg, or the network has no TLS. Then most problems are only warnings.
    #[default]
    Unknown,
    /// `ca` is our own, in PEM; empty if it can't be read.
    Certificates {
        ca: String,
    },
    Issuer {
        public_key: Option<[u8; 32]>,
    },
}

/// The network that servers are to join.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerNetwork {
    pub trust: NetworkTrust,
    /// Whether choria.cfg names its brokers. If not, servers may also find them by Choria's defaults.
    pub lists_brokers: bool,
    /// Those in which running servers are looked for. Empty if none are.
    pub collectives: Vec<String>,
}

/// The server that a reply is for.
#[derive(Debug, Clone, Copy)]
pub struct ReplyTarget<'a> {
    pub identity: &'a Identity,
    /// The folder of its seed, if it gets a token.
    pub token_folder: Option<&'a str>,
    pub csr: Option<&'a CsrReply>,
    /// The claim `ou` of its provisioning.jwt.
    pub organisation: Option<&'a str>,
    /// The reply has no certificate, but one will be added.
    pub will_be_certified: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReplyProblems {
    /// With these, the server doesn't come into service.
    pub errors: Vec<String>,
    /// Probable mistakes.
    pub warnings: Vec<String>,
}

/// Judges a reply that configures a server. `now` is in Unix seconds.
pub fn judge_reply(
    reply: &HelperReply,
    server: &ReplyTarget<'_>,
    network: &ServerNetwork,
    now: i64,
) -> ReplyProblems {
    let mut judge = Judge { reply, server, network, found: ReplyProblems::default() };
    judge.leaves_provisioning();
    judge.finds_brokers();
    judge.keeps_its_name();
    judge.saves_its_policies();
    judge.logs_in();
    if !reply.certificate.is_empty() {
        judge.certificate(now);
    }
    judge.found
}

struct Judge<'a> {
    reply: &'a HelperReply,
    server: &'a ReplyTarget<'a>,
    network: &'a ServerNetwork,
    found: ReplyProblems,
}

fn shown(text: &str) -> String {
    escape_bounded(text, MAX_SHOWN)
}

fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim)
}

/// Whether `path` is the file `name` in `folder`, also on Windows.
fn is_file_in(path: &str, folder: &str, name: &str) -> bool {
    Path::new(&path.replace('\\', "/")) == Path::new(&folder.replace('\\', "/")).join(name)
}

impl<'a> Judge<'a> {
    /// Choria ignores a setting without a value.
    fn setting(&self, key: &str) -> Option<&'a str> {
        self.reply.configuration.get(key).map(|value| value.trim()).filter(|value| !value.is_empty())
    }

    fn is_on(&self, key: &str) -> bool {
        let value = self.setting(key).unwrap_or_default();
        ["1", "yes", "true", "y", "t"].iter().any(|word| word.eq_ignore_ascii_case(value))
    }

    /// A problem that is only certain if the network is known.
    fn unfit(&mut self, problem: String) {
        let is_known = self.network.trust != NetworkTrust::Unknown;
        if is_known { &mut self.found.errors } else { &mut self.found.warnings }.push(problem);
    }

    fn doubt(&mut self, problem: String) {
        self.found.warnings.push(problem);
    }

    fn leaves_provisioning(&mut self) {
        if self.is_on(PROVISION) {
            self.unfit(format!(
                "`configuration[\"{PROVISION}\"]` is not false: the server will return in provisioning mode again and again"
            ));
        } else if self.setting(PROVISION).is_none() {
            self.unfit(format!(
                "`configuration` has no `{PROVISION}`: set it to \"false\", or the server may return in provisioning mode again and again"
            ));
        }
    }

    fn finds_brokers(&mut self) {
        let Some(brokers) = self.setting(BROKERS) else {
            let uses_srv =
                self.setting("plugin.choria.use_srv").is_none() || self.is_on("plugin.choria.use_srv");
            if !self.network.lists_brokers || (uses_srv && self.setting("plugin.choria.srv_domain").is_some())
            {
                return;
            }
            let problem = format!("`configuration` has no `{BROKERS}`, so the server only");
            return if uses_srv {
                self.doubt(format!("{problem} finds a broker if its domain has SRV records"));
            } else {
                self.unfit(format!("{problem} tries the broker `puppet`"));
            };
        };
        let has_port = |broker: &str| {
            let address =
                broker.split_once("://").map_or(broker, |(_, rest)| rest.split('/').next().unwrap_or(rest));
            address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        };
        if !list(brokers).all(has_port) {
            self.unfit(format!(
                "each broker in `{BROKERS}` needs a port, as in `nats://broker.example.net:4222`"
            ));
        }
    }

    fn keeps_its_name(&mut self) {
        let own = self.server.identity.as_str();
        let Some(other) = self.setting("identity").filter(|name| *name != own) else { return };
        let text = format!("`configuration[\"identity\"]` is {:?}, but the server is {own:?}", shown(other));
        if self.server.token_folder.is_some() {
            self.found
                .errors
                .push(format!("{text}: its token would not match and the broker would refuse it"));
        } else {
            self.doubt(text);
        }
    }

    fn saves_its_policies(&mut self) {
        let reply = self.reply;
        for (key, policies, end) in [
            ("action_policies", &reply.action_policies, ".policy"),
            ("opa_policies", &reply.opa_policies, ".rego"),
        ] {
            for name in policies.keys().filter(|name| !name.ends_with(end)) {
                self.unfit(format!(
                    "the server refuses `{}` in `{key}`: the name must end with `{end}`",
                    shown(name)
                ));
            }
        }
    }

    fn logs_in(&mut self) {
        let provider = self.setting(PROVIDER);
        let wanted = match self.network.trust {
            NetworkTrust::Issuer { .. } if provider != Some("choria") => {
                Some("`choria` in this network, which uses tokens")
            }
            NetworkTrust::Certificates { .. } if provider == Some("choria") => {
                Some("`file` in this network, which uses certificates")
            }
            _ => None,
        };
        if let Some(wanted) = wanted {
            let found =
                provider.map_or_else(|| "not set".to_owned(), |provider| format!("`{}`", shown(provider)));
            return self.unfit(format!("`{PROVIDER}` is {found}, but must be {wanted}"));
        }
        let has_signer = self.setting("plugin.choria.security.request_signer.url").is_some()
            || self.is_on("plugin.choria.security.request_signer.service");
        if self.is_on(CLIENT_ANONYMOUS) && (provider == Some("choria") || !has_signer) {
            self.unfit(format!("`{CLIENT_ANONYMOUS}` is for clients; the server exits with it"));
        }
        let has_own_files = self.server.csr.is_none() && self.reply.certificate.is_empty();
        match provider {
            Some("choria") => self.token(),
            Some("file" | "puppet") | None if self.is_on(SERVER_ANONYMOUS) => {
                if self.server.token_folder.is_none() {
                    self.unfit(format!("`{SERVER_ANONYMOUS}` needs a token, but `features.ed25519` is off"));
                }
            }
            Some("file") => self.certificate_files(),
            Some("puppet") | None if has_own_files && self.network.trust == NetworkTrust::Unknown => {}
            Some("puppet") | None if has_own_files => {
                self.doubt(format!("the server needs Puppet and its certificate, because `{PROVIDER}` is neither `file` nor `choria`"));
            }
            Some("puppet") | None => {
                self.unfit(format!("set `{PROVIDER}` to `file`, or the server looks for Puppet's certificate instead of its new one"));
            }
            Some("pkcs11" | "certmanager") => {}
            Some(other) => {
                self.unfit(format!("`{PROVIDER}` is `{}`, which Choria does not know", shown(other)));
            }
        }
        self.collectives();
    }

    fn token(&mut self) {
        let Some(folder) = self.server.token_folder else {
            return self
                .unfit("the provider `choria` needs a token, but `features.ed25519` is off".to_owned());
        };
        for (key, name) in [("token_file", "server.jwt"), ("seed_file", "server.seed")] {
            let key = format!("plugin.security.choria.{key}");
            if !self.setting(&key).is_some_and(|path| is_file_in(path, folder, name)) {
                self.unfit(format!(
                    "`{key}` must be `{}/{name}`, or the server returns to provisioning mode; the folder is `ed25519_pubkey.directory` of the input",
                    shown(folder)
                ));
            }
        }
        let other = OTHER_TOKENS.into_iter().find(|key| self.setting(key).is_some());
        if let Some(key) = other.or(Some(SERVER_ANONYMOUS).filter(|key| self.is_on(key))) {
            self.unfit(format!("remove `{key}`: the server exits if it is used with the provider `choria`"));
        }
        match (self.setting(ISSUERS), self.setting(SIGNERS)) {
            (None, None) => {
                self.unfit(format!("the server exits without `{ISSUERS}` and the issuer's public key"));
            }
            (Some(_), Some(_)) => {
                self.unfit(format!("the server exits if both `{ISSUERS}` and `{SIGNERS}` are set"));
            }
            (Some(names), None) => self.issuers(names),
            (None, Some(_)) => {}
        }
    }

    fn issuers(&mut self, names: &str) {
        let expected = match self.network.trust {
            NetworkTrust::Issuer { public_key } => public_key,
            NetworkTrust::Unknown | NetworkTrust::Certificates { .. } => None,
        };
        let organisation = self.server.organisation;
        for name in list(names) {
            let key = format!("plugin.security.issuer.{}.public", shown(name));
            match (self.setting(&key).map(hex::decode), expected) {
                (None | Some(Err(_)), _) => {
                    self.unfit(format!("the server exits unless `{key}` is a key in hexadecimal digits"));
                }
                (Some(Ok(found)), Some(expected)) if Some(name) == organisation && found != expected => self
                    .unfit(format!(
                        "`{key}` must be this network's issuer, {}, or the server refuses all requests",
                        hex::encode(expected)
                    )),
                _ => {}
            }
        }
        let Some(organisation) = organisation else { return };
        if !list(names).any(|name| name == organisation) {
            self.unfit(format!(
                "`{ISSUERS}` must include `{}`, or the server refuses all requests",
                shown(organisation)
            ));
        }
        if self.order().ou != organisation {
            self.unfit(format!(
                "`server_claims.ou` must be `{}`, or the broker refuses the token",
                shown(organisation)
            ));
        }
    }

    fn order(&self) -> ServerTokenOrder {
        let HelperReply { server_claims, configuration, .. } = self.reply;
        ServerTokenOrder::new(self.server.identity, [0; 32], server_claims.as_ref(), configuration)
    }

    fn collectives(&mut self) {
        let has_token = self.setting(PROVIDER) == Some("choria");
        let default = if has_token { "choria" } else { "mcollective" };
        let mut joined: Vec<_> = list(self.setting("collectives").unwrap_or(default)).collect();
        if let Some(name) = joined.iter().find(|name| name.is_empty() || name.contains(char::is_whitespace)) {
            return self.unfit(format!(
                "the server cannot subscribe to the collective {:?} in `collectives`",
                shown(name)
            ));
        }
        if has_token {
            let (allowed, all) = (self.order().collectives, joined.clone());
            joined.retain(|name| allowed.iter().any(|allowed| allowed == name));
            if let Some(name) = all.iter().find(|name| !joined.contains(name)) {
                let problem = format!(
                    "the token does not allow the collective `{}`: list it in `server_claims.collectives`, and write `collectives` without spaces",
                    shown(name)
                );
                if joined.is_empty() {
                    return self.unfit(problem);
                }
                self.doubt(problem);
            }
        }
        let searched = &self.network.collectives;
        if !searched.is_empty() && !searched.iter().any(|name| joined.contains(&name.as_str())) {
            self.doubt(format!(
                "the server cannot be confirmed or renewed, because it is in none of `fleet.collectives`: {}",
                searched.join(", ")
            ));
        }
    }

    fn certificate_files(&mut self) {
        let (reply, csr) = (self.reply, self.server.csr);
        let folder = csr.map_or(reply.ssldir.as_str(), |csr| &csr.ssldir);
        let is_certified = self.server.will_be_certified || !reply.certificate.is_empty();
        if is_certified && folder.is_empty() {
            return self.unfit("without `ssldir`, the server does not save its certificate".to_owned());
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
        if !unset.is_empty() {
            return self.unfit(format!(
                "without `{}`, the server exits unless it runs with --disable-tls",
                unset.join("`, `")
            ));
        }
        for (name, file, is_written) in files {
            let path = self.setting(&key(name)).unwrap_or_default();
            match (is_written, is_file_in(path, folder, file)) {
                (true, true) => {}
                (true, false) if name != "ca" => {
                    self.unfit(format!(
                        "`{}` must be `{}/{file}`, where the server saves it",
                        key(name),
                        shown(folder)
                    ));
                }
                (false, true) if csr.is_some() => {
                    return self.unfit(
                        "the server has a new key, but gets no `certificate`: return one, or add the section `certificates`".to_owned(),
                    );
                }
                _ => self.doubt(format!("the server exits unless `{}` is already on its disk", shown(path))),
            }
        }
    }

    fn certificate(&mut self, now: i64) {
        let reply = self.reply;
        // If the reply has a private key, the server's request isn't used.
        let csr = self.server.csr.filter(|_| reply.key.is_none()).map(|csr| csr.csr.as_str());
        let found = judge_certificate(&reply.certificate, &reply.ca, csr, self.server.identity.as_str(), now);
        let is_usable = found.errors.is_empty();
        self.found.errors.extend(found.errors);
        self.found.warnings.extend(found.warnings);
        let NetworkTrust::Certificates { ca } = &self.network.trust else { return };
        let [chain, sent, ours] = [&reply.certificate, &reply.ca, ca].map(|pem| blocks(pem, CERTIFICATE));
        if !is_usable || ours.is_empty() {
            return;
        }
        let is_below = |certificates: &[Vec<u8>], roots: &[Vec<u8>]| {
            certificates.iter().any(|one| certificate::leads_to(std::slice::from_ref(one), roots, now))
        };
        if !is_below(&sent, &ours) && !is_below(&ours, &sent) {
            self.unfit(
                "`ca` does not contain the CA of choria.cfg, so the server cannot verify its broker"
                    .to_owned(),
            );
        }
        if certificate::leads_to(&chain, &ours, now) {
            return;
        }
        if certificate::leads_to(&[chain.as_slice(), &sent].concat(), &ours, now) {
            self.unfit("the intermediate certificate must follow the server's in `certificate`, or the broker refuses it".to_owned());
        } else if certificate::leads_to(&chain, &sent, now) {
            self.doubt(
                "`certificate` is not from the CA of choria.cfg, so the broker must trust another one"
                    .to_owned(),
            );
        } else {
            self.unfit(
                "the broker refuses `certificate`: it does not lead to the CA of choria.cfg".to_owned(),
            );
        }
    }
}

/// Checks a certificate against the CA certificates that are sent with it, the request and the time. All are PEM.
pub fn judge_certificate(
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
        warnings.push(format!("`certificate` is for {}, not for {identity}", shown(&leaf.subject)));
    }
    if authorities.is_empty() {
        errors.push(
            "`ca` does not contain a PEM certificate, so the server cannot verify its broker".to_owned(),
        );
    } else if errors.is_empty() && !certificate::leads_to(&chain, &authorities, now) {
        warnings.push("`certificate` was not signed by any certificate in `ca`".to_owned());
    }
    ReplyProblems { errors, warnings }
}
