//! Reads the forms that are sent to `/change`, and turns them into the request of an operation.

use crate::api::{Button, Operation, RequestFields, find_operation};

/// The inputs of a form that was sent to `/change`, as names and values.
pub(super) struct ChangeForm(pub Vec<(String, String)>);

/// The change that a form asks for.
pub(super) struct RequestedChange {
    pub operation: &'static Operation,
    pub button: Button,
    pub fields: RequestFields,
    /// Whether a destructive change has to be confirmed first. The forms of our pages ask for that; programs that
    /// post to `/change` don't.
    pub wants_confirmation: bool,
}

impl ChangeForm {
    /// The value of an input; empty if it is missing.
    pub(super) fn value(&self, name: &str) -> &str {
        self.0.iter().find(|(input, _)| input == name).map_or("", |(_, value)| value.trim())
    }

    /// The inputs that say what to do, which a confirmation has to repeat.
    pub(crate) fn request_inputs(&self) -> impl Iterator<Item = &(String, String)> {
        self.0.iter().filter(|(name, _)| !["csrf", "why", "confirmed"].contains(&name.as_str()))
    }

    /// The whole request of the user `who`; `None` if the form names no operation that has a button.
    pub(super) fn request(&self, who: &str) -> Option<RequestedChange> {
        let mut change = self.0.iter().find_map(|(name, value)| RequestedChange::from_input(name, value))?;

        let why = match self.value("why") {
            "" if !change.button.needs_reason => "requested in the web UI",
            why => why,
        };
        change.fields.insert("who".to_owned(), who.into());
        change.fields.insert("why".to_owned(), why.into());

        for (name, value) in &self.0 {
            change.add_field(name, value.trim());
        }
        Some(change)
    }
}

impl RequestedChange {
    /// Reads the input that chooses the operation: `do=OPERATION`, `OPERATION=HOST` for a change to a host, or
    /// `cause=CAUSE` to retry all hosts that fail with it. Each may have the prefix `confirm.`.
    fn from_input(name: &str, value: &str) -> Option<Self> {
        let unprefixed = name.strip_prefix("confirm.");
        let (operation, selector) = match unprefixed.unwrap_or(name) {
            "csrf" | "why" => return None,
            "do" => (value, None),
            "cause" => ("retry", Some("cause")),
            operation => (operation, Some("name")),
        };
        let operation = find_operation(operation)?;

        let mut fields = RequestFields::new();
        if let Some(selector) = selector {
            fields.insert(selector.to_owned(), value.into());
        }
        Some(Self { operation, button: operation.button?, fields, wants_confirmation: unprefixed.is_some() })
    }

    /// Adds an input that is a further field: `field.NAME` for every operation that has it, or `OPERATION.NAME` for
    /// one operation. It never replaces a field, so a form can't override `who`.
    fn add_field(&mut self, input: &str, text: &str) {
        let Some((scope, name)) = input.split_once('.') else { return };
        let Some(field) = self.operation.field(name) else { return };

        let is_for_this_operation = scope == "field" || scope == self.operation.name;
        if is_for_this_operation && !text.is_empty() {
            self.fields.entry(field.name.clone()).or_insert_with(|| field.value(text));
        }
    }
}
