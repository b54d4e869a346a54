//! Translates the statements of a template and of those that it includes, and finds the values that they
//! need.
//!
//! The result, the *code*, is again a template for MiniJinja. It has the same control flow, but its
//! expressions call the filters in `runtime`, such as `print`, `defined` and `iterate`, which behave like
//! Python. Each template becomes one [`TranslatedTemplate`], which also maps the lines of the code back to the original.
//!
//! In the code, `|defined` is not Jinja's test: it passes its value on, and fails if that is undefined.
//! `0|begin` prints nothing, and starts the recording of an output that is captured. Variables that begin
//! with `__` are the translation's own.

use std::collections::BTreeSet;
use std::sync::Arc;

use minijinja::machinery::ast::{self, Expr, Stmt};
use minijinja::machinery::{Span, parse};
use minijinja::syntax::SyntaxConfig;
use quartermaster_kit::text::escape_bounded;
use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::value::has_jinja;

use super::expression::constant_value;
use super::{Program, TranslatedTemplate, source};
use crate::archive::Templates;
use crate::template::jinja::stack::{check_chains, with_large_stack};
use crate::template::jinja::{Code, JinjaError, JinjaTemplate, utf8};
use crate::template::{Placeholder, json_string};

/// The deepest nesting of statements, includes and expressions together. Each operator is a level.
// limit: a Jinja template with Ansible's rules: {} levels with its includes, where each operator or filter is a level
const MAX_DEPTH: usize = 150;
/// The size of a template together with those that it includes.
// limit: a Jinja template with Ansible's rules: {bytes} with the templates that it includes
const MAX_SOURCE: usize = 4 << 20;

pub(super) type Translated<T = String> = Result<T, JinjaError>;

/// What is known about all templates of a file.
#[derive(Default)]
pub(super) struct Findings {
    pub program: Program,
    /// Each use of a value of the mesh, such as `config.port`.
    pub references: Vec<Placeholder>,
    /// The strings in expressions.
    pub literals: BTreeSet<String>,
    /// The variables that are set where the current statement runs.
    pub scope: Vec<String>,
    /// Names, each with the error if nothing in the templates defines it.
    pub unresolved: Vec<(String, JinjaError)>,
    /// The names that are set anywhere, or tested with `default` or `defined`. Values are there as
    /// `kind.name`, and macros also as `name()`.
    pub known: BTreeSet<String>,
    /// A run may skip the statement that is being translated.
    pub is_conditional: bool,
    /// The secrets that are printed without a filter. Their author is warned, because they may need quotes.
    unfiltered_secrets: Vec<Placeholder>,
    depth: usize,
    source_size: usize,
}

/// Translates one template.
pub(super) struct Translator<'a> {
    pub findings: &'a mut Findings,
    pub name: &'a str,
    source: &'a str,
    templates: &'a Templates,
    syntax: &'a SyntaxConfig,
    /// The number of lines before `source`.
    skipped_lines: usize,
    unit: TranslatedTemplate,
    /// The statements that finish the current assignment, for its targets that are members of namespaces.
    member_assignments: Vec<String>,
}

impl JinjaTemplate {
    /// Parses the template `name`, whose content is `bytes`. It may include others of `templates`.
    pub fn parse(name: &str, bytes: &[u8], templates: &Templates) -> Result<Self, JinjaError> {
        let text = utf8(bytes)?;
        with_large_stack(|| Self::translate(name, text, templates))
    }

    fn translate(name: &str, text: &str, templates: &Templates) -> Result<Self, JinjaError> {
        // A first line that begins with `#jinja2:` has options for the syntax.
        let header = source::split_header(text);
        let (options, body) = header.unwrap_or(("", text));
        let syntax = source::syntax(options)?;

        let mut found = Findings::default();
        name.clone_into(&mut found.program.main);
        found.program.final_newlines = source::final_newlines(body);
        let mut translator = Translator {
            findings: &mut found,
            name,
            source: &source::normalized(body, &syntax),
            templates,
            syntax: &syntax,
            skipped_lines: usize::from(header.is_some()),
            unit: TranslatedTemplate::default(),
            member_assignments: Vec::new(),
        };
        if header.is_some() || has_jinja(text) {
            translator.template()?;
        } else {
            // Ansible copies such a file, with its line endings.
            translator.text(text, Span::default());
        }
        translator.finish();

        let Findings { program, mut references, literals, unresolved, known, unfiltered_secrets, .. } = found;
        if let Some((_, error)) = unresolved.into_iter().find(|(name, _)| !known.contains(name)) {
            return Err(error);
        }
        // A value that is tested or given a default anywhere needn't exist for the template to run.
        for reference in &mut references {
            reference.is_optional |= known.contains(&format!("{}.{}", reference.kind, reference.name));
        }

        Ok(Self {
            code: Code::Ansible(Arc::new(program)),
            references,
            literals: Arc::new(literals),
            unfiltered_secrets,
        })
    }
}

