//! Finds out which parts of a value are written in its template, and which are inserted.
//!
//! Callers then check that no value of a `${…}` becomes syntax in the text around it. How strict they are
//! depends on its origin: the site's own data and programs, or the untrusted server that is being
//! provisioned. A template must be evaluated before it is traced, because a part that fails is only null
//! here.

use std::ops::Range;

use quartermaster_kit::provider::{Segment, Type, Value, validate};
use quartermaster_kit::text::escape_bounded;
use zeroize::Zeroizing;

use super::{Insertion, InsertionError, InsertionResult, ValueOrigin};
use crate::steps::{PartialValue, Scope, StepReference, StepTemplate};

/// An evaluated template. Numbers and booleans are text.
pub enum TracedValue<'t> {
    Null,
    Text(TracedText<'t>),
    List(Vec<Self>),
    /// The name and the value of each member.
    Object(Vec<(TracedText<'t>, Self)>),
}

#[derive(Default)]
pub struct TracedText<'t> {
    text: Zeroizing<String>,
    inserted: Vec<InsertedRange<'t>>,
}

struct InsertedRange<'t> {
    bytes: Range<usize>,
    reference: &'t StepReference,
    origin: ValueOrigin,
}

impl<'t> TracedValue<'t> {
    /// Evaluate the template first: a part that fails or isn't known is null here.
    pub fn of(template: &'t StepTemplate, scope: &Scope) -> Self {
        let trace = |part: &'t StepTemplate| Self::of(part, scope);
        match template {
            StepTemplate::Text(parts) => {
                let mut text = TracedText::default();
                for part in parts {
                    text.append(trace(part).into_text());
                }
                Self::Text(text)
            }
            StepTemplate::List(items) => Self::List(items.iter().map(trace).collect()),
            StepTemplate::Object(members) => Self::Object(
                members
                    .iter()
                    .map(|(name, part)| (TracedText::new(name, None, scope), trace(part)))
                    .collect(),
            ),
            StepTemplate::ComputedObject(members) => Self::Object(
                members.iter().map(|[name, part]| (trace(name).into_text(), trace(part))).collect(),
            ),
            StepTemplate::Conditional(parts) => {
                let [condition, value, other] = parts.as_ref();
                trace(if matches!(condition.condition(scope), Ok(Some(true))) { value } else { other })
            }
            StepTemplate::Try(items) => {
                items.iter().find(|item| item.evaluate(scope).is_ok()).map_or(Self::Null, trace)
            }
            _ => {
                let Ok(PartialValue::Known(value)) = template.evaluate(scope) else { return Self::Null };

                // The result of a function is trusted as little as any of its arguments.
                let reference = template.references().into_iter().min_by_key(|it| is_from_site(it));
                Self::of_value(&value, reference, scope)
            }
        }
    }

    fn of_value(value: &Value, reference: Option<&'t StepReference>, scope: &Scope) -> Self {
        let trace = |part: &Value| Self::of_value(part, reference, scope);
        let text = |text: &str| TracedText::new(text, reference, scope);
        match value {
            Value::Null => Self::Null,
            Value::List(items) => Self::List(items.iter().map(trace).collect()),
            Value::Object(members) => {
                Self::Object(members.iter().map(|(name, part)| (text(name), trace(part))).collect())
            }
            scalar => {
                let converted = validate(&Type::String, scalar).unwrap_or_default();
                Self::Text(text(converted.as_str().unwrap_or_default()))
            }
        }
    }

    fn into_text(self) -> TracedText<'t> {
        if let Self::Text(text) = self { text } else { TracedText::default() }
    }

    /// Empty unless it is an object.
    pub fn members(&self) -> &[(TracedText<'t>, Self)] {
        if let Self::Object(members) = self { members } else { &[] }
    }

    /// The text itself, or those of a list.
    pub fn texts(&self) -> Vec<&TracedText<'t>> {
        match self {
            Self::Text(text) => vec![text],
            Self::List(items) => items.iter().flat_map(Self::texts).collect(),
            Self::Null | Self::Object(_) => Vec::new(),
        }
    }

    /// Checks each insertion in [`Self::texts`].
    pub fn check(
        &self,
        place: &str,
        check_insertion: impl Fn(Insertion<'_>) -> InsertionResult,
    ) -> Result<(), InsertionError> {
        self.texts().into_iter().try_for_each(|text| text.check(place, &check_insertion))
    }
}

impl<'t> TracedText<'t> {
    fn new(text: &str, reference: Option<&'t StepReference>, scope: &Scope) -> Self {
        let inserted = reference.map(|reference| InsertedRange {
            bytes: 0..text.len(),
            reference,
            origin: origin(reference, text, scope),
        });
        Self { text: text.to_owned().into(), inserted: inserted.into_iter().collect() }
    }

    fn append(&mut self, other: Self) {
        let offset = self.text.len();
        self.text.push_str(&other.text);
        for range in other.inserted {
            let bytes = range.bytes.start + offset..range.bytes.end + offset;
            self.inserted.push(InsertedRange { bytes, ..range });
        }
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Checks each insertion, from left to right. `place` is the key of the text, for the message.
    pub fn check(
        &self,
        place: &str,
        check_insertion: impl Fn(Insertion<'_>) -> InsertionResult,
    ) -> Result<(), InsertionError> {
        for InsertedRange { bytes, reference, origin } in &self.inserted {
            let insertion = Insertion {
                before: self.text.get(..bytes.start).unwrap_or_default(),
                value: self.text.get(bytes.clone()).unwrap_or_default(),
                after: self.text.get(bytes.end..).unwrap_or_default(),
                origin: *origin,
            };

            check_insertion(insertion).map_err(|problem| InsertionError {
                place: escape_bounded(place, 100),
                reference: reference.to_string(),
                problem,
            })?;
        }
        Ok(())
    }
}

/// Everything below `server` is the server's own text, with two exceptions.
fn is_from_site(reference: &StepReference) -> bool {
    match reference.below("server") {
        None => true,
        // The claims of its provisioning token, which the site has signed.
        Some([Segment::Key(member), ..]) if member == "jwt" => true,
        // We check the certificate request and its key, and write their PEM ourselves. Only the directory `ssldir` is
        // the server's text.
        Some([Segment::Key(member), Segment::Key(part)]) => member == "csr" && part != "ssldir",
        Some(_) => false,
    }
}

fn origin(reference: &StepReference, text: &str, scope: &Scope) -> ValueOrigin {
    let name = scope.roots.get("server").and_then(|server| server.known()?.get("identity")?.as_str());

    if is_from_site(reference) {
        ValueOrigin::Site
    } else if name.is_some_and(|name| name.eq_ignore_ascii_case(text)) {
        // It was validated as a host name, so its dots are expected.
        ValueOrigin::Name
    } else {
        ValueOrigin::Server
    }
}
