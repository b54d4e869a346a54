//! `quartermaster plan`: shows what an HCL scenario would do, as text or JSON.
//!
//! Nothing is executed, so a value that depends on the output of an action is shown by its type.

use std::fmt::Write as _;

use quartermaster_kit::provider::Value;
use quartermaster_providers::steps::PartialValue;
use quartermaster_runtime::cli::out::Out;
use quartermaster_runtime::exit::Exit;

use super::PlanArgs;
use super::check::{Plan, PlannedAction, check};
use super::load::Loaded;
use super::values::Evaluated;
use super::view::SENSITIVE;
use crate::commands::steps::StepsError;
use crate::commands::steps::record::RunSecrets;

pub async fn plan(args: &PlanArgs) -> Result<Exit, StepsError> {
    let secrets = RunSecrets::default();
    let mut loaded = Loaded::from_args(&args.input, &secrets).await?;
    let plan = check(&mut loaded, &secrets)?;

    let name = &loaded.scenario.name;
    let text = if args.json {
        to_json(name, &plan, &secrets).to_json() + "\n"
    } else {
        secrets.mask(&to_text(name, &plan))
    };
    Out::stdout().text(&text);
    Ok(Exit::Success)
}

fn to_text(name: &str, plan: &Plan) -> String {
    let count = plan.actions.len();
    let mut out = format!("scenario {name}: {count} action{}\n", if count == 1 { "" } else { "s" });

    for (number, PlannedAction { action, provider, schema, after, attrs }) in (1..).zip(&plan.actions) {
        let after = if after.is_empty() {
            String::new()
        } else {
            format!(", after action.{}", after.join(", action."))
        };
        // Writing to a string can't fail.
        let _ = writeln!(out, "\n{number}. action.{} ({provider}){after}", action.step);

        let width = attrs.keys().map(|name| name.chars().count()).max().unwrap_or_default();
        for (name, attr) in attrs {
            let _ = writeln!(out, "   {name:width$} = {}", value_text(attr));
        }

        let _ = match (&action.teardown, schema.returns_undo) {
            (Some(teardown), _) => writeln!(out, "   undone by {}", teardown.kind),
            (None, Some(true)) => writeln!(out, "   can be undone by the provider"),
            (None, Some(false)) => writeln!(out, "   cannot be undone"),
            (None, None) => writeln!(out, "   can be undone only if the provider returns an undo action"),
        };
    }

    if !plan.outputs.is_empty() {
        out.push_str("\noutputs\n");
    }
    for (name, output) in &plan.outputs {
        let _ = writeln!(out, "   {name} = {}", value_text(output));
    }
    out
}

fn value_text(evaluated: &Evaluated) -> String {
    if evaluated.is_secret { SENSITIVE.to_owned() } else { partial_text(&evaluated.value) }
}

/// JSON, with `<string>` for a string that isn't known yet.
fn partial_text(value: &PartialValue) -> String {
    match value {
        PartialValue::Known(value) => value.to_json(),
        PartialValue::Unknown(ty) => format!("<{ty}>"),
        PartialValue::List(items) => {
            format!("[{}]", items.iter().map(partial_text).collect::<Vec<_>>().join(","))
        }
        PartialValue::Object(members) => {
            let each = members.iter().map(|(name, part)| {
                format!("{}:{}", Value::from(name.as_str()).to_json(), partial_text(part))
            });
            format!("{{{}}}", each.collect::<Vec<_>>().join(","))
        }
    }
}

fn to_json(name: &str, plan: &Plan, secrets: &RunSecrets) -> Value {
    let steps = plan.actions.iter().map(|planned| action_json(planned, secrets)).collect();
    let outputs = plan.outputs.iter().map(|(name, output)| (name, value_json(output, secrets))).collect();
    Value::object([("scenario", name.into()), ("steps", steps), ("outputs", outputs)])
}

fn action_json(planned: &PlannedAction, secrets: &RunSecrets) -> Value {
    let PlannedAction { action, provider, after, attrs, .. } = planned;
    let members = [
        ("step", action.step.as_str().into()),
        ("provider", provider.as_str().into()),
        ("action", action.kind.as_str().into()),
        ("line", u64::try_from(action.line).unwrap_or(u64::MAX).into()),
        ("after", after.iter().map(|step| Value::from(step.as_str())).collect()),
        ("attrs", attrs.iter().map(|(name, attr)| (name, value_json(attr, secrets))).collect()),
    ];
    let teardown = action.teardown.as_ref().map(|teardown| ("teardown", teardown.kind.as_str().into()));
    Value::object(members.into_iter().chain(teardown))
}

/// An object with one member: `sensitive`, `value`, or `unknown` with the type.
fn value_json(evaluated: &Evaluated, secrets: &RunSecrets) -> Value {
    if evaluated.is_secret {
        return Value::object([("sensitive", true.into())]);
    }

    match &evaluated.value {
        PartialValue::Known(value) => Value::object([("value", secrets.mask_value(value))]),
        unknown => Value::object([("unknown", secrets.mask(&unknown.ty().to_string()).into())]),
    }
}
