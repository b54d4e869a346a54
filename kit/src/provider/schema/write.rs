//! Writes schemas as JSON and as text for people, and describes the differences between two. A schema
//! declares the configuration and the actions of a provider program. Members that begin with `x_` are our
//! extensions.

use crate::provider::{ActionSchema, AttrSchema, Attrs, Extensions, PROTOCOL, Path, Schema, Segment, Value};
use crate::text::escape_bounded;
use crate::time::whole_ms;

impl Schema {
    /// Encodes the schema itself, without `{"schema":…}` around it. Default values are omitted, and types are
    /// written in canonical form.
    pub fn to_value(&self) -> Value {
        self.to_value_with("path")
    }

    /// An earlier release marked paths in the configuration with `x_path`, and its text is still needed to
    /// compare digests.
    pub(in crate::provider) fn to_value_with(&self, path_member: &str) -> Value {
        let actions = self.actions.iter().map(|(name, action)| (name.as_str(), action.to_value()));
        object([
            ("name", Some(self.name.as_str().into())),
            ("version", Some(self.version.as_str().into())),
            ("protocol", Some(PROTOCOL.into())),
            ("config", Some(attrs(&self.config, path_member))),
            ("actions", Some(actions.collect())),
            ("x_protocols", texts(&self.protocols)),
            ("x_extensions", self.extensions.as_ref().map(Extensions::to_value)),
        ])
    }
}

