//! Warns about inventory values that the rules would fail on or may misread, before their servers arrive.
//!
//! The readers of each format pass every cell to `CellAudit`, and `file.rs` reports its warnings. The audit rejects
//! nothing, and its messages don't contain cells, which may be secret.
//!
//! A *probe* is a part of a rule's expression that reads nothing but one column, such as `row.site == "ams"`. It can
//! be evaluated without a server, so that a cell such as `AMS` gets a warning.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_kit::provider::{Members, ValidationError, Value};
use quartermaster_providers::steps::{BinaryOperator, Scope, StepFunction, StepTemplate};

use super::decoded::DecodedCells;
use super::index::Span;
use super::{TableError, TableLayout};
use crate::rules::cells::column_of;
use crate::rules::inserted;
use crate::rules::reply::scalar_text;

/// This many values of a column are remembered, so that they are only tried once.
const MAX_REMEMBERED: usize = 256;

/// What is wrong, and what to do.
type CellProblem = (String, &'static str);

#[derive(Default)]
pub(in crate::rules) struct CellAudit {
    columns: BTreeMap<String, ColumnAudit>,
    /// The problems found, each with the first row that has it.
    problems: BTreeMap<CellProblem, Span>,
    /// An expression uses all of `row`, and doesn't only compare it with null. The readers then have to keep all
    /// columns, and not only those in `read_columns`.
    pub reads_whole_row: bool,
}

#[derive(Default)]
struct ColumnAudit {
    /// Expressions that read nothing but this column.
    probes: Vec<StepTemplate>,
    /// Parts of replies into which a cell of this column is inserted.
    insertions: Vec<StepTemplate>,
    /// Cells on which the probes have run already.
    tried: Vec<Value>,
    is_in_any_row: bool,
}

impl ColumnAudit {
    fn add_probe(&mut self, probe: StepTemplate) {
        if !self.probes.contains(&probe) {
            self.probes.push(probe);
        }
    }
}

impl CellAudit {
    pub(crate) fn of<'t>(templates: impl Iterator<Item = &'t StepTemplate>) -> Self {
        let mut audit = Self::default();
        for template in templates {
            audit.collect(template);
            audit.reads_whole_row |= reads_whole_row(template);
        }
        audit
    }

    /// Also audits for cells that would become syntax when they are inserted into this output of a rule.
    pub(crate) fn check_insertions(&mut self, reply: &StepTemplate) {
        for (name, column) in &mut self.columns {
            if let Some(part) = parts_reading_column(reply, name)
                && !column.insertions.contains(&part)
            {
                column.insertions.push(part);
            }
        }
    }

    /// The columns that the rules refer to, in lower case.
    pub(crate) fn read_columns(&self) -> BTreeSet<String> {
        self.columns.keys().map(|name| name.to_lowercase()).collect()
    }

    /// Finds the columns and the probes in an expression and in all of its parts.
    fn collect(&mut self, template: &StepTemplate) {
        let mut columns: Vec<_> = template.references().into_iter().map(column_of).collect();
        columns.dedup();
        if let [Some(name)] = columns.as_slice() {
            let column = self.columns.entry((*name).to_owned()).or_default();
            if is_probe(template) {
                column.add_probe(template.clone());
            }
        }

        for part in template.parts() {
            // A cell that is inserted into text gets a probe of its own, whatever else the text reads.
            if let (StepTemplate::Text(_), StepTemplate::Reference(reference)) = (template, part)
                && let Some(name) = column_of(reference)
            {
                let in_text = StepTemplate::Text(vec![part.clone()]);
                self.columns.entry(name.to_owned()).or_default().add_probe(in_text);
            }
            self.collect(part);
        }
    }

    /// Runs the probes on the cells of a row, except on those that it shares with an earlier one.
    pub(super) fn audit_row(&mut self, cells: &DecodedCells, row: Span, layout: &TableLayout) {
        for (name, cell) in cells {
            if cell.mark_audited(name, layout) {
                self.audit_cell(name, &cell.value, row);
            }
        }
    }

    /// Runs the probes of the column `name` on one of its cells.
    pub(super) fn audit_cell(&mut self, name: &str, cell: &Value, row: Span) {
        let Some(column) = self.columns.get_mut(name) else { return };
        column.is_in_any_row = true;

        if (column.probes.is_empty() && column.insertions.is_empty()) || column.tried.contains(cell) {
            return;
        }
        if column.tried.len() < MAX_REMEMBERED {
            column.tried.push(cell.clone());
        }

        let scope = Scope::known(Members::from([("row".to_owned(), Value::object([(name, cell.clone())]))]));
        let misread = column.probes.iter().filter_map(|probe| run_probe(probe, &scope));
        let refused = column.insertions.iter().filter_map(|reply| insertion_problem(reply, &scope));
        for cell_problem in misread.chain(refused) {
            self.problems.entry(cell_problem).or_insert(row);
        }
    }

    pub(super) fn warnings(self, text: &str) -> impl Iterator<Item = TableError> {
        let missing =
            self.columns.into_iter().filter(|(_, column)| !column.is_in_any_row).map(|(name, _)| {
                TableError::new(1, format!("no row has `{name}`, which the rules read"), "check its spelling")
            });
        let found =
            self.problems.into_iter().map(|((what, help), row)| TableError::new(row.line(text), what, help));
        missing.chain(found)
    }
}

