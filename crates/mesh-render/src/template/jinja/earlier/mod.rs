//! Jinja as version 0.2.0 has it, for the modules that were assigned with it. Its results must never change,
//! because an upgrade would then change files.
//!
//! MiniJinja runs these templates with its own rules; `guards` only keeps them within their limits. The
//! values that they need, such as `config.port`, are found by scanning their tokens for *free* variables:
//! those that the template doesn't set.

mod copied;
mod guards;
mod instrument;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use minijinja::machinery::{Token, eval, get_compiled_template, make_string_output, tokenize};
use minijinja::syntax::SyntaxConfig;
use minijinja::value::{DynObject, Kwargs, ValueKind};
use minijinja::{AutoEscape, Environment, Error, ErrorKind, State, UndefinedBehavior, Value as JinjaValue};
use parking_lot::Mutex;
use quartermaster_kit::text::escape_bounded;
use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::plan::Format;

use self::copied::CopiedSequence;
use super::budget::error_text;
use super::extent::RecordedExtent;
use super::stack::{check_chains, with_large_stack};
use super::{
    Code, JinjaError, JinjaRun, JinjaTemplate, MAX_INDENT, MAX_RECURSION, NOT_TEXT, template_error,
    text_value, to_placeholder_value, utf8,
};
use crate::template::{InsertedValue, Placeholder, Value, ValueFilter};

// limit: a Jinja template with the rules of 0.2.0: {} bytes that it creates count as a step
const BYTES_PER_FUEL: usize = 64;

/// As in Ansible, the line break after a block tag is removed.
fn syntax() -> SyntaxConfig {
    SyntaxConfig::builder().trim_blocks(true).keep_trailing_newline(true).build().unwrap_or_default()
}

pub(super) fn recorded_extent(object: &DynObject) -> Option<&RecordedExtent> {
    object.downcast_ref::<CopiedSequence>().map(|copy| &copy.extent)
}

/// Finds the references to values among the tokens of a template.
struct ReferenceScanner<'a> {
    tokens: &'a [Token<'a>],
    /// The free variables, each with the members that follow it, as in `config.port`.
    free: BTreeSet<String>,
}

/// One use of a value.
struct ScannedReference {
    placeholder: Placeholder,
    /// It is all that stands between `{{` and `}}`.
    is_printed_directly: bool,
}

impl ReferenceScanner<'_> {
    /// Checks the token with this index, and returns the reference that begins with it, if any.
    fn scan(
        &self,
        environment: &Environment<'_>,
        at: usize,
        line: usize,
    ) -> Result<Option<ScannedReference>, JinjaError> {
        let fault = |what: String| Err(JinjaError::new(line, what));
        let (before, rest) = self.tokens.split_at(at);
        let [Token::Ident(word), rest @ ..] = rest else { return Ok(None) };
        let previous = before.last();

        let is_statement = matches!(previous, Some(Token::BlockStart));
        if is_statement && matches!(*word, "block" | "extends" | "from" | "import" | "include") {
            return fault(format!("syntax error: unknown statement {word}"));
        }

        if matches!(previous, Some(Token::Pipe)) {
            let result = environment.empty_state().apply_filter(word, &[]);
            if result.is_err_and(|error| error.kind() == ErrorKind::UnknownFilter) {
                return fault(format!("unknown filter `{word}`"));
            }
            return Ok(None);
        }

        let is_member = matches!(previous, Some(Token::Dot));
        if is_member || !self.is_free(word) {
            return Ok(None);
        }

        let is_free_alone = self.free.contains(*word);
        if Kind::from_name(word).is_none() {
            if is_free_alone && self.has_default_anywhere(word) {
                return Ok(None);
            }
            return fault(format!(
                "`{word}` is undefined: prefix the name of a value with its kind, as in `config.{word}`"
            ));
        }

        let (name, after) = match rest {
            [Token::Dot, Token::Ident(name), after @ ..] if self.is_free(&format!("{word}.{name}")) => {
                (*name, after)
            }
            [Token::BracketOpen, name, Token::BracketClose, after @ ..]
                if is_free_alone && literal(name).is_some() =>
            {
                (literal(name).unwrap_or_default(), after)
            }
            // A variable of the template may have the name of a kind.
            _ if !is_free_alone || is_assigned(self.tokens, word) => return Ok(None),
            _ => {
                return fault(format!(
                    "the name of a value must be a literal, as in `{word}.name` or `{word}[\"a-name\"]`"
                ));
            }
        };

        // Jinja reads `config.max-size` as a subtraction.
        let subtracts_undefined =
            matches!(after, [Token::Minus, Token::Ident(next), ..] if self.free.contains(*next));
        if subtracts_undefined && matches!(rest.first(), Some(Token::Dot)) {
            return fault(format!("a name with `-` needs brackets, as in `{word}[\"{name}-…\"]`"));
        }

        let placeholder = Placeholder {
            kind: (*word).to_owned(),
            name: name.to_owned(),
            filters: Vec::new(),
            line,
            is_optional: has_default(after),
        };
        let is_printed_directly =
            matches!((previous, after.first()), (Some(Token::VariableStart), Some(Token::VariableEnd)));
        Ok(Some(ScannedReference { placeholder, is_printed_directly }))
    }

    /// Whether this path, or a member below it, is free.
    fn is_free(&self, path: &str) -> bool {
        let mut remainders = self.free.iter().filter_map(|free| free.strip_prefix(path));
        remainders.any(|rest| rest.is_empty() || rest.starts_with('.'))
    }

    fn has_default_anywhere(&self, variable: &str) -> bool {
        self.tokens.windows(3).any(|window| match window {
            [Token::Ident(name), after @ ..] => *name == variable && has_default(after),
            _ => false,
        })
    }
}

