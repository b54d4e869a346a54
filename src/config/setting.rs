//! How keys of the YAML file are defined.
//!
//! `section!` defines a map of the file as a struct with one field for each key: its description, type and default, and optionally
//! the range of its values and an example. Everything else comes from this definition: reading the file, the view without secrets
//! (`quartermaster config`), the default file and the reference.

use std::ops::RangeBounds;

use serde_json::Value as Json;

use super::fault::Faults;
use super::keys::KEYS;
use super::yaml::{self, YamlNode, YamlValue};

/// The type of a value in the YAML file.
pub trait SettingType: Sized {
    /// Its name in the reference. Empty for a map with keys of its own.
    const KIND: &'static str;

    /// Converts a value that isn't null. Returns `None` if the default applies, after reporting what is wrong with the value.
    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self>;

    /// The value as in the file, without secrets.
    fn show(&self) -> Json;

    /// Adds the keys inside of such a value. `path` is its own.
    fn keys(_path: &str, _keys: &mut Vec<KeyDefinition>) {}
}

/// The definition of a key.
#[derive(Debug, Clone)]
pub struct KeyDefinition {
    /// The full path, such as `retry.first`. A name that the site chooses is `NAME`, and positions in lists are left out.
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

/// Adds a key and those inside of its value.
pub fn add_key<T: SettingType>(
    keys: &mut Vec<KeyDefinition>,
    path: String,
    description: &str,
    range: String,
    default: &T,
    example: &'static str,
) {
    let own = path.clone();
    let description = description.trim().to_owned();
    keys.push(KeyDefinition { path, description, kind: T::KIND, range, default: default.show(), example });
    T::keys(&own, keys);
}

/// Defines a map of the YAML file; see the description of this module. Fields after `and` are not keys of the file.
///
/// With only a name and keys, it defines the keys of an existing struct, whose `Default` has their defaults.
macro_rules! section {
    (
        $(#[$about:meta])*
        pub struct $name:ident {
            $(
                $(#[doc = $doc:literal])+
                $key:ident: $type:ty = $default:expr $(, in $range:expr)? $(, example $example:literal)?;
            )+
        }
        $( and { $( $(#[$note:meta])* $field:ident: $kind:ty = $value:expr; )+ } )?
    ) => {
        $(#[$about])*
        #[derive(Debug, Clone)]
        pub struct $name {
            $( $(#[doc = $doc])+ pub $key: $type, )+
            $( $( $(#[$note])* pub $field: $kind, )+ )?
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $( $key: $default, )+ $( $( $field: $value, )+ )? }
            }
        }

        section! { $name: $( $(#[doc = $doc])+ $key $(, in $range)? $(, example $example)?; )+ }
    };
    (
        $name:ident: $( $(#[doc = $doc:literal])+ $key:ident $(, in $range:expr)? $(, example $example:literal)?; )+
    ) => {
        // The block keeps these imports local.
        const _: () = {
            use $crate::config::setting::{KeyDefinition, Map, SettingType, add_key, join};
            use $crate::config::{Faults, yaml::YamlNode};

            impl SettingType for $name {
                const KIND: &'static str = "";

                fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
                    let mut map = Map::open(key, node, faults)?;
                    let mut section = Self::default();
                    $(
                        let value = map.read(stringify!($key));
                        $(
                            let value = value
                                .filter(|value| map.is_within(stringify!($key), value, &section.$key, &($range)));
                        )?
                        if let Some(value) = value {
                            section.$key = value;
                        }
                    )+
                    map.close(&[$( stringify!($key) ),+]);
                    Some(section)
                }

                fn show(&self) -> serde_json::Value {
                    let keys = [$( (stringify!($key), self.$key.show()) ),+];
                    keys.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
                }

                fn keys(path: &str, keys: &mut Vec<KeyDefinition>) {
                    let unset = Self::default();
                    $(
                        add_key(
                            keys,
                            join(path, stringify!($key)),
                            concat!($( $doc ),+),
                            String::new() $( + &$crate::config::setting::range_text(&unset.$key, &($range)) )?,
                            &unset.$key,
                            concat!("" $(, $example)?),
                        );
                    )+
                }
            }
        };
    };
}
pub(super) use section;

/// A type whose values are words.
pub trait Choice: Copy + PartialEq + 'static {
    /// The words in the file. If a value has several, the first is shown.
    const WORDS: &'static [(&'static str, Self)];

    fn word(self) -> &'static str {
        Self::WORDS.iter().find(|(_, value)| *value == self).map_or("", |(word, _)| word)
    }
}

/// Defines enums with the words of their values, or only the words of existing enums.
macro_rules! choices {
    ($( $(#[$about:meta])* pub enum $name:ident { $( $(#[$note:meta])* $word:literal => $value:ident ),+ $(,)? } )+) => {
        $(
            $(#[$about])*
            #[derive(Debug, Clone, Copy, PartialEq, Eq)]
            pub enum $name { $( $(#[$note])* $value ),+ }
        )+

        choices! { $( $name { $($word => $value),+ } )+ }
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
pub(super) use choices;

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
        Included(value) | Excluded(value) => Some(shown(&T::show(value))),
        Unbounded => None,
    };
    match (limit(range.start_bound()), limit(range.end_bound())) {
        (Some(least), Some(most)) => format!("between {least} and {most}"),
        (Some(least), None) => format!("at least {least}"),
        (None, Some(most)) => format!("at most {most}"),
        (None, None) => String::new(),
    }
}

fn shown(value: &Json) -> String {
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
    faults: &'f mut Faults,
}

impl<'f> Map<'f> {
    /// Returns `None` and adds an error if the value isn't a map.
    pub fn open(path: &str, node: YamlNode, faults: &'f mut Faults) -> Option<Self> {
        match node.value {
            YamlValue::Map(entries) => Some(Self { path: path.to_owned(), entries, faults }),
            other => {
                let what = format!("it must be a map but is {}", other.kind());
                faults.reject(path, what, "write its keys on the following lines, indented with spaces")
            }
        }
    }

    /// Reads the value of `key`. Returns `None` if it is unset, null or invalid.
    pub fn read<T: SettingType>(&mut self, key: &str) -> Option<T> {
        let (path, node) = (join(&self.path, key), self.take(key)?);
        if node.value == YamlValue::Null {
            self.faults.unset(&path);
            return None;
        }
        T::read(&path, node, self.faults)
    }

    /// Takes all spellings of `key` and returns the value that the Choria Provisioner would use: among equal spellings the last
    /// in the file, among different ones the last in alphabetical order.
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
        self.faults.locate(&path, written.place);
        if written.text != key {
            let what = format!("it is written `{}`", written.text);
            self.faults.error_if_strict(
                &path,
                what,
                &format!("write `{key}`; only its lower-case form is documented"),
            );
        }
        if count > 1 {
            let lines: Vec<String> = found.iter().map(|(other, _)| other.place.line.to_string()).collect();
            let what =
                format!("it is set more than once; this line is used, line {} is ignored", lines.join(", "));
            self.faults.error_if_strict(&path, what, "remove all but one");
        }
        self.faults.locate(&path, node.position(&written));
        Some(node)
    }

    /// Reports a value outside of its range.
    pub fn is_within<T: SettingType + PartialOrd>(
        &mut self,
        key: &str,
        value: &T,
        default: &T,
        range: &impl RangeBounds<T>,
    ) -> bool {
        let is_within = range.contains(value);
        if !is_within {
            let what = format!("it must be {} but is {}", range_text(value, range), shown(&value.show()));
            let help = match default.show() {
                Json::Null => "remove it for the default".to_owned(),
                default => format!("the default is {}", shown(&default)),
            };
            self.faults.error(&join(&self.path, key), what, &help);
        }
        is_within
    }

    /// Reports all keys that were not read as unknown. `known` are the keys of this map.
    pub fn close(self, known: &[&str]) {
        for (key, _) in &self.entries {
            let path = join(&self.path, &key.text);
            self.faults.locate(&path, key.place);
            let help = match nearest(&self.path, known, &key.text) {
                Some(known) => format!("did you mean `{known}`?"),
                None => "remove it; `quartermaster check --print-default` lists every key".to_owned(),
            };
            let what = if self.faults.strict { "unknown key" } else { "unknown key; it is ignored" };
            self.faults.error_if_strict(&path, what, &help);
        }
    }
}

/// Finds the known key most similar to `written` and returns its path. Keys of the same map are preferred; others are considered
/// because a key may be in the wrong place.
fn nearest(path: &str, known: &[&str], written: &str) -> Option<String> {
    let written = written.to_ascii_lowercase().replace('-', "_");
    let here = known.iter().map(|key| (join(path, key), true));
    // From other maps, only consider those without names chosen by the site.
    let elsewhere = KEYS.iter().filter(|key| key.path.matches('.').count() < 2);
    let mut best: Option<(f64, String)> = None;
    for (path, is_here) in here.chain(elsewhere.map(|key| (key.path.clone(), false))) {
        let name = path.rsplit('.').next().unwrap_or(&path);
        let likeness = strsim::jaro_winkler(&written, name)
            .max(strsim::jaro_winkler(&written.replace('_', ""), &name.replace('_', "")));
        let edits = strsim::damerau_levenshtein(&written, name);
        let dotted = if path == written { 1.0 } else { 0.0 };
        let score = f64::max(likeness, dotted) + if is_here { 0.02 } else { 0.0 };
        let is_near = likeness > 0.88 || edits <= 1 || dotted > 0.0;
        if is_near && best.as_ref().is_none_or(|(known, _)| score > *known) {
            best = Some((score, path));
        }
    }
    best.map(|(_, path)| path)
}

/// Converts a value that must be text.
pub fn text(key: &str, node: YamlNode, faults: &mut Faults) -> Option<String> {
    match node.value {
        YamlValue::Text(text) => Some(text),
        YamlValue::List(_) | YamlValue::Map(_) => {
            wrong(key, &node.value, "text", "write a single value after the colon", faults)
        }
        _ => wrong(key, &node.value, "text", "put the value in quotes", faults),
    }
}

/// Reports a value of the wrong type.
pub fn wrong<T>(key: &str, value: &YamlValue, wanted: &str, help: &str, faults: &mut Faults) -> Option<T> {
    let found = match value {
        YamlValue::Bool(value) => format!(" ({value})"),
        YamlValue::Integer(value) => format!(" ({value})"),
        YamlValue::Float(value) => format!(" ({value})"),
        YamlValue::Text(value) => format!(" ({:?})", value.chars().take(40).collect::<String>()),
        YamlValue::Null | YamlValue::List(_) | YamlValue::Map(_) => String::new(),
    };
    faults.reject(key, format!("it must be {wanted} but is {}{found}", value.kind()), help)
}
