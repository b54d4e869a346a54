//! Decodes and validates the schemas of providers.
//!
//! The format comes from Orchard; members that begin with `x_` are our extensions. Reading continues after a
//! fault, so that up to `MAX_FAULTS` are reported at once, but a single one makes the schema invalid. A
//! derived reader would stop at the first.

use std::time::Duration;

use crate::provider::convert::validate_at;
use crate::provider::extension::optional_string_list;
use crate::provider::json::parse;
use crate::provider::wire::shown;
use crate::provider::{
    ActionSchema, AttrSchema, Attrs, Decoded, Extension, Extensions, HostCode, Limits, Members, PROTOCOL,
    Path, ProviderError, Schema, Type, Value, Warning, is_name,
};
use crate::text::escape_bounded;

/// An action's attribute with this name is always a path.
const FILE: &str = "file";
/// Maximum number of errors reported for a schema.
const MAX_FAULTS: usize = 50;
/// Maximum memory for the defaults and allowed values of a schema, in bytes.
// limit: a provider's schema: {bytes} in memory for defaults and allowed values
const MAX_VALUE_BYTES: usize = 16 << 20;

/// An error in a schema.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{place}: {message}")]
pub struct SchemaFault {
    /// Such as `actions.record_create.attrs.ttl`.
    pub place: String,
    /// What is wrong there, such as `expected a list of strings`.
    pub message: String,
}

/// Why a schema was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SchemaError {
    /// The schema is missing or not a JSON object.
    #[error("invalid schema: {0}")]
    Missing(String),
    /// The provider uses another version of the protocol.
    #[error("the provider uses protocol {found}, but the host application uses \"{PROTOCOL}\"")]
    Protocol {
        /// The provider's version, escaped and shortened.
        found: String,
    },
    /// Parts of the schema are invalid.
    #[error("{}", summarize_faults(.0))]
    Faults(Vec<SchemaFault>),
}

fn summarize_faults(faults: &[SchemaFault]) -> String {
    let Some(first) = faults.first() else { return "the schema is not valid".to_owned() };
    let more = if faults.len() > 1 { format!(" (and {} more)", faults.len() - 1) } else { String::new() };
    format!("{}{more}", escape_bounded(&first.to_string(), 260))
}

impl From<SchemaError> for ProviderError {
    fn from(error: SchemaError) -> Self {
        let code = match error {
            SchemaError::Protocol { .. } => HostCode::UnsupportedProtocol,
            SchemaError::Missing(_) | SchemaError::Faults(_) => HostCode::BadSchema,
        };

        let mut converted = Self::new(code, error.to_string());
        if let SchemaError::Faults(faults) = error {
            converted.detail = Some(faults.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"));
        }
        converted
    }
}

impl Schema {
    /// Decodes the output of the `schema` subcommand: one JSON document, on one or more lines.
    pub fn from_probe(stdout: &[u8]) -> Result<Decoded<Self>, SchemaError> {
        let missing = |what: String| Err(SchemaError::Missing(what));
        let text = match std::str::from_utf8(stdout) {
            Ok(text) if text.trim_ascii().is_empty() => return missing("the output is empty".to_owned()),
            Ok(text) if text.starts_with('\u{feff}') => {
                return missing(
                    "the output begins with a byte order mark; print the schema without it".to_owned(),
                );
            }
            Ok(text) => text,
            Err(error) => return missing(format!("the output is not UTF-8 at byte {}", error.valid_up_to())),
        };

        match parse(text, &Limits::PROVIDER_SCHEMA) {
            Err(error) => missing(format!("the output is not a single JSON document: {error}")),
            Ok(parsed) => {
                let mut read = Self::from_value(&parsed.value)?;
                read.warnings.extend(parsed.repeated_name.map(|name| Warning::Repeated { name }));
                Ok(read)
            }
        }
    }