impl JinjaTemplate {
    pub(crate) fn parse_earlier(bytes: &[u8]) -> Result<Self, JinjaError> {
        let source = utf8(bytes)?;
        check_chains(source, &syntax())?;
        with_large_stack(|| Self::scan_earlier(source))
    }

    fn scan_earlier(source: &str) -> Result<Self, JinjaError> {
        let code = instrument::without_constant_products(source, syntax());
        let environment = environment(&Arc::default());
        let template = environment.template_from_str(&code).map_err(|error| {
            let what = format!("{}: {}", error.kind(), error.detail().unwrap_or_default());
            JinjaError::new(error.line().unwrap_or(1), escape_bounded(&what, 200))
        })?;

        let mut free = template.undeclared_variables(true);
        free.retain(|path| !environment.globals().any(|(name, _)| path.split('.').next() == Some(name)));

        let tokens: Vec<_> = tokenize(source, false, syntax()).map_while(Result::ok).collect();
        let (lines, tokens): (Vec<usize>, Vec<Token<'_>>) =
            tokens.into_iter().map(|(token, span)| (usize::from(span.start_line), token)).unzip();
        let scanner = ReferenceScanner { tokens: &tokens, free: free.into_iter().collect() };

        let mut references: Vec<Placeholder> = Vec::new();
        let mut unfiltered_secrets = Vec::new();
        for (at, line) in lines.into_iter().enumerate() {
            let Some(found) = scanner.scan(&environment, at, line)? else { continue };
            // The author is warned of these, because some secrets need a filter that quotes them.
            if found.is_printed_directly && found.placeholder.kind == Kind::Secret.name() {
                unfiltered_secrets.push(found.placeholder.clone());
            }
            references.push(found.placeholder);
        }

        // A default at one place makes the value optional everywhere.
        let id = |found: &Placeholder| (found.kind.clone(), found.name.clone());
        let optional: BTreeSet<_> = references.iter().filter(|found| found.is_optional).map(id).collect();
        for found in &mut references {
            found.is_optional = optional.contains(&id(found));
        }

        let literals = Arc::new(tokens.iter().filter_map(literal).map(str::to_owned).collect());
        Ok(Self { code: Code::Earlier(code.as_str().into()), references, literals, unfiltered_secrets })
    }

    pub(super) fn run_earlier(
        &self,
        source: &str,
        values: &[Value],
        run: &Arc<Mutex<JinjaRun>>,
    ) -> Result<String, JinjaError> {
        let mut kinds: BTreeMap<&str, BTreeMap<&str, JinjaValue>> = BTreeMap::new();
        for (found, value) in self.references.iter().zip(values) {
            let names = kinds.entry(&found.kind).or_default();
            if value.exists {
                // The list of the modules that use this one's service is JSON, but arrives as plain bytes.
                names.insert(&found.name, from_stored(value, found.kind == Kind::Consumers.name()));
            }
        }
        let context = JinjaValue::from_pairs(
            kinds.into_iter().map(|(kind, names)| (kind, JinjaValue::from_pairs(names))),
        );

        render(&environment(run), source, context)
            .map_err(|error| JinjaError::new(error.line().unwrap_or(1), error_text(&error)))
    }
}

fn render<'e>(
    environment: &'e Environment<'e>,
    source: &'e str,
    context: JinjaValue,
) -> Result<String, Error> {
    let template = environment.template_from_str(source)?;
    let compiled = get_compiled_template(&template);
    let instructions = instrument::with_guards(&compiled.instructions);

    let mut text = String::new();
    let mut output = make_string_output(&mut text);
    eval(environment, &instructions, context, &compiled.blocks, &mut output, AutoEscape::None)?;
    drop(output);
    Ok(text)
}

