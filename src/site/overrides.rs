//! Finds the keys of site.yaml that an edit of a generated file has overruled, so that no command shows a value
//! that is not in effect.

use quartermaster_common::address::without_credentials;
use quartermaster_proto::choria::token::parse_provisioning;
use serde_json::Value;

use super::credentials::PROVISIONING_JWT_FILE;
use super::merge::{settings, yaml};
use super::{Site, SiteError};
use crate::config::PROVISIONER_YAML;

const CHORIA_FILE: &str = "provisioner/choria.cfg";
const BROKERS: &str = "plugin.choria.middleware_hosts";

type ReadValue = fn(&Value) -> Value;

/// Each key, and how to read it from provisioner.yaml.
const KEYS_IN_PROVISIONER_YAML: [(&str, ReadValue); 5] = [
    ("vault", |values| {
        value_at(values, "/certificates/vault/address").as_str().map(without_credentials).into()
    }),
    ("names", |values| value_at(values, "/certificates/names")),
    ("admission", |values| (!value_at(values, "/admission").is_null()).into()),
    ("cluster", is_cluster),
    ("listen", |values| value_at(values, "/listen")),
];

pub(super) struct Override {
    pub key: &'static str,
    /// The value that is in effect.
    pub value: Value,
    pub file: &'static str,
}

fn value_at(values: &Value, pointer: &str) -> Value {
    values.pointer(pointer).cloned().unwrap_or_default()
}

/// The brokers that provisioner.yaml has for each of these networks.
fn network_brokers<'a>(values: &Value, names: impl Iterator<Item = &'a String>) -> Value {
    let brokers = |name| {
        let server = value_at(values, &format!("/fleet/networks/{name}/server"));
        Value::from(server.as_str().map(without_credentials))
    };
    names.map(|name| (name.clone(), brokers(name))).collect()
}

fn is_cluster(values: &Value) -> Value {
    let has_mode = value_at(values, "/cluster/mode").as_str().is_some_and(|mode| mode != "off");
    (has_mode || value_at(values, "/leader_election") == true).into()
}

impl Site {
    /// Compares the files, as they are staged, with what was generated for them.
    pub(super) fn overrides(&self) -> Result<Vec<Override>, SiteError> {
        let generated = |name: &str| self.history.generated.get(name).map(|text| text.0.as_str());
        let mut found = Vec::new();

        if let Some(edited) = self.files.get(PROVISIONER_YAML)?
            && let Ok(edited) = yaml::values(&edited)
            && let Some(Ok(generated)) = generated(PROVISIONER_YAML).map(yaml::values)
        {
            let differing =
                KEYS_IN_PROVISIONER_YAML.iter().filter(|(_, read)| read(&edited) != read(&generated));
            found.extend(differing.map(|(key, read)| Override {
                key,
                value: read(&edited),
                file: PROVISIONER_YAML,
            }));

            let names = || self.description.networks.keys();
            if network_brokers(&edited, names()) != network_brokers(&generated, names()) {
                let value = network_brokers(&edited, names());
                found.push(Override { key: "networks", value, file: PROVISIONER_YAML });
            }
        }

        if let Some(edited) = self.files.get(CHORIA_FILE)?
            && let Some(generated) = generated(CHORIA_FILE)
            && let Some(brokers) = settings::value(&edited, BROKERS)
            && Some(brokers) != settings::value(generated, BROKERS)
        {
            // Credentials may contain commas, so all that precedes them is left out.
            let addresses = brokers.rsplit('@').next().unwrap_or_default().split(',');
            found.push(Override {
                key: "brokers",
                value: addresses.map(str::trim).collect(),
                file: CHORIA_FILE,
            });
        }

        if let Some(token) = self.files.get(PROVISIONING_JWT_FILE)?
            && let Ok(claims) = parse_provisioning(token.trim())
            && claims.update != self.description.upgrades
        {
            found.push(Override {
                key: "upgrades",
                value: claims.update.into(),
                file: PROVISIONING_JWT_FILE,
            });
        }
        Ok(found)
    }
}
