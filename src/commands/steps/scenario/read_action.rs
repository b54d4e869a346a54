//! Reads the `action` blocks of a scenario.

use std::time::Duration;

use hcl_edit::structure::{Attribute, Block, Body};
use quartermaster_kit::provider::{ErrorCode, Value, is_name};
use quartermaster_providers::steps::{StepRetry, StepTemplate};
use quartermaster_runtime::duration::parse_duration;

use super::document::{Action, Attributes, Teardown};
use super::expression::name_of;
use super::read::Reader;

const MAX_ATTEMPTS: u32 = 100;

impl Reader<'_> {
    pub fn action(&mut self, block: &Block) -> Option<Action> {
        let [kind, name] = self.labels(block, "a type and a name")?;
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
                name => action.attrs.extend(self.expression(attribute).map(|value| (name.to_owned(), value))),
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

    fn depends_on(&mut self, attribute: &Attribute) -> Option<Vec<(usize, String)>> {
        let value = self.expression(attribute)?;
        let is_whole = |item: &StepTemplate| matches!(item, StepTemplate::Reference(reference) if reference.path.len() == 1);
        let is_list = matches!(&value.template, StepTemplate::List(items) if items.iter().all(is_whole));
        let steps = value.names().map(|(line, name)| Some((line, name.strip_prefix("action.")?.to_owned())));
        let steps = steps.collect::<Option<_>>().filter(|_| is_list);
        steps.or_else(|| {
            self.faults.reject(value.line, "`depends_on` must be a list of actions: [action.TYPE.NAME]")
        })
    }

    fn lifecycle(&mut self, body: &Body, action: &mut Action) {
        for attribute in self.attributes(body, &["teardown", "retry"]) {
            match attribute.key.as_str() {
                "timeout" => action.timeout = self.duration(attribute),
                _ => self.unknown(attribute, "in `lifecycle`", "timeout"),
            }
        }
        body.get_blocks("retry").for_each(|block| self.retry(&block.body, action));
        if let Some(block) = self.single(body, "teardown") {
            let label = block
                .is_labeled()
                .then(|| self.labels(block, "at most one name, that of an action"))
                .flatten();
            let kind = label.map_or_else(|| action.kind.clone(), |[kind]| kind);
            let (line, attrs) = (self.source.line(block), self.expressions(&block.body));
            action.teardown = Some(Teardown { line, kind, attrs });
        }
    }

    fn retry(&mut self, body: &Body, action: &mut Action) {
        let retry = &mut action.retry;
        for attribute in self.attributes(body, &[]) {
            match attribute.key.as_str() {
                "attempts" => {
                    let attempts = self.converted(
                        attribute,
                        &format!("a whole number from 1 to {MAX_ATTEMPTS}"),
                        |value| {
                            u32::try_from(value.as_u64()?)
                                .ok()
                                .filter(|attempts| (1..=MAX_ATTEMPTS).contains(attempts))
                        },
                    );
                    action.attempts = attempts.unwrap_or(1);
                }
                "codes" => {
                    retry.codes = self.converted(
                        attribute,
                        "a list such as [\"unavailable\", \"rate_limited\"]",
                        |value| {
                            value
                                .as_list()?
                                .iter()
                                .map(|code| code.as_str().map(ErrorCode::from_wire))
                                .collect()
                        },
                    );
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
