//! The texts from which earlier releases computed the digest of a schema.
//!
//! Lock files and run records store that digest to detect changes, so an unchanged schema must still match after
//! an upgrade. The releases read defaults and marks of paths differently, so each one's text is derived from what
//! the provider wrote. They are named by their commit.

use zeroize::Zeroizing;

use crate::provider::{AttrSchema, Limits, Schema, Type, Value, validate};

/// The fields with which a schema marked an attribute as a file path.
#[derive(Debug, Clone, Copy, Default)]
pub struct PathMarks {
    pub(super) has_path: bool,
    pub(super) has_x_path: bool,
}

/// Schemas are compared by their meaning, not by how they were written.
impl PartialEq for PathMarks {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for PathMarks {}

/// The value of a default that is JSON in a string. Most strings are valid defaults of the types `string` and
/// `any`, so for these the JSON must begin with a quote or a bracket.
fn default_in_string(ty: &Type, default: &Value) -> Option<Value> {
    let text = default.as_str().filter(|text| match ty {
        Type::String => text.starts_with('"'),
        Type::Any => text.starts_with(['"', '{', '[']),
        _ => true,
    })?;
    validate(ty, &Value::from_json(text, &Limits::PROVIDER).ok()?).ok()
}

/// A default as 929d29f read it: decoded and converted.
fn default_929d29f(ty: &Type, default: &Value) -> Option<Value> {
    let value = default_in_string(ty, default).or_else(|| validate(ty, default).ok());
    Some(value.unwrap_or_else(|| default.clone())).filter(|value| !value.is_null())
}

/// That release only knew `x_path`.
fn read_as_929d29f(attr: &mut AttrSchema) {
    attr.is_path = attr.path_marks.has_x_path;
    attr.default = attr.default.as_ref().and_then(|default| default_929d29f(&attr.ty, default));
}

impl Schema {
    /// The canonical JSON of the schema, as this and each earlier release writes it.
    pub fn canonical_forms(&self) -> [Zeroizing<String>; 5] {
        [
            self.to_value().to_canonical(),
            self.canonical_b3269a25(),
            self.canonical_of_scenario(),
            self.canonical_313d80b9(),
            self.canonical_929d29f(),
        ]
    }

    /// That release decoded a default in a string if it was invalid as it was written.
    fn canonical_b3269a25(&self) -> Zeroizing<String> {
        let mut schema = self.clone();
        for attr in schema.all_attrs() {
            if let Some(default) = &attr.default
                && validate(&attr.ty, default).is_err()
                && let Some(decoded) = default_in_string(&attr.ty, default)
            {
                attr.default = Some(decoded).filter(|decoded| !decoded.is_null());
            }
        }

        schema.to_value().to_canonical()
    }

    /// For HCL scenarios and with `compat.values: legacy`, releases up to b3269a25 read a schema as 929d29f did.
    fn canonical_of_scenario(&self) -> Zeroizing<String> {
        let mut schema = self.clone();
        schema.all_attrs().for_each(read_as_929d29f);
        schema.to_value().to_canonical()
    }

    /// That release ignored `x_path` in the configuration. An action's attribute with the name `file` is a path
    /// without any mark.
    fn canonical_313d80b9(&self) -> Zeroizing<String> {
        let mut schema = self.clone();
        for attr in schema.config.values_mut() {
            attr.is_path = attr.path_marks.has_path;
        }
        for (name, attr) in schema.actions.values_mut().flat_map(|action| &mut action.attrs) {
            attr.is_path = attr.path_marks.has_x_path || name == "file";
        }

        schema.to_value().to_canonical()
    }

    /// That release put a default into a string if it would otherwise be read as another value.
    fn canonical_929d29f(&self) -> Zeroizing<String> {
        let mut schema = self.clone();
        for attr in schema.all_attrs() {
            read_as_929d29f(attr);
            if let Some(default) = &attr.default
                && default_929d29f(&attr.ty, default).as_ref() != Some(default)
            {
                attr.default = Some(default.to_json().into());
            }
        }

        schema.to_value_with("x_path").to_canonical()
    }
}
