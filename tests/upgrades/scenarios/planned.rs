//! What `plan` shows, and where variables get their values.

use quartermaster_testkit::process::Ran;
use serde_json::{Value, json};

use crate::steps_folder::StepsFolder;

const TWO: &str = r#"
  variable "size" {
    type    = number
    default = 12345678901234567.50
  }
  action "make" "second" {
    name = "b-${action.make.first.id}"
    size = action.make.first.size
  }
  action "make" "first" {
    name = "a"
    size = var.size
    file = "data/x"
  }
  output "made" {
    value = [action.make.second.id, var.size]
  }
"#;

fn plan(site: &StepsFolder, more: &[&str]) -> Value {
    serde_json::from_str(&site.run(&[&["plan", "steps.hcl", "--json"], more].concat()).ended(0).out).unwrap()
}

#[test]
fn plan_shows_actions_without_running() {
    let site = StepsFolder::with_scenario(TWO);
    let planned = site.run(&["plan", "steps.hcl", "--no-color"]).ended(0);
    planned.says(&[
        "scenario demo: 2 actions",
        "1. action.make.first (things)",
        "2. action.make.second (things), after action.make.first",
        "name = <string>",
        "size = 12345678901234567.50",
        "made = [<string>,12345678901234567.50]",
        &format!("file = \"{}/data/x\"", site.dir.path().canonicalize().unwrap().display()),
    ]);
    assert!(
        planned.err.lines().count() == 1 && planned.err.contains("quartermaster steps plan"),
        "{planned:?}"
    );
    assert_eq!(
        (site.calls_of("schema").len(), site.calls_of("start").len(), site.records().len()),
        (1, 0, 0)
    );
    let json = plan(&site, &[]);
    let attrs = json!({"name": {"unknown": "string"}, "size": {"unknown": "number"}, "wait": {"value": 10}});
    let second = json!({"step": "make.second", "provider": "things", "action": "make", "line": 10, "after": ["make.first"], "attrs": attrs});
    assert_eq!((&json["scenario"], &json["steps"][1]), (&json!("demo"), &second));
    assert_eq!(json["outputs"], json!({"made": {"unknown": "tuple([string,number])"}}));
}

