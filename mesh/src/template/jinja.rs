//! Jinja templates. Each kind of value is a variable: `config.title`, `secret["admin-password"]`.
//!
//! The names are found before the template runs, so that its values can be requested. A run gives a [`Template`] with one
//! placeholder for each output, so that its values are checked like those of other templates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use minijinja::machinery::{Token, tokenize};
use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Kwargs, ValueKind};
use minijinja::{AutoEscape, Environment, Error, ErrorKind, State, UndefinedBehavior, Value as JinjaValue};
use quartermaster_kit::text::escape_bounded;
use zeroize::Zeroizing;

use super::{Inserted, Placeholder, Template, TemplatePart, Value, ValueFilter, json_string};
use crate::lock;
use crate::wire::Kind;
use crate::wire::plan::Format;

/// One for each step, and for each 64 bytes that a template creates.
const FUEL: u64 = 1_000_000;
const MAX_OUTPUT: usize = 8 << 20;
const MAX_RECURSION: usize = 50;
const MAX_INDENT: usize = 200;
/// Unicode reserves these for use inside of a program. They enclose the number of an output.
const MARKS: [char; 2] = ['\u{fdd1}', '\u{fdd2}'];

/// It never contains a value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}")]
pub struct JinjaError {
    line: usize,
    what: String,
}

#[derive(Debug, Clone)]
pub struct JinjaTemplate {
    source: Arc<str>,
    references: Vec<Placeholder>,
    /// The strings in its expressions. They are text of the template, not values.
    literals: Arc<BTreeSet<String>>,
    /// The secrets that are printed without a filter.
    pub unfiltered: Vec<Placeholder>,
}

/// What happens during one run.
#[derive(Default)]
struct JinjaRun {
    /// Write marks instead of the outputs.
    has_marks: bool,
    /// Fail at the output with this index.
    stop_at: Option<usize>,
    outputs: Vec<Inserted>,
    /// What each result of a filter was made from.
    filtered: BTreeMap<String, Inserted>,
    /// The secrets, and what filters made of them.
    secrets: BTreeSet<Vec<u8>>,
}

/// A template after a run.
pub struct Rendered {
    pub template: Template,
    /// Each with whether it has a secret.
    pub outputs: Vec<(Inserted, bool)>,
}

fn refuse(what: &'static str) -> Error {
    Error::new(ErrorKind::WriteFailure, what)
}

/// As Ansible has it: a block takes its line break with it.
fn syntax() -> SyntaxConfig {
    SyntaxConfig::builder().trim_blocks(true).keep_trailing_newline(true).build().unwrap_or_default()
}

