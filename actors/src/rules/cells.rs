//! Rewrites the expressions of rules and provider steps, so that an inventory means the same in every format.
//!
//! A *cell* is a value in the inventory's row for a server, such as `row.enabled`. In CSV every cell is text, while
//! JSON and YAML also have numbers and booleans. So when the rules are read (`file.rs`), a cell that is used as a
//! condition is wrapped in the function `CellFlag`, and a comparison with a cell becomes `CellEquals`.
//!
//! `CellFlag` takes `true`, `yes`, `on`, `y` and `1` as true, and their opposites as false. `CellEquals` reads the cell
//! as the type of the other side, so `row.port == 80` is true for the text `80` too.

use quartermaster_kit::provider::{Segment, Value};
use quartermaster_providers::steps::{BinaryOperator, StepFunction, StepReference, StepSpec, StepTemplate};

use super::file::Rule;

/// A hidden variable that is true if `row` is the whole response of an HTTP inventory that lists no match.
///
/// For an unknown server, `row` is normally null. But an API may answer with `{"count": 0, "results": []}`, and rules
/// that read `row.count` get that response as `row`. `row == null` must still be true for them. The space in the name
/// keeps rules from referring to the variable.
pub(crate) const EMPTY_PAGE: &str = "empty page";

const NULL: StepTemplate = StepTemplate::Literal(Value::Null);

impl Rule {
    /// Rewrites all expressions of this rule. Its conditions and the permissions of a token must be booleans.
    pub(super) fn rewrite_cell_expressions(&mut self) {
        let defer_and_shutdown = self.defer_and_shutdown.iter_mut().map(|(_, template)| template);
        for condition in self.when.iter_mut().chain(defer_and_shutdown) {
            rewrite_cell_uses(condition);
            convert_cell_to_boolean(condition);
        }

        for reply in [&mut self.inherited_keys, &mut self.own_keys] {
            rewrite_cell_uses(reply);

            let permissions = member(reply, "server_claims").and_then(|claims| member(claims, "permissions"));
            if let Some(StepTemplate::Object(permissions)) = permissions {
                for permission in permissions.values_mut() {
                    convert_cell_to_boolean(permission);
                }
            }
        }
    }
}

pub(crate) fn rewrite_cells_in_step(step: &mut StepSpec) {
    rewrite_cell_uses(&mut step.attrs);
    if let Some(condition) = &mut step.when {
        rewrite_cell_uses(condition);
        convert_cell_to_boolean(condition);
    }
}

/// The column that a reference reads.
pub(super) fn column_of(reference: &StepReference) -> Option<&str> {
    match reference.below("row")? {
        [Segment::Key(column), ..] => Some(column),
        _ => None,
    }
}

fn member<'t>(template: &'t mut StepTemplate, name: &str) -> Option<&'t mut StepTemplate> {
    if let StepTemplate::Object(members) = template { members.get_mut(name) } else { None }
}

fn reads_cell(template: &StepTemplate) -> bool {
    template.references().into_iter().any(|reference| column_of(reference).is_some())
}

/// Rewrites the conditions and comparisons in an expression, the innermost first.
fn rewrite_cell_uses(template: &mut StepTemplate) {
    for part in template.parts_mut() {
        rewrite_cell_uses(part);
    }

    match template {
        StepTemplate::Not(inner) => convert_cell_to_boolean(inner),
        StepTemplate::Conditional(parts) => {
            let [condition, ..] = parts.as_mut();
            convert_cell_to_boolean(condition);
        }
        StepTemplate::Binary(BinaryOperator::And | BinaryOperator::Or, sides) => {
            for side in sides.as_mut_slice() {
                convert_cell_to_boolean(side);
            }
        }
        StepTemplate::Binary(operator @ (BinaryOperator::Equal | BinaryOperator::NotEqual), sides) => {
            for side in sides.as_mut_slice() {
                hide_empty_page(side);
            }

            // `CellEquals` takes the cell as its first argument.
            let Some(cell) = sides.iter().position(reads_cell) else { return };
            sides.swap(0, cell);

            let equals = StepTemplate::Call(StepFunction::CellEquals, sides.to_vec());
            *template =
                if *operator == BinaryOperator::Equal { equals } else { StepTemplate::Not(Box::new(equals)) };
        }
        _ => {}
    }
}

/// Does nothing unless the value of this expression may be a cell.
fn convert_cell_to_boolean(template: &mut StepTemplate) {
    // These expressions yield a cell, or a part or variant of it: `row.a`, `try(row.a, …)`, `… ? row.a : row.b`,
    // `lower(row.a)` and `split(…, row.a)[0]`.
    let passes_value_on = matches!(
        template,
        StepTemplate::Reference(_)
            | StepTemplate::Try(_)
            | StepTemplate::Conditional(_)
            | StepTemplate::Call(StepFunction::Lower | StepFunction::Item(_), _)
    );
    if passes_value_on && reads_cell(template) {
        *template = StepTemplate::Call(StepFunction::CellFlag, vec![template.clone()]);
    }
}

/// Replaces a bare `row` on one side of a comparison by `EMPTY_PAGE ? null : row`.
fn hide_empty_page(side: &mut StepTemplate) {
    match side {
        StepTemplate::Try(items) => {
            for item in items {
                hide_empty_page(item);
            }
        }
        StepTemplate::Reference(reference) if reference.below("row").is_some_and(<[_]>::is_empty) => {
            let is_empty = StepReference { path: vec![Segment::Key(EMPTY_PAGE.to_owned())] };
            *side =
                StepTemplate::Conditional(Box::new([StepTemplate::Reference(is_empty), NULL, side.clone()]));
        }
        _ => {}
    }
}
