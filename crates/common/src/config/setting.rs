//! How keys of the YAML file are defined.
//!
//! `section!` defines a map of the file as a struct with one field for each key: its description, type and
//! default, and optionally the range of its values and an example. Everything else comes from this
//! definition: reading the file, the view without secrets (`quartermaster config`), the default file and the
//! reference.
//!
//! Files of Choria Provisioner must keep their meaning. So keys ignore case, and may be repeated.

use std::ops::RangeBounds;

use crate::suggest::near;
use serde_json::Value as Json;

use super::fault::Faults;
use super::yaml::{self, YamlNode, YamlValue};

/// The type of a value in the YAML file.
pub trait SettingType: Sized {
    /// Its name in the reference. Empty for a map with keys of its own.
    const KIND: &'static str;

    /// Converts a value that isn't null. Returns `None` if the default applies, after reporting what is wrong
    /// with the value.
    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self>;

    /// Reads the keys of a section from a map that has other keys, too.
    fn read_keys(_map: &mut Map<'_>) -> Option<Self> {
        None
    }

    /// The value as in the file, without secrets.
    fn show(&self) -> Json;

    /// Adds the keys inside of such a value. `path` is its own.
    fn keys(_path: &str, _keys: &mut Vec<KeyDefinition>) {}
}

#[derive(Debug, Clone)]
pub struct KeyDefinition {
    /// The full path, such as `retry.first`. A name that the user chooses is `NAME`, and positions in lists are left
    /// out.
    pub path: String,
    pub description: String,
    /// The type; empty for a map with keys of its own.
    pub kind: &'static str,
    /// The possible values, such as `at least 1m`; may be empty.
    pub range: String,
    pub default: Json,
    /// An example in YAML; may be empty.
    pub example: &'static str,
}

impl KeyDefinition {
    /// The default in YAML; `None` if there is none or it is empty.
    pub fn default_text(&self) -> Option<String> {
        let is_empty = match &self.default {
            Json::Null => true,
            Json::String(text) => text.is_empty(),
            Json::Array(items) => items.is_empty(),
            Json::Object(members) => members.is_empty(),
            Json::Bool(_) | Json::Number(_) => false,
        };
        (!is_empty).then(|| yaml_text(&self.default))
    }
}

/// Quotes as little as possible, and never with escapes, because people read and copy these defaults. That only
/// suits our own texts: `flow_style` in `src/site` writes any value.
fn yaml_text(value: &Json) -> String {
    match value {
        Json::String(text) => {
            // A text needs no quotes if it is read back unchanged, even inside of a list.
            let read = yaml::parse(&format!("[{text}]")).ok().and_then(|document| document.root);
            let is_plain = read.is_some_and(|root| match root.value {
                YamlValue::List(items) => {
                    matches!(items.as_slice(), [item] if item.value == YamlValue::Text(text.clone()))
                }
                _ => false,
            });
            if is_plain { text.clone() } else { format!("'{}'", text.replace('\'', "''")) }
        }
        Json::Array(items) => format!("[{}]", items.iter().map(yaml_text).collect::<Vec<_>>().join(", ")),
        other => other.to_string(),
    }
}

/// Adds a key and those inside of its value.
pub fn add_key<T: SettingType>(
    keys: &mut Vec<KeyDefinition>,
    (outer, key): (&str, &str),
    description: &str,
    range: String,
    default: &T,
    example: &'static str,
) {
    // A section with `as ""` has no key of its own: its keys belong to the outer map.
    if key.is_empty() {
        return T::keys(outer, keys);
    }

    let path = join(outer, key);
    let own = path.clone();
    let description = description.trim().to_owned();
    keys.push(KeyDefinition { path, description, kind: T::KIND, range, default: default.show(), example });
    T::keys(&own, keys);
}