fn reads_whole_row(template: &StepTemplate) -> bool {
    match template {
        StepTemplate::Reference(reference) => reference.below("row").is_some_and(<[_]>::is_empty),
        StepTemplate::Binary(_, sides) if sides.contains(&StepTemplate::Literal(Value::Null)) => false,
        _ => template.parts().into_iter().any(reads_whole_row),
    }
}

/// Reduces a rule's output to the parts that read this column, so that it can be evaluated with one cell alone.
/// `None` if no such part can be isolated.
///
/// In text and lists, the harmless word `x` replaces whatever reads other values. For the column `site`,
/// `${row.site}.${server.identity}` becomes `${row.site}.x`.
fn parts_reading_column(template: &StepTemplate, column: &str) -> Option<StepTemplate> {
    let references = template.references();
    let own_references = references.iter().filter(|reference| column_of(reference) == Some(column)).count();
    if own_references == 0 {
        return None;
    }
    if own_references == references.len() {
        return Some(template.clone());
    }

    let or_dummy_word = |part: &StepTemplate| match parts_reading_column(part, column) {
        Some(part) => part,
        None if part.references().is_empty() => part.clone(),
        None => StepTemplate::Literal("x".into()),
    };
    match template {
        StepTemplate::Object(members) => {
            let kept = members
                .iter()
                .filter_map(|(name, part)| Some((name.clone(), parts_reading_column(part, column)?)));
            Some(StepTemplate::Object(kept.collect()))
        }
        StepTemplate::Text(parts) => Some(StepTemplate::Text(parts.iter().map(or_dummy_word).collect())),
        StepTemplate::List(parts) => Some(StepTemplate::List(parts.iter().map(or_dummy_word).collect())),
        _ => None,
    }
}

/// Why the one cell that `scope` has may not be inserted into this reply.
fn insertion_problem(reply: &StepTemplate, scope: &Scope) -> Option<CellProblem> {
    // A probe reports a cell that can't be evaluated.
    reply.evaluate(scope).ok()?;

    // This fails if the cell would become syntax, such as a comma that adds an item to a list.
    let error = inserted::check(reply, scope).err()?;
    Some((
        format!("the server in this row cannot be provisioned, because its rule fails: {error}"),
        "correct the value or the rule",
    ))
}

/// Whether this kind of expression can fail on a cell, or misread it. `CellEquals` is `==` with a cell, and
/// `CellFlag` is a cell that serves as a condition.
fn is_probe(template: &StepTemplate) -> bool {
    use BinaryOperator::{Greater, GreaterOrEqual, Less, LessOrEqual};
    use StepFunction::{CellEquals, CellFlag, Contains};

    matches!(
        template,
        StepTemplate::Call(CellEquals | CellFlag | Contains, _)
            | StepTemplate::Binary(Less | LessOrEqual | Greater | GreaterOrEqual, _)
            | StepTemplate::Try(_)
    )
}

fn evaluate_known(template: &StepTemplate, scope: &Scope) -> Option<Value> {
    template.evaluate(scope).ok()?.known().cloned()
}

fn is_empty(value: &Value) -> bool {
    value.is_null() || value.as_str() == Some("")
}

