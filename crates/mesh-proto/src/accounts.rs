//! The accounts of the mesh, which are users of the NATS broker, and the subjects that each may use.
//!
//! The broker's configuration and its tests are generated from these permissions. An account reads a bucket
//! by creating a consumer, whose name and filter are part of the request's subject. So the permission to
//! publish that request decides what the account can read. A provider finds its consumers in the assignments
//! of all machines, so its machine may read those.
//!
//! Clients publish their reports on `prov.applied`. A tool runner asks its machine's client for config values
//! on `prov.ask`, and hears of changes on `prov.changed`. An account that answers requests may publish to the
//! inboxes of those that ask.

use super::{
    FieldError, key,
    key::{esc, is_bucket_name, is_name, unesc},
    relay,
};

/// The subject on which a broker accepts a new JWT of a NATS account.
pub const CLAIMS_UPDATE: &str = "$SYS.REQ.CLAIMS.UPDATE";

/// Where every broker of a cluster answers with an ID, which changes when it is restarted.
pub const BROKER_IDS: &str = "$SYS.REQ.SERVER.PING.IDZ";

/// Where the broker answers with the current JWT of an account.
pub fn claims_lookup(account: &str) -> String {
    format!("$SYS.REQ.ACCOUNT.{account}.CLAIMS.LOOKUP")
}

/// The buckets in which each client writes the keys of its machine.
pub const WRITTEN_BY_CLIENTS: [&str; 3] = [key::NEEDS, key::COLLECT, key::APPLIED];

/// A user of the broker. Each program has its own.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Account {
    /// `provisioner.<node>`: the client, which renders the templates on a machine.
    Client { node: String },
    /// `engine.<node>`: writes the files of a machine.
    Engine { node: String },
    /// `toolrunner.<node>`: runs code of modules on a machine.
    ToolRunner { node: String },
    /// `mesh-vault`: stores the secrets.
    Vault,
    /// `mesh-config`: sets config values.
    Config,
    /// `provider.<node>.<module>`: stores the values and credentials that a provider offers to other modules.
    Provider { node: String, module: String },
    /// `mesh-controller`: the operators' commands, which write assignments and templates.
    Controller,
    /// `mesh-service`: lets machines join and runs rollouts.
    Service,
    /// `mesh-state`: the only user of the NATS account with groups, members and rollouts.
    State,
    /// `mesh-join`: shared by all machines. It may only ask for JWTs.
    Join,
    /// `mesh-system`: sends revocations to the broker.
    System,
}

/// Permissions of a user. Subjects can contain the wildcards `*` and `>`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Grant {
    /// Subjects that the user may publish to.
    pub publish: Vec<String>,
    /// Subjects that the user may subscribe to.
    pub subscribe: Vec<String>,
}

impl Grant {
    const fn publish_only(publish: Vec<String>) -> Self {
        Self { publish, subscribe: Vec::new() }
    }
}

impl Account {
    /// The name of the account: one or more tokens of a subject.
    pub fn name(&self) -> String {
        match self {
            Self::Client { node } => format!("provisioner.{}", esc(node)),
            Self::Engine { node } => format!("engine.{}", esc(node)),
            Self::ToolRunner { node } => format!("toolrunner.{}", esc(node)),
            Self::Vault => "mesh-vault".to_owned(),
            Self::Config => "mesh-config".to_owned(),
            Self::Provider { node, module } => format!("provider.{}.{}", esc(node), esc(module)),
            Self::Controller => "mesh-controller".to_owned(),
            Self::Service => "mesh-service".to_owned(),
            Self::State => "mesh-state".to_owned(),
            Self::Join => "mesh-join".to_owned(),
            Self::System => "mesh-system".to_owned(),
        }
    }

