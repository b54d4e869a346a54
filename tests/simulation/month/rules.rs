//! The rules and the table of a site without a helper.

use std::fmt::Write as _;

use serde_json::json;

use super::machines::{Group, all_names};

pub const BROKER: &str = "nats://broker.example.net:4222";
/// The policy that says who controls the database servers.
pub const ADMIN_POLICY: &str = "rpcutil.policy";
/// A policy that would make its server refuse every call.
pub const ADMIN_ONLY: (&str, &str) =
    ("choria_provision.policy", "policy default deny\nallow\tchoria=admin0\t*\t*\t*\n");

/// The machines that have no row.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum MissingRows {
    #[default]
    None,
    /// Those with an odd number.
    Odd,
    All,
}

impl MissingRows {
    pub fn contains(self, name: &str) -> bool {
        match self {
            Self::None => false,
            Self::Odd => name.trim_end_matches(".example.net").ends_with(['1', '3', '5', '7', '9']),
            Self::All => true,
        }
    }
}

/// What the two files say.
#[derive(Default)]
pub struct SiteRules {
    pub missing: MissingRows,
    /// The table marks the machines of [`Group::Leaving`] as retired.
    pub has_retired: bool,
    /// Replaces the broker of the table.
    pub broker_in_rules: Option<&'static str>,
    /// Replaces [`BROKER`].
    pub broker_in_table: Option<&'static str>,
    /// How many administrators have left.
    pub former_admins: usize,
    /// The machines of [`Group::Branch`] get [`ADMIN_ONLY`].
    pub locks_out: bool,
    /// Both are empty if Quartermaster issues certificates. The CA is in the table, so a new one is no new revision.
    pub certificate: String,
    pub ca: String,
}

impl SiteRules {
    pub fn admin_policy(&self) -> String {
        let mut policy = "policy default deny\n".to_owned();
        for number in self.former_admins..3 {
            writeln!(policy, "allow\tchoria=admin{number}\t*\t*\t*").unwrap();
        }
        policy
    }

    pub fn rules(&self) -> String {
        let mut all = json!({
            "configuration": {"plugin.choria.middleware_hosts": self.broker_in_rules.unwrap_or("${row.broker}")},
        });
        if !self.certificate.is_empty() {
            all["ssldir"] = json!("/etc/choria/ssl");
            all["certificate"] = json!(self.certificate);
            all["ca"] = json!("${row.ca}");
        }

        let mut branch = json!({"names": ["branch*"]});
        if self.locks_out {
            branch["action_policies"] = json!({ADMIN_ONLY.0: ADMIN_ONLY.1});
        }

        let rules = json!([
            {"when": "${row == null}", "defer": "not in the inventory"},
            {"when": "${row.retired == \"yes\"}", "shutdown": true, "msg": "its lease has ended"},
            {"names": ["old*"], "configuration": {"identity": "ams-${server.identity}"}},
            {"names": ["db*"], "action_policies": {ADMIN_POLICY: self.admin_policy()}},
            branch,
            {"names": ["*.example.net"]},
        ]);
        json!({"lookup": {"file": "hosts.csv"}, "all": all, "rules": rules}).to_string()
    }

    pub fn table(&self) -> String {
        let broker = self.broker_in_table.unwrap_or(BROKER);
        let mut table = "identity,retired,broker,ca\n".to_owned();
        for (group, name) in all_names().filter(|(_, name)| !self.missing.contains(name)) {
            let retired = if self.has_retired && group == Group::Leaving { "yes" } else { "no" };
            writeln!(table, "{name},{retired},{broker},\"{}\"", self.ca).unwrap();
            // An instance that has lost its records only knows the name under which a server runs.
            if group == Group::Renamed {
                writeln!(table, "ams-{name},{retired},{broker},\"{}\"", self.ca).unwrap();
            }
        }
        table
    }
}
