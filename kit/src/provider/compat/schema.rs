//! Earlier forms of schemas, and the texts of which earlier releases computed their digests.
//!
//! A schema's digest is stored in lock files and records of runs to detect changes, so an unchanged schema
//! must still match after an upgrade. `AttrCompat` therefore keeps what was written, and each release's text
//! is derived from that. Releases are named by their commit, and *legacy* means the rules of 929d29f.

use zeroize::Zeroizing;

use super::{AnyEncoding, OldForm, ValueRules};
use crate::provider::convert::{unwrap_any, unwrap_every_any, wrap_any, wrap_every_any};
use crate::provider::{AttrSchema, Limits, Schema, Type, Value, Warning, validate};

/// How an attribute was declared, and the rules for its values.
#[derive(Debug, Clone, Default)]
pub struct AttrCompat {
    /// The default as it was written, from which each release's reading of it can be derived.
    pub(in crate::provider) default: Option<Value>,
    /// Whether it was marked as a file path with the protocol's `path`.
    pub(in crate::provider) has_path: bool,
    /// Whether it was marked as one with our extension `x_path`.
    pub(in crate::provider) has_x_path: bool,
    pub(in crate::provider) rules: ValueRules,
}

/// Schemas are compared by their meaning, not by how they were written.
impl PartialEq for AttrCompat {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for AttrCompat {}

impl AnyEncoding {
    /// Wraps values of type `any` as `{"value":…,"type":…}`: those inside other types, none, or all.
    pub(in crate::provider) fn write(self, ty: &Type, value: Value) -> Value {
        match self {
            Self::Nested => wrap_any(ty, value),
            Self::Plain => value,
            Self::Cty => wrap_every_any(ty, &value),
        }
    }

    pub(in crate::provider) fn read(self, ty: &Type, value: Value) -> Value {
        match self {
            Self::Nested => unwrap_any(ty, value),
            Self::Plain => value,
            Self::Cty => unwrap_every_any(ty, &value),
        }
    }
}

/// The schema in the output of the subcommand `schema`, which may be wrapped like the response to `describe`.
pub fn unwrapped(document: &Value) -> (&Value, Option<Warning>) {
    // Every schema has `protocol`, so a document with it is no wrapper.
    match document.get("schema").filter(|_| document.get("protocol").is_none()) {
        Some(schema) => (schema, Some(OldForm::WrappedSchema.into())),
        None => (document, None),
    }
}

/// The schema in the response to `describe`, which may be bare like the output of the subcommand `schema`.
pub fn described(result: &Value) -> Option<(&Value, Option<Warning>)> {
    let bare = || result.get("protocol").map(|_| (result, Some(OldForm::BareSchema.into())));
    result.get("schema").map(|schema| (schema, None)).or_else(bare)
}

/// The value of a default that is JSON in a string. Most strings are valid defaults of the types `string` and
/// `any`, so for these the JSON must begin with a quote or a bracket.
pub fn default_in_string(ty: &Type, default: &Value) -> Option<Value> {
    let text = default.as_str().filter(|text| match ty {
        Type::String => text.starts_with('"'),
        Type::Any => text.starts_with(['"', '{', '[']),
        _ => true,
    })?;
    validate(ty, &Value::from_json(text, &Limits::PROVIDER).ok()?).ok()
}

/// A default as 929d29f read it: decoded and converted.
fn legacy_default(ty: &Type, default: &Value) -> Option<Value> {
    let value = default_in_string(ty, default).or_else(|| validate(ty, default).ok());
    Some(value.unwrap_or_else(|| default.clone())).filter(|value| !value.is_null())
}

impl AttrSchema {
    /// The rules for values of this attribute.
    pub const fn rules(&self) -> ValueRules {
        self.compat.rules
    }

    fn make_legacy(&mut self) {
        self.is_path = self.compat.has_x_path;
        self.default = self.compat.default.as_ref().and_then(|default| legacy_default(&self.ty, default));
    }
}

impl Schema {
    /// Applies these rules to all attributes and outputs.
    #[must_use]
    pub fn with_rules(mut self, rules: ValueRules) -> Self {
        for attr in self.all_attrs() {
            attr.compat.rules = rules;
            if rules.is_legacy {
                attr.make_legacy();
            }
        }

        self
    }

    /// The canonical JSON of the schema, as this and each earlier release writes it.
    pub fn canonical_forms(&self) -> [Zeroizing<String>; 3] {
        [self.to_value().to_canonical(), self.canonical_313d80b9(), self.canonical_929d29f()]
    }

    /// SHA-256 of the schema's canonical JSON, as release 313d80b9 computed it. Lock files accept this
    /// digest.
    ///
    /// It needs the feature `digest`, which `quartermaster-proto` turns on.
    #[cfg(feature = "digest")]
    pub fn digest(&self) -> [u8; 32] {
        use sha2::{Digest as _, Sha256};

        Sha256::digest(self.canonical_313d80b9().as_bytes()).into()
    }

    /// That release kept defaults as they were written, and ignored `x_path` in the configuration. An
    /// action's attribute with the name `file` is a path without any mark.
    fn canonical_313d80b9(&self) -> Zeroizing<String> {
        let mut schema = self.clone();
        for attr in schema.all_attrs() {
            attr.default.clone_from(&attr.compat.default);
        }
        for attr in schema.config.values_mut() {
            attr.is_path = attr.compat.has_path;
        }
        for (name, attr) in schema.actions.values_mut().flat_map(|action| &mut action.attrs) {
            attr.is_path = attr.compat.has_x_path || name == "file";
        }

        schema.to_value().to_canonical()
    }

    /// That release only knew `x_path`, and put a default into a string if it would otherwise be read as
    /// another value.
    fn canonical_929d29f(&self) -> Zeroizing<String> {
        let mut schema = self.clone();
        for attr in schema.all_attrs() {
            attr.make_legacy();
            if let Some(default) = &attr.default
                && legacy_default(&attr.ty, default).as_ref() != Some(default)
            {
                attr.default = Some(default.to_json().into());
            }
        }

        schema.to_value_with("x_path").to_canonical()
    }

    fn all_attrs(&mut self) -> impl Iterator<Item = &mut AttrSchema> {
        let actions = self.actions.values_mut();
        let of_actions = actions.flat_map(|action| action.attrs.values_mut().chain(&mut action.outputs));
        self.config.values_mut().chain(of_actions)
    }
}
