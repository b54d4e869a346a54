//! Reads the blocks of an HCL file into a [`Scenario`]; `read_action.rs` has the part for actions.
//!
//! Whatever isn't supported is refused with its name and line. Reading continues after an error, so that one
//! run shows all of them: a method that returns `None` has added its reason to the [`LineFaults`].

use std::collections::BTreeSet;

use hcl_edit::structure::{Attribute, Block, BlockLabel, Body};
use quartermaster_kit::provider::{Type, Value, is_name};

use super::document::{Attributes, Output, Provider, Scenario, Variable};
use super::expression::{Expression, Source};
use super::faults::LineFaults;
use super::values::constant;

/// Reads the scenario with this name, or the only one. It is incomplete if there are errors.
pub fn read(text: &str, name: Option<&str>, faults: &mut LineFaults) -> Option<Scenario> {
    let source = Source::new(text);
    let body = source.parse(faults)?;
    let mut reader = Reader { source, faults };
    for attribute in reader.attributes(&body, &["scenario"]) {
        reader.unknown(attribute, "outside of a scenario", "");
    }

    let block = reader.choose(&body, name)?;
    reader.scenario(block)
}

pub struct Reader<'a> {
    pub source: Source<'a>,
    pub faults: &'a mut LineFaults,
}

impl Reader<'_> {
    /// Finds the `scenario` block with this name, or the only one.
    fn choose<'b>(&mut self, body: &'b Body, name: Option<&str>) -> Option<&'b Block> {
        let label = |block: &'b Block| block.labels.first().map_or("", BlockLabel::as_str);
        let names = body.get_blocks("scenario").map(label).collect::<Vec<_>>().join(", ");
        let mut found =
            body.get_blocks("scenario").filter(|block| name.is_none_or(|name| label(block) == name));

        let (line, what) = match (found.next(), found.next(), name) {
            (Some(only), None, _) => return Some(only),
            (_, Some(second), None) => (
                self.source.line(second),
                format!("the file has several scenarios ({names}): choose one with --scenario"),
            ),
            (_, Some(second), Some(name)) => (self.source.line(second), repeated("scenario", name)),
            (None, None, Some(name)) if !names.is_empty() => {
                (1, format!("the file has no scenario `{name}`; known: {names}"))
            }
            (None, None, _) => {
                (1, "the file has no `scenario` block: add `scenario \"NAME\" { … }`".to_owned())
            }
        };
        self.faults.reject(line, what)
    }

    fn scenario(&mut self, block: &Block) -> Option<Scenario> {
        let [name] = self.labels(block, "exactly one label, its name")?;
        let mut scenario = Scenario { name, ..Scenario::default() };

        let body = &block.body;
        for attribute in
            self.attributes(body, &["required_providers", "provider", "variable", "action", "output"])
        {
            // Both attributes are checked, but not used.
            match attribute.key.as_str() {
                "description" => drop(self.text(attribute)),
                "tags" => drop(self.expression(attribute)),
                _ => self.unknown(attribute, "in a scenario", "description, tags"),
            }
        }

        // A `provider` block needs its entry of `required_providers`, wherever that is in the file.
        for block in body.get_blocks("required_providers") {
            self.required_providers(block, &mut scenario);
        }
        for block in body.get_blocks("provider") {
            self.provider(block, &mut scenario);
        }

        let mut names = BTreeSet::new();
        for block in body.blocks() {
            let kind = block.ident.as_str();
            match kind {
                "variable" => scenario.variables.extend(self.variable(block)),
                "action" => scenario.actions.extend(self.action(block)),
                "output" => scenario.outputs.extend(self.output(block)),
                _ => continue,
            }

            let name = block.labels.iter().map(BlockLabel::as_str).collect::<Vec<_>>().join(".");
            let is_new = names.insert((kind, name.clone()));
            if !is_new {
                self.faults.error(self.source.line(block), repeated(kind, &name));
            }
        }

        Some(scenario)
    }

    fn required_providers(&mut self, block: &Block, scenario: &mut Scenario) {
        self.labels::<0>(block, "no label");
        for attribute in self.attributes(&block.body, &[]) {
            let line = self.source.line(attribute);
            let name = attribute.key.as_str();
            let Some(value) = self.constant(attribute) else { continue };
            let Value::Object(settings) = value else {
                self.faults.error(line, format!("the provider `{name}` needs {{ source = \"exec:PATH\" }}"));
                continue;
            };
            if settings.contains_key("config") {
                self.faults.error(
                    line,
                    format!("`config` is not supported here: write a block `provider \"{name}\"`"),
                );
            }

            let provider = Provider { line, settings, config: Attributes::new(), config_line: None };
            let earlier = scenario.providers.insert(name.to_owned(), provider);
            if earlier.is_some() {
                self.faults.error(line, repeated("provider", name));
            }
        }
    }

    /// Reads a `provider` block, which has the configuration of a required provider.
    fn provider(&mut self, block: &Block, scenario: &mut Scenario) {
        let Some([name]) = self.labels(block, "exactly one label, its name") else { return };
        let line = self.source.line(block);
        let config = self.expressions(&block.body);

        match scenario.providers.get_mut(&name) {
            None => self.faults.error(line, not_required(&name)),
            Some(Provider { config_line: Some(first), .. }) => {
                self.faults.error(
                    line,
                    format!("the provider `{name}` is already configured in line {first}: merge the blocks"),
                );
            }
            Some(provider) => {
                provider.config = config;
                provider.config_line = Some(line);
            }
        }
    }

    fn variable(&mut self, block: &Block) -> Option<(String, Variable)> {
        let [name] = self.labels(block, "exactly one label, its name")?;
        let mut variable =
            Variable { line: self.source.line(block), ty: Type::Any, default: None, sensitive: false };

        for attribute in self.attributes(&block.body, &[]) {
            match attribute.key.as_str() {
                "type" => match self.source.text_of(&attribute.value).trim().parse() {
                    Ok(ty) => variable.ty = ty,
                    Err(error) => {
                        self.faults.error(self.source.line(attribute), format!("invalid type: {error}"));
                    }
                },
                "default" => variable.default = self.expression(attribute),
                "description" => drop(self.text(attribute)),
                "sensitive" => variable.sensitive = self.flag(attribute),
                _ => self.unknown(attribute, "in a variable", "type, default, description, sensitive"),
            }
        }
        Some((name, variable))
    }

    fn output(&mut self, block: &Block) -> Option<Output> {
        let [name] = self.labels(block, "exactly one label, its name")?;

        let mut value = None;
        let mut sensitive = false;
        for attribute in self.attributes(&block.body, &[]) {
            match attribute.key.as_str() {
                "value" => value = self.expression(attribute),
                "description" => drop(self.text(attribute)),
                "sensitive" => sensitive = self.flag(attribute),
                _ => self.unknown(attribute, "in an output", "value, description, sensitive"),
            }
        }

        if !block.body.has_attribute("value") {
            self.faults.error(
                self.source.line(block),
                format!("the output `{name}` has no `value`: add `value = …`"),
            );
        }
        Some(Output { name, value: value?, sensitive })
    }

    /// The attributes of a body that may only have blocks of these kinds.
    pub fn attributes<'b>(&mut self, body: &'b Body, blocks: &[&str]) -> Vec<&'b Attribute> {
        for block in body.blocks().filter(|block| !blocks.contains(&block.ident.as_str())) {
            let what = format!(
                "the block `{}` is not supported here{}",
                block.ident.as_str(),
                known(&blocks.join(", "))
            );
            self.faults.error(self.source.line(block), what);
        }
        body.attributes().collect()
    }

    /// Reports an attribute that isn't one of `names`.
    pub fn unknown(&mut self, attribute: &Attribute, place: &str, names: &str) {
        let what =
            format!("the attribute `{}` is not supported {place}{}", attribute.key.as_str(), known(names));
        self.faults.error(self.source.line(attribute), what);
    }

    /// All attributes of a body without blocks.
    pub fn expressions(&mut self, body: &Body) -> Attributes {
        let mut expressions = Attributes::new();
        for attribute in self.attributes(body, &[]) {
            if let Some(expression) = self.expression(attribute) {
                expressions.insert(attribute.key.as_str().to_owned(), expression);
            }
        }
        expressions
    }

    pub fn expression(&mut self, attribute: &Attribute) -> Option<Expression> {
        self.source.expression(&attribute.value, self.faults)
    }

    /// The value of an attribute that may not have references.
    pub fn constant(&mut self, attribute: &Attribute) -> Option<Value> {
        constant(&self.expression(attribute)?, self.faults)
    }

    /// Converts a constant. If that fails, reports that it must be `expected`.
    pub fn converted<T>(
        &mut self,
        attribute: &Attribute,
        expected: &str,
        convert: impl FnOnce(&Value) -> Option<T>,
    ) -> Option<T> {
        let converted = convert(&self.constant(attribute)?);
        if converted.is_none() {
            let what = format!("`{}` must be {expected}", attribute.key.as_str());
            self.faults.error(self.source.line(attribute), what);
        }
        converted
    }

    fn text(&mut self, attribute: &Attribute) -> Option<String> {
        self.converted(attribute, "a string", |value| value.as_str().map(str::to_owned))
    }

    fn flag(&mut self, attribute: &Attribute) -> bool {
        self.converted(attribute, "true or false", Value::as_bool).unwrap_or_default()
    }

    /// The labels of a block that must have `N` of them, which `expected` says in words.
    pub fn labels<const N: usize>(&mut self, block: &Block, expected: &str) -> Option<[String; N]> {
        let line = self.source.line(block);
        let labels: Vec<String> = block.labels.iter().map(|label| label.as_str().to_owned()).collect();
        if let Some(label) = labels.iter().find(|label| !is_name(label)) {
            let what = format!(
                "{label:?} is not a valid name: use letters, digits, _ and -, starting with a letter"
            );
            return self.faults.reject(line, what);
        }

        if labels.len() != N {
            return self
                .faults
                .reject(line, format!("the block `{}` needs {expected}", block.ident.as_str()));
        }
        labels.try_into().ok()
    }
}

/// The end of a message about something unsupported: what may be used in its place.
fn known(names: &str) -> String {
    if names.is_empty() { ": remove it".to_owned() } else { format!("; known: {names}") }
}

fn repeated(kind: &str, name: &str) -> String {
    format!("a second {kind} is named `{name}`: rename one of them")
}

pub(crate) fn not_required(name: &str) -> String {
    format!("the provider `{name}` is not in `required_providers`: add it there")
}