impl<'a> Translator<'a> {
    fn template(&mut self) -> Translated<()> {
        // A template may include itself. This empty entry keeps it from being translated without end.
        self.findings.program.units.insert(self.name.to_owned(), TranslatedTemplate::default());

        self.findings.source_size += self.source.len();
        if self.findings.source_size > MAX_SOURCE {
            return Err(self.error_in_line(
                1,
                "the template and the templates that it includes are larger than \
                4 MiB in total",
            ));
        }
        check_chains(self.source, self.syntax)
            .map_err(|error| self.error_in_line(error.line, &error.what))?;

        let root = parse(self.source, self.name, self.syntax.clone()).map_err(|error| {
            let what = format!("{}: {}", error.kind(), error.detail().unwrap_or_default());
            self.error_in_line(error.line().unwrap_or(1), &what)
        })?;
        self.statement(&root)
    }

    fn error_in_line(&self, line: usize, what: &str) -> JinjaError {
        JinjaError { line: line + self.skipped_lines, ..self.error_at(Span::default(), what) }
    }

    fn finish(self) {
        self.findings.program.units.insert(self.name.to_owned(), self.unit);
    }

    pub(super) fn line(&self, span: Span) -> usize {
        usize::from(span.start_line).max(1) + self.skipped_lines
    }

    pub(super) fn error_at(&self, span: Span, what: &str) -> JinjaError {
        JinjaError {
            template: Some(self.name.to_owned()),
            ..JinjaError::new(self.line(span), escape_bounded(what, 300))
        }
    }

