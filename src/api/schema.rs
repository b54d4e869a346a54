//! Generates the JSON schemas of requests and responses from their Rust types, and validates the fields of
//! requests.
//!
//! Each `Operation` reads the fields of its request back from the schema. Command line options, query parameters and the
//! checks of their values all come from these fields, so a request's type is their only definition.

use serde_json::{Map, Value, json};
use utoipa::ToSchema;

use super::{ApiError, removed_names};

/// Prefixes of references: in the schemas that utoipa generates for OpenAPI, and in JSON Schema.
const COMPONENTS: &str = "#/components/schemas/";
const DEFINITIONS: &str = "#/$defs/";

/// The schema of a type, and the schemas of the types that it refers to. References are those of OpenAPI.
#[derive(Debug, Clone)]
pub struct TypeSchema {
    pub schema: Value,
    pub definitions: Map<String, Value>,
}

/// One field of a request.
#[derive(Debug, Clone)]
pub struct RequestField {
    pub name: String,
    /// The name of the value in the command's help, such as `NAME`.
    pub value_name: String,
    /// The name of the field's option on the command line.
    pub option: String,
    /// Ends with a period.
    pub description: String,
    pub is_required: bool,
    pub kind: FieldKind,
}

/// The values that a field accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FieldKind {
    Text {
        max_chars: usize,
    },
    /// One of these texts.
    Choice(Vec<String>),
    /// A whole number in this range.
    Number {
        min: u64,
        max: u64,
    },
    Flag,
    List,
}

impl TypeSchema {
    pub fn of<T: ToSchema>() -> Self {
        let mut used = Vec::new();
        T::schemas(&mut used);

        let json = |schema| serde_json::to_value(schema).unwrap_or_default();
        let definitions = used.into_iter().map(|(name, schema)| (name, json(schema))).collect();
        Self { schema: json(T::schema()), definitions }
    }

    /// The schema of an object with the fields of both.
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        for (key, empty) in [("properties", json!({})), ("required", json!([]))] {
            let Some(own) = self.schema.as_object_mut() else { continue };
            match (own.entry(key).or_insert(empty), other.schema.get(key)) {
                (Value::Object(own), Some(Value::Object(more))) => own.extend(more.clone()),
                (Value::Array(own), Some(Value::Array(more))) => own.extend(more.iter().cloned()),
                _ => {}
            }
        }

        self.definitions.extend(other.definitions);
        self
    }

    /// The schema without this field.
    #[must_use]
    pub fn without(mut self, field: &str) -> Self {
        if let Some(Value::Object(properties)) = self.schema.get_mut("properties") {
            properties.remove(field);
        }
        if let Some(Value::Array(required)) = self.schema.get_mut("required") {
            required.retain(|name| name != field);
        }
        self
    }

    /// A self-contained JSON schema. It has no descriptions, because it is part of the metadata that every endpoint
    /// publishes.
    pub fn published(&self) -> Value {
        let mut schema = to_json_schema(self.schema.clone());
        if let Some(object) = schema.as_object_mut() {
            object.insert("$schema".to_owned(), json!("https://json-schema.org/draft/2020-12/schema"));
            if !self.definitions.is_empty() {
                object.insert("$defs".to_owned(), to_json_schema(Value::Object(self.definitions.clone())));
            }
        }
        schema
    }

    /// The fields of the object that this schema describes.
    pub fn fields(&self) -> Vec<RequestField> {
        let required = self.schema.get("required").and_then(Value::as_array).cloned().unwrap_or_default();
        let properties = self.schema.get("properties").and_then(Value::as_object);
        let field = |(name, property): (&String, &Value)| RequestField {
            name: name.clone(),
            value_name: name.to_uppercase(),
            option: name.replace('_', "-"),
            description: description(property),
            is_required: required.iter().any(|required| required == name),
            kind: self.kind(property),
        };

        properties.into_iter().flatten().map(field).collect()
    }

    /// The definition to which a schema refers, if it is a reference.
    fn resolve(&self, schema: &Value) -> Option<&Value> {
        let reference = schema.get("$ref")?.as_str()?;
        self.definitions.get(reference.strip_prefix(COMPONENTS)?)
    }

    fn kind(&self, property: &Value) -> FieldKind {
        let property = alternatives(property).find_map(|schema| self.resolve(schema)).unwrap_or(property);

        let number = |key| property.get(key).and_then(Value::as_u64);
        if let Some(values) = property.get("enum").and_then(Value::as_array) {
            return FieldKind::Choice(values.iter().filter_map(Value::as_str).map(str::to_owned).collect());
        }

        // The type of an optional number is the list `["integer", "null"]`.
        if property.get("type").is_some_and(|kind| kind.to_string().contains("integer")) {
            let min = number("minimum").unwrap_or(0);
            let max = number("maximum").unwrap_or(u64::MAX);
            return FieldKind::Number { min, max };
        }

        match property.get("type").and_then(Value::as_str) {
            Some("boolean") => FieldKind::Flag,
            Some("array") => FieldKind::List,
            _ => {
                let max_length = number("maxLength").and_then(|length| usize::try_from(length).ok());
                FieldKind::Text { max_chars: max_length.unwrap_or(usize::MAX) }
            }
        }
    }
}

