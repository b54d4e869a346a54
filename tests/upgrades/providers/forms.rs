//! The forms of the protocol that 929d29f accepted, with `forms.py`.

use std::fs;

use quartermaster_testkit::require;
use serde_json::Value;

use super::{StepsFolder, source};

/// The second step uses an output of the first one.
const TWO_STEPS: &str = "{name: a, provider: p, action: make, attrs: {name: a}}, \
    {name: b, provider: p, action: make, attrs: {name: 'b${steps.a.id}'}}";
const MADE: &str = "make {\"name\":\"a\"}\nmake {\"name\":\"b1\"}\n";
const REMOVED: &str = "remove {\"name\":\"b1\"}\nremove {\"name\":\"a\"}\n";

fn site(form: &str, settings: &str, steps: &str) -> StepsFolder {
    require::programs(&["python3"]);
    let site = StepsFolder::empty();
    fs::copy(source("forms.py"), site.path("forms.py")).unwrap();
    fs::write(site.path("form"), form).unwrap();
    site.steps(&format!("source: 'exec:forms.py', {settings}"), steps);
    site
}

/// Applies and undoes two steps, and returns the calls.
#[track_caller]
fn calls(form: &str, settings: &str) -> String {
    let site = site(form, settings, TWO_STEPS);
    site.apply(0);
    site.undo_steps();
    site.read("calls")
}

#[test]
fn old_forms_are_applied_once_and_undone() {
    for form in [
        "truth",
        "boolean",
        "reads-config",
        "inverse",
        "protocol-number",
        "no-version",
        "map-outputs",
        "wrapped-schema",
        "bare-describe",
    ] {
        assert_eq!(calls(form, ""), format!("{MADE}{REMOVED}"), "{form}");
    }
}

#[test]
fn undo_list_runs_in_order() {
    let expected = REMOVED.replace('\n', "\nremove {\"name\":\"more\"}\n");
    assert_eq!(calls("undo-list", ""), format!("{MADE}{expected}"));
}

#[test]
fn bare_outputs_can_be_referenced() {
    assert_eq!(calls("bare-outputs", ""), MADE);
}

#[test]
fn default_in_string_is_decoded() {
    assert!(calls("default-in-string", "").starts_with("make {\"list\":[1,2],\"name\":\"a\"}\n"));
}

#[test]
fn compat_undo_selects_request() {
    assert_eq!(calls("is-true", "compat: {undo: boolean}"), format!("{MADE}{REMOVED}"));
    assert_eq!(calls("no-undo-member", "compat: {undo: never}"), format!("{MADE}{REMOVED}"));
    let said = site("no-undo-member", "", TWO_STEPS).apply(1);
    assert!(said.contains("set `compat.undo`"), "{said}");
}

#[test]
fn other_invalid_requests_are_final() {
    let site = site("error:invalid_request", "", TWO_STEPS);
    site.apply(1);
    assert_eq!(site.read("calls"), "make {\"name\":\"a\"}\n");
}

#[test]
fn old_codes_determine_outcome() {
    for (code, is_clean) in [
        ("invalid_attrs", true),
        ("invalid_config", true),
        ("not_configured", true),
        ("failed", false),
        ("internal", false),
    ] {
        let site = site(&format!("error:{code}"), "", TWO_STEPS);
        let said = site.exits(&["steps", "apply", "steps.yaml", "--json"], 1);
        let mut events = said.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let failed = events.find(|event| event["t"] == "failed").unwrap_or_else(|| panic!("{said}"));
        assert_eq!(failed["clean"], is_clean, "{said}");
        assert!(failed["error"].as_str().unwrap().starts_with(code), "{said}");
    }
}

#[test]
fn compat_selects_values() {
    let step = "{name: a, provider: p, action: make, attrs: {map: {x: 1}, any: 2, file: f, ttl: null}}";
    let (one, two) = (r#"{"type":"number","value":1}"#, r#"{"type":"number","value":2}"#);
    let standard = |any: &str, item: &str| {
        format!(r#"{{"any":{any},"file":"SITE/f","map":{{"x":{item}}},"text":"\"quoted\"","ttl":null}}"#)
    };
    let legacy = |any: &str, item: &str| {
        format!(r#"{{"any":{any},"file":"f","map":{{"x":{item}}},"text":"quoted","ttl":300}}"#)
    };
    for (compat, attrs) in [
        ("", standard("2", one)),
        ("any_encoding: plain", standard("2", "1")),
        ("any_encoding: cty", standard(two, one)),
        ("values: legacy", legacy("2", "1")),
        ("values: legacy, any_encoding: cty", legacy(two, one)),
    ] {
        let site = site("values", &format!("config: {{folder: data}}, compat: {{{compat}}}"), step);
        site.apply(0);
        let folder = site.dir.path().canonicalize().unwrap();
        let calls = site.read("calls").replace(folder.to_str().unwrap(), "SITE");
        assert_eq!(calls, format!("configure {{\"folder\":\"SITE/data\"}}\nmake {attrs}\n"), "{compat}");
        site.undo_steps();
    }
}

#[test]
fn check_names_old_forms() {
    for (form, case, verdict, words) in [
        ("boolean", "undo request", "odd", "only accepts `\"undo\":true`"),
        ("no-undo-member", "undo request", "stops_orchard", "compat.undo: never"),
        ("reads-config", "configure", "stops_orchard", "if the empty field `config` is omitted"),
        ("wrapped-schema", "schema", "stops_orchard", "the schema itself"),
        ("bare-describe", "describe", "stops_orchard", "in the field `schema`"),
        ("default-in-string", "schema", "odd", "plain JSON"),
    ] {
        let site = site(form, "", "");
        let arguments = ["provider", "check", "./forms.py", "--json", "--timeout", "60"];
        let said = site.exits(&arguments, i32::from(verdict != "odd"));
        let report: Value = serde_json::from_str(&said).unwrap();
        let found = report["cases"].as_array().unwrap().iter().find(|found| found["case"] == case).unwrap();
        assert!(found["verdict"] == verdict && found["why"].as_str().unwrap().contains(words), "{said}");
        assert_eq!(site.read("calls"), "");
    }
}