    /// Parses the name of an account that has a credentials file.
    ///
    /// # Errors
    /// There is no such account.
    pub fn parse(name: &str) -> Result<Self, FieldError> {
        let bad = || FieldError::new("account", "is not an account of the mesh");
        let node = |token: &str| unesc(token).filter(|name| is_name(name)).ok_or_else(bad);

        let tokens: Vec<&str> = name.split('.').collect();
        match *tokens.as_slice() {
            ["provisioner", token] => Ok(Self::Client { node: node(token)? }),
            ["engine", token] => Ok(Self::Engine { node: node(token)? }),
            ["toolrunner", token] => Ok(Self::ToolRunner { node: node(token)? }),
            ["provider", token, module] if is_bucket_name(module) => {
                Ok(Self::Provider { node: node(token)?, module: module.to_owned() })
            }
            ["mesh-vault"] => Ok(Self::Vault),
            ["mesh-config"] => Ok(Self::Config),
            ["mesh-controller"] => Ok(Self::Controller),
            _ => Err(bad()),
        }
    }

    pub fn node(&self) -> Option<&str> {
        match self {
            Self::Client { node }
            | Self::Engine { node }
            | Self::ToolRunner { node }
            | Self::Provider { node, .. } => Some(node),
            _ => None,
        }
    }

    /// Prefix of the account's inboxes, without the final dot.
    pub fn inbox_prefix(&self) -> String {
        format!("_INBOX_{}", self.name())
    }

    /// The name of the consumer with which the account follows a stream. The broker allows no other names, so
    /// an account can't use up a stream's consumers.
    pub fn follower(&self) -> String {
        self.name().replace('.', ":")
    }

    /// The name of the consumer with which the account reads a stream once.
    pub fn reader(&self) -> String {
        format!("{}:once", self.follower())
    }

    /// The permissions of the account. Everything else is denied.
    pub fn grant(&self) -> Grant {
        let mut grant = match self {
            Self::Client { node } => self.listed_client_grant(&esc(node)),
            Self::Engine { node } => self.engine_grant(&esc(node)),
            Self::ToolRunner { node } => Self::tool_runner_grant(&esc(node)),
            Self::Vault => self.vault_grant(),
            Self::Config => self.config_grant(),
            Self::Provider { module, .. } => self.provider_grant(module),
            Self::Controller => Self::controller_grant(),
            Self::Service => self.service_grant(),
            Self::State => Grant::publish_only(vec![">".to_owned()]),
            Self::Join => Grant::publish_only(vec![key::JOIN.to_owned(), key::RENEW.to_owned()]),
            Self::System => {
                Grant::publish_only(vec![CLAIMS_UPDATE.to_owned(), claims_lookup("*"), BROKER_IDS.to_owned()])
            }
        };

        grant.subscribe.push(self.inbox_pattern());
        grant
    }

    fn inbox_pattern(&self) -> String {
        format!("{}.>", self.inbox_prefix())
    }

    /// A client in a fixed list of users reads the buckets directly. `node` is escaped.
    fn listed_client_grant(&self, node: &str) -> Grant {
        let follower = self.follower();
        let announcements = format!("{}.{}.>", key::SECRET_CHANGED, self.name());

        let mut grant = self.client_grant(node);
        grant.publish.extend([
            create("*", &follower, &format!("$KV.*.{node}.>")),
            // The list doesn't say which machines have a provider, so each client may read all assignments.
            bucket_consumer_subject(key::ASSIGNMENTS, &follower, ">"),
            flow_control_subjects(&follower),
            create(key::CHANGED_STREAM, &follower, &announcements),
        ]);
        grant
    }

    /// `node` is escaped.
    fn engine_grant(&self, node: &str) -> Grant {
        let follower = self.follower();
        let own_keys = format!("{node}.>");

        Grant::publish_only(vec![
            bucket_consumer_subject(key::ASSIGNMENTS, &follower, &own_keys),
            delete("*", &follower),
        ])
    }

    /// `node` is escaped.
    fn tool_runner_grant(node: &str) -> Grant {
        Grant { publish: vec![format!("prov.ask.{node}")], subscribe: vec![format!("prov.changed.{node}.>")] }
    }

