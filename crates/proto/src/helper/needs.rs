//! What a Choria server needs in order to start, log in and accept requests. `tests/choria/replies.rs`
//! compares this with real servers.
//!
//! A helper's reply is checked before it is sent. We know the network only from our own choria.cfg, so a problem that
//! depends on something unknown is a warning and not an error.
//!
//! Servers log in with a certificate, or with a seed and a token that goes back to the organisation's issuer.
//! Choria's security provider is `choria` for tokens, and `file` for certificates.

mod certificates;
mod destination;
mod subjects;

use std::path::Path;

use quartermaster_kit::text::escape_bounded;

pub use self::certificates::certificate_problems;
pub use self::destination::OwnBrokers;
use self::destination::host_and_port;
use super::HelperReply;
use super::policy::{PolicyCaller, ReprovisionAuthority};
use crate::choria::agents::CsrReply;
use crate::choria::chain::{ServerTokenOrder, token_collectives};
use crate::choria::identity::Identity;

const PROVISION: &str = "plugin.choria.server.provision";
const BROKERS: &str = "plugin.choria.middleware_hosts";
const USE_SRV: &str = "plugin.choria.use_srv";
const SRV_DOMAIN: &str = "plugin.choria.srv_domain";
const PROVIDER: &str = "plugin.security.provider";
const SERVER_ANONYMOUS: &str = "plugin.security.server_anon_tls";
const CLIENT_ANONYMOUS: &str = "plugin.security.client_anon_tls";
const ISSUERS: &str = "plugin.security.issuer.names";
const TRUSTED_SIGNERS: &str = "plugin.security.choria.trusted_signers";
/// The provider `choria` refuses to start with these.
const CONFLICTING_TOKEN_SETTINGS: [&str; 4] = [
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
    /// The collectives in which we look for running servers. Empty if we don't.
    pub collectives: Vec<String>,
}

#[derive(Debug, Clone, Copy)]
pub struct ReplyTarget<'a> {
    pub identity: &'a Identity,
    /// The directory of its seed, if it gets a token.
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

/// What is known for certain about a server. A problem that depends on something else is only a warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerCertainties {
    /// The reply sends it to the brokers of the [`ServerNetwork`]. Others may have another CA or issuer.
    pub joins_network: bool,
    /// Its provisioning.jwt puts it into provisioning mode unless its configuration forbids that.
    pub provisions_by_default: bool,
    /// It has no settings besides those of the reply. Otherwise, files in `plugin.d` or the defaults of a custom build
    /// may supply one that is missing.
    pub has_no_other_settings: bool,
}

impl ServerCertainties {
    pub const ALL: Self =
        Self { joins_network: true, provisions_by_default: true, has_no_other_settings: true };
}

/// Like [`check_reply_with_certainties`], with [`ServerCertainties::ALL`].
pub fn check_reply_for_server(
    reply: &HelperReply,
    server: &ReplyTarget<'_>,
    network: &ServerNetwork,
    now: i64,
) -> ReplyProblems {
    check_reply_with_certainties(reply, server, network, ServerCertainties::ALL, now)
}

/// Judges a reply that configures a server. `now` is in Unix seconds.
pub fn check_reply_with_certainties(
    reply: &HelperReply,
    server: &ReplyTarget<'_>,
    network: &ServerNetwork,
    certainties: ServerCertainties,
    now: i64,
) -> ReplyProblems {
    let mut checker =
        ReplyChecker { reply, server, network, certainties, problems: ReplyProblems::default() };

    checker.check_leaves_provisioning_mode();
    checker.check_broker_settings();
    checker.check_identity();
    checker.check_policy_file_names();
    checker.check_subject_names();
    checker.check_authentication();
    if !reply.certificate.is_empty() {
        checker.check_certificate(now);
    }

    checker.problems
}

/// Why a server with this reply could certainly not be reached, or not be reprovisioned by all of `callers`. What
/// depends on the server's other files, or on where another broker's name leads, is no obstacle.
pub fn reprovision_obstacle(
    reply: &HelperReply,
    network: &ServerNetwork,
    callers: &[PolicyCaller],
) -> Option<String> {
    if let Some(problem) = unreachable_collectives_problem(reply, network) {
        return Some(problem);
    }

    let authority = ReprovisionAuthority::of(reply);
    let missing_rego = reply.missing_rego().map(str::to_owned);
    let refusal = missing_rego.or_else(|| callers.iter().find_map(|caller| authority.refusal(caller)))?;
    Some(format!("the server cannot be renewed, because {refusal}"))
}