/// The schema of a property and its alternatives. An optional enum is
/// `{"oneOf": [{"type": "null"}, {"$ref": "#/components/schemas/HostState"}]}`.
fn alternatives(property: &Value) -> impl Iterator<Item = &Value> {
    let one_of = property.get("oneOf").and_then(Value::as_array).into_iter().flatten();
    std::iter::once(property).chain(one_of)
}

/// The description of a property, in one line.
fn description(property: &Value) -> String {
    let text = alternatives(property).find_map(|schema| schema.get("description")?.as_str());
    text.unwrap_or_default().replace('\n', " ")
}

/// Converts references to the form of JSON Schema and removes descriptions.
fn to_json_schema(value: Value) -> Value {
    match value {
        Value::Object(object) => {
            // A property that is named `description` is an object, and stays.
            let kept = object.into_iter().filter(|(key, value)| !(key == "description" && value.is_string()));
            Value::Object(kept.map(|(key, value)| (key, to_json_schema(value))).collect())
        }
        Value::Array(items) => Value::Array(items.into_iter().map(to_json_schema).collect()),
        Value::String(text) => Value::String(text.replace(COMPONENTS, DEFINITIONS)),
        other => other,
    }
}

impl RequestField {
    /// Converts a text from a command line, a URL or a form to the field's type. A text that can't be converted
    /// stays a string, for [`RequestField::check`] to reject.
    pub fn value(&self, text: &str) -> Value {
        match (&self.kind, text.parse::<u64>()) {
            (FieldKind::Number { .. }, Ok(number)) => number.into(),
            (FieldKind::Flag, _) if text == "true" => true.into(),
            // A selector may contain spaces.
            (FieldKind::List, _) if self.name == super::SELECT => vec![text].into(),
            (FieldKind::List, _) => text.split_whitespace().collect(),
            _ => text.into(),
        }
    }

    /// Checks the field's value in a request. The error says what is valid.
    pub(super) fn check(&self, value: Option<&Value>) -> Result<(), ApiError> {
        let checked = match value {
            Some(value) => self.check_value(value),
            None if self.is_required => Err("this field is missing".to_owned()),
            None => Ok(()),
        };
        checked.map_err(|what| ApiError::BadInput { at: format!("/{}", self.name), what })
    }

    fn check_value(&self, value: &Value) -> Result<(), String> {
        match (&self.kind, value) {
            (FieldKind::Number { min, max }, value) => match value.as_u64() {
                Some(number) if (*min..=*max).contains(&number) => Ok(()),
                _ => Err(format!("the value must be a whole number from {min} to {max}")),
            },
            (FieldKind::Text { max_chars }, Value::String(text)) if text.chars().count() > *max_chars => {
                Err(format!("the value has more than {max_chars} characters"))
            }
            (FieldKind::Text { .. }, Value::String(_)) | (FieldKind::Flag, Value::Bool(_)) => Ok(()),
            (FieldKind::Flag, other) => {
                Err(format!("the value must be true or false but is {}", kind(other)))
            }
            (FieldKind::List, Value::Array(items)) if items.iter().all(Value::is_string) => Ok(()),
            (FieldKind::List, _) => Err("the value must be a list of strings".to_owned()),
            (FieldKind::Choice(values), Value::String(text)) => {
                // An empty state selects all servers.
                if values.contains(text) || (self.name == "state" && text.is_empty()) {
                    return Ok(());
                }
                Err(removed_names::refusal(&self.name, text)
                    .unwrap_or_else(|| format!("the value must be one of {}", values.join(", "))))
            }
            (_, other) => Err(format!("the value must be a string but is {}", kind(other))),
        }
    }
}

/// The type of a value, for error messages.
pub(super) const fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "true or false",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}