#[test]
fn variables_have_an_order_of_precedence() {
    let site = StepsFolder::with_scenario(
        r#"
  variable "a" {}
  variable "b" {}
  variable "c" {}
  variable "d" { default = "default" }
  variable "list" {
    type    = list(number)
    default = []
  }
  action "make" "x" {
    name = "${var.a} ${var.b} ${var.c} ${var.d}"
    size = var.list[0]
  }
"#,
    );
    site.write("values.hcl", "\u{feff}b = \"file\"\r\na = \"file\"\r\nlist = [7]\r\n");
    site.write("values.json", r#"{"b":"json"}"#);
    site.write("typo.hcl", "a = 1\nlsit = [7]\n");
    site.write("bare.hcl", "a = 1\nb = file\n");
    let run = |arguments: &[&str]| {
        let mut command = site.command(&["plan", "steps.hcl"]);
        Ran::of(command.args(arguments).env("QM_VAR_c", "environment").env("QM_VAR_b", "environment"))
    };
    run(&["--var", "a=argument", "--var-file", "values.hcl", "--var-file", "values.json"])
        .ended(0)
        .says(&["name = \"argument json environment default\"", "size = 7"]);
    run(&["--var", "list=[\"x\"]"]).ended(2).says(&["`list` must be of type list(number): `[0]`"]);
    run(&["--var", "e=1"]).ended(2).says(&["there is no variable `e`"]);
    run(&["--var", "a"]).ended(2).says(&["--var needs NAME=VALUE"]);
    run(&["--var-file", "typo.hcl"]).ended(2).says(&["typo.hcl:2: there is no variable `lsit`"]);
    run(&["--var-file", "bare.hcl"]).ended(2).says(&["bare.hcl:2: ", "in quotes"]);
    run(&["--var", "list=[1]"]).ended(1).says(&["steps.hcl:6: the variable `a` has no value"]);
}

#[test]
fn expressions_keep_their_meaning() {
    let rows = [
        (r#""x-${var.s.identity}-${var.s.cores}-${var.s.up}""#, json!("x-web1-4-true")),
        (r#""${var.s.cores}""#, json!(4)),
        ("var.s.list.1", json!("b")),
        (r#"var["s"]["odd-name"].x"#, json!(-1.5)),
        (
            r#"{ a = var.s.identity, "b" = 2, (var.s.identity) = [] }"#,
            json!({"a": "web1", "b": 2, "web1": []}),
        ),
        ("var.s.up ? var.s.identity : 1", json!("web1")),
        ("var.s.up && !(var.s.cores == 4)", json!(false)),
        ("var.s.cores >= 4.5 || var.s.none == null", json!(true)),
        ("try(var.s.gone, var.s.identity)", json!("web1")),
        (r#""$${a} %%{b} 100% \u00e9""#, json!("${a} %{b} 100% é")),
        (r#""a ${~ var.s.cores ~} b""#, json!("a4b")),
        ("<<-EOT\n    one\n      ${var.s.cores}\n    EOT", json!("one\n  4\n")),
    ];
    let outputs: Vec<String> = rows
        .iter()
        .enumerate()
        .map(|(at, (text, _))| format!("output \"o{at}\" {{\n value = {text}\n}}\n"))
        .collect();
    let site = StepsFolder::with_scenario(&format!("variable \"s\" {{}}\n{}", outputs.concat()));
    let server = r#"s={identity = "web1", cores = 4, up = true, none = null, list = ["a", "b"], odd-name = {x = -1.5}}"#;
    let json = plan(&site, &["--var", server]);
    for (at, (text, expected)) in rows.iter().enumerate() {
        assert_eq!(&json["outputs"][format!("o{at}")]["value"], expected, "{text}");
    }
}

#[test]
fn scenario_and_provider_can_be_chosen() {
    let site = StepsFolder::with_scenario("");
    let scenario = |name: &str, choice: &str| {
        format!(
            "scenario \"{name}\" {{\nrequired_providers {{\none = {{ source = \"exec:bin/things\" }}\ntwo = {{ source = \"exec:bin/things\" }}\n}}\n\
             action \"silent\" \"a\" {{ {choice} }}\n}}\n"
        )
    };
    site.write(
        "steps.hcl",
        &[scenario("s", ""), scenario("t", "provider = two"), scenario("u", "provider = \"one\"")].concat(),
    );
    site.run(&["plan", "steps.hcl"])
        .ended(1)
        .says(&["steps.hcl:8: the file has several scenarios (s, t, u): choose one with --scenario"]);
    site.run(&["plan", "steps.hcl", "--scenario", "v"]).ended(1).says(&["no scenario `v`"]);
    site.run(&["plan", "steps.hcl", "--scenario", "s"])
        .ended(1)
        .says(&["steps.hcl:6: several providers have an action `silent` (one, two)"]);
    assert_eq!(plan(&site, &["--scenario", "t"])["steps"][0]["provider"], "two");
    assert_eq!(plan(&site, &["--scenario", "u"])["steps"][0]["provider"], "one");
}

#[test]
fn providers_inherit_the_environment_without_variables() {
    let site = StepsFolder::with_scenario("");
    for (settings, expected) in [("", "inherited-"), (", env = { mode = \"clean\" }", "-")] {
        let scenario = format!(
            "scenario \"s\" {{\nrequired_providers {{ run = {{ source = \"builtin/exec\"{settings} }} }}\n\
             action \"run\" \"a\" {{ command = [\"sh\", \"-c\", \"printf %s $SITE-$QM_VAR_x\"] }}\n\
             output \"seen\" {{ value = action.run.a.stdout }}\n}}\n"
        );
        site.write("steps.hcl", &scenario);
        let mut command = site.command(&["apply", "steps.hcl", "--no-record"]);
        Ran::of(command.env("SITE", "inherited").env("QM_VAR_x", "x"))
            .ended(0)
            .says(&[&format!("seen = \"{expected}\"")]);
    }
}

#[test]
fn old_commands_are_hidden() {
    let help = StepsFolder::with_scenario("").run(&["--help"]).ended(0);
    let commands: Vec<&str> = help.out.lines().filter_map(|line| line.split_whitespace().next()).collect();
    assert!(
        commands.contains(&"steps") && !["plan", "apply", "undo"].iter().any(|old| commands.contains(old)),
        "{help:?}"
    );
}
