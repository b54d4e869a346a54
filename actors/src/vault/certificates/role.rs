//! Judges whether a role of HashiCorp Vault's PKI can sign certificates for Choria servers.
//!
//! A role says which keys, usages and names Vault signs. Choria servers are TLS clients of their broker, so
//! their certificates must be for clients, and must not be for TLS servers.

use quartermaster_proto::choria::trust::NameCoverage;
use serde::Deserialize;

/// Choria servers make RSA keys of this size.
const SERVER_KEY_BITS: u32 = 2048;

/// Extended key usages, by Vault's name and by OID.
const CLIENT_AUTH: [&str; 2] = ["ClientAuth", "1.3.6.1.5.5.7.3.2"];
const SERVER_AUTH: [&str; 2] = ["ServerAuth", "1.3.6.1.5.5.7.3.1"];
const ANY_USAGE: [&str; 2] = ["Any", "2.5.29.37.0"];

/// The fields have Vault's names. Those that older versions of Vault lack are optional. If any other is
/// missing, the role counts as unknown.
#[derive(Debug, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "these are Vault's settings")]
pub(super) struct PkiRole {
    pub issuer_ref: Option<String>,
    key_type: String,
    key_bits: u32,
    server_flag: bool,
    client_flag: bool,
    ext_key_usage: Option<Vec<String>>,
    ext_key_usage_oids: Option<Vec<String>>,
    policy_identifiers: Option<Vec<String>>,
    not_after: Option<String>,
    cn_validations: Option<Vec<String>>,
    allowed_domains: Option<Vec<String>>,
    allowed_domains_template: Option<bool>,
    allow_any_name: bool,
    allow_bare_domains: bool,
    allow_subdomains: bool,
    allow_glob_domains: bool,
    allow_localhost: bool,
    enforce_hostnames: bool,
}

impl PkiRole {
    /// Why no server gets a usable certificate. Each text continues a sentence that names the role.
    pub fn defects(&self) -> Vec<&'static str> {
        let mut defects = Vec::new();

        let accepts_server_keys =
            self.key_type == "any" || (self.key_type == "rsa" && self.key_bits <= SERVER_KEY_BITS);
        if !accepts_server_keys {
            defects.push("refuses the 2048-bit RSA keys of Choria servers: set `key_type=rsa key_bits=2048`");
        }

        if self.server_flag {
            defects.push("would let a server pose as a broker: set `server_flag=false`");
        }
        if self.lists_usage(SERVER_AUTH) || self.lists_usage(ANY_USAGE) {
            defects
                .push("would let a server pose as a broker: empty `ext_key_usage` and `ext_key_usage_oids`");
        }
        if !self.client_flag && !self.lists_usage(CLIENT_AUTH) {
            defects.push("does not sign for clients: set `client_flag=true`");
        }

        if self.not_after.as_ref().is_some_and(|date| !date.is_empty()) {
            defects.push("has a fixed end, and so refuses `certificates.validity`: empty `not_after`");
        }
        if self.cn_validations.as_ref().is_some_and(|kinds| *kinds == ["email"]) {
            defects.push("only signs email addresses: set `cn_validations=hostname`");
        }

        defects
    }

    fn lists_usage(&self, usage: [&str; 2]) -> bool {
        let mut listed = self.ext_key_usage.iter().chain(&self.ext_key_usage_oids).flatten();
        listed.any(|listed| usage.iter().any(|name| listed.trim().eq_ignore_ascii_case(name)))
    }

    /// Whether its certificates name an X.509 policy, which the chain of a CA may require.
    pub fn adds_policies(&self) -> bool {
        self.policy_identifiers.as_ref().is_some_and(|policies| !policies.is_empty())
    }

    /// Whether the allowed names depend on things that its settings don't show.
    pub fn has_unknown_names(&self) -> bool {
        let has_template = self.allowed_domains_template == Some(true)
            && self.allowed_domains.iter().flatten().any(|domain| domain.contains("{{"));
        let skips_common_name = self.cn_validations.as_ref().is_some_and(|kinds| *kinds == ["disabled"]);
        !self.allow_any_name && (has_template || skips_common_name)
    }

    /// How many of the names that match `pattern` it signs. If that is unknown, all count, so that no server
    /// is refused on a guess.
    pub fn coverage(&self, pattern: &str) -> NameCoverage {
        if self.has_unknown_names() {
            return NameCoverage::All;
        }

        let is_irregular =
            |label: &str| label.contains('_') || label.starts_with('-') || label.ends_with('-');
        if self.enforce_hostnames && pattern.split('.').any(is_irregular) {
            return NameCoverage::None;
        }
        if self.allow_any_name {
            return NameCoverage::All;
        }

        NameCoverage::of(pattern, &self.allowed_patterns())
    }

    /// The names that it signs, with `*` for any text.
    fn allowed_patterns(&self) -> Vec<String> {
        let mut allowed = Vec::new();
        for domain in self.allowed_domains.iter().flatten() {
            let is_glob = domain.contains('*');
            let allows_itself = if is_glob { self.allow_glob_domains } else { self.allow_bare_domains };
            if allows_itself {
                allowed.push(domain.clone());
            }
            if self.allow_subdomains && !is_glob {
                allowed.push(format!("*.{domain}"));
            }
        }

        if self.allow_localhost {
            for domain in ["localhost", "localdomain"] {
                allowed.push(domain.to_owned());
                if self.allow_subdomains {
                    allowed.push(format!("*.{domain}"));
                }
            }
        }
        allowed
    }
}
