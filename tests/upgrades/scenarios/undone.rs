//! Teardowns and sensitive variables in `apply` and `undo`.

use std::fs;

use quartermaster_testkit::process::Ran;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::setup::events;
use crate::steps_folder::StepsFolder;

const APPLY: [&str; 2] = ["apply", "steps.hcl"];
const LOOKUP: &str = r#"{"x_extensions":{"lookup":true,"call_context":true}}"#;

/// An action whose teardown differs from the undo of its provider.
fn with_teardown(attrs: &str) -> String {
    format!(
        r#"
  variable "v" {{ default = "default" }}
  action "make" "b" {{
    name = "b"
    {attrs}
    lifecycle {{
      teardown "silent" {{ name = "${{self.id}} ${{action.make.a.id}} ${{var.v}}" }}
    }}
  }}
  action "make" "a" {{ name = "a" }}
"#
    )
}

/// Checks that the teardown has run in place of the provider's undo.
#[track_caller]
fn assert_torn_down(site: &StepsFolder, value: &str) {
    let calls: Vec<Value> =
        site.calls_of("execute").iter().skip(2).map(|call| json!([call["action"], call["attrs"]])).collect();
    assert_eq!(
        calls,
        [json!(["silent", {"name": format!("id-b id-a {value}")}]), json!(["unmake", {"id": "id-a"}])]
    );
}

#[test]
fn teardown_replaces_the_undo() {
    let site = StepsFolder::with_scenario(&with_teardown(""));
    site.run(&APPLY).ended(0);
    let asked: Vec<bool> = site.calls_of("execute").iter().map(|call| !call["undo"].is_null()).collect();
    assert_eq!(asked, [true, false]);
    Ran::of(site.command(&["steps", "undo"]).arg(site.record())).ended(0);
    assert_torn_down(&site, "default");
}

#[test]
fn teardown_follows_a_lookup() {
    let site = StepsFolder::with_scenario(&with_teardown("how = \"die-after\""));
    site.says("more", LOOKUP);
    site.run(&APPLY).ended(0).says(&["ok action.make.b"]);
    assert_eq!(site.calls_of("lookup").len(), 1);
    site.undo(&[]).ended(0);
    assert_torn_down(&site, "default");
}

#[test]
fn teardown_uses_recorded_variables() {
    let site = StepsFolder::with_scenario(&with_teardown("how = \"stuck\""));
    site.says("more", LOOKUP);
    site.interrupt(&["apply", "steps.hcl", "--var", "v=given"], Signal::KILL, || {
        site.calls_of("execute").len() == 2
    });
    let key = site.calls_of("execute")[1]["key"].as_str().unwrap().to_owned();
    site.says("keys", &json!({key: {"outputs": {"id": "id-b", "size": 3}, "undo": {"action": "unmake", "attrs": {"id": "id-b"}}}}).to_string());
    site.undo(&[]).ended(0);
    assert_torn_down(&site, "given");
}

#[test]
fn incomplete_teardown_is_never_sent() {
    let site = StepsFolder::with_scenario(
        "action \"make\" \"a\" {\nname = \"a\"\nlifecycle {\nteardown \"silent\" { name = \"x${self.gone}\" }\n}\n}",
    );
    site.says("more", r#"{"actions":{"make":{"outputs":{"type":"object({id=string,size=number,gone=optional(string)})"}}}}"#);
    site.run(&APPLY).ended(0).says(&["warning: the teardown of action.make.a cannot be evaluated: line 8: "]);
    let undone = site.undo(&["--json"]).ended(1);
    assert_eq!(events(&undone).last().unwrap()["status"], "not all was taken back");
    assert_eq!(site.calls_of("execute").len(), 1);
}

#[test]
fn sensitive_variable_only_reaches_the_provider() {
    const CANARY: &str = "c4n4ry-0f-the-m1ne";
    let site = StepsFolder::with_scenario(
        r#"
  variable "secret" {
    type      = string
    sensitive = true
  }
  variable "public" {}
  provider "things" {
    token = "tok-${var.secret}"
    plain = var.public
  }
  action "make" "a" {
    name = "a"
    pin  = var.secret
    note = "noted ${var.secret}"
  }
  action "make" "b" {
    name       = "b"
    note       = var.secret
    how        = "fail:denied"
    depends_on = [action.make.a]
  }
  output "told" { value = "x ${var.secret}" }
"#,
    );
    site.says("chatty", "true");
    let run = |arguments: &[&str], code| {
        let ran = Ran::of(site.command(arguments).arg("--debug").env("QM_VAR_secret", CANARY)).ended(code);
        ran.omits(CANARY);
        ran
    };
    let public = format!("public=with {CANARY}");
    run(&["plan", "steps.hcl", "--var", &public], 0).says(&["pin  = (sensitive)", "told = (sensitive)"]);
    run(&["plan", "steps.hcl", "--var", &public, "--json"], 0).says(&[r#""told":{"sensitive":true}"#]);
    run(&["apply", "steps.hcl", "--var", &public, "--json", "--trace-wire", "trace"], 1)
        .says(&["no: ***", "asked for"]);
    assert!(site.read("bin/things.json").contains(CANARY));
    site.undo(&[]).ended(1).says(&["steps.hcl:6: the variable `secret` has no value"]);
    run(&["undo", site.record().to_str().unwrap(), "--trace-wire", "undo-trace"], 0);
    assert_eq!(site.things().len(), 0);
    let configs = site.calls_of("configure");
    assert_eq!(
        configs[1]["config"],
        json!({"token": format!("tok-{CANARY}"), "plain": format!("with {CANARY}")})
    );
    for (file, masked) in
        [(site.record(), "x_sealed"), (site.path("trace"), "***"), (site.path("undo-trace"), "***")]
    {
        let text = fs::read_to_string(file).unwrap();
        assert!(text.contains(masked) && !text.contains(CANARY), "{text}");
    }
}
