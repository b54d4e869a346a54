//! Translates expressions to chains of the filters in `runtime`, and refuses unknown names.
//!
//! MiniJinja's own operators don't behave like Python's, so each method here returns source code in which a
//! filter does the work: `a + b` becomes roughly `a|operator("+", b)`. On the way, it records each reference
//! to a value of the mesh, such as `config.port`.
//!
//! An undefined value is an object that carries its name; the filter `variable` makes one. The filter
//! `defined` fails with that name, so it is added wherever MiniJinja itself would test or call a value.

use minijinja::Value;
use minijinja::machinery::ast::{self, BinOpKind, CallArg, CompareOpKind, Expr, Spanned, UnaryOpKind};
use minijinja::machinery::{Span, parse_expr};
use quartermaster_common::suggest::{hint, near};
use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::plan::ANSIBLE_NAMES;

use super::filters::BuiltinKind;
use super::python::shortened;
use super::translate::{Translated, Translator};
use super::{methods, source};
use crate::template::jinja::UndefinedVariable;
use crate::template::{Placeholder, json_string};

const GLOBALS: [&str; 6] = ["ansible_managed", "caller", "namespace", "omit", "self", "super"];
/// Ansible always defines these, so a default for them would silently give another result.
const ANSIBLE_ONLY: [&str; 15] = [
    "groups",
    "hostvars",
    "inventory_dir",
    "lookup",
    "now",
    "play_hosts",
    "playbook_dir",
    "q",
    "query",
    "role_name",
    "role_path",
    "template_destpath",
    "template_host",
    "template_path",
    "vars",
];

