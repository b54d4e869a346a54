//! Reads and shows the basic types of values in the YAML configuration.
//!
//! `Faults` keeps a copy of the file to quote from. A secret is hidden in that copy before its value is checked, so
//! that no report quotes it.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use quartermaster_kit::provider::{AnyEncoding, Members, Number, UndoRequest, Value as ProviderValue};
use secrecy::{ExposeSecret as _, SecretString};
use serde_json::Value as Json;

use super::fault::{Faults, TextPosition};
use super::setting::{KeyDefinition, SettingType, join, reject_type, text};
use super::yaml::{YamlNode, YamlValue};
use crate::duration::{parse_duration, show_duration};
use crate::telemetry::{LogLevel, LogTarget};

/// Replaces a secret that is set.
const REDACTED: &str = "[redacted]";
/// An optional duration that is not set.
const NEVER: &str = "never";

impl SettingType for bool {
    const KIND: &'static str = "boolean";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let words = ["true", "yes", "on", "false", "no", "off"];
        match &node.value {
            YamlValue::Bool(value) => Some(*value),
            YamlValue::Text(text) if words.contains(&text.to_ascii_lowercase().as_str()) => {
                reject_type(key, &node.value, "true or false", "remove the quotes", faults)
            }
            _ => reject_type(key, &node.value, "true or false", "write `true` or `false`", faults),
        }
    }

    fn show(&self) -> Json {
        (*self).into()
    }
}

macro_rules! numbers {
    ($($name:ty)+) => {$(
        impl SettingType for $name {
            const KIND: &'static str = "number";

            fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
                let number = integer(key, &node, faults)?;
                let read = number.to_string().parse().ok();
                if read.is_none() {
                    let what = format!("{number} is not between {} and {}", <$name>::MIN, <$name>::MAX);
                    faults.error(key, what, "remove the key to use the default");
                }
                read
            }

            fn show(&self) -> Json {
                serde_json::to_value(self).unwrap_or_default()
            }
        }
    )+};
}
numbers! { u16 u32 i64 u64 usize NonZeroUsize }

fn integer(key: &str, node: &YamlNode, faults: &mut Faults) -> Option<i64> {
    match &node.value {
        YamlValue::Integer(number) => Some(*number),
        // The Choria Provisioner, whose files must keep working, converts YAML to JSON, where `8.0` and `8`
        // are equal.
        YamlValue::Float(number) if number.fract() == 0.0 && number.abs() < 1e15 => {
            format!("{number:.0}").parse().ok()
        }
        YamlValue::Text(text) if text.trim().parse::<i64>().is_ok() => {
            reject_type(key, &node.value, "a whole number", "remove the quotes", faults)
        }
        _ => reject_type(key, &node.value, "a whole number", "write digits only", faults),
    }
}

impl SettingType for String {
    const KIND: &'static str = "text";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        text(key, node, faults)
    }

    fn show(&self) -> Json {
        without_credentials(self).into()
    }
}

/// Removes the user and password from a URL. Returns other texts unchanged.
fn without_credentials(text: &str) -> String {
    let Ok(mut url) = url::Url::parse(text) else {
        // A password with a slash makes the address invalid.
        return if text.contains("://") {
            crate::address::without_credentials(text)
        } else {
            text.to_owned()
        };
    };
    if url.username().is_empty() && url.password().is_none() {
        return text.to_owned();
    }

    // Only fails for URLs without a host, which have no user either.
    if url.set_username("").and_then(|()| url.set_password(None)).is_err() {
        return REDACTED.to_owned();
    }
    url.to_string()
}

impl SettingType for SecretString {
    const KIND: &'static str = "secret text";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        faults.hide(node.place);
        match node.value {
            YamlValue::Text(text) => Some(text.into()),
            // These are environment variables for a program. All count as secrets, but many are plain numbers
            // such as a port, which need no quotes.
            YamlValue::Integer(number) if key.contains(".env.set.") => Some(number.to_string().into()),
            // Not `reject_type`, whose message would show the secret.
            other => {
                let what = format!("the value must be text but is {}", other.kind());
                faults.reject(key, what, "put the value in quotes")
            }
        }
    }

    fn show(&self) -> Json {
        if self.expose_secret().is_empty() { "".into() } else { REDACTED.into() }
    }
}