    fn vault_grant(&self) -> Grant {
        let follower = self.follower();
        let reader = self.reader();

        Grant {
            publish: vec![
                bucket_consumer_subject(key::ASSIGNMENTS, &follower, ">"),
                flow_control_subjects(&follower),
                delete("*", &follower),
                create(key::CHANGED_STREAM, &reader, &format!("{}.>", key::SECRET_CHANGED)),
                delete("*", &reader),
                format!("{}.>", key::SECRET_CHANGED),
                "_INBOX_provisioner.*.>".to_owned(),
                "_INBOX_provider.*.*.>".to_owned(),
                "_INBOX_mesh-service.>".to_owned(),
            ],
            subscribe: vec![
                format!("{}.>", key::VAULT_GET),
                format!("{}.>", key::VAULT_PUT),
                key::VAULT_SERVICE.to_owned(),
            ],
        }
    }

    fn config_grant(&self) -> Grant {
        let follower = self.follower();

        Grant::publish_only(vec![
            bucket_consumer_subject(key::NEEDS, &follower, ">"),
            bucket_consumer_subject(key::ASSIGNMENTS, &follower, ">"),
            flow_control_subjects(&follower),
            delete("*", &follower),
            key::kv_subject(key::CONFIG, ">"),
        ])
    }

    fn provider_grant(&self, module: &str) -> Grant {
        let follower = self.follower();

        Grant::publish_only(vec![
            bucket_consumer_subject(key::REGISTRY, &follower, ">"),
            delete("*", &follower),
            key::kv_subject(&key::bound_bucket(module), ">"),
            format!("{}.{}", key::VAULT_PUT, self.name()),
        ])
    }

    fn controller_grant() -> Grant {
        Grant {
            publish: vec![
                "$JS.API.>".to_owned(),
                "$JS.FC.>".to_owned(),
                key::kv_subject(key::ASSIGNMENTS, ">"),
                key::kv_subject(key::REGISTRY, ">"),
                format!("$O.{}.>", key::TEMPLATES),
            ],
            subscribe: vec!["prov.applied.>".to_owned()],
        }
    }

    fn service_grant(&self) -> Grant {
        Grant {
            publish: vec![
                "$JS.API.>".to_owned(),
                "$JS.FC.>".to_owned(),
                key::kv_subject(key::ASSIGNMENTS, ">"),
                key::kv_subject(key::CONFIG, ">"),
                // The service writes these two back into a broker that has lost them.
                key::kv_subject(key::REGISTRY, ">"),
                format!("$O.{}.>", key::TEMPLATES),
                format!("{}.*", key::HEALTH),
                key::VAULT_SERVICE.to_owned(),
                // Commands use this account to see whether the service runs.
                key::RENEW.to_owned(),
                self.inbox_pattern(),
                "_INBOX_mesh-join.>".to_owned(),
                "_INBOX_provisioner.>".to_owned(),
                "_INBOX_engine.>".to_owned(),
            ],
            subscribe: vec![key::JOIN.to_owned(), key::RENEW.to_owned(), format!("{}.>", relay::READ)],
        }
    }

    /// Whether it may use all of JetStream's API, as operators and `serve` do.
    pub const fn manages_streams(&self) -> bool {
        matches!(self, Self::Controller | Self::Service | Self::State)
    }

    /// The permissions on a machine that has joined: it follows only its own part of [`key::MACHINES`]. The
    /// client of a machine with a provider may also read all assignments.
    pub fn joined_grant(&self, has_provider: bool) -> Grant {
        let follower = self.follower();
        let Grant { mut publish, mut subscribe } = match self {
            Self::Client { node } => self.client_grant(&esc(node)),
            _ => Grant::publish_only(vec![delete("*", &follower)]),
        };

        publish.extend(self.machine_filter().map(|filter| create(key::MACHINES, &follower, &filter)));
        if has_provider {
            publish.extend([
                bucket_consumer_subject(key::ASSIGNMENTS, &follower, ">"),
                flow_control_subjects(&follower),
            ]);
        }
        // With the *relay*, a machine needs no consumer: it asks `mesh-service` to read for it, and the
        // broker sends it a notice of each new entry.
        publish.extend([key::RENEW.to_owned(), relay::read_subject(self), relay::PROBE.to_owned()]);

        subscribe.extend(self.machine_filter().map(|filter| relay::notice_subject(&filter)));
        if matches!(self, Self::Client { .. }) {
            subscribe.push(relay::notice_subject(&key::kv_subject(key::REGISTRY, ">")));
        }
        subscribe.push(self.inbox_pattern());

        Grant { publish, subscribe }
    }

