//! Parses HCL, and translates its expressions to the templates of steps.
//!
//! Scenarios, the HCL files of actions that `apply` runs, have no evaluator of their own: an expression
//! becomes a [`StepTemplate`], the expression tree of the YAML configuration's steps. A function that meets
//! something unsupported adds an error with its line to the [`LineFaults`], and returns `None`.

use std::collections::BTreeMap;
use std::fmt;

use hcl_edit::Span;
use hcl_edit::expr::{
    BinaryOperator as HclOperator, Expression as Hcl, Object, ObjectKey, Traversal, TraversalOperator,
    UnaryOperator,
};
use hcl_edit::structure::Body;
use hcl_edit::template::{Element, Strip};
use quartermaster_kit::provider::{Number, Segment, Value};
use quartermaster_providers::steps::{BinaryOperator, StepReference, StepTemplate};

use super::faults::LineFaults;

/// Maximum nesting of an expression.
// limit: an HCL scenario: {} levels in an expression
const MAX_DEPTH: usize = 64;
/// The parser's whole numbers have 64 bits.
const MAX_DIGITS: usize = 19;

/// An expression whose references begin with the whole name of a value: `var.NAME`, `action.TYPE.NAME` or
/// `self`.
#[derive(Clone)]
pub struct Expression {
    pub line: usize,
    pub template: StepTemplate,
    /// The line of each reference, and the reference.
    pub references: Vec<(usize, StepReference)>,
}

/// Literals may be secret.
impl fmt::Debug for Expression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Expression").field("line", &self.line).finish_non_exhaustive()
    }
}

impl Expression {
    /// The names of the values to which it refers, each with its line.
    pub fn names(&self) -> impl Iterator<Item = (usize, &str)> {
        self.references.iter().map(|(line, reference)| (*line, name_of(reference)))
    }
}

/// The name of the value with which a reference begins.
pub fn name_of(reference: &StepReference) -> &str {
    match reference.path.first() {
        Some(Segment::Key(name)) => name,
        _ => "",
    }
}

/// An HCL text.
pub struct Source<'t> {
    text: &'t str,
    /// The offsets of its line feeds.
    line_ends: Vec<usize>,
}

impl<'t> Source<'t> {
    pub fn new(text: &'t str) -> Self {
        Self { text, line_ends: text.match_indices('\n').map(|(at, _)| at).collect() }
    }

    /// Parses the text as a file. The parser limits the nesting.
    pub fn parse(&self, faults: &mut LineFaults) -> Option<Body> {
        match self.text.parse::<Body>() {
            Ok(body) => Some(body),
            Err(error) => {
                let help = syntax_help(error.line());
                faults.reject(error.location().line(), format!("invalid HCL: {}{help}", error.message()))
            }
        }
    }

    /// The line on which a part of the text begins.
    pub fn line(&self, part: &impl Span) -> usize {
        self.line_or(part, 1)
    }

    fn line_or(&self, part: &impl Span, default: usize) -> usize {
        let Some(span) = part.span() else { return default };
        let lines_before = self.line_ends.partition_point(|end| *end < span.start);
        lines_before + 1
    }

    /// A part as it is written.
    pub fn text_of(&self, part: &impl Span) -> &str {
        part.span().and_then(|span| self.text.get(span)).unwrap_or_default()
    }

    pub fn expression(&self, hcl: &Hcl, faults: &mut LineFaults) -> Option<Expression> {
        let line = self.line(hcl);
        let mut translator = Translator { source: self, faults, references: Vec::new(), line, depth: 0 };
        let template = translator.expression(hcl)?;
        Some(Expression { line, template, references: translator.references })
    }
}

/// Names causes of a syntax error in this line that are hard to see.
fn syntax_help(line: &str) -> &'static str {
    let line = line.strip_suffix('\r').unwrap_or(line);
    if line.contains('\r') {
        "; end lines with LF or CRLF instead of CR"
    } else if line.contains(|c: char| c.is_control() && c != '\t') {
        "; remove the control characters from this line"
    } else if line.contains("<<") && line.ends_with([' ', '\t']) {
        "; remove the spaces after the name of the heredoc"
    } else if line.split(|c: char| !c.is_ascii_digit()).any(|digits| digits.len() > MAX_DIGITS) {
        "; put numbers of more than 19 digits in quotes"
    } else {
        ""
    }
}

/// Walks one expression, and collects its references.
struct Translator<'a> {
    source: &'a Source<'a>,
    faults: &'a mut LineFaults,
    references: Vec<(usize, StepReference)>,
    /// The line of the innermost expression.
    line: usize,
    depth: usize,
}