impl SettingType for PathBuf {
    const KIND: &'static str = "path";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        text(key, node, faults).map(Self::from)
    }

    fn show(&self) -> Json {
        self.to_string_lossy().into()
    }
}

impl SettingType for Duration {
    const KIND: &'static str = "duration";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        if node.value == YamlValue::Integer(0) {
            return Some(Self::ZERO);
        }
        if let YamlValue::Integer(number) = node.value {
            let name = key.rsplit('.').next().unwrap_or(key);
            let help = format!("add a unit: `{name}: {number}s` or `{name}: {number}m`");
            return reject_type(key, &node.value, "a duration", &help, faults);
        }

        match parse_duration(&text(key, node, faults)?) {
            Ok(duration) => Some(duration),
            Err(error) => {
                let what = format!("not a valid duration: {error}");
                faults.reject(key, what, "use a duration such as 90s, 10m, 1h30m, 2w or 1y")
            }
        }
    }

    fn show(&self) -> Json {
        show_duration(*self).into()
    }
}

/// An empty text means the default, and an optional duration can be `never`.
impl<T: SettingType> SettingType for Option<T> {
    const KIND: &'static str = T::KIND;

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        match &node.value {
            YamlValue::Text(text) if text.is_empty() => None,
            YamlValue::Text(text) if is_duration::<T>() && text.eq_ignore_ascii_case(NEVER) => Some(None),
            _ => T::read(key, node, faults).map(Some),
        }
    }

    fn show(&self) -> Json {
        match self {
            Some(value) => value.show(),
            None if is_duration::<T>() => NEVER.into(),
            None => Json::Null,
        }
    }

    fn keys(path: &str, keys: &mut Vec<KeyDefinition>) {
        T::keys(path, keys);
    }
}

fn is_duration<T: SettingType>() -> bool {
    T::KIND == Duration::KIND
}

impl<T: SettingType> SettingType for Vec<T> {
    const KIND: &'static str = "list";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let YamlValue::List(items) = node.value else {
            return reject_type(
                key,
                &node.value,
                "a list",
                "start each entry on its own line with `- `",
                faults,
            );
        };

        let read = |(index, item): (usize, YamlNode)| {
            read_entry(&format!("{key}[{index}]"), item.place, item, faults)
        };
        Some(items.into_iter().enumerate().filter_map(read).collect())
    }

    fn show(&self) -> Json {
        self.iter().map(T::show).collect()
    }

    fn keys(path: &str, keys: &mut Vec<KeyDefinition>) {
        T::keys(path, keys);
    }
}

/// A map whose keys are names that the user chooses.
impl<T: SettingType> SettingType for BTreeMap<String, T> {
    const KIND: &'static str = "map";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let YamlValue::Map(entries) = node.value else {
            let help = "write one `name: value` pair per line";
            return reject_type(key, &node.value, "a mapping", help, faults);
        };

        let mut found = Self::new();
        for (name, node) in entries {
            let path = join(key, &name.text);
            if faults.is_set(&path) {
                faults.error(&path, "this name is used twice", "remove one of the two");
                continue;
            }

            found.extend(read_entry(&path, name.place, node, faults).map(|value| (name.text, value)));
        }
        Some(found)
    }

    fn show(&self) -> Json {
        self.iter().map(|(name, value)| (name.clone(), value.show())).collect()
    }

    fn keys(path: &str, keys: &mut Vec<KeyDefinition>) {
        // In the reference, the keys of a section need an entry above them. Plain values have no keys.
        if T::KIND.is_empty() {
            let entry = KeyDefinition {
                path: join(path, "NAME"),
                description: "An entry with a name of your choice. Other keys refer to the entry by this \
                    name."
                    .to_owned(),
                kind: "",
                range: String::new(),
                default: Json::Null,
                example: "",
            };
            keys.push(entry);
        }
        T::keys(&join(path, "NAME"), keys);
    }
}

/// Reads an entry of a list or map. An entry without a value has no default to fall back on, so it is read as a
/// section with no keys set, or else as empty text. Only free-form data for a provider can be null.
fn read_entry<T: SettingType>(
    path: &str,
    place: TextPosition,
    mut node: YamlNode,
    faults: &mut Faults,
) -> Option<T> {
    faults.add_yaml_place(path, place);
    if node.value == YamlValue::Null && T::KIND != ProviderValue::KIND {
        node.value =
            if T::KIND.is_empty() { YamlValue::Map(Vec::new()) } else { YamlValue::Text(String::new()) };
    }
    T::read(path, node, faults)
}