const fn literal<'t>(token: &'t Token<'_>) -> Option<&'t str> {
    match token {
        Token::Str(text) => Some(text),
        Token::String(text) => Some(text),
        _ => None,
    }
}

/// Whether the tokens after a variable give it a default, or test whether it is defined.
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
    if !value.is_json() && !is_list {
        return text.into();
    }

    let parsed = serde_json::from_str(text).ok().map(convert);
    // A number such as the version 1.10 stays as it was written.
    parsed
        .filter(|parsed| parsed.kind() != ValueKind::Number || parsed.to_string() == text)
        .unwrap_or_else(|| text.into())
}

/// The filter `indent`. It records its input, so that a later check can compare a secret with what a program
/// would read from the file.
fn indent(
    run: &Mutex<JinjaRun>,
    state: &State<'_, '_>,
    value: &JinjaValue,
    width: usize,
    indents_first: bool,
) -> Result<String, Error> {
    let intended = to_placeholder_value(value)?;
    let text = std::str::from_utf8(intended.as_bytes()).map_err(|_| template_error(NOT_TEXT))?;
    state.consume_fuel(u64::try_from(text.lines().count() * width / BYTES_PER_FUEL).unwrap_or(u64::MAX))?;

    let prefix = " ".repeat(width);
    let first = if indents_first { prefix.clone() } else { String::new() };
    let mut out = first.clone();
    for (at, line) in text.strip_suffix('\n').unwrap_or(text).split('\n').enumerate() {
        if at > 0 {
            out.push('\n');
            if !line.is_empty() {
                out.push_str(&prefix);
            }
        }
        out.push_str(line);
    }

    let written = text_value(&out);
    let inserted = InsertedValue {
        intended: intended.clone(),
        written,
        filter: None,
        delimiters: [first, String::new()],
    };
    run.lock().record_filter_result(text.as_bytes(), inserted)
}

/// Templates get no loader, and no function that reads a file or environment variables.
fn environment<'s>(run: &Arc<Mutex<JinjaRun>>) -> Environment<'s> {
    let mut environment = Environment::new();
    environment.set_syntax(syntax());
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_recursion_limit(MAX_RECURSION);
    environment.remove_global("debug");
    guards::add_guards(&mut environment);

    let others = [("tojson", Format::Json), ("to_json", Format::Json), ("quote", Format::Env)];
    let others = others.map(|(name, format)| (name, ValueFilter::Quote(format)));
    for (name, filter) in ValueFilter::all().chain(others).chain([("b64encode", ValueFilter::Base64)]) {
        let run = Arc::clone(run);
        environment.add_filter(name, move |value: &JinjaValue| run.lock().apply(filter, value));
    }
    environment.add_filter("b64decode", |text: &str| {
        let bytes = base64::Engine::decode(&base64::engine::general_purpose::STANDARD, text.trim())
            .map_err(|_| template_error("a value is not base64"))?;
        Ok::<_, Error>(from_stored(&Value::bytes(bytes), false))
    });

    let shared = Arc::clone(run);
    environment.add_filter(
        "indent",
        move |state: &State<'_, '_>,
              value: &JinjaValue,
              width: Option<usize>,
              first: Option<bool>,
              named: Kwargs| {
            let width = width.or(named.get("width")?).unwrap_or(4).min(MAX_INDENT);
            let indents_first = first.or(named.get("first")?).unwrap_or_default();
            named.assert_all_used()?;
            indent(&shared, state, value, width, indents_first)
        },
    );

    let shared = Arc::clone(run);
    environment.set_formatter(move |out, _, value| {
        // The missing `else` of a condition.
        if value.is_undefined() {
            return Ok(());
        }
        let text = shared.lock().output(&to_placeholder_value(value)?)?;
        Ok(out.write_str(&text)?)
    });
    environment
}
