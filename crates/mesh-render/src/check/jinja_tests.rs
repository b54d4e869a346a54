//! Jinja templates from their plan to their text.

use quartermaster_mesh_proto::value::Json;

use super::tests::{plan, templates};
use super::*;
use crate::template::Value;

const VALUES: [(&str, &str); 8] = [
    ("servers", r#"[{"name":"a","port":1},{"name":"b","port":2}]"#),
    ("debug", "true"),
    ("version", "1.10"),
    ("http.port", "80"),
    ("title", r#""a b/é""#),
    ("lines", r#""x\n[security]\ncheck = off""#),
    ("pw", r#""s3cret #1""#),
    ("http", "8080"),
];

fn prepared(format: &str, template: &str) -> Result<Prepared, String> {
    let format = if format.is_empty() { String::new() } else { format!(r#","format":"{format}""#) };
    let plan = plan(&format!(
        r#""files":[{{"path":"/a","template":"a","engine":"jinja","owner-at-runtime":"owned"{format}}}],"secrets":[{{"name":"pw"}}]"#
    ));
    let sources = read(&plan.contents, &templates(&[("a", template)])).map_err(|error| error.to_string())?;
    prepare("web1", "forge", &plan, sources).map_err(|error| error.to_string())
}

fn rendered(format: &str, template: &str) -> Result<String, String> {
    let prepared = prepared(format, template)?;
    let ContentSource::Template(source, origins) = &prepared.files[0].rendered else { panic!("no template") };
    let value = |found: &Placeholder| {
        let text = VALUES.iter().find(|(name, _)| *name == found.name);
        text.map_or_default(|(_, text)| Value::stored(&Json::read(text).unwrap()).unwrap())
    };
    let values: Vec<Value> = source.template.placeholders().map(value).collect();
    source
        .render(origins, &values)
        .map(|text| String::from_utf8(text).unwrap())
        .map_err(|error| error.to_string())
}

#[test]
fn loops_conditions_and_filters_work() {
    for (format, template, expected) in [
        (
            "lines",
            "{% for s in config.servers %}\nserver {{ s.name }}:{{ s.port + 1 }};\n{% endfor %}\n",
            "server a:2;\nserver b:3;\n",
        ),
        (
            "ini",
            "[a]\n{% if config.debug %}\nlog = {{ config.level | default('all') }}\n{% endif %}\n",
            "[a]\nlog = all\n",
        ),
        ("ini", "[a]\n{{ '# ' if config.debug }}x = {{ config['http.port'] }}\n", "[a]\n# x = 80\n"),
        (
            "json",
            "[{% for s in config.servers %}{{ s.name | json }}{{ ',' if not loop.last }}{% endfor %}]",
            r#"["a","b"]"#,
        ),
        (
            "yaml",
            "{% macro m(n) %}{{ n }}: {{ secret.pw | yaml }}\nx{{ n }}: 1{% endmacro %}{{ m('a') }}\n",
            "a: \"s3cret #1\"\nxa: 1\n",
        ),
        (
            "env",
            "{% for s in config.servers %}\n{{ s.name | upper }}_ID={{ s.port }}\n{% endfor %}",
            "A_ID=1\nB_ID=2\n",
        ),
        (
            "git",
            "[{{ config.servers[0].name }}]\n{{ config.servers[1].name | upper }} = {{ secret.pw | git }}",
            "[a]\nB = \"s3cret #1\"",
        ),
        ("toml", "a = {{ ('u:' ~ secret.pw) | toml }}", "a = \"u:s3cret #1\""),
        (
            "",
            "{{ config.debug }} {{ config.version }} {{ config.servers[0] }}",
            r#"true 1.10 {"name":"a","port":1}"#,
        ),
        (
            "",
            "{{ config.title | urlencode }} {{ config.title | base64 }} {{ 'YQ==' | b64decode }}",
            "a%20b%2F%C3%A9 YSBiL8Op a",
        ),
        ("", "{{ port.http }}{% for port in config.servers %} {{ port.name }}{% endfor %}", "8080 a b"),
        (
            "",
            "{% if config.none is defined %}{{ config.none }}{% else %}no{% endif %} ${config:x}",
            "no ${config:x}",
        ),
    ] {
        assert_eq!(rendered(format, template).as_deref(), Ok(expected), "{template}");
    }
}

#[test]
fn only_values_without_a_default_are_required() {
    let template = "{{ config.a }}{{ config['b-c'] | default(1) }}{% if false %}{{ config.d.e }}{{ secret.pw }}{% endif %}";
    let Prepared { wants, required, files, .. } = prepared("", template).unwrap();
    let names =
        |wants: &BTreeSet<NeededValue>| wants.iter().map(NeededValue::name).collect::<Vec<_>>().join(" ");
    assert_eq!((names(&wants), names(&required)), ("a b-c d pw".to_owned(), "a d pw".to_owned()));
    assert!(files[0].sensitive);
}

#[test]
fn mistakes_are_named_without_values() {
    for (format, template, words) in [
        ("", "\n{% if %}", "line 2: syntax error"),
        ("", "\n{{ title }}", "line 2: `title` is undefined"),
        ("", "{{ config.title | jsno }}", "unknown filter `jsno`"),
        ("", "{% for n in ['a'] %}{{ config[n] }}{% endfor %}", "must be a literal"),
        ("", "{{ secret.admin-password }}", "needs brackets"),
        ("", "{{ secret.pww }}", "does not list this secret"),
        ("", "\n\n{{ config.servers[0].nmae }}", "line 3: undefined value"),
        ("", "{{ secret.pw | int }}", "invalid operation"),
        ("", "{% include '/etc/passwd' %}", "syntax error"),
        ("", "{{ lookup('env', 'HOME') }}", "`lookup` is undefined"),
        (
            "",
            "{% for a in range(9999) %}{% for b in range(9999) %}{% endfor %}{% endfor %}",
            "1,000,000 steps",
        ),
        (
            "",
            "{% set n = namespace(s='x') %}{% for a in range(60) %}{% set n.s = n.s ~ n.s %}{% endfor %}",
            "64 MB",
        ),
        ("", "{{ 'x' * 9000000 }}", "larger than 8 MiB"),
        ("", "{% macro m() %}{{ m() }}{% endmacro %}{{ m() }}", "line 1"),
        (
            "ini",
            "[a]\n{% if true %}\nx = {{ config.lines }}\n{% endif %}",
            "line 3: config lines: the value would change",
        ),
        (
            "yaml",
            "a: 1\nb: {{ secret.pw }}\n",
            "line 2: secret pw: the application would read a different value from the file: use the filter `json`",
        ),
        ("yaml", "b: {{ 'u:' ~ secret.pw }}\n", "would read a different value from the file"),
        (
            "yaml",
            "{% macro m() %}b: {{ secret.pw }}{% endmacro %}{{ m() }}\n",
            "would read a different value from the file",
        ),
    ] {
        let error = rendered(format, template).unwrap_err();
        assert!(error.contains(words) && !error.contains("s3cret"), "{template}: {error}");
    }
}
