//! Reads the forms that are sent to `/change`, and turns them into the request of an operation. Errors in
//! such a request are put in the words of the form again.

use quartermaster_common::page::in_url;
use quartermaster_common::text;

use super::list::HostList;
use super::login::own_page;
use crate::api::{ApiError, Button, ButtonPlace, Operation, RequestFields, find_operation};

/// The inputs of a form that was sent to `/change`, as names and values.
#[derive(Clone, Default)]
pub(super) struct ChangeForm(pub Vec<(String, String)>);

/// The change that a form asks for.
pub(super) struct RequestedChange {
    pub operation: &'static Operation,
    pub button: Button,
    pub fields: RequestFields,
    /// Whether a destructive change has to be confirmed first. The forms of our pages ask for that; programs that
    /// post to `/change` don't.
    pub wants_confirmation: bool,
    /// The address of the page that has the form.
    pub page: String,
    /// The list of servers to which a bulk retry is limited.
    pub filter: Option<HostList>,
}

/// Invalid input, with everything that was entered into its form.
pub(super) struct Mistake {
    pub operation: &'static str,
    /// The invalid field of the request.
    pub field: String,
    pub text: String,
    pub form: ChangeForm,
}

impl Mistake {
    /// `None` if the error is not about the input.
    pub(super) fn of(operation: &'static str, form: &ChangeForm, error: &ApiError) -> Option<Self> {
        let at = if matches!(error, ApiError::ColumnsNeedAdmin) { "/select" } else { error.at()? };
        let field = at.strip_prefix('/')?.to_owned();
        Some(Self { operation, field, text: error_text(error), form: form.clone() })
    }
}

/// The message of an error, with the label of an invalid input instead of the name of its field.
pub(super) fn error_text(error: &ApiError) -> String {
    let ApiError::BadInput { at, what } = error else { return text::chain(error) };
    let label = match at.trim_start_matches('/') {
        "why" => "Reason",
        "who" => "Your name",
        "name" | "names" | "text" => "Name",
        "uses" => "Number of machines",
        "valid_for" => "Valid for",
        "labels" => "Labels",
        "key" => "Host key",
        "select" => "Selectors",
        "cause" => "Cause",
        "expires_within" => "Expires within",
        _ => return what.clone(),
    };
    format!("{label}: {what}")
}

impl ChangeForm {
    /// The value of an input; empty if it is missing.
    pub(super) fn value(&self, name: &str) -> &str {
        self.entered(name).unwrap_or_default().trim()
    }

    /// The value of an input as it was typed.
    pub(super) fn entered(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(input, _)| input == name).map(|(_, value)| value.as_str())
    }

    /// The inputs that say what to do, which a confirmation has to repeat.
    pub(crate) fn request_inputs(&self) -> impl Iterator<Item = &(String, String)> {
        self.0.iter().filter(|(name, _)| !["csrf", "why", "confirmed"].contains(&name.as_str()))
    }

    /// The whole request of the user `who`; `None` if the form names no operation that has a button, or an invalid
    /// filter.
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

        if let Some(query) = self.entered("filter") {
            change.filter = Some(HostList::from_query(query)?);
        }
        change.page = own_page(self.value("page")).map_or_else(|| change.default_page(), str::to_owned);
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
        let wants_confirmation = unprefixed.is_some();
        Some(Self {
            operation,
            button: operation.button?,
            fields,
            wants_confirmation,
            page: String::new(),
            filter: None,
        })
    }

    /// The page of a form that doesn't name one in its input `page`.
    fn default_page(&self) -> String {
        let host = self.fields.get("name").and_then(|name| name.as_str());
        match (self.button.place, &self.filter, host) {
            (ButtonPlace::Invitations, ..) => "/invitations".to_owned(),
            (_, Some(list), _) => list.url(list.order),
            (_, _, Some(host)) => format!("/hosts/{}", in_url(host)),
            _ => "/".to_owned(),
        }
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