    /// The part of [`key::MACHINES`] for a client or an engine. That stream has copies of the buckets'
    /// entries, sorted by machine.
    pub fn machine_filter(&self) -> Option<String> {
        match self {
            Self::Client { node } => Some(format!("{}.{}.>", key::MACHINES, esc(node))),
            Self::Engine { node } => Some(format!("{}.{}.{}.>", key::MACHINES, esc(node), key::ASSIGNMENTS)),
            _ => None,
        }
    }

    /// What every client may publish and subscribe to. `node` is escaped.
    fn client_grant(&self, node: &str) -> Grant {
        let follower = self.follower();
        let reader = self.reader();

        let mut publish = vec![
            bucket_consumer_subject(key::REGISTRY, &follower, ">"),
            delete("*", &follower),
            create(&format!("OBJ_{}", key::TEMPLATES), &reader, &format!("$O.{}.>", key::TEMPLATES)),
            delete("*", &reader),
            format!("{}.{}", key::VAULT_GET, self.name()),
            format!("prov.applied.{node}.>"),
            format!("prov.changed.{node}.>"),
            format!("_INBOX_toolrunner.{node}.>"),
            format!("{}.{node}.>", key::HEALTH_INBOX),
        ];
        for bucket in WRITTEN_BY_CLIENTS {
            let own = key::kv_subject(bucket, &format!("{node}.>"));
            publish.extend([create(&kv_stream(bucket), &reader, &own), own]);
        }

        let subscribe = vec![format!("prov.ask.{node}"), format!("{}.{node}", key::HEALTH)];
        Grant { publish, subscribe }
    }
}

/// The stream of a key-value bucket.
pub fn kv_stream(bucket: &str) -> String {
    format!("KV_{bucket}")
}

/// The subject for creating a consumer with exactly this name and filter. The broker refuses requests whose
/// body contains others.
pub fn create(stream: &str, consumer: &str, filter: &str) -> String {
    format!("$JS.API.CONSUMER.CREATE.{stream}.{consumer}.{filter}")
}

/// The subject for deleting a consumer.
pub fn delete(stream: &str, consumer: &str) -> String {
    format!("$JS.API.CONSUMER.DELETE.{stream}.{consumer}")
}

/// The subjects for replies to the flow control of a consumer of all assignments.
fn flow_control_subjects(consumer: &str) -> String {
    format!("$JS.FC.{}.{consumer}.*", kv_stream(key::ASSIGNMENTS))
}

fn bucket_consumer_subject(bucket: &str, consumer: &str, keys: &str) -> String {
    create(&kv_stream(bucket), consumer, &key::kv_subject(bucket, keys))
}

