//! Reads the `action "TYPE" "NAME"` blocks of an HCL scenario.
//!
//! `provider`, `depends_on` and the block `lifecycle` say how the action is run: its timeout, its retries,
//! and the teardown that undoes it. All other attributes are for the provider. Errors are collected in the
//! [`Reader`].

use std::time::Duration;

use hcl_edit::structure::{Attribute, Block, Body};
use quartermaster_kit::provider::{ErrorCode, Value, is_name};
use quartermaster_providers::steps::{StepRetry, StepTemplate};
use quartermaster_runtime::duration::parse_duration;

use super::document::{Action, Attributes, Teardown};
use super::expression::{Expression, name_of};
use super::read::Reader;

const MAX_ATTEMPTS: u32 = 100;

impl Reader<'_> {
    pub fn action(&mut self, block: &Block) -> Option<Action> {
        let [kind, name] = self.labels(block, "two labels, a type and a name")?;
        let mut action = Action {
            line: self.source.line(block),
            step: format!("{kind}.{name}"),
            kind,
            provider: None,
            depends_on: Vec::new(),
            attrs: Attributes::new(),
            teardown: None,
            timeout: None,
            attempts: 1,
            retry: StepRetry::DEFAULT,
        };

        for attribute in self.attributes(&block.body, &["lifecycle"]) {
            match attribute.key.as_str() {
                "provider" => action.provider = self.provider_name(attribute),
                "depends_on" => action.depends_on = self.depends_on(attribute).unwrap_or_default(),
                name => {
                    if let Some(value) = self.expression(attribute) {
                        action.attrs.insert(name.to_owned(), value);
                    }
                }
            }
        }

        if let Some(lifecycle) = self.single(&block.body, "lifecycle") {
            self.lifecycle(&lifecycle.body, &mut action);
        }
        Some(action)
    }

    /// The block of a kind of which there may be only one.
    fn single<'b>(&mut self, body: &'b Body, kind: &str) -> Option<&'b Block> {
        let mut blocks = body.blocks().filter(|block| block.has_ident(kind));
        let first = blocks.next();
        if let Some(second) = blocks.next() {
            self.faults
                .error(self.source.line(second), format!("an action can have only one `{kind}` block"));
        }
        first
    }

    /// `provider = dns` or `provider = "dns"`.
    fn provider_name(&mut self, attribute: &Attribute) -> Option<(usize, String)> {
        let value = self.expression(attribute)?;
        let name = match &value.template {
            StepTemplate::Reference(reference) if reference.path.len() == 1 => name_of(reference),
            StepTemplate::Literal(Value::String(name)) => name,
            _ => "",
        };

        if !is_name(name) {
            return self.faults.reject(value.line, "`provider` must be a name from `required_providers`");
        }
        Some((value.line, name.to_owned()))
    }

    /// The line and the step of each item of `depends_on`.
    fn depends_on(&mut self, attribute: &Attribute) -> Option<Vec<(usize, String)>> {
        let value = self.expression(attribute)?;
        let steps = listed_steps(&value);
        if steps.is_none() {
            self.faults.error(value.line, "`depends_on` must be a list of actions: [action.TYPE.NAME]");
        }
        steps
    }

    fn lifecycle(&mut self, body: &Body, action: &mut Action) {
        for attribute in self.attributes(body, &["teardown", "retry"]) {
            match attribute.key.as_str() {
                "timeout" => action.timeout = self.duration(attribute),
                _ => self.unknown(attribute, "in `lifecycle`", "timeout"),
            }
        }

        for block in body.get_blocks("retry") {
            self.retry(&block.body, action);
        }

        if let Some(block) = self.single(body, "teardown") {
            // Without a label, the teardown is an action of the same type.
            let label = if block.is_labeled() {
                self.labels::<1>(block, "at most one label, the action to run")
            } else {
                None
            };
            let kind = label.map_or_else(|| action.kind.clone(), |[kind]| kind);
            let line = self.source.line(block);
            let attrs = self.expressions(&block.body);
            action.teardown = Some(Teardown { line, kind, attrs });
        }
    }

    fn retry(&mut self, body: &Body, action: &mut Action) {
        let retry = &mut action.retry;
        for attribute in self.attributes(body, &[]) {
            match attribute.key.as_str() {
                "attempts" => {
                    let expected = format!("a whole number from 1 to {MAX_ATTEMPTS}");
                    action.attempts = self.converted(attribute, &expected, to_attempts).unwrap_or(1);
                }
                "codes" => {
                    let expected = "a list such as [\"unavailable\", \"rate_limited\"]";
                    retry.codes = self.converted(attribute, expected, |value| {
                        let codes = value.as_list()?;
                        codes.iter().map(|code| code.as_str().map(ErrorCode::from_wire)).collect()
                    });
                }
                "base" => retry.base = self.duration(attribute).unwrap_or(retry.base),
                "max" => retry.max = self.duration(attribute).unwrap_or(retry.max),
                _ => self.unknown(attribute, "in `retry`", "attempts, codes, base, max"),
            }
        }
    }

    fn duration(&mut self, attribute: &Attribute) -> Option<Duration> {
        self.converted(attribute, "a duration such as \"30s\"", |value| parse_duration(value.as_str()?).ok())
    }
}

/// The steps in a list such as `[action.TYPE.NAME]`, with their lines. `None` for any other expression.
fn listed_steps(list: &Expression) -> Option<Vec<(usize, String)>> {
    let StepTemplate::List(items) = &list.template else { return None };
    if !items.iter().all(is_whole_reference) {
        return None;
    }

    list.names().map(|(line, name)| Some((line, name.strip_prefix("action.")?.to_owned()))).collect()
}

/// Whether this refers to a value itself, and not to a part of it. A whole name such as `action.TYPE.NAME` is
/// one segment of the path.
fn is_whole_reference(template: &StepTemplate) -> bool {
    matches!(template, StepTemplate::Reference(reference) if reference.path.len() == 1)
}

fn to_attempts(value: &Value) -> Option<u32> {
    let attempts = u32::try_from(value.as_u64()?).ok()?;
    (1..=MAX_ATTEMPTS).contains(&attempts).then_some(attempts)
}