impl Translator<'_> {
    fn unsupported<T>(&mut self, what: &str) -> Option<T> {
        self.faults.reject(
            self.line,
            format!("{what} is not supported; docs/reference/scenarios.md lists the supported syntax"),
        )
    }

    /// Translates a nested expression, and keeps track of its line and depth.
    fn expression(&mut self, hcl: &Hcl) -> Option<StepTemplate> {
        let outer_line = self.line;
        self.line = self.source.line_or(hcl, outer_line);
        self.depth += 1;

        let template = if self.depth > MAX_DEPTH {
            self.faults.reject(
                self.line,
                format!("the expression is nested more than {MAX_DEPTH} levels deep: simplify it"),
            )
        } else {
            self.translate(hcl)
        };

        self.depth -= 1;
        self.line = outer_line;
        template
    }

    fn all<'h>(&mut self, items: impl IntoIterator<Item = &'h Hcl>) -> Option<Vec<StepTemplate>> {
        items.into_iter().map(|item| self.expression(item)).collect()
    }

    fn translate(&mut self, hcl: &Hcl) -> Option<StepTemplate> {
        match hcl {
            Hcl::Null(_) => Some(StepTemplate::Literal(Value::Null)),
            Hcl::Bool(flag) => Some(StepTemplate::Literal((*flag.value()).into())),
            // As it is written, so that it keeps all its digits.
            Hcl::Number(number) => match number.as_repr() {
                Some(written) => self.number(written),
                None => self.number(&number.value().to_string()),
            },
            Hcl::String(text) => Some(StepTemplate::Literal(text.value().as_str().into())),
            Hcl::Array(items) => self.all(items.iter()).map(StepTemplate::List),
            Hcl::Object(object) => self.object(object),
            Hcl::StringTemplate(template) => self.text(&template.iter().collect::<Vec<_>>()),
            Hcl::HeredocTemplate(heredoc) => {
                let mut heredoc = heredoc.as_ref().clone();
                heredoc.dedent();
                self.text(&heredoc.template.iter().collect::<Vec<_>>())
            }
            Hcl::Parenthesis(inner) => self.expression(inner.inner()),
            Hcl::Variable(name) => Some(self.reference(vec![Segment::Key(name.value().as_str().to_owned())])),
            Hcl::Traversal(traversal) => self.traversal(traversal),
            Hcl::Conditional(choice) => {
                let parts = self.all([&choice.cond_expr, &choice.true_expr, &choice.false_expr])?;
                parts.try_into().ok().map(StepTemplate::Conditional)
            }
            Hcl::UnaryOp(operation) => {
                match (operation.operator.value(), self.expression(&operation.expr)?) {
                    (UnaryOperator::Not, inner) => Some(StepTemplate::Not(Box::new(inner))),
                    (UnaryOperator::Neg, StepTemplate::Literal(Value::Number(number))) => {
                        let text = number.as_str();
                        let negated =
                            text.strip_prefix('-').map_or_else(|| format!("-{text}"), str::to_owned);
                        self.number(&negated)
                    }
                    (UnaryOperator::Neg, _) => self.unsupported("the operator `-`"),
                }
            }
            Hcl::BinaryOp(operation) => {
                let operator = self.operator(*operation.operator.value())?;
                let both = self.all([&operation.lhs_expr, &operation.rhs_expr])?;
                Some(StepTemplate::Binary(operator, both.try_into().ok()?))
            }
            Hcl::FuncCall(call) if call.name.namespace.is_empty() && call.name.name.as_str() == "try" => {
                self.all(call.args.iter()).map(StepTemplate::Try)
            }
            Hcl::FuncCall(call) => {
                let parts = call.name.namespace.iter().chain([&call.name.name]);
                let name: Vec<&str> = parts.map(|part| part.value().as_str()).collect();
                self.unsupported(&format!("the function `{}`", name.join("::")))
            }
            Hcl::ForExpr(_) => self.unsupported("a `for` expression"),
        }
    }

    fn number(&mut self, written: &str) -> Option<StepTemplate> {
        match written.trim().parse::<Number>() {
            Ok(number) => Some(StepTemplate::Literal(number.into())),
            Err(error) => self.faults.reject(self.line, error.to_string()),
        }
    }

    fn object(&mut self, object: &Object) -> Option<StepTemplate> {
        let mut members = Vec::new();
        for (key, value) in object {
            let name = match key {
                ObjectKey::Ident(name) | ObjectKey::Expression(Hcl::Variable(name)) => {
                    StepTemplate::Literal(name.value().as_str().into())
                }
                ObjectKey::Expression(name) => self.expression(name)?,
            };
            members.push([name, self.expression(value.expr())?]);
        }

        let mut by_name = BTreeMap::new();
        for [name, value] in &members {
            if let StepTemplate::Literal(Value::String(name)) = name {
                by_name.insert(name.as_str().to_owned(), value.clone());
            }
        }

        // Computed names are only known at evaluation, which also reports a repeated name.
        let has_distinct_literal_names = by_name.len() == members.len();
        if has_distinct_literal_names {
            Some(StepTemplate::Object(by_name))
        } else {
            Some(StepTemplate::ComputedObject(members))
        }
    }

    /// Translates a path such as `var.hosts[0].name`.
    fn traversal(&mut self, traversal: &Traversal) -> Option<StepTemplate> {
        let Hcl::Variable(root) = &traversal.expr else {
            return self.unsupported("attribute or index access on anything other than a reference");
        };

        let index = |index: u64| Segment::Index(usize::try_from(index).unwrap_or(usize::MAX));
        let mut path = vec![Segment::Key(root.value().as_str().to_owned())];
        for operator in &traversal.operators {
            path.push(match operator.value() {
                TraversalOperator::GetAttr(name) => Segment::Key(name.value().as_str().to_owned()),
                TraversalOperator::Index(Hcl::String(name)) => Segment::Key(name.value().clone()),
                TraversalOperator::Index(Hcl::Number(number)) => match number.value().as_u64() {
                    Some(number) => index(number),
                    None => return self.faults.reject(self.line, "an index must be a non-negative integer"),
                },
                TraversalOperator::LegacyIndex(number) => index(*number.value()),
                TraversalOperator::Index(_) => return self.unsupported("a computed index"),
                TraversalOperator::AttrSplat(_) | TraversalOperator::FullSplat(_) => {
                    return self.unsupported("a splat (`*`)");
                }
            });
        }

        Some(self.reference(path))
    }

    /// Notes a reference. A leading `var.NAME` or `action.TYPE.NAME` becomes one segment, because values are
    /// stored under these whole names.
    fn reference(&mut self, path: Vec<Segment>) -> StepTemplate {
        let joined = match path.as_slice() {
            [Segment::Key(root), Segment::Key(name), rest @ ..] if root == "var" => {
                Some((format!("var.{name}"), rest))
            }
            [Segment::Key(root), Segment::Key(kind), Segment::Key(name), rest @ ..] if root == "action" => {
                Some((format!("action.{kind}.{name}"), rest))
            }
            _ => None,
        };
        let joined = joined.map(|(name, rest)| [&[Segment::Key(name)], rest].concat());
        let reference = StepReference { path: joined.unwrap_or(path) };

        self.references.push((self.line, reference.clone()));
        StepTemplate::Reference(reference)
    }

    fn operator(&mut self, operator: HclOperator) -> Option<BinaryOperator> {
        Some(match operator {
            HclOperator::Eq => BinaryOperator::Equal,
            HclOperator::NotEq => BinaryOperator::NotEqual,
            HclOperator::Less => BinaryOperator::Less,
            HclOperator::LessEq => BinaryOperator::LessOrEqual,
            HclOperator::Greater => BinaryOperator::Greater,
            HclOperator::GreaterEq => BinaryOperator::GreaterOrEqual,
            HclOperator::And => BinaryOperator::And,
            HclOperator::Or => BinaryOperator::Or,
            HclOperator::Div
            | HclOperator::Minus
            | HclOperator::Mod
            | HclOperator::Mul
            | HclOperator::Plus => {
                return self.unsupported(&format!("the operator `{}`", operator.as_str()));
            }
        })
    }

    /// A string or a heredoc. If it is a single `${…}`, the value keeps its type.
    fn text(&mut self, elements: &[&Element]) -> Option<StepTemplate> {
        // A `~` removes the white space next to it.
        let strip = |at: Option<usize>| match at.and_then(|at| elements.get(at)) {
            Some(Element::Interpolation(interpolation)) => interpolation.strip,
            _ => Strip::None,
        };

        let mut parts = Vec::new();
        for (at, element) in elements.iter().enumerate() {
            parts.push(match element {
                Element::Literal(text) => {
                    let mut text = text.value().as_str();
                    if strip(at.checked_sub(1)).strip_end() {
                        text = text.trim_start();
                    }
                    if strip(at.checked_add(1)).strip_start() {
                        text = text.trim_end();
                    }
                    StepTemplate::Literal(text.into())
                }
                Element::Interpolation(interpolation) => self.expression(&interpolation.expr)?,
                Element::Directive(directive) => {
                    self.line = self.source.line_or(directive, self.line);
                    return self.unsupported("a template directive, such as `%{ if }`,");
                }
            });
        }

        match parts.len() {
            0 => Some(StepTemplate::Literal("".into())),
            1 => parts.pop(),
            _ => Some(StepTemplate::Text(parts)),
        }
    }
}