/// An object without the members that are `None`.
fn object<const N: usize>(members: [(&str, Option<Value>); N]) -> Value {
    members.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

fn text(text: &str) -> Option<Value> {
    (!text.is_empty()).then(|| text.into())
}

fn texts(texts: &[String]) -> Option<Value> {
    (!texts.is_empty()).then(|| texts.iter().map(|text| Value::from(text.as_str())).collect())
}

fn flag(flag: bool) -> Option<Value> {
    flag.then(|| true.into())
}

fn attrs(attrs: &Attrs, path_member: &str) -> Value {
    attrs.iter().map(|(name, attr)| (name.as_str(), attr.to_value(path_member))).collect()
}

impl ActionSchema {
    fn to_value(&self) -> Value {
        object([
            ("description", text(&self.description)),
            // The protocol has `path` only in the configuration, so actions always need our extension.
            ("attrs", Some(attrs(&self.attrs, "x_path"))),
            ("outputs", self.outputs.as_ref().map(|outputs| outputs.to_value("x_path"))),
            ("x_idempotent", flag(self.idempotent)),
            ("x_exclusive", flag(self.exclusive)),
            ("x_timeout_ms", self.timeout.map(|limit| whole_ms(limit).into())),
            ("x_returns_undo", self.returns_undo.map(Value::from)),
        ])
    }
}

impl AttrSchema {
    fn to_value(&self, path_member: &str) -> Value {
        let choices = (!self.choices.is_empty()).then(|| self.choices.iter().cloned().collect());
        object([
            ("type", Some(self.ty.to_string().into())),
            ("required", Some(self.required.into())),
            ("default", self.default.clone()),
            ("description", text(&self.description)),
            ("x_sensitive", flag(self.sensitive)),
            (path_member, flag(self.is_path)),
            ("x_deprecated", self.deprecated.as_deref().and_then(text)),
            ("x_enum", choices),
        ])
    }
}

impl Extensions {
    fn to_value(&self) -> Value {
        let offered = self.offered.iter().map(|name| (name.as_str(), Value::from(true)));
        let most = u64::from(self.max_in_flight);
        let most = (most > 0).then(|| ("max_in_flight", Value::from(most)));
        let require = texts(&self.require).map(|list| ("require", list));
        offered.chain(most).chain(require).collect()
    }
}

/// Maximum length of text from the provider, in characters.
const MAX_TEXT: usize = 200;

impl Schema {
    /// Formats the schema as plain text: name, version, configuration, and actions with their attributes and
    /// outputs. Text from the provider is escaped and shortened. Sensitive defaults are not shown.
    pub fn to_text(&self) -> String {
        let mut lines = vec![format!(
            "{} {} (protocol 1)",
            escape_for_display(&self.name),
            escape_for_display(&self.version)
        )];
        if let Some(extensions) = &self.extensions {
            let mut names =
                extensions.offered.iter().map(|name| escape_for_display(name)).collect::<Vec<_>>();
            if extensions.max_in_flight > 0 {
                names.push(format!("{} concurrent calls", extensions.max_in_flight));
            }
            let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            lines.push(format!("extensions: {names}"));
        }

        lines.push(format!("\nconfig\n  {}", attr_lines(&self.config).join("\n  ")));
        for (name, action) in &self.actions {
            lines.push(format!(
                "\naction {}\n  {}",
                escape_for_display(name),
                action_lines(action).join("\n  ")
            ));
        }

        lines.join("\n") + "\n"
    }
}

fn action_lines(action: &ActionSchema) -> Vec<String> {
    let mut lines = Vec::new();
    if !action.description.is_empty() {
        lines.push(escape_for_display(&action.description));
    }
    lines.extend(attr_lines(&action.attrs));
    lines.push(match &action.outputs {
        Some(outputs) => format!("outputs {}{}", outputs.ty, describe_attr(outputs)),
        None => "outputs not declared".to_owned(),
    });

    let limit = action.timeout.map(|limit| match limit.as_millis() {
        0 => "no timeout".to_owned(),
        millis => format!("timeout {millis} ms"),
    });
    let mut notes = Vec::new();
    notes.extend(action.idempotent.then_some("idempotent"));
    notes.extend(action.exclusive.then_some("runs exclusively"));
    notes.extend(limit.as_deref());
    notes.extend(action.returns_undo.map(|undo| if undo { "can be undone" } else { "cannot be undone" }));
    if !notes.is_empty() {
        lines.push(notes.join(", "));
    }

    lines
}

fn attr_lines(attrs: &Attrs) -> Vec<String> {
    if attrs.is_empty() {
        return vec!["no attributes".to_owned()];
    }
    let width = attrs.keys().map(|name| name.chars().count()).max().unwrap_or_default().min(30);
    attrs
        .iter()
        .map(|(name, attr)| {
            format!("{:width$}  {}{}", escape_for_display(name), attr.ty, describe_attr(attr))
        })
        .collect()
}

/// Everything about an attribute except its type.
fn describe_attr(attr: &AttrSchema) -> String {
    let mut notes = Vec::new();
    notes.extend(attr.required.then(|| "required".to_owned()));
    notes.extend(attr.default.as_ref().map(|default| {
        if attr.sensitive {
            "has a default".to_owned()
        } else {
            format!("default {}", escape_for_display(&default.to_json()))
        }
    }));

    if !attr.choices.is_empty() && !attr.sensitive {
        let choices: Vec<_> =
            attr.choices.iter().map(|choice| escape_for_display(&choice.to_json())).collect();
        notes.push(format!("one of {}", choices.join(" ")));
    }
    notes.extend(attr.sensitive.then(|| "sensitive".to_owned()));
    notes.extend(attr.is_path.then(|| "path".to_owned()));
    notes.extend(attr.deprecated.as_ref().map(|why| format!("deprecated: {}", escape_for_display(why))));

    let notes = if notes.is_empty() { String::new() } else { format!(" ({})", notes.join(", ")) };
    let description = if attr.description.is_empty() {
        String::new()
    } else {
        format!("  {}", escape_for_display(&attr.description))
    };
    format!("{notes}{description}")
}

fn escape_for_display(text: &str) -> String {
    escape_bounded(text, MAX_TEXT)
}

/// Maximum number of differences returned.
const MAX_DIFFERENCES: usize = 20;

impl Schema {
    /// Describes up to twenty differences from `other`, one sentence each. Empty if the schemas are
    /// equivalent. The defaults and choices of sensitive attributes are not shown.
    pub fn differences(&self, other: &Self) -> Vec<String> {
        let mut found = Vec::new();
        compare(&mut Path::default(), &self.to_value(), &other.to_value(), &mut found);
        found
    }
}

fn compare(path: &mut Path, before: &Value, after: &Value, found: &mut Vec<String>) {
    if found.len() >= MAX_DIFFERENCES || before == after {
        return;
    }
    let (Value::Object(old), Value::Object(new)) = (before, after) else {
        found.push(format!("`{path}` changed from {} to {}", json(before), json(after)));
        return;
    };

    let hides_values = is_sensitive(before) || is_sensitive(after);
    for name in old.keys().chain(new.keys().filter(|name| !old.contains_key(*name))) {
        path.0.push(Segment::Key(name.clone()));
        let is_secret = hides_values && matches!(name.as_str(), "default" | "x_enum");
        match (old.get(name), new.get(name)) {
            (Some(before), Some(after)) if is_secret && before != after => {
                found.push(format!("`{path}` has changed"));
            }
            (Some(before), Some(after)) => compare(path, before, after, found),
            (Some(_), None) => found.push(format!("`{path}` was removed")),
            _ => found.push(format!("`{path}` was added")),
        }
        path.0.pop();
        if found.len() >= MAX_DIFFERENCES {
            return;
        }
    }
}

/// Whether this part of an encoded schema is a sensitive attribute.
fn is_sensitive(part: &Value) -> bool {
    part.get("x_sensitive").and_then(Value::as_bool) == Some(true)
}

fn json(value: &Value) -> String {
    escape_bounded(&value.to_json(), 60)
}
