//! Tells [`Faults`] which keys the YAML file and choria.cfg may contain, and which of them are secret, so that
//! messages can quote the files without showing a secret.

use std::path::Path;
use std::sync::LazyLock;

use quartermaster_common::config::{ConfigSchema, Faults, SettingType as _};
use secrecy::SecretString;

use super::choria_cfg::{CfgKind, SETTINGS};
use super::keys::KEYS;

pub(crate) static SECRET_KEYS: LazyLock<Vec<&str>> = LazyLock::new(|| {
    let yaml = KEYS.iter().filter(|key| key.kind == SecretString::KIND).map(|key| key.path.as_str());
    let choria = SETTINGS.iter().filter(|(_, kind, ..)| *kind == CfgKind::Secret).map(|(name, ..)| *name);
    yaml.chain(choria).collect()
});

/// The keys that the Choria Provisioner has too.
pub(super) const INHERITED_KEYS: &[&str] = &[
    "broker_port",
    "broker_provisioning_password",
    "cert_deny_list",
    "choria_insecure",
    "features",
    "features.ed25519",
    "features.jwt",
    "features.pki",
    "features.upgrades",
    "helper",
    "interval",
    "jwt_signing_key",
    "jwt_signing_token",
    "jwt_verify_cert",
    "leader_election",
    "lifecycle_component",
    "logfile",
    "loglevel",
    "monitor_port",
    "rego_policy",
    "server_jwt_validity",
    "site",
    "token",
    "upgrades_optional",
    "upgrades_repository",
    "workers",
];

pub(super) fn faults(yaml: &Path, choria: &Path) -> Faults {
    let schema = ConfigSchema {
        keys: &KEYS,
        choria_keys: SETTINGS.iter().map(|(name, ..)| *name).collect(),
        secret_keys: &SECRET_KEYS,
        inherited_keys: INHERITED_KEYS,
        unknown_key_help: "remove it; `quartermaster check --print-default` lists every key",
    };
    Faults::of(schema, yaml, choria)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn masks(text: &str, expected: &str) {
        let (file, mut faults) = (Path::new("p.yaml"), faults(Path::new(""), Path::new("")));
        faults.add_text(file, text);
        assert_eq!(faults.text(file), Some(expected));
        assert_eq!(expected.len(), text.len(), "places must not move");
    }

    #[test]
    fn secrets_are_masked_and_places_stay() {
        masks("token: s3cret\nsite: x\n", "token:*******\nsite: x\n");
        masks("  \"Token\" : é\n", "  \"Token\" :***\n");
        masks("{site: a, token: b, interval: 60}", "{site: a, token:*****************");
        masks("token: |\n  one\n  two\nsite: x", "token:**\n*****\n*****\nsite: x");
        masks("plugin.nats.pass = x\n", "plugin.nats.pass =**\n");
    }

    #[test]
    fn keys_that_only_look_secret_stay_readable() {
        masks("jwt_signing_token: /etc/signer.jwt\n", "jwt_signing_token: /etc/signer.jwt\n");
        masks("# the token of the site\n", "# the token of the site\n");
    }
}
