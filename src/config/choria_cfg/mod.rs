//! The supported keys of choria.cfg, the client configuration of Choria, and their values. Other keys have no
//! effect.

mod files;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value as Json;

#[cfg(test)]
pub(crate) use self::files::{CfgLine, parse_lines};
pub(crate) use self::files::{default_path, read};
use quartermaster_common::duration::{DurationError, parse_cfg_duration, show_duration};

use crate::config::SECRET_KEYS;
use crate::environment::SystemContext;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CfgKind {
    /// A string, unchanged.
    Text,
    /// A string that is never shown.
    Secret,
    /// A path; a leading `~` is replaced by the home directory.
    Path,
    /// A boolean; invalid values count as false.
    Bool,
    /// An integer; lines with invalid values are ignored.
    Int,
    /// A duration; lines with invalid values are ignored.
    Duration,
    /// A comma-separated list; a later line replaces it completely.
    List,
}

/// Defines the settings: description, name, type, and the environment variable that overrides the file.
macro_rules! settings {
    ($( $(#[doc = $doc:literal])+ $name:literal: $kind:ident $(, $variable:literal)?; )+) => {
        /// All supported settings: name, type, environment variable and description.
        pub const SETTINGS: &[(&str, CfgKind, Option<&str>, &str)] = &[$(
            ($name, CfgKind::$kind, first_name(&[$($variable)?]), concat!($($doc),+).trim_ascii()),
        )+];
    };
}

const fn first_name(names: &[&'static str]) -> Option<&'static str> {
    match names {
        [name, ..] => Some(*name),
        [] => None,
    }
}

settings! {
    /// Name of this instance. Default: the host name if it contains two dots, otherwise the machine's fully qualified
    /// domain name.
    "identity": Text;
    /// How many seconds a request remains valid. Default: 60.
    "ttl": Int;
    /// How many seconds discovery waits for replies, and a fleet scan for its next reply. It is also added to every
    /// request's timeout. Default: 2.
    "discovery_timeout": Int;
    /// `file`, `puppet` and `certmanager` use x509 certificates and version 1 of the Choria protocol. `choria` uses
    /// tokens and version 2. Default: `puppet`.
    "plugin.security.provider": Text;
    /// Client certificate file. Required with `file`.
    "plugin.security.file.certificate": Path;
    /// Its private key file. Required with `file`.
    "plugin.security.file.key": Path;
    /// CA file that verifies the broker. Required with `file`.
    "plugin.security.file.ca": Path;
    /// Client token file. Required with `choria`.
    "plugin.security.choria.token_file": Path;
    /// Its seed file. Required with `choria`.
    "plugin.security.choria.seed_file": Path;
    /// Optional client certificate file with `choria`.
    "plugin.security.choria.certificate": Path;
    /// Its private key file. Set both or neither.
    "plugin.security.choria.key": Path;
    /// CA file that verifies the broker with `choria`. **Always set it.** Otherwise a machine that impersonates the
    /// broker can steal the password and the token.
    "plugin.security.choria.ca": Path;
    /// Accepted, and ignored.
    "plugin.security.issuer.names": List;
    /// Accepted, and ignored.
    "plugin.security.cipher_suites": List;
    /// Accepted, and ignored.
    "plugin.security.ecc_curves": List;
    /// With `file`, accept a broker certificate that names the broker only in its common name, as `puppet` always does.
    "plugin.security.support_legacy_certificates": Bool;
    /// Accepted, and ignored.
    "plugin.security.client_anon_tls": Bool;
    /// Directory with the certificates and keys. `puppet` defaults to Puppet's SSL directory. `certmanager` expects
    /// cert.pem, key.pem and ca.pem.
    "plugin.choria.ssldir": Path;
    /// The brokers, each as `host:port`, `wss://host:port` or `ws://host:port`. Both WebSocket schemes use TLS, except
    /// `ws://` with `choria_insecure`.
    "plugin.choria.middleware_hosts": List;
    /// Without `middleware_hosts`, look up the brokers in SRV records, falling back to `puppet:4222`. Default: true.
    "plugin.choria.use_srv": Bool;
    /// The domain of the SRV records. Default: this machine's.
    "plugin.choria.srv_domain": Text, "CHORIA_SRV_DOMAIN";
    /// Timeout for connecting to one broker address, excluding the DNS lookup. At most 120s. Default: 2s.
    "plugin.choria.network.connect_timeout": Duration;
    /// Federation is not supported, so this key prevents the start.
    "plugin.choria.federation.collectives": List, "CHORIA_FED_COLLECTIVE";
    /// User name for the broker, unless `broker_provisioning_password` is set.
    "plugin.nats.user": Text, "MCOLLECTIVE_NATS_USERNAME";
    /// Password of `plugin.nats.user`.
    "plugin.nats.pass": Secret, "MCOLLECTIVE_NATS_PASSWORD";
    /// NATS credentials file, also for a fleet connection without its own token.
    "plugin.nats.credentials": Text, "MCOLLECTIVE_NATS_CREDENTIALS";
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CfgValue {
    Text(String),
    Bool(bool),
    Int(i64),
    Duration(Duration),
    List(Vec<String>),
}

/// The supported settings from all files.
#[derive(Default, Clone)]
pub struct ChoriaCfg(BTreeMap<&'static str, CfgValue>);

// Only shows keys, because the values include passwords.
impl std::fmt::Debug for ChoriaCfg {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChoriaCfg").field("keys", &self.0.keys()).finish_non_exhaustive()
    }
}

/// An invalid value. The message says what is used instead, which is the same as in the Choria Provisioner.
#[derive(Debug, thiserror::Error)]
pub enum CfgValueError {
    #[error("`~` cannot be expanded, because HOME is not set")]
    NoHome,
    #[error("{value:?} is not a boolean, so it is treated as false")]
    Bool { value: String },
    #[error("{value:?} is not an integer; the line is ignored")]
    Int { value: String, source: std::num::ParseIntError },
    #[error("{value:?} is not a duration: {source}; the line is ignored")]
    Duration { value: String, source: DurationError },
}

impl ChoriaCfg {
    /// Sets the value from one line. Ignores keys that aren't supported.
    ///
    /// # Errors
    /// The value is invalid for this setting.
    pub fn set(&mut self, key: &str, value: &str, system: &SystemContext<'_>) -> Result<(), CfgValueError> {
        let Some((name, kind, variable, _)) = SETTINGS.iter().find(|(name, ..)| *name == key) else {
            return Ok(());
        };
        // A variable only replaces the value of a line. It doesn't add a key that no file has.
        let value =
            variable.and_then(|variable| system.env.get(variable)).unwrap_or_else(|| value.to_owned());

        // An invalid path or boolean is reported, but still sets a value.
        let mut result = Ok(());
        let parsed = match kind {
            CfgKind::Text | CfgKind::Secret => CfgValue::Text(value),
            CfgKind::Path => CfgValue::Text(match (value.trim().strip_prefix('~'), system.home()) {
                (None, _) => value.trim().to_owned(),
                (Some(rest), Some(home)) => format!("{home}{rest}"),
                (Some(_), None) => {
                    result = Err(CfgValueError::NoHome);
                    value
                }
            }),
            CfgKind::Bool => {
                let flag = parse_bool(&value);
                if flag.is_none() {
                    result = Err(CfgValueError::Bool { value });
                }
                CfgValue::Bool(flag.unwrap_or(false))
            }
            CfgKind::Int => match value.parse() {
                Ok(number) => CfgValue::Int(number),
                Err(source) => return Err(CfgValueError::Int { value, source }),
            },
            CfgKind::Duration => match parse_cfg_duration(&value) {
                Ok(duration) => CfgValue::Duration(duration),
                Err(source) => return Err(CfgValueError::Duration { value, source }),
            },
            CfgKind::List => CfgValue::List(value.split(',').map(|part| part.trim().to_owned()).collect()),
        };

        self.0.insert(name, parsed);
        result
    }

    /// The supported settings that are set, without secrets.
    pub fn show(&self) -> Json {
        self.0.iter().map(|(name, value)| ((*name).to_owned(), show_value(name, value))).collect()
    }

    /// A string or path; `None` if it is empty.
    pub fn text(&self, key: &str) -> Option<&str> {
        match self.0.get(key) {
            Some(CfgValue::Text(text)) if !text.is_empty() => Some(text),
            _ => None,
        }
    }

    /// A path; `None` if it is empty.
    pub fn path(&self, key: &str) -> Option<PathBuf> {
        self.text(key).map(PathBuf::from)
    }

    pub fn boolean(&self, key: &str) -> Option<bool> {
        if let Some(CfgValue::Bool(value)) = self.0.get(key) { Some(*value) } else { None }
    }

    pub fn int(&self, key: &str) -> Option<i64> {
        if let Some(CfgValue::Int(value)) = self.0.get(key) { Some(*value) } else { None }
    }

    pub fn duration(&self, key: &str) -> Option<Duration> {
        if let Some(CfgValue::Duration(value)) = self.0.get(key) { Some(*value) } else { None }
    }

    pub fn list(&self, key: &str) -> &[String] {
        if let Some(CfgValue::List(items)) = self.0.get(key) { items } else { &[] }
    }
}

/// The value of a setting as JSON, without secrets.
fn show_value(name: &str, value: &CfgValue) -> Json {
    if SECRET_KEYS.contains(&name) {
        return "[redacted]".into();
    }

    match value {
        CfgValue::Text(text) => text.as_str().into(),
        CfgValue::Bool(value) => (*value).into(),
        CfgValue::Int(value) => (*value).into(),
        CfgValue::Duration(value) => show_duration(*value).into(),
        CfgValue::List(items) => show_list(items),
    }
}

/// A list without the credentials that its addresses can contain.
fn show_list(items: &[String]) -> Json {
    let shown = items.iter().enumerate().map(|(index, item)| {
        let address = without_credentials(item);
        let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if !has_port && may_be_password(items, index) { "[redacted]" } else { address }
    });
    shown.collect()
}

pub(super) fn without_credentials(address: &str) -> &str {
    address.rsplit_once('@').map_or(address, |(_, host)| host)
}

/// Whether credentials end after the item at `index`. A password with commas is split into several items.
pub(super) fn may_be_password(items: &[String], index: usize) -> bool {
    items.iter().skip(index + 1).any(|item| item.contains('@'))
}

/// Accepts `1`, `yes`, `true`, `y` and `t`, or `0`, `no`, `false`, `n` and `f`, ignoring case. `None` for
/// anything else.
fn parse_bool(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "1" | "yes" | "true" | "y" | "t" => Some(true),
        "0" | "no" | "false" | "n" | "f" => Some(false),
        _ => None,
    }
}