impl Translator<'_> {
    pub(super) fn expression(&mut self, expression: &Expr<'_>) -> Translated {
        if let Some((kind, name)) = self.value_name(expression) {
            self.record_reference(&kind, &name, expression.span());
            return Ok(format!("{kind}|item({0}, {0})", json_string(&name)));
        }

        self.nested(expression.span(), |this| match expression {
            Expr::Var(node) => this.variable(node.id, node.span()),
            Expr::Const(node) => this.constant(node),
            Expr::Slice(node) => this.slice(node),
            Expr::UnaryOp(node) => this.expression(&node.expr).map(|operand| match node.op {
                UnaryOpKind::Not => format!("(not {operand}|defined)"),
                UnaryOpKind::Neg => format!("{operand}|negate"),
            }),
            Expr::BinOp(node) => this.binary(node),
            Expr::Compare(node) => this.comparisons(node),
            Expr::IfExpr(node) => this.choice(node),
            Expr::Filter(node) => {
                this.builtin(BuiltinKind::Filter, node.name, node.expr.as_ref(), &node.args, node.span())
            }
            Expr::Test(node) => {
                this.builtin(BuiltinKind::Test, node.name, Some(&node.expr), &node.args, node.span())
            }
            Expr::GetAttr(node) => this.member("attribute", &node.expr, &json_string(node.name), node.span()),
            Expr::GetItem(node) => {
                let key = this.expression(&node.subscript_expr)?;
                this.member("item", &node.expr, &key, node.span())
            }
            Expr::Call(node) => this.call(node),
            Expr::List(node) => this.collection("list", node.items.iter()),
            Expr::Tuple(node) => this.collection("tuple", node.items.iter()),
            Expr::Map(node) => {
                this.collection("dict", node.keys.iter().zip(&node.values).flat_map(<[_; 2]>::from))
            }
        })
    }

    pub(super) fn is_local(&self, name: &str) -> bool {
        self.findings.scope.iter().any(|local| local == name)
    }

    /// The kind and the name in `config.name` or `config["name"]`.
    pub(super) fn value_name(&self, expression: &Expr<'_>) -> Option<(String, String)> {
        let (parent, name) = match expression {
            Expr::GetAttr(node) => (&node.expr, node.name.to_owned()),
            Expr::GetItem(node) => (&node.expr, constant_value(&node.subscript_expr)?.as_str()?.to_owned()),
            _ => return None,
        };
        let Expr::Var(kind) = parent else { return None };

        let is_kind = Kind::from_name(kind.id).is_some() && !self.is_local(kind.id);
        is_kind.then(|| (kind.id.to_owned(), name))
    }

    fn record_reference(&mut self, kind: &str, name: &str, span: Span) {
        let reference = Placeholder {
            kind: kind.to_owned(),
            name: name.to_owned(),
            filters: Vec::new(),
            line: self.line(span),
            // A config value in a branch only has to exist if a run takes that branch.
            is_optional: self.findings.is_conditional && kind == Kind::Config.name(),
        };
        self.findings.references.push(reference);
        self.findings.program.reference_templates.push(self.name.to_owned());
    }

    /// The error is only reported if none of the templates defines `name`.
    fn defer_error_unless_defined(&mut self, name: &str, span: Span, what: &str) {
        let error = self.error_at(span, what);
        self.findings.unresolved.push((name.to_owned(), error));
    }

    fn variable(&mut self, name: &str, span: Span) -> Translated {
        let code = format!("{name}|variable(\"{name}\")");
        if self.is_local(name) || GLOBALS.contains(&name) {
            return Ok(code);
        }

        // The mesh supplies the machine's name and groups under Ansible's names.
        if ANSIBLE_NAMES.contains(&name) {
            self.record_reference(Kind::Machine.name(), name, span);
        } else if name.starts_with("ansible_") || ANSIBLE_ONLY.contains(&name) {
            let what = format!(
                "`{name}` is undefined: Ansible's lookups, facts and inventory are not available; use a config value"
            );
            return Err(self.error_at(span, &what));
        } else if Kind::from_name(name).is_some() {
            let what =
                format!("the name of a value must be a literal, as in `{name}.name` or `{name}[\"a-name\"]`");
            self.defer_error_unless_defined(name, span, &what);
        } else {
            let what = format!(
                "`{name}` is undefined: prefix the name of a value with its kind, as in `config.{name}`"
            );
            self.defer_error_unless_defined(name, span, &what);
        }
        Ok(code)
    }

    fn constant(&mut self, node: &Spanned<ast::Const>) -> Translated {
        let written = self.source_between(node.span(), node.span());
        let mut value = node.value.clone();
        if source::has_incompatible_escape(written) {
            let read = source::with_compatible_escapes(written)
                .and_then(|literal| parse_expr(&literal).ok()?.as_const());
            value = read.ok_or_else(|| {
                self.error_at(
                    node.span(),
                    "this escape sequence is not supported: write the character itself",
                )
            })?;
        }

        let Some(text) = value.as_str() else { return Ok(format!("({value})")) };
        // An output that equals such a string is the template's own text, and isn't checked like a value.
        self.findings.literals.insert(text.to_owned());
        Ok(json_string(text))
    }

    fn member(&mut self, filter: &str, parent: &Expr<'_>, key: &str, span: Span) -> Translated {
        // If the member is undefined, the error shows the whole chain that leads to it.
        let mut first = parent;
        while let Some(inner) = subject(first) {
            first = inner;
        }
        let path = json_string(&shortened(self.source_between(first.span(), span)));
        Ok(format!("{}|{filter}({key}, {path})", self.expression(parent)?))
    }

    fn slice(&mut self, node: &ast::Slice<'_>) -> Translated {
        let mut bounds = Vec::new();
        for bound in [&node.start, &node.stop, &node.step] {
            bounds.push(match bound {
                Some(bound) => self.expression(bound)?,
                None => "none".to_owned(),
            });
        }
        Ok(format!("{}|slice({})", self.expression(&node.expr)?, bounds.join(", ")))
    }

    fn collection<'e>(&mut self, filter: &str, items: impl Iterator<Item = &'e Expr<'e>>) -> Translated {
        let items: Translated<Vec<_>> = items.map(|item| self.expression(item)).collect();
        Ok(format!("[{}]|{filter}", items?.join(", ")))
    }

    fn binary(&mut self, node: &ast::BinOp<'_>) -> Translated {
        let operator = match node.op {
            BinOpKind::Eq => "==",
            BinOpKind::Ne => "!=",
            BinOpKind::Lt => "<",
            BinOpKind::Lte => "<=",
            BinOpKind::Gt => ">",
            BinOpKind::Gte => ">=",
            BinOpKind::ScAnd => "and",
            BinOpKind::ScOr => "or",
            BinOpKind::Add => "+",
            BinOpKind::Sub => "-",
            BinOpKind::Mul => "*",
            BinOpKind::Div => "/",
            BinOpKind::FloorDiv => "//",
            BinOpKind::Rem => "%",
            BinOpKind::Pow => "**",
            BinOpKind::Concat => "~",
            BinOpKind::In => "in",
        };

        // Jinja reads `config.max-size` as a subtraction.
        if operator == "-"
            && let Some((kind, name)) = self.value_name(&node.left)
            && let Expr::Var(rest) = &node.right
        {
            let what = format!("a name with `-` needs brackets, as in `{kind}[\"{name}-…\"]`");
            self.defer_error_unless_defined(rest.id, rest.span(), &what);
        }

        let left = self.expression(&node.left)?;
        if matches!(operator, "and" | "or") {
            let right = self.conditional(|this| this.expression(&node.right))?;
            return Ok(format!("({left}|defined {operator} {right})"));
        }
        Ok(format!("{left}|operator(\"{operator}\", {})", self.expression(&node.right)?))
    }

    fn comparisons(&mut self, node: &ast::Compare<'_>) -> Translated {
        let mut code = format!("{}|compare(", self.expression(&node.expr)?);
        for step in &node.ops {
            let operator = match step.op {
                CompareOpKind::Eq => "==",
                CompareOpKind::Ne => "!=",
                CompareOpKind::Lt => "<",
                CompareOpKind::Lte => "<=",
                CompareOpKind::Gt => ">",
                CompareOpKind::Gte => ">=",
                CompareOpKind::In => "in",
                CompareOpKind::NotIn => "not in",
            };
            code.extend(["\"", operator, "\", ", &self.expression(&step.expr)?, ", "]);
        }
        Ok(code + ")")
    }

    fn choice(&mut self, node: &ast::IfExpr<'_>) -> Translated {
        let condition = self.expression(&node.test_expr)?;
        self.conditional(|this| {
            let chosen = this.expression(&node.true_expr)?;
            let other = node.false_expr.as_ref().map(|other| this.expression(other)).transpose()?;
            Ok(format!("({chosen} if {condition}|defined else {})", other.as_deref().unwrap_or("''")))
        })
    }

    /// Applies to the value at the start of this expression. A reference becomes optional, and the deferred
    /// error of a variable is cancelled.
    fn allow_undefined(&mut self, expression: &Expr<'_>) {
        if let Some((kind, name)) = self.value_name(expression) {
            self.findings.known.insert(format!("{kind}.{name}"));
        } else if let Some(inner) = subject(expression) {
            self.allow_undefined(inner);
        } else if let Expr::Var(variable) = expression
            && Kind::from_name(variable.id).is_none()
        {
            self.findings.known.insert(variable.id.to_owned());

            // No error is reported for it now, so it is listed for a warning.
            let name = variable.id;
            if !self.is_local(name) && !GLOBALS.contains(&name) && !ANSIBLE_NAMES.contains(&name) {
                let line = self.line(variable.span());
                let undefined =
                    UndefinedVariable { name: name.to_owned(), template: self.name.to_owned(), line };
                self.findings.program.undefined.push(undefined);
            }
        }
    }

    /// Without an `input`, the builtin gets the text of a block.
    fn builtin(
        &mut self,
        family: BuiltinKind,
        name: &str,
        input: Option<&Expr<'_>>,
        args: &[CallArg<'_>],
        span: Span,
    ) -> Translated {
        let name = name.trim_start_matches("ansible.builtin.");
        self.check_builtin(family, name, args, span)?;

        let code = match input {
            Some(input) => self.expression(input)?,
            None => "__text".to_owned(),
        };
        if let ("default" | "d" | "defined" | "undefined", Some(input)) = (name, input) {
            self.allow_undefined(input);
        }
        Ok(format!("{code}|{}(\"{name}\"{})", family.name(), self.arguments(args)?))
    }

    fn check_builtin(
        &self,
        family: BuiltinKind,
        name: &str,
        args: &[CallArg<'_>],
        span: Span,
    ) -> Translated<()> {
        let Some(builtin) = family.find(name) else {
            let what = format!("unknown {} `{name}`{}", family.name(), hint(near(name, family.names())));
            return Err(self.error_at(span, &what));
        };
        for argument in args {
            if let CallArg::Kwarg(key, _) = argument
                && !builtin.accepts(key)
            {
                return Err(self.error_at(span, &format!("`{name}` does not support the argument `{key}`")));
            }
        }

        // These filters take the name of another filter or of a test, which is checked too if it is constant.
        let (family, inner, rest) = match (name, args) {
            ("map", [CallArg::Pos(inner), rest @ ..]) => (BuiltinKind::Filter, inner, rest),
            ("select" | "reject", [CallArg::Pos(inner), rest @ ..])
            | ("selectattr" | "rejectattr", [_, CallArg::Pos(inner), rest @ ..]) => {
                (BuiltinKind::Test, inner, rest)
            }
            _ => return Ok(()),
        };
        constant_value(inner)
            .map_or(Ok(()), |inner| self.check_builtin(family, &inner.to_string(), rest, span))
    }

    /// Passes each argument as two positional ones, its label (a name, `*`, `**` or nothing) and its value.
    /// That keeps their order: MiniJinja would sort those that have names.
    fn arguments(&mut self, args: &[CallArg<'_>]) -> Translated {
        let mut code = String::new();
        for (label, value) in args.iter().map(labelled) {
            code.extend([", \"", label, "\", ", &self.conditional(|this| this.expression(value))?]);
        }
        Ok(code)
    }

    pub(super) fn call(&mut self, node: &Spanned<ast::Call<'_>>) -> Translated {
        match node.identify_call() {
            ast::CallType::Function(name)
                if !self.is_local(name) && BuiltinKind::Function.find(name).is_some() =>
            {
                Ok(format!("none|function(\"{name}\"{})", self.arguments(&node.args)?))
            }
            ast::CallType::Method(receiver, name) => {
                let receiver = self.expression(receiver)?;
                if !methods::names().any(|known| known == name) {
                    let what = format!("unknown method `{name}`{}", hint(near(name, methods::names())));
                    self.defer_error_unless_defined(&format!("{name}()"), node.span(), &what);
                }
                Ok(format!("{receiver}|method(\"{name}\"{})", self.arguments(&node.args)?))
            }
            // If a macro prints just one value, `captured` returns that value instead of its text.
            _ => Ok(format!("{}|captured", self.direct_call(node)?)),
        }
    }

    /// A call that MiniJinja makes: of a macro, a block or a recursive loop.
    pub(crate) fn direct_call(&mut self, node: &Spanned<ast::Call<'_>>) -> Translated {
        let callee = self.expression(&node.expr)?;
        let mut code = match node.identify_call() {
            ast::CallType::Function(name) => format!("{name}("),
            ast::CallType::Block(name) => format!("self.{name}("),
            _ => format!("({callee}|defined)("),
        };

        for argument in &node.args {
            let (label, value) = labelled(argument);
            let equals = if matches!(argument, CallArg::Kwarg(..)) { "=" } else { "" };
            code.extend([label, equals, &self.conditional(|this| this.expression(value))?, ", "]);
        }
        Ok(code + ")")
    }
}

/// The value of an expression without variables.
pub(super) fn constant_value(expression: &Expr<'_>) -> Option<Value> {
    /// MiniJinja's own limit for the texts that it computes in advance.
    const MAX_REPEATED: usize = 1024;

    // MiniJinja repeats a list lazily and without a limit, so the result must be checked before any use.
    let may_repeat_list = |part: &Expr<'_>| has_part(part, is_product) && has_part(part, is_list);
    if !may_repeat_list(expression) {
        return expression.as_const();
    }

    let Expr::BinOp(node) = expression else { return None };
    if !is_product(expression) || may_repeat_list(&node.left) || may_repeat_list(&node.right) {
        return None;
    }
    expression.as_const().filter(|product| product.len().is_some_and(|length| length <= MAX_REPEATED))
}

/// Whether the expression is `wanted`, or one of its operands at any depth.
fn has_part(expression: &Expr<'_>, wanted: fn(&Expr<'_>) -> bool) -> bool {
    let has_it = |operand: &Expr<'_>| has_part(operand, wanted);
    match expression {
        _ if wanted(expression) => true,
        Expr::BinOp(node) => has_it(&node.left) || has_it(&node.right),
        Expr::UnaryOp(node) => has_it(&node.expr),
        Expr::Compare(node) => has_it(&node.expr) || node.ops.iter().any(|step| has_it(&step.expr)),
        _ => false,
    }
}

fn is_product(expression: &Expr<'_>) -> bool {
    matches!(expression, Expr::BinOp(node) if matches!(node.op, BinOpKind::Mul))
}

const fn is_list(expression: &Expr<'_>) -> bool {
    matches!(expression, Expr::List(_) | Expr::Tuple(_))
}

const fn labelled<'e>(argument: &'e CallArg<'e>) -> (&'e str, &'e Expr<'e>) {
    match argument {
        CallArg::Pos(value) => ("", value),
        CallArg::Kwarg(name, value) => (name, value),
        CallArg::PosSplat(value) => ("*", value),
        CallArg::KwargSplat(value) => ("**", value),
    }
}

/// What a member, a call or a filter is applied to. If that is undefined, so is the result.
fn subject<'e>(expression: &'e Expr<'e>) -> Option<&'e Expr<'e>> {
    match expression {
        Expr::GetAttr(node) => Some(&node.expr),
        Expr::GetItem(node) => Some(&node.expr),
        Expr::Call(node) => Some(&node.expr),
        Expr::Filter(node) => node.expr.as_ref(),
        _ => None,
    }
}