impl JinjaTemplate {
    pub fn parse(bytes: &[u8]) -> Result<Self, JinjaError> {
        let source = std::str::from_utf8(bytes).map_err(|error| JinjaError {
            line: bytes.iter().take(error.valid_up_to()).filter(|byte| **byte == b'\n').count() + 1,
            what: "it is not UTF-8".to_owned(),
        })?;
        let environment = environment(&Arc::default(), Arc::default());
        let template = environment.template_from_str(source).map_err(|error| JinjaError {
            line: error.line().unwrap_or(1),
            what: escape_bounded(&format!("{}: {}", error.kind(), error.detail().unwrap_or_default()), 200),
        })?;
        let mut free = template.undeclared_variables(true);
        free.retain(|path| !environment.globals().any(|(name, _)| path.split('.').next() == Some(name)));
        let tokens: Vec<_> = tokenize(source, false, syntax()).map_while(Result::ok).collect();
        let (lines, tokens): (Vec<usize>, Vec<Token<'_>>) =
            tokens.into_iter().map(|(token, span)| (usize::from(span.start_line), token)).unzip();
        let literals = Arc::new(tokens.iter().filter_map(literal).map(str::to_owned).collect());
        let mut parsed =
            Self { source: source.into(), references: Vec::new(), literals, unfiltered: Vec::new() };
        for (at, line) in lines.into_iter().enumerate() {
            let (before, rest) = tokens.split_at(at);
            let fault = |what: String| Err(JinjaError { line, what });
            let [Token::Ident(word), rest @ ..] = rest else { continue };
            if matches!(before.last(), Some(Token::Pipe)) {
                let result = environment.empty_state().apply_filter(word, &[]);
                if result.is_err_and(|error| error.kind() == ErrorKind::UnknownFilter) {
                    return fault(format!("unknown filter `{word}`"));
                }
                continue;
            }
            let is_free = |path: &str| {
                free.iter().any(|free| {
                    free.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
                })
            };
            if matches!(before.last(), Some(Token::Dot)) || !is_free(word) {
                continue;
            }
            if Kind::from_name(word).is_none() {
                if free.contains(*word)
                    && tokens.windows(3).any(|three| {
                        matches!(three, [Token::Ident(own), ..] if own == word)
                            && has_default(three.get(1..).unwrap_or_default())
                    })
                {
                    continue;
                }
                return fault(format!(
                    "`{word}` is undefined: write the kind before the name of a value, as in `config.{word}`"
                ));
            }
            let (name, after) = match rest {
                [Token::Dot, Token::Ident(name), after @ ..] if is_free(&format!("{word}.{name}")) => {
                    (*name, after)
                }
                [Token::BracketOpen, name, Token::BracketClose, after @ ..]
                    if free.contains(*word) && literal(name).is_some() =>
                {
                    (literal(name).unwrap_or_default(), after)
                }
                // A variable of the template may have the name of a kind.
                _ if !free.contains(*word) || is_assigned(&tokens, word) => continue,
                _ => {
                    return fault(format!(
                        "the name of a value must be written out, as in `{word}.name` or `{word}[\"a-name\"]`"
                    ));
                }
            };
            if matches!(after, [Token::Minus, Token::Ident(next), ..] if free.contains(*next))
                && matches!(rest.first(), Some(Token::Dot))
            {
                return fault(format!("a name with `-` needs brackets, as in `{word}[\"{name}-…\"]`"));
            }
            let found = Placeholder {
                kind: (*word).to_owned(),
                name: name.to_owned(),
                filters: Vec::new(),
                line,
                is_optional: has_default(after),
            };
            if *word == Kind::Secret.name()
                && matches!(
                    (before.last(), after.first()),
                    (Some(Token::VariableStart), Some(Token::VariableEnd))
                )
            {
                parsed.unfiltered.push(found.clone());
            }
            parsed.references.push(found);
        }
        let id = |found: &Placeholder| (found.kind.clone(), found.name.clone());
        let optional: BTreeSet<_> =
            parsed.references.iter().filter(|found| found.is_optional).map(id).collect();
        for found in &mut parsed.references {
            found.is_optional = optional.contains(&id(found));
        }
        Ok(parsed)
    }

    /// The values that the template refers to, as placeholders.
    pub fn references(&self) -> Template {
        Template { parts: self.references.iter().cloned().map(TemplatePart::Placeholder).collect() }
    }

    /// Runs the template with one value for each reference.
    pub fn render(&self, values: &[Value]) -> Result<Zeroizing<Vec<u8>>, JinjaError> {
        Ok(self.run(values, JinjaRun::default())?.0.into_bytes().into())
    }

    /// Runs it again, and splits `content`, the result of `render`, into its text and its outputs.
    pub fn split(&self, values: &[Value], content: &[u8]) -> Result<Rendered, JinjaError> {
        let (marked, run) = self.run(values, JinjaRun { has_marks: true, ..JinjaRun::default() })?;
        let (mut parts, mut outputs) = (Vec::new(), Vec::new());
        for (at, piece) in marked.split(MARKS).enumerate() {
            let Some((index, output)) = piece
                .parse()
                .ok()
                .filter(|_| at % 2 == 1)
                .and_then(|index: usize| Some((index, run.outputs.get(index)?)))
            else {
                parts.push(TemplatePart::Text(piece.into()));
                continue;
            };
            let source = self
                .references
                .iter()
                .zip(values)
                .find(|(_, value)| value.as_bytes() == output.meant.as_bytes());
            let (kind, name) = source.map_or(("an", "expression"), |(found, _)| (&found.kind, &found.name));
            // `line_of` converts the index when it is needed.
            let found = Placeholder {
                kind: kind.to_owned(),
                name: name.to_owned(),
                filters: Vec::new(),
                line: index,
                is_optional: false,
            };
            parts.push(TemplatePart::Placeholder(found));
            outputs.push((output.clone(), run.has_secret(output.meant.as_bytes())));
        }
        let template = Template { parts };
        if template.join(outputs.iter().map(|(output, _)| output.written.as_bytes())).as_slice() != content {
            let what = "a filter changes the text of a macro or block with values in it, so they cannot be checked: filter the values themselves";
            return Err(JinjaError { line: 1, what: what.to_owned() });
        }
        Ok(Rendered { template, outputs })
    }

    /// The line of the output with this index.
    pub fn line_of(&self, values: &[Value], index: usize) -> usize {
        let stopped =
            self.run(values, JinjaRun { has_marks: true, stop_at: Some(index), ..JinjaRun::default() });
        stopped.err().map_or(1, |error| error.line)
    }

    fn run(&self, values: &[Value], mut run: JinjaRun) -> Result<(String, JinjaRun), JinjaError> {
        let mut kinds: BTreeMap<&str, BTreeMap<&str, JinjaValue>> = BTreeMap::new();
        for (found, value) in self.references.iter().zip(values) {
            let names = kinds.entry(&found.kind).or_default();
            if value.exists {
                names.insert(&found.name, from_stored(value, found.kind == Kind::Consumers.name()));
            }
            run.secrets.extend((found.kind == Kind::Secret.name()).then(|| value.as_bytes().to_vec()));
        }
        let context = JinjaValue::from_pairs(
            kinds.into_iter().map(|(kind, names)| (kind, JinjaValue::from_pairs(names))),
        );
        let run = Arc::new(Mutex::new(run));
        let text = environment(&run, Arc::clone(&self.literals)).render_str(&self.source, context).map_err(
            |error| JinjaError {
                line: error.line().unwrap_or(1),
                // The library's details may quote a value.
                what: match error.kind() {
                    ErrorKind::WriteFailure => error.detail().unwrap_or_default().to_owned(),
                    ErrorKind::OutOfFuel => {
                        "the template needs more than 1,000,000 steps or 64 MB".to_owned()
                    }
                    kind => kind.to_string(),
                },
            },
        )?;
        if text.len() > MAX_OUTPUT {
            return Err(JinjaError {
                line: 1,
                what: format!("the output is larger than {} MiB", MAX_OUTPUT >> 20),
            });
        }
        let run = std::mem::take(&mut *lock(&run));
        Ok((text, run))
    }
}

impl JinjaRun {
    fn has_secret(&self, text: &[u8]) -> bool {
        /// A shorter secret may be a part of another value by chance.
        const SHORTEST: usize = 6;
        let text = crate::encoding::lossless(text);
        let mut secrets = self.secrets.iter().map(|secret| crate::encoding::lossless(secret));
        secrets.any(|secret| secret == text || secret.len() >= SHORTEST && text.contains(&secret))
    }