/// The second list has those of the first that the server's token allows.
fn listed_and_allowed_collectives(reply: &HelperReply) -> (Vec<&str>, Vec<&str>) {
    let has_token = setting(reply, PROVIDER) == Some("choria");
    let default = if has_token { "choria" } else { "mcollective" };
    let listed: Vec<_> = comma_separated(setting(reply, "collectives").unwrap_or(default)).collect();

    let mut joined = listed.clone();
    if has_token {
        let allowed = token_collectives(reply.server_claims.as_ref(), &reply.configuration);
        joined.retain(|name| allowed.iter().any(|allowed| allowed == name));
    }

    (listed, joined)
}

/// Why a server with this configuration would be in none of the collectives in which we look for it.
pub fn unreachable_collectives_problem(reply: &HelperReply, network: &ServerNetwork) -> Option<String> {
    let (_, joined) = listed_and_allowed_collectives(reply);
    let searched = &network.collectives;
    let is_found = searched.is_empty() || searched.iter().any(|name| joined.contains(&name.as_str()));

    (!is_found).then(|| {
        format!(
            "the server cannot be confirmed or renewed, because it joins none of the collectives in \
             `fleet.collectives`: {}",
            searched.join(", ")
        )
    })
}

/// Why a server would not come into service with these settings, whatever its network and its credentials are. The
/// configuration may be incomplete.
pub fn problems_in_every_network(reply: &HelperReply) -> Vec<String> {
    let Ok(identity) = Identity::parse("server") else { return Vec::new() };
    let server = ReplyTarget {
        identity: &identity,
        token_folder: None,
        csr: None,
        organisation: None,
        will_be_certified: false,
    };
    // Any known kind of trust makes the problems errors.
    let network =
        ServerNetwork { trust: NetworkTrust::Issuer { public_key: None }, ..ServerNetwork::default() };
    let certainties = ServerCertainties {
        joins_network: false,
        provisions_by_default: false,
        has_no_other_settings: false,
    };

    let mut checker = ReplyChecker {
        reply,
        server: &server,
        network: &network,
        certainties,
        problems: ReplyProblems::default(),
    };
    checker.check_leaves_provisioning_mode();
    checker.check_broker_settings();
    checker.check_policy_file_names();
    checker.check_subject_names();
    checker.check_collectives();
    checker.problems.errors
}

struct ReplyChecker<'a> {
    reply: &'a HelperReply,
    server: &'a ReplyTarget<'a>,
    network: &'a ServerNetwork,
    certainties: ServerCertainties,
    problems: ReplyProblems,
}

fn bounded_for_message(text: &str) -> String {
    escape_bounded(text, MAX_SHOWN)
}

fn comma_separated(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim)
}

/// Whether `path` is the file `name` in `folder`, also on Windows.
fn is_file_in(path: &str, folder: &str, name: &str) -> bool {
    Path::new(&path.replace('\\', "/")) == Path::new(&folder.replace('\\', "/")).join(name)
}

/// Choria ignores a setting without a value.
fn setting<'a>(reply: &'a HelperReply, key: &str) -> Option<&'a str> {
    reply.configuration.get(key).map(|value| value.trim()).filter(|value| !value.is_empty())
}

fn is_true(value: &str) -> bool {
    ["1", "yes", "true", "y", "t"].iter().any(|word| word.eq_ignore_ascii_case(value))
}

fn uses_srv(reply: &HelperReply) -> bool {
    setting(reply, USE_SRV).is_none_or(is_true)
}