    /// Decodes a schema.
    ///
    /// # Errors
    /// [`SchemaError`] with all problems found.
    pub fn from_value(document: &Value) -> Result<Decoded<Self>, SchemaError> {
        let members = document
            .as_object()
            .ok_or_else(|| SchemaError::Missing(format!("expected an object, found {}", document.kind())))?;

        if members.contains_key("schema") && !members.contains_key("protocol") {
            let what = "found an object with the field `schema`; provide the schema itself";
            return Err(SchemaError::Missing(what.to_owned()));
        }
        check_protocol(members.get("protocol"))?;

        let mut reader = SchemaReader { faults: Vec::new(), warnings: Vec::new(), value_bytes: 0 };
        let schema = reader.schema(members);
        if reader.faults.is_empty() {
            Ok(Decoded { value: schema, warnings: reader.warnings })
        } else {
            Err(SchemaError::Faults(reader.faults))
        }
    }
}

fn check_protocol(found: Option<&Value>) -> Result<(), SchemaError> {
    let found = match found {
        Some(Value::String(text)) if text.as_str() == PROTOCOL => return Ok(()),
        Some(Value::String(text)) => format!("\"{}\"", shown(text)),
        Some(Value::Number(number)) => format!("{} (a number)", shown(number.as_str())),
        Some(other) => format!("({})", other.kind()),
        None => "(not specified)".to_owned(),
    };
    Err(SchemaError::Protocol { found })
}

/// An object and its place in the schema.
struct SchemaObject<'a> {
    place: String,
    members: &'a Members,
}

impl<'a> SchemaObject<'a> {
    /// Returns a member; `None` if missing or null.
    fn get(&self, name: &str) -> Option<&'a Value> {
        self.members.get(name).filter(|value| !value.is_null())
    }

    fn place_of(&self, name: &str) -> String {
        if self.place.is_empty() { shown(name) } else { format!("{}.{}", self.place, shown(name)) }
    }
}

struct SchemaReader {
    faults: Vec<SchemaFault>,
    warnings: Vec<Warning>,
    /// The memory that defaults and allowed values take.
    value_bytes: usize,
}

impl SchemaReader {
    /// Counts a converted value, which can be much larger than its text. Returns `None` past the limit.
    fn charge_memory(&mut self, place: &str, value: Value) -> Option<Value> {
        self.value_bytes = self.value_bytes.saturating_add(value.footprint());
        if self.value_bytes > MAX_VALUE_BYTES {
            let limit = MAX_VALUE_BYTES >> 20;
            self.add_fault(
                place.to_owned(),
                format!("defaults and allowed values take more than {limit} MiB of memory"),
            );
            return None;
        }
        Some(value)
    }

    fn add_fault(&mut self, place: String, message: impl Into<String>) {
        if self.faults.len() < MAX_FAULTS {
            self.faults.push(SchemaFault { place, message: message.into() });
        }
    }

    fn warn(&mut self, place: String, message: &str) {
        if self.warnings.len() < MAX_FAULTS {
            self.warnings.push(Warning::Schema { place, message: message.to_owned() });
        }
    }

    fn schema(&mut self, members: &Members) -> Schema {
        let at = SchemaObject { place: String::new(), members };
        let name = self.text(&at, "name");
        if name.is_empty() {
            self.add_fault("name".to_owned(), "expected a non-empty string");
        }

        let mut schema = Schema {
            name,
            version: self.text(&at, "version"),
            config: self.attrs(&at, "config"),
            protocols: self.list_of_text(&at, "x_protocols"),
            ..Schema::default()
        };

        for (name, action) in self.named_objects(&at, "actions") {
            let action = self.action(&action);
            schema.actions.insert(name, action);
        }

        // After another fault, these may only be empty because they could not be read.
        if schema.version.is_empty() && self.faults.is_empty() {
            self.add_fault("version".to_owned(), "expected a non-empty string");
        }
        if schema.actions.is_empty() && self.faults.is_empty() {
            self.add_fault("actions".to_owned(), "expected at least one action");
        }

        schema.extensions = self.extensions(&at);
        schema
    }

    fn unexpected(&mut self, place: String, expected: &str, found: &Value) {
        self.add_fault(place, format!("expected {expected}, found {}", found.kind()));
    }

