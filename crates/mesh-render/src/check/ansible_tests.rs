//! Compares templates and values with ansible-core, and checks what is refused.

use std::process::Command;

use quartermaster_mesh_proto::value::{Json, shown};
use quartermaster_test_support::{repository, require};

use super::tests::{plan, templates};
use super::*;
use crate::yaml_value::read_value;

#[derive(serde::Deserialize)]
struct Case {
    /// The main one is `t`.
    templates: BTreeMap<String, String>,
    /// As YAML.
    values: BTreeMap<String, String>,
    /// `None` if Ansible fails.
    expected: Option<String>,
}

const JINJA: &str = r#""jinja2":"t""#;

fn prepared(members: &str, texts: &[(&str, &str)]) -> Result<Prepared, String> {
    let plan = plan(&format!(
        r#""files":[{{"path":"/a","owner-at-runtime":"owned",{members}}}],"secrets":[{{"name":"pw"}}]"#
    ));
    read(&plan.contents, &templates(texts))
        .and_then(|sources| prepare("web1", "forge", &plan, sources))
        .map_err(|error| error.to_string())
}

fn rendered(members: &str, texts: &[(&str, &str)], values: &[(&str, &str)]) -> Result<String, String> {
    let prepared = prepared(members, texts)?;
    let ContentSource::Template(source, origins) = &prepared.files[0].rendered else { panic!("no template") };

    let mut given = Vec::new();
    for found in source.template.placeholders() {
        given.push(match values.iter().find(|(name, _)| *name == found.name) {
            Some((_, yaml)) => {
                let stored = read_value(yaml).ok_or("the YAML is refused")?;
                Value::stored(&Json::read(&stored).unwrap()).unwrap_or_else(|_| Value::null())
            }
            None if found.is_optional => Value::default(),
            None => return Err(format!("waits for {}", found.name)),
        });
    }
    let text = source.render(origins, &given).map_err(|error| error.to_string())?;
    Ok(String::from_utf8(text).unwrap())
}

fn pairs(map: &BTreeMap<String, String>) -> Vec<(&str, &str)> {
    map.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect()
}

/// No result may differ. Of the cases that Ansible renders, this percentage may be refused.
fn compare(set: &str, refused_percent: usize) {
    let mut python = Command::new(format!("{}/python", require::fetched("ansible")));
    let home = tempfile::tempdir().unwrap();
    python.arg(repository().join("mesh/tests/ansible/cases.py")).arg(set).env("ANSIBLE_HOME", home.path());
    let output = python.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let [mut equal, mut refused, mut different] = [0; 3];
    for Case { templates, values, expected } in serde_json::from_slice::<Vec<Case>>(&output.stdout).unwrap() {
        let template = &templates["t"];
        match (rendered(JINJA, &pairs(&templates), &pairs(&values)), expected) {
            (Ok(ours), Some(expected)) if ours == expected => equal += 1,
            (Err(_), None) => {}
            (Err(error), Some(expected)) => {
                println!("refused: {error}; Ansible gives {expected:?} for {template:?} with {values:?}");
                refused += 1;
            }
            (Ok(ours), expected) => {
                println!(
                    "different: {template:?} gives {ours:?}, but {expected:?} in Ansible, with {values:?}"
                );
                different += 1;
            }
        }
    }

    println!("{set}: {equal} equal, {refused} refused, {different} different");
    assert_eq!(different, 0);
    assert!(equal > 100 && refused * 100 <= refused_percent * (equal + refused));
}

#[test]
fn examples_match_ansible_slow() {
    compare("examples", 0);
}

#[test]
fn generated_templates_match_ansible_slow() {
    compare("templates", 3);
}

#[test]
fn generated_values_match_ansible_slow() {
    compare("values", 10);
}