    /// Replaces the marks in captured text with their outputs.
    fn unmarked(&self, text: &str) -> String {
        let output = |piece: &str| {
            Some(
                String::from_utf8_lossy(self.outputs.get(piece.parse::<usize>().ok()?)?.written.as_bytes())
                    .into_owned(),
            )
        };
        let pieces = text.split(MARKS).enumerate();
        pieces
            .map(|(at, piece)| output(piece).filter(|_| at % 2 == 1).unwrap_or_else(|| piece.to_owned()))
            .collect()
    }

    fn note_filter(&mut self, input: &[u8], inserted: Inserted) -> Result<String, Error> {
        let text = String::from_utf8(inserted.written.as_bytes().to_vec()).map_err(|_| refuse(NOT_TEXT))?;
        if self.has_marks {
            if self.has_secret(input) {
                self.secrets.insert(inserted.meant.as_bytes().to_vec());
            }
            self.filtered.insert(text.clone(), inserted);
        }
        Ok(text)
    }
}

const NOT_TEXT: &str = "a value is not UTF-8: use the filter `base64`";

const fn literal<'t>(token: &'t Token<'_>) -> Option<&'t str> {
    match token {
        Token::Str(text) => Some(text),
        Token::String(text) => Some(text),
        _ => None,
    }
}

const fn has_default(after: &[Token<'_>]) -> bool {
    match after {
        [Token::Pipe, Token::Ident(word), ..] => matches!(word.as_bytes(), b"default" | b"d"),
        [Token::Ident(is), Token::Ident(word), ..] => {
            matches!(is.as_bytes(), b"is") && matches!(word.as_bytes(), b"defined" | b"undefined" | b"not")
        }
        _ => false,
    }
}

fn is_assigned(tokens: &[Token<'_>], word: &str) -> bool {
    tokens
        .windows(2)
        .any(|two| matches!(two, [Token::Ident(name), Token::Ident("in") | Token::Assign] if *name == word))
}

fn from_stored(value: &Value, is_list: bool) -> JinjaValue {
    fn convert(json: serde_json::Value) -> JinjaValue {
        use serde_json::Value as Json;
        match json {
            Json::Null => ().into(),
            Json::Bool(flag) => flag.into(),
            Json::Number(number) => number.as_i128().map_or_else(|| number.as_f64().into(), JinjaValue::from),
            Json::String(text) => text.into(),
            Json::Array(items) => items.into_iter().map(convert).collect(),
            Json::Object(members) => {
                JinjaValue::from_pairs(members.into_iter().map(|(name, value)| (name, convert(value))))
            }
        }
    }
    let Ok(text) = std::str::from_utf8(value.as_bytes()) else {
        return JinjaValue::from_bytes(value.as_bytes().to_vec());
    };
    let parsed = (value.is_json() || is_list).then(|| serde_json::from_str(text).ok().map(convert)).flatten();
    // A number such as the version 1.10 stays as it was written.
    parsed
        .filter(|parsed| parsed.kind() != ValueKind::Number || parsed.to_string() == text)
        .unwrap_or_else(|| text.into())
}

fn to_json(value: &JinjaValue, depth: usize, out: &mut String) -> Result<(), Error> {
    if depth > MAX_RECURSION || out.len() > MAX_OUTPUT {
        return Err(refuse("a value is too large or nested too deeply"));
    }
    match value.kind() {
        ValueKind::Undefined => return Err(ErrorKind::UndefinedError.into()),
        ValueKind::None => out.push_str("null"),
        ValueKind::Bool => out.push_str(if value.is_true() { "true" } else { "false" }),
        ValueKind::Number => out.push_str(&value.to_string()),
        kind @ (ValueKind::Seq | ValueKind::Iterable | ValueKind::Map) => {
            let is_map = kind == ValueKind::Map;
            out.push(if is_map { '{' } else { '[' });
            for (at, item) in value.try_iter()?.enumerate() {
                out.push_str(if at > 0 { "," } else { "" });
                if is_map {
                    out.extend([json_string(&item.to_string()).as_str(), ":"]);
                }
                to_json(&if is_map { value.get_item(&item)? } else { item }, depth + 1, out)?;
            }
            out.push(if is_map { '}' } else { ']' });
        }
        _ => out.push_str(&json_string(&value.to_string())),
    }
    Ok(())
}

/// As a placeholder has it: a string as its characters, anything else as JSON.
fn to_stored(value: &JinjaValue) -> Result<Value, Error> {
    let mut json = String::new();
    let bytes = match value.kind() {
        ValueKind::String | ValueKind::Bytes => value.as_bytes().unwrap_or_default(),
        _ => to_json(value, 0, &mut json).map(|()| json.as_bytes())?,
    };
    Ok(Value { is_json: !json.is_empty(), ..Value::bytes(bytes.to_vec().into()) })
}

fn text_value(text: &str) -> Value {
    Value::bytes(text.as_bytes().to_vec().into())
}

/// It has no loader, and no function that reads a file or the environment.
fn environment<'s>(run: &Arc<Mutex<JinjaRun>>, literals: Arc<BTreeSet<String>>) -> Environment<'s> {
    let mut environment = Environment::new();
    environment.set_syntax(syntax());
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_fuel(Some(FUEL));
    environment.set_recursion_limit(MAX_RECURSION);
    environment.remove_global("debug");
    let others = [("tojson", Format::Json), ("to_json", Format::Json), ("quote", Format::Env)];
    let others = others.map(|(name, format)| (name, ValueFilter::Quote(format)));
    for (name, filter) in ValueFilter::all().chain(others).chain([("b64encode", ValueFilter::Base64)]) {
        let run = Arc::clone(run);
        environment.add_filter(name, move |value: &JinjaValue| {
            let mut run = lock(&run);
            let value = match value.as_str().filter(|text| run.has_marks && text.contains(MARKS)) {
                Some(captured) => text_value(&run.unmarked(captured)),
                None => to_stored(value)?,
            };
            let inserted = Inserted::new(value.clone(), &[filter])
                .map_err(|error| Error::new(ErrorKind::WriteFailure, error.to_string()))?;
            run.note_filter(value.as_bytes(), inserted)
        });
    }
    environment.add_filter("b64decode", |text: &str| {
        let bytes = base64::Engine::decode(&base64::engine::general_purpose::STANDARD, text.trim())
            .map_err(|_| refuse("a value is not base64"))?;
        Ok::<_, Error>(from_stored(&Value::bytes(bytes.into()), false))
    });
    let own = Arc::clone(run);
    environment.add_filter(
        "indent",
        move |state: &State<'_, '_>,
              value: &JinjaValue,
              width: Option<usize>,
              first: Option<bool>,
              named: Kwargs| {
            let width = width.or(named.get("width")?).unwrap_or(4).min(MAX_INDENT);
            let first = if first.or(named.get("first")?).unwrap_or_default() {
                " ".repeat(width)
            } else {
                String::new()
            };
            named.assert_all_used()?;
            let meant = to_stored(value)?;
            let text = std::str::from_utf8(meant.as_bytes()).map_err(|_| refuse(NOT_TEXT))?;
            state.consume_fuel(u64::try_from(text.lines().count() * width / 64).unwrap_or(u64::MAX))?;
            let lines = text.strip_suffix('\n').unwrap_or(text).split('\n').enumerate();
            let lines = lines.map(|(at, line)| {
                if at == 0 {
                    [&first, line].concat()
                } else {
                    format!("\n{}{line}", " ".repeat(if line.is_empty() { 0 } else { width }))
                }
            });
            let written = text_value(&lines.collect::<String>());
            lock(&own).note_filter(
                text.as_bytes(),
                Inserted { meant: meant.clone(), written, filter: None, around: [first, String::new()] },
            )
        },
    );
    let own = Arc::clone(run);
    environment.set_formatter(move |out, _, value| {
        // The missing `else` of a condition.
        if value.is_undefined() {
            return Ok(());
        }
        let (mut run, value) = (lock(&own), to_stored(value)?);
        let text = std::str::from_utf8(value.as_bytes()).map_err(|_| refuse(NOT_TEXT))?;
        let is_own = (text.is_empty() || literals.contains(text)) && !run.secrets.contains(value.as_bytes());
        if !run.has_marks || is_own || text.contains(MARKS) {
            return Ok(out.write_str(text)?);
        }
        let index = run.outputs.len();
        if run.stop_at == Some(index) {
            return Err(refuse("it was stopped"));
        }
        let plain = || Inserted { meant: value.clone(), written: value.clone(), ..Inserted::default() };
        let output = run.filtered.get(text).cloned().unwrap_or_else(plain);
        run.outputs.push(output);
        let [open, close] = MARKS;
        Ok(write!(out, "{open}{index}{close}")?)
    });
    environment
}