    /// Reads an optional member, and reports it if `read` doesn't accept its type.
    fn member<'a, T>(
        &mut self,
        at: &SchemaObject<'a>,
        name: &str,
        expected: &str,
        read: impl Fn(&'a Value) -> Option<T>,
    ) -> Option<T> {
        let value = at.get(name)?;
        let read = read(value);
        if read.is_none() {
            self.unexpected(at.place_of(name), expected, value);
        }
        read
    }

    fn object<'a>(&mut self, at: &SchemaObject<'a>, name: &str) -> Option<SchemaObject<'a>> {
        Some(SchemaObject {
            members: self.member(at, name, "an object", Value::as_object)?,
            place: at.place_of(name),
        })
    }

    /// Reads an object whose members are objects.
    fn named_objects<'a>(&mut self, at: &SchemaObject<'a>, member: &str) -> Vec<(String, SchemaObject<'a>)> {
        let mut found = Vec::new();
        let Some(at) = self.object(at, member) else { return found };

        for (name, value) in at.members {
            let place = at.place_of(name);
            match value {
                _ if !is_name(name) => {
                    self.add_fault(place, "the name must consist of letters, digits, `_` and `-`");
                }
                Value::Object(members) => found.push((name.clone(), SchemaObject { place, members })),
                other => self.unexpected(place, "an object", other),
            }
        }

        found
    }

    fn attrs(&mut self, at: &SchemaObject<'_>, member: &str) -> Attrs {
        let mut attrs = Attrs::new();
        for (name, at) in self.named_objects(at, member) {
            let Some(mut attr) = self.attr(&at, &name) else { continue };
            // In Orchard, configuration attributes have the member `path`, but an action's attribute is only
            // a path if its name is `file`. `x_path` is our extension.
            attr.path_marks.has_path = member == "config" && self.flag(&at, "path").unwrap_or_default();
            attr.is_path = attr.path_marks.has_path
                || attr.path_marks.has_x_path
                || (member != "config" && name == FILE);
            attrs.insert(name, attr);
        }

        attrs
    }

    fn action(&mut self, at: &SchemaObject<'_>) -> ActionSchema {
        let outputs = self.object(at, "outputs");
        let outputs = outputs.and_then(|outputs| self.attr(&outputs, "outputs"));
        if outputs.as_ref().is_some_and(|outputs| !matches!(outputs.ty, Type::Any | Type::Object(_))) {
            self.add_fault(at.place_of("outputs"), "the type must be `object({…})` or `any`");
        }

        ActionSchema {
            description: self.text(at, "description"),
            attrs: self.attrs(at, "attrs"),
            outputs,
            idempotent: self.flag(at, "x_idempotent").unwrap_or_default(),
            timeout: self.integer(at, "x_timeout_ms").map(Duration::from_millis),
            exclusive: self.flag(at, "x_exclusive").unwrap_or_default(),
            returns_undo: self.flag(at, "x_returns_undo"),
        }
    }

    /// Returns `None` and reports an error if the type is invalid.
    fn attr(&mut self, at: &SchemaObject<'_>, name: &str) -> Option<AttrSchema> {
        // The memory limit is exceeded, which has already been reported.
        if self.value_bytes > MAX_VALUE_BYTES {
            return None;
        }

        let text = self.text(at, "type");
        let ty = if text.is_empty() { Ok(Type::Any) } else { text.parse::<Type>() };
        let ty = ty.map_err(|error| self.add_fault(at.place_of("type"), error.to_string())).ok()?;

        let mut attr = AttrSchema::new(ty);
        attr.required = self.flag(at, "required").unwrap_or_default();
        attr.description = self.text(at, "description");
        attr.sensitive = self.flag(at, "x_sensitive").unwrap_or_default();
        attr.deprecated = Some(self.text(at, "x_deprecated")).filter(|text| !text.is_empty());

        attr.path_marks.has_x_path = self.flag(at, "x_path").unwrap_or_default();
        attr.default = at.get("default").cloned();
        let default = attr.default.as_ref().map(|default| validate_at(Path::of(name), &attr.ty, default));
        if let Some(Err(errors)) = &default {
            // Only a warning: an invalid default matters only if the attribute is omitted, and causes an
            // error then.
            for error in errors {
                self.warn(at.place_of("default"), &error.to_string());
            }
        }

        if attr.required && attr.default.is_some() {
            self.warn(at.place.clone(), "a required attribute should not have a default");
        }

        let default =
            default.and_then(Result::ok).and_then(|value| self.charge_memory(&at.place_of("default"), value));
        self.choices(at, name, default.as_ref(), &mut attr);
        Some(attr)
    }

    fn choices(&mut self, at: &SchemaObject<'_>, name: &str, default: Option<&Value>, attr: &mut AttrSchema) {
        let place = at.place_of("x_enum");
        for choice in self.member(at, "x_enum", "a list", Value::as_list).unwrap_or_default() {
            match validate_at(Path::of(name), &attr.ty, choice) {
                Ok(choice) => {
                    let Some(choice) = self.charge_memory(&place, choice) else { return };
                    attr.choices.push(choice);
                }
                Err(errors) => {
                    for error in errors {
                        self.add_fault(place.clone(), error.to_string());
                    }
                }
            }
        }

        let is_default_not_allowed = default.is_some_and(|default| !attr.choices.contains(default));
        if is_default_not_allowed && !attr.choices.is_empty() {
            self.warn(at.place_of("default"), "the default is not one of the allowed values");
        }
    }

    /// Reads `x_extensions`. Returns `None` if it is missing.
    fn extensions(&mut self, at: &SchemaObject<'_>) -> Option<Extensions> {
        let at = self.object(at, "x_extensions")?;
        let mut extensions =
            Extensions { require: self.list_of_text(&at, "require"), ..Extensions::default() };

        if let Some(most) = self.integer(&at, "max_in_flight") {
            extensions.max_in_flight = u32::try_from(most).unwrap_or(u32::MAX);
            if most == 0 {
                self.warn(at.place_of("max_in_flight"), "0 is treated as 1");
                extensions.max_in_flight = 1;
            }
        }

        // Every member but these two names an optional feature of the protocol, and says if it is offered.
        let non_feature_members = ["require", "max_in_flight"];
        for (name, value) in
            at.members.iter().filter(|(name, _)| !non_feature_members.contains(&name.as_str()))
        {
            match value {
                Value::Bool(true) => extensions.offered.push(name.clone()),
                Value::Bool(false) | Value::Null => {}
                // Unknown extensions can have any value.
                _ if Extension::from_name(name).is_none() => {
                    extensions.offered.push(name.clone());
                }
                other => self.unexpected(at.place_of(name), "true or false", other),
            }
        }

        // A provider that requires an extension also supports it.
        let needed = extensions.require.iter().filter(|name| !non_feature_members.contains(&name.as_str()));
        extensions.offered.extend(needed.cloned());
        extensions.offered.sort();
        extensions.offered.dedup();
        Some(extensions)
    }

    fn text(&mut self, at: &SchemaObject<'_>, name: &str) -> String {
        self.member(at, name, "a string", Value::as_str).unwrap_or_default().to_owned()
    }

    fn flag(&mut self, at: &SchemaObject<'_>, name: &str) -> Option<bool> {
        self.member(at, name, "true or false", Value::as_bool)
    }

    fn integer(&mut self, at: &SchemaObject<'_>, name: &str) -> Option<u64> {
        let number = at.get(name)?.as_u64();
        if number.is_none() {
            self.add_fault(at.place_of(name), "expected a non-negative integer");
        }
        number
    }

    fn list_of_text(&mut self, at: &SchemaObject<'_>, name: &str) -> Vec<String> {
        optional_string_list(at.members, name).unwrap_or_else(|| {
            self.add_fault(at.place_of(name), "expected a list of strings");
            Vec::new()
        })
    }
}