/// Whether `subject` matches `pattern` by the broker's rules.
pub fn matches(pattern: &str, subject: &str) -> bool {
    let mut pattern = pattern.split('.');
    let mut subject = subject.split('.');

    loop {
        match (pattern.next(), subject.next()) {
            (None, None) | (Some(">"), Some(_)) => return true,
            (Some("*"), Some(_)) => {}
            (Some(one), Some(other)) if one == other => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accounts() -> Vec<Account> {
        let node = || "web1.example".to_owned();
        vec![
            Account::Client { node: node() },
            Account::Engine { node: node() },
            Account::ToolRunner { node: node() },
            Account::Vault,
            Account::Config,
            Account::Provider { node: node(), module: "postgres".to_owned() },
            Account::Controller,
        ]
    }

    #[test]
    fn names_come_back() {
        for account in accounts() {
            assert_eq!(Account::parse(&account.name()), Ok(account));
        }
        for name in
            ["", "provisioner", "provisioner.", "provisioner.a.b", "root", "provider.a.b=2Ec", "engine.=61"]
        {
            assert!(Account::parse(name).is_err(), "{name}");
        }
    }

    #[test]
    fn a_client_may_do_what_the_table_says() {
        let grant = Account::Client { node: "web1.example".to_owned() }.grant();
        let may = |subject: &str| grant.publish.iter().any(|pattern| matches(pattern, subject));
        for subject in [
            "$JS.API.CONSUMER.CREATE.KV_mesh-config_resolved.provisioner:web1=2Eexample.$KV.mesh-config_resolved.web1=2Eexample.>",
            "$JS.API.CONSUMER.CREATE.KV_postgres_bound.provisioner:web1=2Eexample.$KV.postgres_bound.web1=2Eexample.forge.postgres",
            "$JS.API.CONSUMER.CREATE.KV_mesh-controller_assignments.provisioner:web1=2Eexample.$KV.mesh-controller_assignments.>",
            "$JS.API.CONSUMER.CREATE.KV_mesh-provisioner_registry.provisioner:web1=2Eexample.$KV.mesh-provisioner_registry.>",
            "$JS.API.CONSUMER.CREATE.OBJ_mesh-templates.provisioner:web1=2Eexample:once.$O.mesh-templates.C.x",
            "$JS.API.CONSUMER.CREATE.mesh-vault_changed.provisioner:web1=2Eexample.mesh-vault.secret-changed.provisioner.web1=2Eexample.>",
            "$JS.API.CONSUMER.CREATE.KV_mesh-provisioner_needs.provisioner:web1=2Eexample:once.$KV.mesh-provisioner_needs.web1=2Eexample.>",
            "$JS.API.CONSUMER.DELETE.KV_mesh-config_resolved.provisioner:web1=2Eexample",
            "$KV.mesh-provisioner_needs.web1=2Eexample.forge.config.a",
            "mesh-vault.get.provisioner.web1=2Eexample",
            "prov.applied.web1=2Eexample.forge",
            "_INBOX_toolrunner.web1=2Eexample.x.y",
        ] {
            assert!(may(subject), "{subject}");
        }
        for subject in [
            "$JS.API.CONSUMER.CREATE.KV_mesh-config_resolved.provisioner:web1=2Eexample.$KV.mesh-config_resolved.>",
            "$JS.API.CONSUMER.CREATE.KV_mesh-config_resolved.provisioner:web1=2Eexample.$KV.mesh-config_resolved.web2.>",
            "$JS.API.CONSUMER.CREATE.KV_mesh-config_resolved",
            "$JS.API.CONSUMER.CREATE.KV_mesh-config_resolved.other.$KV.mesh-config_resolved.web1=2Eexample.>",
            "$JS.API.CONSUMER.CREATE.KV_mesh-controller_assignments.provisioner:web2.$KV.mesh-controller_assignments.>",
            "$JS.API.CONSUMER.CREATE.KV_mesh-controller_assignments.provisioner:web1=2Eexample:once.$KV.mesh-controller_assignments.>",
            "$JS.API.CONSUMER.DELETE.KV_mesh-controller_assignments.provisioner:web2",
            "$JS.API.STREAM.INFO.KV_mesh-config_resolved",
            "$JS.API.DIRECT.GET.KV_mesh-config_resolved.$KV.mesh-config_resolved.web1=2Eexample.forge.a",
            "$KV.mesh-controller_assignments.web1=2Eexample.forge",
            "$KV.mesh-provisioner_applied.web2.forge",
            "mesh-vault.get.provisioner.web2",
            "mesh-vault.put.provisioner.web1=2Eexample",
            "_INBOX_toolrunner.web2.x",
            "_INBOX_provisioner.web1=2Eexample.x",
        ] {
            assert!(!may(subject), "{subject}");
        }
    }

    #[test]
    fn everybody_hears_only_the_own_inbox() {
        for account in accounts() {
            let inboxes: Vec<_> = account
                .grant()
                .subscribe
                .into_iter()
                .filter(|pattern| pattern.starts_with("_INBOX"))
                .collect();
            assert_eq!(inboxes, [format!("_INBOX_{}.>", account.name())]);
        }
    }

    #[test]
    fn patterns_match_as_the_broker_does() {
        for (pattern, subject, expected) in [
            ("a.b", "a.b", true),
            ("a.*", "a.b", true),
            ("a.*", "a.b.c", false),
            ("a.>", "a.b.c", true),
            ("a.>", "a", false),
            ("*.>", "a", false),
            ("a.b", "a", false),
            ("a", "a.b", false),
        ] {
            assert_eq!(matches(pattern, subject), expected, "{pattern} {subject}");
        }
    }
}
