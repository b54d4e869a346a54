//! Renders the inputs of forms. After a mistake, a form has the error and everything that was entered.

use maud::{Html, html};
use quartermaster_common::page::Text;

use super::manual::with_code;
use crate::web::feedback::Feedback;
use crate::web::form::Mistake;
use crate::web::selectors::SelectorInput;

/// The state of one form: new, or shown again because of a mistake.
#[derive(Default)]
pub(in crate::web) struct Draft(pub Option<Mistake>);

/// A field in which one line is entered.
#[derive(Default)]
pub(super) struct Input<'a> {
    pub id: Option<&'a str>,
    pub name: &'a str,
    /// The fields of the request that it fills.
    pub fields: &'a [&'a str],
    /// The attribute `type`, unless the input is plain text.
    pub kind: Option<&'a str>,
    /// What it contains unless something was entered.
    pub value: &'a str,
    pub placeholder: Option<&'a str>,
    pub max_length: Option<usize>,
    pub is_required: bool,
}

impl Draft {
    /// Takes the mistake out of `feedback` if it was made in the form of this operation.
    pub(super) fn take(feedback: &mut Feedback, operation: &str) -> Self {
        Self(feedback.mistake.take_if(|mistake| mistake.operation == operation))
    }

    pub(super) const fn has_mistake(&self) -> bool {
        self.0.is_some()
    }

    /// The error, for the top of the form.
    pub(super) fn error(&self) -> Html {
        self.0.as_ref().map_or_default(mistake_notice)
    }

    fn entered(&self, input: &str) -> Option<&str> {
        self.0.as_ref()?.form.entered(input)
    }

    pub(super) fn input(&self, input: &Input<'_>) -> Html {
        let Input { id, name, fields, kind, value, placeholder, max_length, is_required } = *input;
        let value = self.entered(name).unwrap_or(value);
        let is_invalid = self.0.as_ref().is_some_and(|mistake| fields.contains(&mistake.field.as_str()));
        let is_prose = fields == ["why"];

        html! {
            input id=[id] type=[kind] name=(name) value=[(!value.is_empty()).then_some(Text(value))]
                placeholder=[placeholder] maxlength=[max_length] required[is_required] autocomplete="off"
                spellcheck=[(!is_prose).then_some("false")] autocapitalize=[(!is_prose).then_some("none")]
                aria-invalid=[is_invalid.then_some("true")] aria-describedby=[is_invalid.then_some("mistake")]
                autofocus[is_invalid];
        }
    }

    /// The field for the reason of a change. A page has at most one.
    pub(super) fn reason(&self, value: &str, placeholder: Option<&str>, is_required: bool) -> Html {
        let max_length = Some(400);
        self.input(&Input {
            id: Some("why"),
            name: "why",
            fields: &["why"],
            kind: None,
            value,
            placeholder,
            max_length,
            is_required,
        })
    }

    /// The field for the selectors of a list.
    pub(super) fn selectors(&self, entered: &SelectorInput, is_admin: bool) -> Html {
        let input = Input {
            id: Some("select"),
            name: "select",
            fields: &["select"],
            kind: Some("search"),
            value: entered.as_str(),
            placeholder: Some(if is_admin {
                "network=east row.role=db"
            } else {
                "network=east label.role=db"
            }),
            max_length: Some(1000),
            is_required: false,
        };
        html! { label.wide { "Selectors " (self.input(&input)) } }
    }

    /// The field for labels.
    pub(super) fn labels(&self, placeholder: &str) -> Html {
        let input = Input {
            name: "field.labels",
            fields: &["labels"],
            placeholder: Some(placeholder),
            ..Input::default()
        };
        html! { label { "Labels " (self.input(&input)) } }
    }

    /// The field for a pattern of names.
    pub(super) fn name_pattern(&self, name: &str, placeholder: &str) -> Html {
        let input = Input {
            name,
            fields: &["name"],
            placeholder: Some(placeholder),
            max_length: Some(255),
            is_required: true,
            ..Input::default()
        };
        html! { label { "Name pattern " (self.input(&input)) } }
    }

    /// A choice between the absence and the presence of a request's flag.
    pub(super) fn flag(&self, field: &str, label: &str, [off, on]: [&str; 2]) -> Html {
        let name = format!("field.{field}");
        html! {
            label {
                (label) " "
                select name=(name) {
                    option value="" { (off) }
                    option value="true" selected[self.entered(&name) == Some("true")] { (on) }
                }
            }
        }
    }
}

pub(super) fn mistake_notice(mistake: &Mistake) -> Html {
    html! { p.notice.bad id="mistake" role="alert" { (with_code(&mistake.text)) } }
}