    pub(super) fn source_between(&self, from: Span, to: Span) -> &'a str {
        self.source.get(from.start_offset as usize..to.end_offset as usize).unwrap_or_default()
    }

    pub(super) fn nested<T>(
        &mut self,
        span: Span,
        inner: impl FnOnce(&mut Self) -> Translated<T>,
    ) -> Translated<T> {
        if self.findings.depth >= MAX_DEPTH {
            return Err(self.error_at(span, "the template is nested too deeply: split the expression"));
        }

        self.findings.depth += 1;
        let result = inner(self);
        self.findings.depth -= 1;
        result
    }

    /// Translates a part that a run may not reach, so that its config values are optional.
    pub(crate) fn conditional<T>(&mut self, inner: impl FnOnce(&mut Self) -> T) -> T {
        let outer = std::mem::replace(&mut self.findings.is_conditional, true);
        let result = inner(self);
        self.findings.is_conditional = outer;
        result
    }

    /// Like `conditional`, for a part whose variables end with it.
    fn scoped(&mut self, inner: impl FnOnce(&mut Self) -> Translated<()>) -> Translated<()> {
        let outer = self.findings.scope.len();
        self.conditional(inner)?;
        self.findings.scope.truncate(outer);
        Ok(())
    }

    /// Every tag begins a line of the code, so that the line of an error identifies it.
    fn write(&mut self, [open, close]: [&str; 2], code: &str, span: Span) {
        // For error messages, keep the first line of the original tag without its delimiters.
        let written = self.source_between(span, span).lines().next().unwrap_or_default();
        let written = written.split(self.syntax.block_delimiters().1).next().unwrap_or_default();
        let written =
            written.trim_start_matches(self.syntax.variable_delimiters().0).trim_matches([' ', '-']);

        self.unit.origins.push((self.line(span), escape_bounded(written, 100)));
        self.unit.code.extend([open, "\n", code, " ", close]);
    }

    fn tag(&mut self, code: &str, span: Span) {
        self.write(["{%", "%}"], code, span);
    }

    /// Writes a tag without an expression. It gets no line of its own for error messages.
    fn bare_tag(&mut self, code: &str) {
        self.unit.code.extend(["{% ", code, " %}"]);
    }

    /// Writes literal text as a string, so that the code's own syntax can't change it.
    fn text(&mut self, text: &str, span: Span) {
        self.write(["{{", "}}"], &json_string(text), Span { end_offset: span.start_offset, ..span });
    }

    fn body(&mut self, statements: &[Stmt<'_>], span: Span) -> Translated<()> {
        self.nested(span, |this| statements.iter().try_for_each(|statement| this.statement(statement)))
    }

    fn statement(&mut self, statement: &Stmt<'_>) -> Translated<()> {
        match statement {
            Stmt::Template(node) => self.body(&node.children, node.span())?,
            Stmt::EmitRaw(node) => {
                // Jinja keeps the line break after `{% raw %}`, but MiniJinja's parser has dropped it.
                let before = self.source.get(..node.span().start_offset as usize).unwrap_or_default();
                if source::ends_with_raw_tag(before, self.syntax) {
                    self.text("\n", node.span());
                }
                self.text(node.raw, node.span());
            }
            Stmt::EmitExpr(node) => self.print(&node.expr, node.span())?,
            Stmt::ForLoop(node) => self.for_loop(node)?,
            Stmt::IfCond(node) => self.condition(node)?,
            Stmt::WithBlock(node) => self.scoped(|this| this.with_block(node))?,
            Stmt::Set(node) => {
                let value = self.expression(&node.expr)?;
                self.assign(&node.target, &value, node.span());
            }
            Stmt::SetBlock(node) => {
                let value = self.capture(&node.body, node.filter.as_ref(), node.span())?;
                self.assign(&node.target, &value, node.span());
            }
            Stmt::FilterBlock(node) => {
                let value = self.capture(&node.body, Some(&node.filter), node.span())?;
                self.write(["{{", "}}"], &format!("{value}|print"), node.span());
            }
            Stmt::AutoEscape(node) => {
                return Err(
                    self.error_at(node.span(), "`autoescape` is not supported: use the filter `escape`")
                );
            }
            Stmt::Block(node) => self.block(node)?,
            Stmt::Extends(node) => {
                let name = self.required_template(&node.name)?;
                self.tag(&format!("extends {name}"), node.span());
            }
            Stmt::Include(node) => self.scoped(|this| this.include(node))?,
            Stmt::Import(node) => {
                let template = self.imported_template(&node.expr, node.span())?;
                let alias = self.target(&node.name);
                self.tag(&format!("import {template} as {alias}"), node.span());
                self.tag(&format!("set __unused = {alias}|imported"), node.span());
            }
            Stmt::FromImport(node) => self.import_names(node)?,
            Stmt::Macro(node) => {
                self.declare(node.name);
                self.findings.known.insert(format!("{}()", node.name));
                self.scoped(|this| this.callable(&format!("macro {}", node.name), node, ""))?;
                self.bare_tag("endmacro");
            }
            Stmt::CallBlock(node) => {
                let call = self.direct_call(&node.call)?;
                self.scoped(|this| this.callable("call", &node.macro_decl, &call))?;
                self.bare_tag("endcall");
            }
            Stmt::Continue(_) => self.bare_tag("continue"),
            Stmt::Break(_) => self.bare_tag("break"),
            Stmt::Do(node) => {
                let code = format!("set __unused = {}|defined", self.call(&node.call)?);
                self.tag(&code, node.span());
            }
        }
        Ok(())
    }

    fn print(&mut self, expression: &Expr<'_>, span: Span) -> Translated<()> {
        let code = self.expression(expression)?;
        if self.value_name(expression).is_some_and(|(kind, _)| kind == Kind::Secret.name()) {
            self.findings.unfiltered_secrets.extend(self.findings.references.last().cloned());
        }
        self.write(["{{", "}}"], &format!("{code}|print"), span);
        Ok(())
    }

    fn condition(&mut self, node: &ast::Spanned<ast::IfCond<'_>>) -> Translated<()> {
        let code = format!("if {}|defined", self.expression(&node.expr)?);
        self.tag(&code, node.span());

        self.conditional(|this| {
            let mut branch = node;
            this.body(&branch.true_body, branch.span())?;
            // The parser turns `elif` into a nested `if`. This loop keeps a long chain below `MAX_DEPTH`.
            while let [Stmt::IfCond(next)] = branch.false_body.as_slice() {
                branch = next;
                let code = format!("elif {}|defined", this.expression(&branch.expr)?);
                this.tag(&code, branch.span());
                this.body(&branch.true_body, branch.span())?;
            }
            this.bare_tag("else");
            this.body(&branch.false_body, branch.span())
        })?;
        self.bare_tag("endif");
        Ok(())
    }

    fn for_loop(&mut self, node: &ast::Spanned<ast::ForLoop<'_>>) -> Translated<()> {
        let items = self.expression(&node.iter)?;
        self.scoped(|this| {
            this.declare("loop");
            let mut code = format!("for {} in {items}|iterate", this.target(&node.target));
            if let Some(condition) = &node.filter_expr {
                code.extend([" if ", &this.expression(condition)?, "|defined"]);
            }
            if node.recursive {
                code.push_str(" recursive");
            }
            this.tag(&code, node.span());
            this.body(&node.body, node.span())
        })?;

        if !node.else_body.is_empty() {
            self.bare_tag("else");
            // `with` keeps the variables of this branch from outliving it.
            self.bare_tag("with");
            self.scoped(|this| this.body(&node.else_body, node.span()))?;
            self.bare_tag("endwith");
        }
        self.bare_tag("endfor");
        Ok(())
    }

    /// In Jinja, the values of a `with` don't see each other. So all are evaluated before any is assigned.
    fn with_block(&mut self, node: &ast::Spanned<ast::WithBlock<'_>>) -> Translated<()> {
        self.bare_tag("with");
        for (at, (_, value)) in node.assignments.iter().enumerate() {
            let code = format!("set __with{at} = {}", self.expression(value)?);
            self.tag(&code, node.span());
        }
        for (at, (target, _)) in node.assignments.iter().enumerate() {
            self.assign(target, &format!("__with{at}"), node.span());
        }

        self.body(&node.body, node.span())?;
        self.bare_tag("endwith");
        Ok(())
    }

    fn block(&mut self, node: &ast::Spanned<ast::Block<'_>>) -> Translated<()> {
        let head =
            self.source_between(node.span(), node.span()).split(self.syntax.block_delimiters().1).next();
        // Without `scoped`, Jinja hides the loop's variables from the block. That isn't imitated here.
        if self.is_local("loop") && !head.unwrap_or_default().contains(" scoped") {
            return Err(self.error_at(node.span(), "a block in a loop needs `scoped` after its name"));
        }

        if node.required {
            self.tag(&format!("block {} required", node.name), node.span());
        } else {
            self.tag(&format!("block {}", node.name), node.span());
            self.scoped(|this| this.body(&node.body, node.span()))?;
        }
        self.bare_tag("endblock");
        Ok(())
    }

    /// Returns the code for the filtered output of these statements. Between `begin` and `captured`, an
    /// output that is a single value keeps its type, as in Ansible.
    fn capture(&mut self, body: &[Stmt<'_>], filter: Option<&Expr<'_>>, span: Span) -> Translated {
        self.unit.code.push_str("{% set __text %}{{ 0|begin }}{% with %}");
        self.scoped(|this| this.body(body, span))?;
        self.unit.code.push_str("{% endwith %}{% endset %}{% set __text = __text|captured %}");
        filter.map_or_else(|| Ok("__text".to_owned()), |filter| self.expression(filter))
    }

    /// A macro, or the body of a `call`.
    fn callable(&mut self, head: &str, node: &ast::Spanned<ast::Macro<'_>>, tail: &str) -> Translated<()> {
        let names: Vec<String> = node.args.iter().map(|name| self.target(name)).collect();
        self.tag(&format!("{head}({}) {tail}", names.join(", ")), node.span());

        // A default may use the arguments before it.
        let optional = names.iter().skip(names.len().saturating_sub(node.defaults.len()));
        for (name, default) in optional.zip(&node.defaults) {
            let code =
                format!("set {name} = {} if {name} is undefined else {name}", self.expression(default)?);
            self.tag(&code, node.span());
        }

        self.unit.code.push_str("{{ 0|begin }}");
        self.body(&node.body, node.span())
    }

    fn declare(&mut self, name: &str) {
        self.findings.scope.push(name.to_owned());
        self.findings.known.insert(name.to_owned());
    }

    fn assign(&mut self, target: &Expr<'_>, value: &str, span: Span) {
        let code = match target {
            Expr::GetAttr(member) => self.member_assignment(member, value),
            Expr::List(_) => format!("set {} = {value}|iterate", self.target(target)),
            _ => format!("set {} = {value}", self.target(target)),
        };
        self.tag(&code, span);

        for code in std::mem::take(&mut self.member_assignments) {
            self.tag(&code, span);
        }
    }

    fn member_assignment(&mut self, member: &ast::GetAttr<'_>, value: &str) -> String {
        format!("set __unused = {}|assign(\"{}\", {value})", self.namespace(&member.expr), member.name)
    }

    /// The code for `a.b` in `{% set a.b.c = 1 %}`.
    fn namespace(&mut self, path: &Expr<'_>) -> String {
        match path {
            Expr::GetAttr(member) => format!("{}.{}", self.namespace(&member.expr), member.name),
            _ => self.target(path),
        }
    }

    /// Declares the variables on the left side of an assignment, and returns that side as code.
    fn target(&mut self, target: &Expr<'_>) -> String {
        match target {
            Expr::Var(variable) => {
                self.declare(variable.id);
                variable.id.to_owned()
            }
            Expr::GetAttr(member) => {
                let variable = format!("__member{}", self.member_assignments.len());
                let code = self.member_assignment(member, &variable);
                self.member_assignments.push(code);
                variable
            }
            Expr::List(list) => {
                let names: Vec<String> = list.items.iter().map(|item| self.target(item)).collect();
                format!("({},)", names.join(", "))
            }
            _ => String::new(),
        }
    }

    fn import_names(&mut self, node: &ast::Spanned<ast::FromImport<'_>>) -> Translated<()> {
        let template = self.imported_template(&node.expr, node.span())?;
        let mut names = Vec::new();
        for (name, alias) in &node.names {
            let written = self.source_between(name.span(), name.span());
            if !self.findings.known.contains(written) {
                return Err(self.error_at(name.span(), &format!("{template} does not define `{written}`")));
            }
            names.push(format!("{written} as {}", self.target(alias.as_ref().unwrap_or(name))));
        }
        self.tag(&format!("from {template} import {}", names.join(", ")), node.span());
        Ok(())
    }

    fn include(&mut self, node: &ast::Spanned<ast::Include<'_>>) -> Translated<()> {
        if self.source_between(node.span(), node.span()).split_whitespace().any(|word| word == "without") {
            return Err(self.error_at(node.span(), "`without context` is not supported: remove it"));
        }

        let name = if node.ignore_missing {
            self.other_template(&node.name)?
        } else {
            Some(self.required_template(&node.name)?)
        };
        if let Some(name) = name {
            // Its variables must not reach the template that includes it.
            self.tag("with", node.span());
            self.tag(&format!("include {name}"), node.span());
            self.bare_tag("endwith");
        }
        Ok(())
    }

    /// Translates an imported template. Without `with context`, Ansible hides all values from it, so it would
    /// take its defaults there and the real values here. Such an import is refused.
    fn imported_template(&mut self, name: &Expr<'_>, span: Span) -> Translated {
        let template = self.required_template(name)?;
        let has_context = self.source_between(span, span).split_whitespace().any(|word| word == "with");

        let Findings { references, program, known, .. } = &*self.findings;
        let has_default = references.iter().zip(&program.reference_templates).any(|(found, referrer)| {
            json_string(referrer) == template && known.contains(&format!("{}.{}", found.kind, found.name))
        });
        if has_default && !has_context {
            return Err(self.error_at(span, &format!("add `with context`, because {template} reads values")));
        }
        Ok(template)
    }

    fn required_template(&mut self, name: &Expr<'_>) -> Translated {
        let what = format!("the module has no template {}", self.source_between(name.span(), name.span()));
        self.other_template(name)?.ok_or_else(|| self.error_at(name.span(), &what))
    }

    /// Translates the template with this name, or the first one of a list that exists. Returns its name as
    /// code.
    fn other_template(&mut self, name: &Expr<'_>) -> Translated<Option<String>> {
        let Some(constant) = constant_value(name) else {
            return Err(self.error_at(
                name.span(),
                "the name of a template must be a literal: use `if` to choose between several templates",
            ));
        };
        let choices = match constant.as_str() {
            Some(name) => vec![name.to_owned()],
            None => constant.try_iter().into_iter().flatten().map(|name| name.to_string()).collect(),
        };

        // A name may be relative to the archive, to the Ansible role whose `templates/` that was, or to the
        // directory of the main template.
        let directory = self.findings.program.main.rsplit_once('/').unwrap_or_default().0;
        let mut paths = choices.iter().map(|name| name.trim_start_matches("./")).flat_map(|name| {
            [name.to_owned(), name.trim_start_matches("templates/").to_owned(), format!("{directory}/{name}")]
        });
        let templates = self.templates;
        let Some((path, bytes)) = paths.find_map(|path| templates.get_key_value(&path)) else {
            return Ok(None);
        };

        if !self.findings.program.units.contains_key(path) {
            let text = utf8(bytes).map_err(|error| JinjaError { template: Some(path.clone()), ..error })?;
            let mut translator = Translator {
                findings: self.findings,
                name: path,
                source: &source::normalized(text, self.syntax),
                templates,
                syntax: self.syntax,
                skipped_lines: 0,
                unit: TranslatedTemplate::default(),
                member_assignments: Vec::new(),
            };
            translator.scoped(Translator::template)?;
            translator.finish();
        }
        Ok(Some(json_string(path)))
    }
}