/// Free-form data for a provider. Such values may be secret, so they are never shown.
impl SettingType for ProviderValue {
    const KIND: &'static str = "any";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        add_nested_places(key, &node, faults);
        Some(provider_value(node.value))
    }

    fn show(&self) -> Json {
        REDACTED.into()
    }
}

/// Records the positions of all nested values, so that later checks can point at them.
fn add_nested_places(key: &str, node: &YamlNode, faults: &mut Faults) {
    match &node.value {
        YamlValue::Map(entries) => {
            for (name, node) in entries {
                let path = join(key, &name.text);
                faults.add_yaml_place(&path, node.position(name));
                add_nested_places(&path, node, faults);
            }
        }
        YamlValue::List(items) => {
            for (index, item) in items.iter().enumerate() {
                let path = format!("{key}[{index}]");
                faults.add_yaml_place(&path, item.place);
                add_nested_places(&path, item, faults);
            }
        }
        _ => {}
    }
}

/// Converts a value. Integers keep all digits up to 64 bits; larger numbers are floats, so write them as
/// strings, which convert to numbers without loss. The last of several equal keys wins.
fn provider_value(value: YamlValue) -> ProviderValue {
    match value {
        YamlValue::Null => ProviderValue::Null,
        YamlValue::Bool(flag) => flag.into(),
        YamlValue::Integer(number) => number.into(),
        YamlValue::Float(number) => {
            Number::try_from(number).map_or_else(|_| number.to_string().into(), ProviderValue::from)
        }
        YamlValue::Text(text) => text.into(),
        YamlValue::List(items) => items.into_iter().map(|item| provider_value(item.value)).collect(),
        YamlValue::Map(entries) => ProviderValue::Object(
            entries.into_iter().map(|(key, node)| (key.text, provider_value(node.value))).collect(),
        ),
    }
}

/// The configuration of a provider. Its values are hidden in messages, because they may be secret.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HiddenMembers(pub Members);

impl SettingType for HiddenMembers {
    const KIND: &'static str = "map";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        hide_all(&node, faults);
        if !matches!(node.value, YamlValue::Map(_)) {
            // Not `reject_type`, whose message would show the value.
            let what = format!("the value must be a mapping but is {}", node.value.kind());
            return faults.reject(key, what, "write its keys on the following lines, indented with spaces");
        }
        Members::read(key, node, faults).map(Self)
    }

    fn show(&self) -> Json {
        self.0.show()
    }
}

fn hide_all(node: &YamlNode, faults: &mut Faults) {
    match &node.value {
        YamlValue::Map(entries) => entries.iter().for_each(|(_, node)| hide_all(node, faults)),
        YamlValue::List(items) => items.iter().for_each(|item| hide_all(item, faults)),
        _ => faults.hide(node.place),
    }
}

impl SettingType for LogTarget {
    const KIND: &'static str = "text";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let text = text(key, node, faults)?;
        Some(match text.to_ascii_lowercase().as_str() {
            "" | "stdout" => Self::Stdout,
            "stderr" => Self::Stderr,
            "discard" => Self::Discard,
            _ => Self::File(text.into()),
        })
    }

    fn show(&self) -> Json {
        match self {
            Self::Stdout => "stdout".into(),
            Self::Stderr => "stderr".into(),
            Self::Discard => "discard".into(),
            Self::File(path) => path.show(),
        }
    }
}

impl SettingType for LogLevel {
    const KIND: &'static str = "`debug`, `info`, `warn`, `error` or `fatal`";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let text = text(key, node, faults)?;
        Some(match text.to_ascii_lowercase().as_str() {
            "debug" => Self::Debug,
            "" | "info" => Self::Info,
            "warn" => Self::Warn,
            "error" | "fatal" => Self::Error,
            _ => {
                let what = format!("unknown log level {text:?}; warn is used, as in Choria");
                faults.warning(key, what, "use debug, info, warn, error or fatal");
                Self::Warn
            }
        })
    }

    fn show(&self) -> Json {
        format!("{self:?}").to_lowercase().into()
    }
}

crate::choices! {
    UndoRequest { "auto" => Auto, "always" => Always, "never" => Never }
    AnyEncoding { "nested" => Nested, "plain" => Plain, "cty" => Cty }
}