/// Defines a map of the YAML file; see the description of this module. Fields after `and` are not keys of the
/// file.
///
/// A field has the name of its key, unless `as "key"` follows it. With `as ""`, it is a section whose keys
/// are in the same map. That way, the settings of a part are their own section.
///
/// With only a name and keys, it defines the keys of an existing struct, whose `Default` has their defaults.
#[macro_export]
macro_rules! section {
    ( $(#[$about:meta])* pub struct $name:ident {} ) => {
        $(#[$about])*
        #[derive(Clone, Default)]
        pub struct $name {}

        impl $crate::config::SettingType for $name {
            const KIND: &'static str = "";

            fn read(key: &str, node: $crate::config::yaml::YamlNode, faults: &mut $crate::config::Faults) -> Option<Self> {
                $crate::config::setting::Map::open(key, node, faults)?.close();
                Some(Self {})
            }

            fn show(&self) -> serde_json::Value {
                $crate::config::setting::show_keys([])
            }
        }
    };
    (
        $(#[$about:meta])*
        pub struct $name:ident {
            $(
                $(#[doc = $doc:literal])+
                $key:ident $(as $written:literal)?: $type:ty = $default:expr $(, in $range:expr)? $(, example $example:literal)?;
            )+
        }
        $( and { $( $(#[doc = $note:literal])* $(#[cfg($when:meta)])? $field:ident: $kind:ty = $value:expr; )+ } )?
    ) => {
        $(#[$about])*
        #[derive(Clone)]
        pub struct $name {
            $( $(#[doc = $doc])+ pub $key: $type, )+
            $( $( $(#[doc = $note])* $(#[cfg($when)])? pub $field: $kind, )+ )?
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $( $key: $default, )+ $( $( $(#[cfg($when)])? $field: $value, )+ )? }
            }
        }

        $crate::section! { $name: $( $(#[doc = $doc])+ $key $(as $written)? $(, in $range)? $(, example $example)?; )+ }
    };
    (
        $name:ident: $( $(#[doc = $doc:literal])+ $key:ident $(as $written:literal)? $(, in $range:expr)? $(, example $example:literal)?; )+
    ) => {
        // The block keeps these imports local.
        const _: () = {
            use $crate::config::setting::{KeyDefinition, Map, SettingType, add_key};
            use $crate::config::{Faults, yaml::YamlNode};

            impl SettingType for $name {
                const KIND: &'static str = "";

                fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
                    let mut map = Map::open(key, node, faults)?;
                    let section = Self::read_keys(&mut map);
                    map.close();
                    section
                }

                fn read_keys(map: &mut Map<'_>) -> Option<Self> {
                    let mut section = Self::default();
                    $(
                        // The name after `as` if there is one, or else that of the field.
                        let key = [$($written,)? stringify!($key)][0];
                        let value = map.read(key);
                        $( let value = value.filter(|value| map.check_range(key, value, &section.$key, &($range))); )?
                        if let Some(value) = value {
                            section.$key = value;
                        }
                    )+
                    Some(section)
                }

                fn show(&self) -> serde_json::Value {
                    $crate::config::setting::show_keys([$( ([$($written,)? stringify!($key)][0], self.$key.show()) ),+])
                }

                fn keys(path: &str, keys: &mut Vec<KeyDefinition>) {
                    let default = Self::default();
                    $(
                        add_key(
                            keys,
                            (path, [$($written,)? stringify!($key)][0]),
                            concat!($( $doc ),+),
                            [$( $crate::config::setting::range_text(&default.$key, &($range)), )? String::new()].concat(),
                            &default.$key,
                            concat!("" $(, $example)?),
                        );
                    )+
                }
            }
        };
    };
}

/// The keys of a section as one map.
pub fn show_keys<const N: usize>(keys: [(&str, Json); N]) -> Json {
    let mut map = serde_json::Map::new();
    for entry in keys {
        match entry {
            ("", Json::Object(inner)) => map.extend(inner),
            (key, value) => drop(map.insert(key.to_owned(), value)),
        }
    }
    map.into()
}

/// A type whose values are words.
pub trait Choice: Copy + PartialEq + 'static {
    /// The words in the file. If a value has several, the first is shown.
    const WORDS: &'static [(&'static str, Self)];

    fn word(self) -> &'static str {
        Self::WORDS.iter().find(|(_, value)| *value == self).map_or("", |(word, _)| word)
    }
}

/// Defines enums with the words of their values, or only the words of existing enums.
#[macro_export]
macro_rules! choices {
    ($( $(#[$about:meta])* pub enum $name:ident { $( $(#[$note:meta])* $word:literal => $value:ident ),+ $(,)? } )+) => {
        $(
            $(#[$about])*
            #[derive(Debug, Clone, Copy, PartialEq, Eq)]
            pub enum $name { $( $(#[$note])* $value ),+ }
        )+

        $crate::choices! { $( $name { $($word => $value),+ } )+ }
    };
    ($( $name:ident { $first:literal => $variant:ident $(, $word:literal => $other:ident)* } )+) => {$(
        // The block keeps these imports local.
        const _: () = {
            use $crate::config::setting::{Choice, SettingType, read_choice};
            use $crate::config::{Faults, yaml::YamlNode};

            impl Choice for $name {
                const WORDS: &'static [(&'static str, Self)] =
                    &[($first, Self::$variant) $(, ($word, Self::$other))*];
            }

            impl SettingType for $name {
                const KIND: &'static str = concat!("`", $first, "`" $(, " or `", $word, "`")*);

                fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
                    read_choice(key, node, faults)
                }

                fn show(&self) -> serde_json::Value {
                    self.word().into()
                }
            }
        };
    )+};
}

pub fn read_choice<T: Choice + SettingType>(key: &str, node: YamlNode, faults: &mut Faults) -> Option<T> {
    let text = text(key, node, faults)?;
    let found = T::WORDS.iter().find(|(word, _)| word.eq_ignore_ascii_case(&text));

    if found.is_none() {
        faults.error(key, format!("{text:?} is not a valid value"), &format!("use {}", T::KIND));
    }
    found.map(|(_, value)| *value)
}

/// The range in words, such as `between 5s and 1h`.
pub fn range_text<T: SettingType>(_: &T, range: &impl RangeBounds<T>) -> String {
    use std::ops::Bound::{Excluded, Included, Unbounded};
    let limit = |bound| match bound {
        Included(value) | Excluded(value) => Some(value_text(&T::show(value))),
        Unbounded => None,
    };

    match (limit(range.start_bound()), limit(range.end_bound())) {
        (Some(least), Some(most)) => format!("between {least} and {most}"),
        (Some(least), None) => format!("at least {least}"),
        (None, Some(most)) => format!("at most {most}"),
        (None, None) => String::new(),
    }
}

fn value_text(value: &Json) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Joins a path and a key.
pub fn join(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

/// A map of the file while its keys are read.
pub struct Map<'f> {
    path: String,
    entries: Vec<(yaml::YamlKey, YamlNode)>,
    /// The keys that were asked for.
    known: Vec<&'static str>,
    faults: &'f mut Faults,
}

impl<'f> Map<'f> {
    /// Returns `None` and adds an error if the value isn't a map.
    pub fn open(path: &str, node: YamlNode, faults: &'f mut Faults) -> Option<Self> {
        match node.value {
            YamlValue::Map(entries) => {
                Some(Self { path: path.to_owned(), entries, known: Vec::new(), faults })
            }
            other => {
                let what = format!("the value must be a mapping but is {}", other.kind());
                faults.reject(path, what, "write its keys on the following lines, indented with spaces")
            }
        }
    }

    /// Reads the value of `key`. Returns `None` if it is unset, null or invalid.
    pub fn read<T: SettingType>(&mut self, key: &'static str) -> Option<T> {
        if key.is_empty() {
            // A section with `as ""` has its keys in this same map.
            return T::read_keys(self);
        }

        self.known.push(key);
        let (path, node) = (join(&self.path, key), self.take(key)?);
        if node.value == YamlValue::Null {
            self.faults.unset(&path);
            return None;
        }

        T::read(&path, node, self.faults)
    }

    /// Takes all spellings of `key` and returns the value that the Choria Provisioner would use: among equal
    /// spellings the last in the file, among different ones the last in alphabetical order.
    fn take(&mut self, key: &str) -> Option<YamlNode> {
        let (mut found, rest): (Vec<_>, Vec<_>) = std::mem::take(&mut self.entries)
            .into_iter()
            .partition(|(known, _)| known.text.eq_ignore_ascii_case(key));
        self.entries = rest;

        found.sort_by(|(a, _), (b, _)| a.text.cmp(&b.text));
        let count = found.len();
        // `null` overrides an earlier value with the same spelling, but not one with another spelling.
        let last = found.iter().enumerate().rev().find(|(index, (key, node))| {
            let shadowed = found.get(index.saturating_add(1)).is_some_and(|(next, _)| next.text == key.text);
            !shadowed && node.value != YamlValue::Null
        });
        let at = last.map_or(count.saturating_sub(1), |(index, _)| index);
        if at >= count {
            return None;
        }

        let (written, node) = found.remove(at);
        let path = join(&self.path, key);
        self.faults.add_yaml_place(&path, written.place);

        if written.text != key {
            let what = format!("the key is written `{}`", written.text);
            self.faults.error_if_strict(
                &path,
                what,
                &format!("write `{key}`; only its lower-case form is documented"),
            );
        }

        if count > 1 {
            let lines: Vec<String> = found.iter().map(|(other, _)| other.place.line.to_string()).collect();
            let what = format!(
                "the key is set more than once; this line is used, and line {} is ignored",
                lines.join(", ")
            );
            self.faults.error_if_strict(&path, what, "remove the duplicates");
        }

        // The problems above point at the key. Later ones are about its value.
        self.faults.add_yaml_place(&path, node.position(&written));
        Some(node)
    }

    /// Reports a value outside of its range.
    pub fn check_range<T: SettingType + PartialOrd>(
        &mut self,
        key: &str,
        value: &T,
        default: &T,
        range: &impl RangeBounds<T>,
    ) -> bool {
        let is_in_range = range.contains(value);
        if !is_in_range {
            let what = format!(
                "the value must be {} but is {}",
                range_text(value, range),
                value_text(&value.show())
            );
            let help = match default.show() {
                Json::Null => "remove the key to use the default".to_owned(),
                default => format!("the default is {}", value_text(&default)),
            };
            self.faults.error(&join(&self.path, key), what, &help);
        }
        is_in_range
    }

    /// Reports all keys that were not read as unknown.
    pub fn close(self) {
        let schema = self.faults.schema();
        let is_inherited = |key: &str| schema.inherited_keys.contains(&key);
        let is_own_section = !self.path.is_empty() && !is_inherited(&self.path);

        for (key, _) in &self.entries {
            let path = join(&self.path, &key.text);
            self.faults.add_yaml_place(&path, key.place);
            let similar = nearest_key(&self.path, &self.known, schema.keys, &key.text);
            let help = match &similar {
                Some(known) => format!("did you mean `{known}`?"),
                None => schema.unknown_key_help.to_owned(),
            };

            // The keys in sections have short and common names, so only an exact one counts as misplaced.
            let is_intended_key = |known: &str| match known.rsplit_once('.') {
                Some((_, name)) => [known, name].iter().any(|form| form.eq_ignore_ascii_case(&key.text)),
                None => true,
            };
            let resembles_own_key =
                similar.is_some_and(|known| !is_inherited(&known) && is_intended_key(&known));
            if self.faults.strict || is_own_section || resembles_own_key {
                self.faults.refuse_unknown(&path, &help);
            } else {
                self.faults.warning(&path, "unknown key; it is ignored", &help);
            }
        }
    }
}

/// Finds the known key most similar to `written` and returns its path. A key with exactly this name in
/// another map comes first, because it is probably just misplaced. Then come similar keys of the same map,
/// and last similar ones elsewhere.
fn nearest_key(path: &str, known: &[&str], all: &[KeyDefinition], written: &str) -> Option<String> {
    // From other maps, only consider those without names chosen by the user.
    let elsewhere = all.iter().map(|key| key.path.as_str()).filter(|path| path.matches('.').count() < 2);
    let name_of = |path: &'_ str| path.rsplit('.').next().unwrap_or_default().to_owned();
    let with_name = |name: &str| elsewhere.clone().find(|path| *path == name || name_of(path) == name);
    let names: Vec<String> = elsewhere.clone().map(name_of).collect();

    let misplaced = with_name(&written.to_ascii_lowercase()).map(str::to_owned);
    misplaced
        .or_else(|| near(written, known.iter().copied()).map(|key| join(path, key)))
        .or_else(|| near(written, names.iter().map(String::as_str)).and_then(with_name).map(str::to_owned))
}

/// Converts a value that must be text.
pub fn text(key: &str, node: YamlNode, faults: &mut Faults) -> Option<String> {
    match node.value {
        YamlValue::Text(text) => Some(text),
        YamlValue::List(_) | YamlValue::Map(_) => {
            reject_type(key, &node.value, "text", "write a single value after the colon", faults)
        }
        _ => reject_type(key, &node.value, "text", "put the value in quotes", faults),
    }
}

pub(crate) fn reject_type<T>(
    key: &str,
    value: &YamlValue,
    wanted: &str,
    help: &str,
    faults: &mut Faults,
) -> Option<T> {
    let found = match value {
        YamlValue::Bool(value) => format!(" ({value})"),
        YamlValue::Integer(value) => format!(" ({value})"),
        YamlValue::Float(value) => format!(" ({value})"),
        YamlValue::Text(value) => format!(" ({:?})", value.chars().take(40).collect::<String>()),
        YamlValue::Null | YamlValue::List(_) | YamlValue::Map(_) => String::new(),
    };

    faults.reject(key, format!("the value must be {wanted} but is {}{found}", value.kind()), help)
}
