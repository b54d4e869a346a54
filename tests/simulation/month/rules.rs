//! The rules and the table of a site without a helper.

use std::fmt::Write as _;

use serde_json::json;

use super::machines::{Group, all_names};
use crate::stage::BrokerNetwork;

/// The broker that servers get if there is only one network.
pub const BROKER: &str = "nats://broker.example.net:4222";
/// The policy that says who controls the database servers.
pub const ADMIN_POLICY: &str = "rpcutil.policy";
/// A policy that would make its server refuse every call.
pub const ADMIN_ONLY: (&str, &str) =
    ("choria_provision.policy", "policy default deny\nallow\tchoria=admin0\t*\t*\t*\n");

/// A Rego policy that allows nothing, and the setting that selects it.
pub const CLOSED_REGO: &str = "package io.choria.mcorpc.authpolicy\n\ndefault allow := false\n";
pub const USE_REGO: (&str, &str) = ("rpcauthprovider", "rego_policy");
/// The regions whose broker can be misspelt, with the last digits of their machines' numbers. Renewal can't tell
/// these from working lists; see `DEAD_BROKER`.
pub const TYPOS: [(&str, &str); 3] = [
    ("nats://paris.invalid:4222,ws://broker.example.net:4000,ws://broker.example.net:4222", "159"),
    ("nats://london.invalid:4222,ws://broker.example.net:4000,ws://broker.example.net:4222", "26"),
    ("nats://madrid.invalid:4222,ws://broker.example.net:4000,ws://broker.example.net:4222", "37"),
];

/// The last digits of the machines in the second network. Each move selects the next entry, so that some servers
/// move in each direction, and some stay in each network.
const IN_SECOND_NETWORK: [&str; 3] = ["036", "014", "027"];

fn last_digit(name: &str) -> Option<char> {
    name.trim_end_matches(".example.net").chars().next_back()
}

/// The misspelt broker of this machine's region. `None` in the region that has no typo.
pub fn typo_for(name: &str) -> Option<&'static str> {
    let digit = last_digit(name)?;
    TYPOS.iter().find(|(_, digits)| digits.contains(digit)).map(|(broker, _)| *broker)
}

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

/// What the two files say. The helper's file follows some of these fields too.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "the edits are independent of each other")]
pub struct SiteRules {
    pub missing: MissingRows,
    /// The table marks the machines of [`Group::Leaving`] as retired.
    pub has_retired: bool,
    /// Replaces the broker of the table.
    pub broker_in_rules: Option<&'static str>,
    /// Machines get the broker of [`typo_for`], unless `broker_in_rules` replaces it.
    pub has_typos: bool,
    /// All machines get [`CLOSED_REGO`].
    pub has_closed_rego: bool,
    /// How often `loglevel` was changed.
    pub edits: usize,
    /// The helper adds the time and the server's name to each response.
    pub has_stamps: bool,
    pub has_second_network: bool,
    /// How often servers were assigned to another network.
    pub moves: usize,
    /// Replaces the broker of each machine's network.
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

    /// The last digits of the machines that belong in the second network.
    pub const fn digits_in_second_network(&self) -> &'static str {
        if self.has_second_network { IN_SECOND_NETWORK[self.moves % IN_SECOND_NETWORK.len()] } else { "" }
    }

    /// The network in which this machine belongs now.
    pub fn network_for(&self, name: &str) -> BrokerNetwork {
        let is_east = last_digit(name).is_some_and(|digit| self.digits_in_second_network().contains(digit));
        if is_east { BrokerNetwork::East } else { BrokerNetwork::Main }
    }

    /// The broker of that network.
    fn right_broker_for(&self, name: &str) -> &'static str {
        if self.has_second_network { self.network_for(name).url() } else { BROKER }
    }

    /// The broker that this machine would get now.
    pub fn broker_for(&self, name: &str) -> &'static str {
        let typo = typo_for(name).filter(|_| self.has_typos);
        self.broker_in_rules.or(typo).or(self.broker_in_table).unwrap_or_else(|| self.right_broker_for(name))
    }

    /// The settings that edits have added for all machines.
    pub fn added_settings(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let loglevel = (self.edits > 0).then(|| ("loglevel", ["debug", "warn", "error"][self.edits % 3]));
        loglevel.into_iter().chain(self.has_closed_rego.then_some(USE_REGO))
    }

    pub fn rules(&self) -> String {
        let column = if self.has_typos { "${row.regional_broker}" } else { "${row.broker}" };
        let mut all = json!({
            "configuration": {"plugin.choria.middleware_hosts": self.broker_in_rules.unwrap_or(column)},
        });
        for (key, value) in self.added_settings() {
            all["configuration"][key] = json!(value);
        }
        if self.has_closed_rego {
            all["opa_policies"] = json!({"default.rego": CLOSED_REGO});
        }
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
        let mut table = "identity,retired,broker,regional_broker,ca\n".to_owned();
        for (group, name) in
            all_names(self.has_second_network).filter(|(_, name)| !self.missing.contains(name))
        {
            let retired = if self.has_retired && group == Group::Leaving { "yes" } else { "no" };
            let broker = self.broker_in_table.unwrap_or_else(|| self.right_broker_for(&name));
            let regional = typo_for(&name).unwrap_or(broker);
            writeln!(table, "{name},{retired},\"{broker}\",\"{regional}\",\"{}\"", self.ca).unwrap();
            // An instance that has lost its records only knows the name under which a server runs.
            if group == Group::Renamed {
                writeln!(table, "ams-{name},{retired},\"{broker}\",\"{regional}\",\"{}\"", self.ca).unwrap();
            }
        }
        table
    }
}
