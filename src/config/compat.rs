//! Keeps the JSON view of an instance's configuration compatible with the first release.
//!
//! That release had members such as `broker` and `security`, which are not keys of the configuration.
//! Scripts may read them, so they are derived from the current settings and added to the view.

use std::path::Path;

use quartermaster_actors::link::{ServerAddress, Servers};
use quartermaster_actors::vault::Security;
use quartermaster_providers::provider::ProviderSource;
use quartermaster_runtime::duration::show_duration;
use secrecy::{ExposeSecret as _, SecretString};
use serde_json::{Value, json};

use crate::config::settings::Config;
use crate::config::{BrokerConfig, ControlConfig};

/// The configuration without secrets, with the old members beside today's.
pub(crate) fn with_old_members(config: &Config) -> Value {
    let mut view = config.redacted();
    add(Some(&mut view), "broker", broker(&config.broker));
    add(Some(&mut view), "security", security(config));
    add(view.get_mut("cluster"), "ttl_seconds", config.cluster.ttl.as_secs().into());
    add(view.get_mut("control"), "login", login(&config.control));

    for (name, provider) in &config.providers {
        let (program, builtin) = match &provider.source {
            ProviderSource::Program(program) => (path(program), Value::Null),
            ProviderSource::Builtin(builtin) => ("".into(), builtin.name().into()),
        };
        for (member, value) in [("program", program), ("builtin", builtin)] {
            add(view.get_mut("providers").and_then(|all| all.get_mut(name)), member, value);
        }
    }

    view
}

/// Sets a member of `object`, if that exists and is a JSON object.
fn add(object: Option<&mut Value>, name: &str, value: Value) {
    if let Some(members) = object.and_then(Value::as_object_mut) {
        members.insert(name.to_owned(), value);
    }
}

fn path(path: &Path) -> Value {
    path.to_string_lossy().into()
}

fn addresses(list: &[ServerAddress]) -> Vec<String> {
    list.iter().map(ToString::to_string).collect()
}

/// Only shows whether the secret is set.
fn secret(secret: Option<&SecretString>) -> &'static str {
    if secret.is_some_and(|secret| !secret.expose_secret().is_empty()) { "[redacted]" } else { "" }
}

fn broker(broker: &BrokerConfig) -> Value {
    json!({
        "servers": match &broker.servers {
            Servers::List(list) => json!(addresses(list)),
            Servers::Srv { domain, services, fallback } => {
                json!({"domain": domain, "services": services, "fallback": addresses(fallback).join(",")})
            }
        },
        "user": broker.user,
        "password": secret(broker.password.as_ref()),
        "credentials_file": null,
        "connect_timeout": show_duration(broker.connect_timeout),
        "discovery_timeout": show_duration(broker.discovery_timeout),
        "ttl_seconds": broker.ttl,
    })
}

fn security(config: &Config) -> Value {
    match &config.security {
        Security::Insecure => json!({"provider": "insecure", "certname": config.certname}),
        Security::File { certificate, key, ca } => json!({
            "provider": "file",
            "certname": config.certname,
            "tls": {"certificate": path(certificate), "key": path(key), "ca": path(ca)},
        }),
        Security::Choria { token_file, seed_file, tls } => json!({
            "provider": "choria",
            "token_file": path(token_file),
            "seed_file": path(seed_file),
            "tls": {
                "certificate": tls.certificate.as_deref().map(path),
                "key": tls.key.as_deref().map(path),
                "ca": tls.ca.as_deref().map(path),
            },
        }),
    }
}

fn login(control: &ControlConfig) -> Value {
    if !control.has_login() {
        return Value::Null;
    }
    json!({
        "servers": control.server.as_ref().map(|brokers| addresses(&brokers.0)),
        "credentials": control.credentials.as_deref().map(path),
        "user": control.user,
        "password": secret(control.password.as_ref()),
        "ca": control.ca.as_deref().map(path),
        "certificate": control.certificate.as_deref().map(path),
        "key": control.key.as_deref().map(path),
    })
}