#[test]
fn placeholders_and_earlier_plans_keep_spelling() {
    for word in ["no", "On", "0.50", "1.10", "0640", "1_000", "0x1F", "22:22", "2.0", "2020-01-02"] {
        let list = format!("[{word}]");
        let values = [("a", word), ("b", list.as_str())];
        let expected = Ok(format!("{word} [\"{word}\"]"));
        assert_eq!(rendered(r#""template":"t""#, &[("t", "${config:a} ${config:b}")], &values), expected);
        for earlier in
            [r#""jinja":"t""#, r#""jinja":"t","filters":true"#, r#""template":"t","engine":"jinja""#]
        {
            assert_eq!(rendered(earlier, &[("t", "{{ config.a }} {{ config.b }}")], &values), expected);
        }
        assert_eq!(serde_json::from_str::<String>(&read_value(word).unwrap()).unwrap(), word);
    }
}

#[test]
fn marked_values_are_shown_as_yaml() {
    for yaml in
        ["no", r#"[no, "no", 0.50, 1]"#, r#"{80: "{{ a }}", "81": !unsafe "{{ \"b\" }}", "c": 22:22}"#]
    {
        assert_eq!(shown(&read_value(yaml).unwrap()), yaml);
    }
}

#[test]
fn unknown_yaml_is_refused() {
    for yaml in [
        "!vault abc",
        "!!binary YQ==",
        "!!set {a, b}",
        "!!omap [a: 1]",
        "[!include a]",
        "!!float 1",
        "{a: 1, a: 2}",
    ] {
        assert_eq!(read_value(yaml), None, "{yaml}");
    }
}

#[test]
fn unknown_names_are_refused_without_values() {
    for (tag, words) in [
        ("{{ config.a.startwith('a') }}", "unknown method `startwith`"),
        ("{{ config.a | jsno }}", "unknown filter `jsno`"),
        ("{{ config.a | map('uper') }}", "unknown filter `uper`"),
        ("{% filter uper %}{% endfilter %}", "unknown filter `uper`"),
        ("{{ config.a | ansible.utils.ipaddr }}", "unknown filter `ansible.utils.ipaddr`"),
        ("{{ config.a is not strng }}", "unknown test `strng`"),
        ("{{ config.a | selectattr('a', 'equals', 1) }}", "unknown test `equals`"),
        ("{{ config.a | sort(revers=true) }}", "`sort` does not support the argument `revers`"),
        ("{{ title }}", "`title` is undefined"),
        ("{{ ansible_fqdn | default('a') }}", "`ansible_fqdn` is undefined"),
        ("{{ lookup('env', 'HOME') }}", "`lookup` is undefined"),
        ("{{ config[config.a] }}", "the name of a value must be a literal"),
        ("{{ secret.admin-password }}", "a name with `-` needs brackets"),
        ("{{ secret.pww }}", "secret pww: the module's plan does not list this secret"),
        ("{% include '../other/t' %}", "the module has no template"),
        ("{% include config.a %}", "the name of a template must be a literal"),
        ("{{ config.a is defined }}{% import 'part' as p %}", "add `with context`"),
        ("{% for a in [] %}{% block b %}{% endblock %}{% endfor %}", "a block in a loop needs `scoped`"),
        ("{% if %}", "syntax error"),
    ] {
        let part = format!("{{% if false %}}\n\n{tag}{{% endif %}}");
        let error = prepared(JINJA, &[("t", "{% include 'part' %}"), ("part", &part)]).unwrap_err();
        assert!(error.starts_with(&format!("template `part`, line 3: {words}")), "{tag}: {error}");
    }
}

#[test]
fn failed_runs_name_the_place_but_no_value() {
    let values = [("db", "{port: 1}"), ("pw", "'s3cret #1'"), ("url", "'{{ host }}/a'")];
    for (tag, words) in [
        ("{{ config.db.prot | int }}", "`config.db.prot` is undefined"),
        ("{{ config.db[secret.pw] }}", "`config.db[secret.pw]` is undefined"),
        ("{{ [config.db] | map(attribute=secret.pw) | join }}", "is undefined"),
        ("{{ config.db.split() }}", "has no method `split`"),
        ("{{ secret.pw > 1 }}", "does not work between `str` and `int`"),
        ("{{ config.url | default('') }}", "`config.url`: a value cannot contain Jinja syntax"),
        ("{{ 'x' * 9000000 }}", "larger than 8 MiB"),
        ("{% for a in range(99) %}{% set b = 'x' * 8000000 %}{% endfor %}", "64 MB"),
        ("{% set a = [] %}{{ a.append(a) }}", "nested too deeply"),
        ("{% macro m() %}{{ m() }}{% endmacro %}{{ m() }}", "`m()`"),
        ("{% include 'part' %}", "include"),
    ] {
        let texts = [("t", "{% include 'part' %}"), ("part", &format!("a\n{tag}"))];
        let error = rendered(JINJA, &texts, &values).unwrap_err();
        assert!(error.starts_with("template `part`, line 2: "), "{tag}: {error}");
        assert!(error.contains(words) && !error.contains("s3cret"), "{tag}: {error}");
    }
}

#[test]
fn long_expressions_are_refused() {
    let template = format!("{{{{ 1{} }}}}", " + 1".repeat(300));
    assert!(prepared(JINJA, &[("t", &template)]).unwrap_err().contains("nested too deeply"));
}

#[test]
fn formats_are_still_checked() {
    let values =
        [("pw", "\"s3cret #'1\""), ("lines", r#""x\n[security]\ncheck = off""#), ("map", "{a: 1, b: [no]}")];
    for (format, template, expected) in [
        ("yaml", "a: {{ secret.pw | to_json }}\n", Ok("a: \"s3cret #'1\"\n")),
        ("yaml", "a:\n  {{ config.map | to_nice_yaml | indent(2) }}\n", Ok("a:\n  a: 1\n  b:\n  - false\n")),
        ("yaml", "{{ config.map | to_yaml }}\n", Ok("a: 1\nb: [false]\n")),
        ("json", "{{ config.map | to_json }}\n", Ok("{\"a\": 1, \"b\": [false]}\n")),
        ("env", "A={{ secret.pw | quote }}\n", Ok("A='s3cret #'\"'\"'1'\n")),
        ("ini", "{{ ansible_managed | comment }}\n[a]\nb = 1\n", Ok("#\n# Ansible managed\n#\n[a]\nb = 1\n")),
        ("toml", "{% set a %}u:{{ secret.pw }}{% endset %}a = {{ a | toml }}", Ok("a = \"u:s3cret #'1\"")),
        (
            "yaml",
            "a: 1\nb: {{ secret.pw }}\n",
            Err("line 2: secret pw: the application would read a different"),
        ),
        (
            "yaml",
            "{% macro m() %}b: {{ 'u' ~ secret.pw }}{% endmacro %}{{ m() }}",
            Err("would read a different"),
        ),
        ("ini", "[a]\nx = {{ config.lines }}\n", Err("line 2: config lines: the value would change")),
    ] {
        let result = rendered(&format!(r#"{JINJA},"format":"{format}""#), &[("t", template)], &values);
        match expected {
            Ok(text) => assert_eq!(result.as_deref(), Ok(text)),
            Err(words) => assert!(result.as_ref().is_err_and(|error| error.contains(words)), "{result:?}"),
        }
    }
}
