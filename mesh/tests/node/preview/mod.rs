//! Changes before they are applied: `check`, `render`, the files in `diff`, and what is refused.

mod diffs;
mod live;
mod mistakes;
mod offline;
mod pitfalls;
mod refusals;

use serde_json::{Value, json};

use crate::support::Team;

/// An entry of `files` for `/etc/NAME`, with the Jinja template `NAME` and these further members.
fn file(name: &str, more: &Value) -> Value {
    let mut file = json!({"path": format!("/etc/{name}"), "template": name, "owner-at-runtime": "owned", "engine": "jinja"});
    file.as_object_mut().unwrap().extend(more.as_object().cloned().unwrap_or_default());
    file
}

/// Writes a module of the folder `site`. Unless the plan has `files`, each template is one.
fn module(team: &Team, name: &str, mut plan: Value, templates: &[(&str, &str)]) {
    if plan["files"].is_null() {
        plan["files"] = templates.iter().map(|(name, _)| file(name, &Value::Null)).collect();
    }
    team.write(&format!("site/modules/{name}/module.json"), format!("\n{plan}"));
    for (template, text) in templates {
        team.write(&format!("site/modules/{name}/templates/{template}"), text);
    }
}

fn declare(team: &Team, lines: &[&str]) {
    team.write("site/mesh.yaml", lines.join("\n"));
}

#[track_caller]
fn assert_says(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "`{part}` is not in:\n{text}");
    }
}

/// Expects the exit code 1 and these texts.
async fn refused(team: &Team, line: &str, parts: &[&str]) {
    let ran = team.run(line).await;
    assert_eq!(ran.code, Some(1), "{line}: {ran:?}");
    assert_says(&(ran.out + &ran.err), parts);
}

/// Expects success, and these texts on standard error.
async fn warned(team: &Team, line: &str, parts: &[&str]) {
    let ran = team.run(line).await;
    assert_eq!(ran.code, Some(0), "{line}: {ran:?}");
    assert_says(&ran.err, parts);
}