/// Runs a probe on the one cell that `scope` has, and returns the first of these problems:
///
/// 1. The cell is inserted into text, but has no form as text, such as a list.
/// 2. The cell is empty in `try(row.column, DEFAULT)`, which yields the empty cell and not the default.
/// 3. The probe can't be evaluated with this cell.
/// 4. A comparison is false, although the cell looks like another spelling of the expected value.
fn run_probe(probe: &StepTemplate, scope: &Scope) -> Option<CellProblem> {
    let reference = *probe.references().first()?;
    let cell = evaluate_known(&StepTemplate::Reference(reference.clone()), scope)?;

    if let StepTemplate::Text(_) = probe {
        let what =
            format!("`{reference}` is {} in this row, which a rule cannot insert into text", cell.kind());
        let help = "give it a value, or write \"\" for an empty one";
        return scalar_text(&cell).is_none().then_some((what, help));
    }

    if let StepTemplate::Try(items) = probe {
        let [StepTemplate::Reference(_), StepTemplate::Literal(default)] = items.as_slice() else {
            return None;
        };
        let what =
            format!("`{reference}` is empty in this row, and `try` only replaces values that are missing");
        let help = "fill it in, or write `try(VALUE, null) == null ? DEFAULT : VALUE`";
        return (is_empty(&cell) && !is_empty(default)).then_some((what, help));
    }

    if is_empty(&cell) {
        return None;
    }

    let result = match probe.evaluate(scope) {
        Ok(result) => result,
        Err(errors) => {
            let problem = ValidationError::join(&errors);
            let problem = problem.trim_start_matches(&format!("`{reference}`: "));
            return Some((
                format!("a rule cannot read `{reference}` in this row: {problem}"),
                "correct the value or the rule",
            ));
        }
    };

    // What remains is a comparison that is false, although the cell may have been meant to match.
    let StepTemplate::Call(_, arguments) = probe else { return None };
    if result.known()?.as_bool()? {
        return None;
    }

    let expected = near_miss(arguments, scope)?;
    Some((
        format!("`{reference}` in this row is not equal to {expected:?}, although it looks equivalent"),
        "write both in the same way, use `lower`, or compare with `true` or a number without quotes",
    ))
}

/// For the arguments of a comparison that is false, the constant that the cell was probably meant to equal.
fn near_miss(arguments: &[StepTemplate], scope: &Scope) -> Option<String> {
    // `CellEquals` has the cell first. `contains(LIST, VALUE)` can have it on either side.
    let (cells, constants) = match arguments {
        [constants, cells] if constants.references().is_empty() => (cells, constants),
        [cells, constants] => (cells, constants),
        _ => return None,
    };

    let cells = texts(&evaluate_known(cells, scope)?);
    let constants = texts(&evaluate_known(constants, scope)?);
    constants.into_iter().find(|expected| cells.iter().any(|cell| may_mean(cell, expected)))
}

fn texts(value: &Value) -> Vec<String> {
    value.as_list().unwrap_or(std::slice::from_ref(value)).iter().filter_map(scalar_text).collect()
}

/// What this text means as a condition of a rule, if anything.
fn parse_flag(text: &str) -> Option<bool> {
    let call = StepTemplate::Call(StepFunction::CellFlag, vec![StepTemplate::Literal(text.into())]);
    evaluate_known(&call, &Scope::default())?.as_bool()
}

/// Whether a cell that doesn't equal `expected` may be another spelling of it.
fn may_mean(cell: &str, expected: &str) -> bool {
    let folded =
        |text: &str| text.trim_end_matches('.').to_lowercase().split_whitespace().collect::<String>();
    let cell = folded(cell);
    let expected = folded(expected);

    let number = |text: &str| text.replace(',', ".").parse().ok().map(f64::to_bits);
    let is_same_number = number(&cell).is_some() && number(&cell) == number(&expected);

    // Spreadsheets translate TRUE and FALSE, and people write `x`. So if the rule expects such an answer, any
    // word that we can't read as one is suspect. `no` is left out, because it is also a country code.
    let is_same_answer = match parse_flag(&cell) {
        None => matches!(expected.as_str(), "true" | "false" | "yes"),
        answer => answer == parse_flag(&expected),
    };

    // A file in another character encoding garbles only the letters beyond ASCII, so compare the others.
    let differs_only_in_encoding =
        !expected.is_ascii() && unaccented(&expected).len() > 1 && unaccented(&cell) == unaccented(&expected);

    cell == expected || is_same_number || is_same_answer || differs_only_in_encoding
}

/// Only the ASCII letters and digits that have no accent. macOS writes an accent after its letter.
fn unaccented(text: &str) -> String {
    let is_accent = |character: char| matches!(character, '\u{300}'..='\u{36f}');

    let following = text.chars().skip(1).chain([' ']);
    let bare = text.chars().zip(following).filter(|(_, next)| !is_accent(*next));
    bare.map(|(letter, _)| letter).filter(char::is_ascii_alphanumeric).collect()
}
