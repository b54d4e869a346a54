//! The refusals of old forms of the protocol, and the settings in `compat`, with `forms.py`.

use std::fs;

use quartermaster_test_support::require;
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
fn old_forms_are_refused_with_their_fix() {
    let first = "make {\"name\":\"a\"}\n";
    for (form, fix, calls) in [
        ("boolean", "make it accept an object", ""),
        ("protocol-number", "protocol 1 (a number)", ""),
        ("no-version", "version: expected a non-empty string", ""),
        ("map-outputs", "`object({…})` or `any`", ""),
        ("wrapped-schema", "provide the schema itself", ""),
        ("bare-describe", "put the schema in that field", ""),
        ("default-in-string", "`list`", ""),
        ("inverse", "rename it to `undo`", first),
        ("undo-list", "return a single action", first),
        ("bare-outputs", "move the outputs into that field", first),
    ] {
        let site = site(form, "", TWO_STEPS);
        let said = site.apply(1);
        assert!(said.contains(fix), "{form}: {said}");
        assert_eq!(site.read("calls"), calls, "{form}");
        // The action has run, so the operator must learn that it was not undone.
        assert!(calls.is_empty() || said.contains("left: step a"), "{form}: {said}");
    }
}

#[test]
fn removed_settings_are_refused() {
    for setting in ["undo: boolean", "values: legacy"] {
        let site = site("", &format!("compat: {{{setting}}}"), TWO_STEPS);
        let said = site.apply(1);
        assert!(said.contains("is no longer supported") && said.contains("remove this"), "{said}");
        assert_eq!(site.read("calls"), "");
    }
}

#[test]
fn requests_suit_simple_providers() {
    for form in ["truth", "reads-config"] {
        assert_eq!(
            calls(form, "compat: {undo: auto, values: standard}"),
            format!("{MADE}{REMOVED}"),
            "{form}"
        );
    }
}

#[test]
fn compat_undo_omits_request() {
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
fn unknown_codes_may_have_had_an_effect() {
    for (code, is_clean) in [("validation_failed", true), ("invalid_attrs", false), ("internal", false)] {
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
    for (compat, attrs) in [
        ("", standard("2", one)),
        ("any_encoding: plain", standard("2", "1")),
        ("any_encoding: cty", standard(two, one)),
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
        ("boolean", "undo request", "stops_orchard", "accept an object"),
        ("no-undo-member", "undo request", "stops_orchard", "compat.undo: never"),
        ("reads-config", "configure", "stops_orchard", "if the empty field `config` is omitted"),
        ("wrapped-schema", "schema", "stops_orchard", "the schema itself"),
        ("bare-describe", "describe", "stops_orchard", "put the schema in that field"),
        ("default-in-string", "schema", "odd", "attrs.list.default"),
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