impl<'a> ReplyChecker<'a> {
    fn setting(&self, key: &str) -> Option<&'a str> {
        setting(self.reply, key)
    }

    fn is_on(&self, key: &str) -> bool {
        self.setting(key).is_some_and(is_true)
    }

    fn gets_certificate(&self) -> bool {
        self.server.will_be_certified || !self.reply.certificate.is_empty()
    }

    /// In an unknown network, the problem is only a warning.
    fn error_if_trust_known_else_warn(&mut self, problem: String) {
        let is_known = self.network.trust != NetworkTrust::Unknown;
        if is_known { &mut self.problems.errors } else { &mut self.problems.warnings }.push(problem);
    }

    /// Other brokers may have another CA or issuer, so there the problem is only a warning.
    fn error_if_our_network_else_warn(&mut self, problem: String) {
        if self.certainties.joins_network || self.network.trust == NetworkTrust::Unknown {
            self.error_if_trust_known_else_warn(problem);
        } else {
            self.warn(format!("{problem} (ignore this if the server is meant for another network)"));
        }
    }

    /// For a problem in every network, even an unknown one.
    fn refuse(&mut self, problem: String) {
        self.problems.errors.push(problem);
    }

    fn warn(&mut self, problem: String) {
        self.problems.warnings.push(problem);
    }

    /// Reports a problem of the setting `key` with `report`. If the setting is missing and the server may get it from
    /// elsewhere, the problem is only a warning.
    fn report_setting(&mut self, key: &str, report: fn(&mut Self, String), problem: String) {
        if self.setting(key).is_some() || self.certainties.has_no_other_settings {
            report(self, problem);
        } else {
            self.warn(problem);
        }
    }

    fn check_leaves_provisioning_mode(&mut self) {
        if self.is_on(PROVISION) {
            self.refuse(format!(
                "`configuration[\"{PROVISION}\"]` is not false, so the server will return to provisioning mode \
                 after every restart: set it to \"false\""
            ));
        } else if self.setting(PROVISION).is_none() {
            let problem = format!(
                "`configuration` has no `{PROVISION}`: set it to \"false\", or the server may return to \
                 provisioning mode after every restart"
            );
            if self.certainties.provisions_by_default {
                self.report_setting(PROVISION, Self::error_if_trust_known_else_warn, problem);
            } else {
                self.warn(problem);
            }
        }
    }

    fn check_broker_settings(&mut self) {
        let Some(brokers) = self.setting(BROKERS) else {
            let uses_srv = uses_srv(self.reply);
            let has_domain = self.setting(SRV_DOMAIN).is_some();
            if has_domain && !uses_srv {
                let problem = format!(
                    "`configuration` has no `{BROKERS}`, and the server ignores `{SRV_DOMAIN}` because `{USE_SRV}` \
                     is off: set it to \"true\""
                );
                return self.report_setting(BROKERS, Self::error_if_trust_known_else_warn, problem);
            }
            if has_domain || !self.network.lists_brokers {
                return;
            }

            let problem = format!("`configuration` has no `{BROKERS}`, so the server only");
            return if uses_srv {
                self.warn(format!("{problem} finds a broker if its domain has SRV records"));
            } else {
                let problem = format!("{problem} tries Choria's default broker, `puppet`");
                self.report_setting(BROKERS, Self::error_if_our_network_else_warn, problem);
            };
        };

        if comma_separated(brokers).any(|broker| host_and_port(broker).is_none()) {
            self.refuse(format!(
                "each broker in `{BROKERS}` needs a port, as in `nats://broker.example.net:4222`"
            ));
        }
    }

    fn check_identity(&mut self) {
        let own = self.server.identity.as_str();
        let Some(other) = self.setting("identity").filter(|name| *name != own) else { return };
        let text = format!(
            "`configuration[\"identity\"]` is {:?}, but the server's identity is {own:?}",
            bounded_for_message(other)
        );

        if self.server.token_folder.is_some() {
            self.problems.errors.push(format!(
                "{text}: the token would not match the configured identity, so the broker would \
                    refuse the server"
            ));
        } else {
            self.warn(text);
        }
    }

    fn check_policy_file_names(&mut self) {
        let reply = self.reply;
        for (key, policies, end) in [
            ("action_policies", &reply.action_policies, ".policy"),
            ("opa_policies", &reply.opa_policies, ".rego"),
        ] {
            for name in policies.keys().filter(|name| !name.ends_with(end)) {
                self.refuse(format!(
                    "the server will reject the policy `{}` in `{key}`: the file name must end with `{end}`",
                    bounded_for_message(name)
                ));
            }
        }
    }

    /// Compares the security provider with the kind of our network. Returns false if the server certainly can't log in.
    fn check_provider_matches_network(&mut self, provider: Option<&str>) -> bool {
        let uses_tokens = provider == Some("choria");
        let wanted = match self.network.trust {
            NetworkTrust::Issuer { .. } if !uses_tokens => "`choria` in this network, which uses tokens",
            NetworkTrust::Certificates { .. } if uses_tokens => {
                "`file` in this network, which uses certificates"
            }
            _ => return true,
        };

        // A server that really gets a token may well log in: our own certificate doesn't prove that the
        // brokers refuse tokens.
        if uses_tokens && self.server.token_folder.is_some() {
            self.warn(
                "the server gets a token, but Quartermaster's choria.cfg uses a certificate: make sure that the \
                 server's brokers accept tokens"
                    .to_owned(),
            );
            return true;
        }

        let found = provider
            .map_or_else(|| "not set".to_owned(), |provider| format!("`{}`", bounded_for_message(provider)));
        self.report_setting(
            PROVIDER,
            Self::error_if_our_network_else_warn,
            format!("`{PROVIDER}` is {found}, but must be {wanted}"),
        );
        // On the brokers of another network it may be right, so the other checks still apply.
        !self.certainties.joins_network
    }

    fn check_authentication(&mut self) {
        let provider = self.setting(PROVIDER);
        if !self.check_provider_matches_network(provider) {
            return;
        }

        // With *anonymous TLS*, a process shows no certificate. A server then logs in with a token, while the
        // setting for clients needs a remote service that signs their requests.
        let has_request_signer = self.setting("plugin.choria.security.request_signer.url").is_some()
            || self.is_on("plugin.choria.security.request_signer.service");
        if self.is_on(CLIENT_ANONYMOUS) && (provider == Some("choria") || !has_request_signer) {
            self.error_if_trust_known_else_warn(format!(
                "`{CLIENT_ANONYMOUS}` is a client setting that makes the server exit: remove it"
            ));
        }

        // Without a certificate from us, it must already have one. The default provider is `puppet`.
        let has_own_files = !self.gets_certificate();
        match provider {
            Some("choria") => self.check_token(),
            Some("file" | "puppet") | None if self.is_on(SERVER_ANONYMOUS) => {
                if self.server.token_folder.is_none() {
                    self.error_if_trust_known_else_warn(format!(
                        "`{SERVER_ANONYMOUS}` needs a token, but `features.ed25519` is off"
                    ));
                }
            }
            Some("file") => self.check_certificate_files(),
            Some("puppet") | None if has_own_files && self.network.trust == NetworkTrust::Unknown => {}
            Some("puppet") | None if has_own_files => {
                self.warn(format!(
                    "the server needs an existing Puppet certificate, because `{PROVIDER}` is \
                    neither `file` nor `choria`"
                ));
            }
            Some("puppet") | None => {
                let problem = format!(
                    "set `{PROVIDER}` to `file`, or the server looks for Puppet's certificate instead of its new one"
                );
                self.report_setting(PROVIDER, Self::error_if_trust_known_else_warn, problem);
            }
            Some("pkcs11" | "certmanager") => {}
            Some(other) => {
                self.error_if_trust_known_else_warn(format!(
                    "`{PROVIDER}` is `{}`, which is not a Choria security provider",
                    bounded_for_message(other)
                ));
            }
        }

        self.check_collectives();
    }

    fn check_token(&mut self) {
        let Some(folder) = self.server.token_folder else {
            return self.error_if_trust_known_else_warn(
                "the security provider `choria` needs a token, but `features.ed25519` is off".to_owned(),
            );
        };

        for (key, name) in [("token_file", "server.jwt"), ("seed_file", "server.seed")] {
            let key = format!("plugin.security.choria.{key}");
            if !self.setting(&key).is_some_and(|path| is_file_in(path, folder, name)) {
                let problem = format!(
                    "`{key}` must be `{}/{name}`, or the server returns to provisioning mode; the directory is \
                     `ed25519_pubkey.directory` in the helper's input",
                    bounded_for_message(folder)
                );
                self.report_setting(&key, Self::error_if_trust_known_else_warn, problem);
            }
        }

        let other = CONFLICTING_TOKEN_SETTINGS.into_iter().find(|key| self.setting(key).is_some());
        if let Some(key) = other.or(Some(SERVER_ANONYMOUS).filter(|key| self.is_on(key))) {
            self.error_if_trust_known_else_warn(format!(
                "remove `{key}`: the server exits if it is used with the security provider `choria`"
            ));
        }

        match (self.setting(ISSUERS), self.setting(TRUSTED_SIGNERS)) {
            (None, None) => {
                let problem =
                    format!("the server exits unless `{ISSUERS}` and the issuer's public key are set");
                self.report_setting(ISSUERS, Self::error_if_trust_known_else_warn, problem);
            }
            (Some(_), Some(_)) => {
                self.error_if_trust_known_else_warn(format!(
                    "the server exits if both `{ISSUERS}` and `{TRUSTED_SIGNERS}` are set"
                ));
            }
            (Some(names), None) => self.check_issuers(names),
            (None, Some(_)) => {}
        }
    }

    /// Checks the issuers that the server will trust. Each is named after an organisation, the claim `ou` of
    /// tokens. That of the server's provisioning.jwt is taken to be ours.
    fn check_issuers(&mut self, names: &str) {
        let expected = match self.network.trust {
            NetworkTrust::Issuer { public_key } => public_key,
            NetworkTrust::Unknown | NetworkTrust::Certificates { .. } => None,
        };
        let organisation = self.server.organisation;

        for name in comma_separated(names) {
            let key = format!("plugin.security.issuer.{}.public", bounded_for_message(name));
            match (self.setting(&key).map(hex::decode), expected) {
                (None | Some(Err(_)), _) => {
                    let problem = format!("the server exits unless `{key}` is set to a hex-encoded public key");
                    self.report_setting(&key, Self::error_if_trust_known_else_warn, problem);
                }
                (Some(Ok(found)), Some(expected)) if Some(name) == organisation && found != expected => self
                    .error_if_our_network_else_warn(format!(
                        "`{key}` must be the public key of this network's issuer, {}, or the server refuses all \
                         requests",
                        hex::encode(expected)
                    )),
                _ => {}
            }
        }
        let Some(organisation) = organisation else { return };

        // A reply that names another organisation both in the token and among the issuers probably means it.
        let of_token = self.token_order().ou;
        let joins_other_organisation =
            of_token != organisation && comma_separated(names).any(|name| name == of_token);
        if joins_other_organisation {
            return self.warn(format!(
                "the server's token is for the organization `{}`, but its provisioning.jwt is for `{}`: make sure \
                 that its brokers trust the token's organization",
                bounded_for_message(&of_token),
                bounded_for_message(organisation)
            ));
        }

        if !comma_separated(names).any(|name| name == organisation) {
            self.error_if_our_network_else_warn(format!(
                "`{ISSUERS}` must include `{}`, or the server refuses all requests",
                bounded_for_message(organisation)
            ));
        }
        if of_token != organisation {
            self.error_if_our_network_else_warn(format!(
                "`server_claims.ou` must be `{}`, or the broker refuses the token",
                bounded_for_message(organisation)
            ));
        }
    }

    /// The claims that the server's token would get. Its key doesn't matter here.
    fn token_order(&self) -> ServerTokenOrder {
        let HelperReply { server_claims, configuration, .. } = self.reply;
        ServerTokenOrder::new(self.server.identity, [0; 32], server_claims.as_ref(), configuration)
    }

    fn check_collectives(&mut self) {
        let (listed, joined) = listed_and_allowed_collectives(self.reply);
        // `check_subject_names` has reported such a name.
        if !listed.iter().all(|name| subjects::is_valid_name(name)) {
            return;
        }

        if let Some(name) = listed.iter().find(|name| !joined.contains(name)) {
            let problem = format!(
                "the token does not allow the collective `{}`: list it in `server_claims.collectives`, and write `collectives` without spaces",
                bounded_for_message(name)
            );
            if joined.is_empty() {
                return self.error_if_trust_known_else_warn(problem);
            }
            self.warn(problem);
        }

        if let Some(problem) = unreachable_collectives_problem(self.reply, self.network) {
            self.warn(problem);
        }
    }
}

#[cfg(test)]
mod tests;
