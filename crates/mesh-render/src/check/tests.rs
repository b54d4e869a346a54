use std::collections::BTreeMap;

use quartermaster_mesh_proto::Kind;
use quartermaster_mesh_proto::plan::{Plan, Planned, read_assignment};
use quartermaster_mesh_proto::registry::RegistryEntry;
use quartermaster_mesh_proto::value::Json;

use super::*;
use crate::archive::Templates;
use crate::template::Value;

/// Returns a plan with these fields.
pub(crate) fn plan(members: &str) -> Plan {
    let text = format!(
        r#"{{"node":"web1","module":"forge","provisioning":{{"templates":{{"reference":"file:/t","digest":"sha256:{}"}},{members}}}}}"#,
        "0".repeat(64)
    );
    let (assignment, unknown) = read_assignment("web1.forge", text.as_bytes()).unwrap();
    assert!(unknown.is_empty(), "{unknown:?}");
    match assignment.planned {
        Planned::Plan(plan) => *plan,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn templates(texts: &[(&str, &str)]) -> Templates {
    texts.iter().map(|(name, text)| ((*name).to_owned(), text.as_bytes().into())).collect()
}

const MEMBERS: &str = r##""files":[{"path":"/a","template":"a","owner-at-runtime":"owned"}],
    "secrets":[{"name":"pw"},{"name":"key","path":"/key"}],
    "provisions":[
      {"provision":"postgres","provider":"postgres","credential":"pair","local":"main","name":"db"},
      {"provision":"postgres","provider":"postgres","credential":"pair","local":"log"},
      {"provision":"cache","provider":"redis","credential":"none","local":"l"},
      {"provision":"read","provider":"hub","credential":"issued","name":"token","path":"/token"}],
    "provides":["forge-read"],
    "items":[{"collection":"shell:zsh","template":"i"}],
    "collections":[{"collection":"environment:posix","comment":"#"}]"##;

fn checked(members: &str, file: &str, item: &str) -> Result<Prepared, String> {
    let plan = plan(members);
    let sources =
        read(&plan.contents, &templates(&[("a", file), ("i", item)])).map_err(|error| error.to_string())?;
    prepare("web1", "forge", &plan, sources).map_err(|error| error.to_string())
}

/// Checks which values a file with this text needs, in addition to those of the plan itself.
#[track_caller]
fn check_wants(file: &str, expected: &[&str]) {
    let base = checked(MEMBERS, "", "").unwrap().wants;
    let prepared = checked(MEMBERS, file, "").unwrap();
    let found: Vec<String> = prepared.wants.difference(&base).map(|want| format!("{want:?}")).collect();
    assert_eq!(found, expected, "{file}");
}

#[test]
fn placeholders_want_values_of_their_owners() {
    check_wants("${config:http.port}", &[r#"Config("http.port")"#]);
    check_wants("${dir:data} ${port:http} ${machine:a:b}", &[]);
    check_wants(
        "${environment:posix} ${collected:environment:posix}",
        &[r#"Collection("environment:posix")"#],
    );
    let bound = |provider: &str, provision: &str, local: &str| {
        format!("Bound {{ provider: {provider:?}, provision: {provision:?}, local: Some({local:?}) }}")
    };
    check_wants("${bound:postgres.main:host}", &[&bound("postgres", "postgres", "main")]);
    check_wants("${bound:cache:a}${bound:cache.l:b}", &[&bound("redis", "cache", "l")]);
}

#[test]
fn every_secret_that_the_plan_names_is_asked_for() {
    let names: Vec<String> = checked(MEMBERS, "", "")
        .unwrap()
        .wants
        .iter()
        .map(|want| match want {
            NeededValue::Vault(name) => name.to_string(),
            other => panic!("{other:?}"),
        })
        .collect();
    let expected = [
        "own/forge/key",
        "own/forge/pw",
        "provision/hub/read/web1/forge",
        "provision/postgres/postgres/web1/forge/main",
    ];
    assert_eq!(names, expected);
}

#[test]
fn files_that_hold_one_secret_are_written_before_those_that_name_them() {
    let prepared = checked(MEMBERS, "${secret:pw}", "").unwrap();
    let files: Vec<_> = prepared.files.iter().map(|file| (file.path.as_str(), file.sensitive)).collect();
    assert_eq!(files, [("/key", true), ("/token", true), ("/a", true)]);
    assert!(!checked(MEMBERS, "${config:a}", "").unwrap().files[2].sensitive);
}

#[track_caller]
fn check_fault(file: &str, item: &str, fault: &str) {
    assert_eq!(checked(MEMBERS, file, item).map(drop), Err(fault.to_owned()));
}

#[test]
fn what_can_never_be_filled_names_template_line_and_placeholder() {
    check_fault("\n${foo:bar}", "", "template `a`, line 2: foo bar: unknown kind of placeholder");
    check_fault("${v:1:2}", "", "template `a`, line 1: v 1:2: unknown kind of placeholder");
    check_fault(
        "${secret:x}",
        "",
        "template `a`, line 1: secret x: the module's plan does not list this secret",
    );
    let several = "the module's plan lists this provision more than once: add its `local` name";
    check_fault(
        "${bound:postgres:host}",
        "",
        &format!("template `a`, line 1: bound postgres:host: {several}"),
    );
    check_fault(
        "${bound:mysql:host}",
        "",
        "template `a`, line 1: bound mysql:host: the module's plan does not list this provision",
    );
    check_fault(
        "${bound:x}",
        "",
        "template `a`, line 1: bound x: the name must have the form <provision>:<key>",
    );
    let collects = "the module's plan does not list this collection";
    check_fault("${collected:x}", "", &format!("template `a`, line 1: collected x: {collects}"));
    check_fault("${shell:zsh}", "", &format!("template `a`, line 1: shell zsh: {collects}"));
    check_fault(
        "${consumers:x}",
        "",
        "template `a`, line 1: consumers x: the module's plan does not list this service in `provides`",
    );
}

#[test]
fn an_item_holds_no_secret_no_consumers_and_no_collection() {
    check_fault(
        "",
        "${secret:pw}",
        "template `i`, line 1: secret pw: a collection item cannot contain secrets, because it is stored in a bucket on the broker",
    );
    let consumers = "a collection item cannot contain the credentials of consumers, because it is stored in a bucket on the broker";
    check_fault(
        "",
        "${consumers:forge-read}",
        &format!("template `i`, line 1: consumers forge-read: {consumers}"),
    );
    let collection = "a collection item cannot contain another collection";
    check_fault(
        "",
        "${environment:posix}",
        &format!("template `i`, line 1: environment posix: {collection}"),
    );
}

#[test]
fn files_with_secrets_are_closed_and_those_with_consumers_owned() {
    let with = |file: &str| MEMBERS.replacen(r#""owner-at-runtime":"owned""#, file, 1);
    let check = |members: &str, text: &str, fault: &str| {
        assert_eq!(checked(&with(members), text, "").map(drop), Err(fault.to_owned()));
    };
    let owned = r#""owner-at-runtime":"owned","mode":"#;
    check(
        &format!(r#"{owned}"0644""#),
        "${secret:pw}",
        "/a: the file contains a secret, but its `mode` allows other users to read it",
    );
    assert!(checked(&with(&format!(r#"{owned}"0640""#)), "${secret:pw}", "").is_ok());
    assert!(checked(&with(&format!(r#"{owned}"0644""#)), "${config:a}", "").is_ok());
    check(
        &format!(r#"{owned}"0640""#),
        "${consumers:forge-read}",
        "/a: a file that lists a provider's consumers must have the mode 0600",
    );
    check(
        r#""owner-at-runtime":"seed""#,
        "${consumers:forge-read}",
        "/a: a file that lists a provider's consumers must be `owned`",
    );
    assert!(checked(MEMBERS, "${consumers:forge-read}", "").unwrap().files[2].sensitive);
}

#[test]
fn a_template_that_is_not_there_and_a_filter_nobody_knows_fail() {
    let plan = plan(MEMBERS);
    let missing = read(&plan.contents, &templates(&[("a", "")])).map(drop).map_err(|error| error.to_string());
    assert_eq!(missing, Err("template `i` is not in the archive".to_owned()));
    let filters =
        MEMBERS.replacen(r#""owner-at-runtime":"owned""#, r#""owner-at-runtime":"owned","filters":true"#, 1);
    let unknown = checked(&filters, "${config:a|jsn}", "").map(drop);
    assert_eq!(unknown, Err("template `a`, line 1: config a: unknown filter `jsn`".to_owned()));
    assert!(checked(MEMBERS, "${config:a|jsn}", "").is_ok(), "without filters it is part of the name");
}

#[test]
fn needs_are_recorded_once_with_owner_and_everything_that_names_them() {
    let plan = plan(MEMBERS);
    let text = "${config:a} ${config:a} ${foo:x} ${bound:postgres.main:host} ${environment:posix}";
    let sources = read(&plan.contents, &templates(&[("a", text), ("i", "${config:a}")])).unwrap();
    let registry: BTreeMap<Kind, RegistryEntry> =
        RegistryEntry::defaults(None).into_iter().map(|entry| (entry.kind, entry)).collect();
    let needs = needs("web1", "forge", &plan, &sources, &registry);
    let shown: Vec<_> = needs
        .iter()
        .map(|need| (need.kind.as_str(), need.name.as_str(), need.owner.as_deref(), need.by.join(" ")))
        .collect();
    assert_eq!(
        shown,
        [
            ("bound", "postgres.main:host", Some("postgres"), "/a".to_owned()),
            ("config", "a", Some("mesh-config"), "/a item:shell:zsh".to_owned()),
            ("environment", "posix", Some("mesh-provisioner"), "/a".to_owned()),
            ("foo", "x", None, "/a".to_owned()),
        ]
    );
}

/// Renders a file of this format and returns its text or the error. Values are JSON, as in a bucket.
pub(super) fn rendered(format: &str, template: &str, values: &[(&str, &str)]) -> Result<String, String> {
    let file = format!(
        r#""files":[{{"path":"/a","template":"a","owner-at-runtime":"owned","filters":true,"format":"{format}"}}]"#
    );
    let plan = plan(&file);
    let sources = read(&plan.contents, &templates(&[("a", template)])).unwrap();
    let prepared = prepare("web1", "forge", &plan, sources).map_err(|error| error.to_string())?;
    let ContentSource::Template(source, origins) = &prepared.files[0].rendered else { panic!("no template") };
    let value = |name: &str| values.iter().find(|(found, _)| *found == name).unwrap().1;
    let values: Vec<Value> = source
        .template
        .placeholders()
        .map(|found| Value::stored(&Json::from_bucket(value(&found.name).as_bytes()).unwrap()).unwrap())
        .collect();
    let content = source.render(origins, &values).map_err(|error| error.to_string())?;
    Ok(String::from_utf8(content).unwrap())
}

#[test]
fn a_value_cannot_change_other_settings_of_its_file() {
    let injected = r#""db1\n[security]\ncheck = off""#;
    for (format, template, value) in [
        ("ini", "[db]\nhost = ${config:a}\n[security]\ncheck = on\n", injected),
        ("ini", "[db]\nhost = ${config:a}\n", r#""db1\n  check = off""#),
        ("ini", "[db]\nhost = ${config:a}\nport = 1\n", r#""db1\\""#),
        ("ini", "[db]\nhost = ${config:a}\nport = 1\n", r#""db1\rcheck = off""#),
        ("ini", "[db]\n${config:a}\n", r#""check = off""#),
        ("ini", "# ${config:a}\n", r#""x\ncheck = off""#),
        ("lines", "ListenAddress ${config:a}\nUsePAM yes\n", r#""::\nPermitRootLogin yes""#),
        ("lines", "export HOST=${config:a}\nexport PORT=1\n", r#""x\\""#),
        ("toml", "host = \"${config:a}\"\n", r#""db1\"\ncheck = \"off""#),
        ("toml", "db = { host = \"${config:a}\" }\n", r#""db1\", check = \"off""#),
        ("toml", "host = \"${config:a}\"\n", r#""a\"b""#),
        ("json", r#"{"host":"${config:a}"}"#, r#""db1\",\"check\":\"off""#),
        ("json", r#"{"host":"${config:a}"}"#, r#"{",":":"}"#),
        ("json", r#"{"port":${config:a}}"#, r#""1,\"check\":false""#),
        ("yaml", "host: ${config:a}\n", r#""db1\ncheck: off""#),
        ("yaml", "title: ${config:a}\n", r#""ours: the forge""#),
        ("yaml", "db: {host: ${config:a}, check: on}\n", r#""db1, check: off""#),
        ("yaml", "cert: |\n  ${config:a}\nx: 1\n", r#""one\ntwo""#),
        // Characters that some parsers treat as line breaks, and values that continue on the next line.
        ("yaml", "host: ${config:a}\n", r#""db1\u0085check: off""#),
        ("yaml", "host: ${config:a}\n", r#""db1 #\u2028check: off""#),
        ("yaml", "host: \"${config:a}\"\n", r#""db\\q""#),
        ("yaml", "host: ${config:a}\n", r#"["\ud83d\ude00"]"#),
        ("ini", "[db]\nhost = ${config:a}\n", r#""db1\u2029check = off""#),
        ("ini", "HOST=${config:a}\nCHECK=on\n", r#""it's""#),
        ("ini", "HOST=${config:a}\nCHECK=on\n", r#""\"x""#),
        ("ini", "host = ${config:a}\ncheck = on\n", r#""\"x""#),
        ("lines", "export HOST=${config:a}\nexport CHECK=on\n", r#""x'""#),
        ("lines", "Host ${config:a}\nCheck on\n", r#""x\u000bCheck off""#),
        // Characters that are special in a shell.
        ("ini", "CHECK=on\nHOST=${config:a}\n", r#""x;CHECK=off""#),
        ("ini", "CHECK=on\nHOST=${config:a}\n", r#""x CHECK=off""#),
        ("ini", "CHECK=on\nHOST=\"${config:a}\"\n", r#""$(reboot)""#),
        ("ini", "HOST=${config:a} # don't touch\nCHECK=on\n", r#""\"x""#),
        ("ini", "HOST = ${config:a}\nCHECK = on\n", r#""\"\"\"""#),
        ("ini", "[remote \"${config:a}\"]\nurl = x\n", r#""a\"] [core] sshCommand = evil #""#),
        ("ini", "[${config:a}]\nurl = x\n", r#""a][core""#),
        ("ini", "[remote \"${config:a}\"]\nurl = x\n", r#""a\"][core \"b""#),
        ("ini", "nets = ${config:a}\n", r#""a\n  [::]/0""#),
        ("yaml", "port: &p 80\nname: ${config:a}\nlisten: *p\n", r#""&p 8080""#),
        ("toml", "password = \"${config:a}\"\n", r#""p\\x41""#),
    ] {
        let what = "the value would change other settings or make the file invalid";
        let template_line = template.lines().position(|line| line.contains("${")).unwrap() + 1;
        let expected = format!("template `a`, line {template_line}: config a: {what}");
        let error = rendered(format, template, &[("a", value)]).unwrap_err();
        assert!(error.starts_with(&expected) && error.contains("filter"), "{format} {value}: {error}");
    }
}

#[test]
fn the_value_that_changes_them_is_named_among_others() {
    let template: String =
        ["a", "b", "c", "d", "e"].map(|name| format!("{name} = ${{config:{name}}}\n")).concat();
    for bad in ["a", "b", "c", "d", "e"] {
        let values = ["a", "b", "c", "d", "e"].map(|name| (name, if name == bad { "x\ny = 1" } else { "1" }));
        let error = rendered("ini", &template, &values).unwrap_err();
        assert!(error.contains(&format!("config {bad}: the value would change")), "{error}");
    }
    // Together, the values turn `b` into a part of another value.
    let split = [("a", "1\"\nx = \"\"\""), ("c", "\"\"\"\nb = \"2")];
    let error =
        rendered("toml", "a = \"${config:a}\"\nb = \"1\"\nc = \"${config:c}\"\n", &split).unwrap_err();
    assert!(error.contains("config a: the value would change"), "{error}");
    // Together, the values change `b`, which has no placeholder.
    for (format, template, values) in [
        ("json", r#"{"a": ${config:a}, "b": 1, "c": ${config:c}}"#, ["\"", r#"", "b": 2, "c": 3"#]),
        ("yaml", "{a: ${config:a}, b: on, c: ${config:c}}\n", ["'", "', b: off, c: '1'"]),
        ("toml", "a = ${config:a}\nb = 1\nc = ${config:c}\n", ["\"\"\"", "\"\"\"\nb = 2\nc = 1"]),
    ] {
        let error = rendered(format, template, &[("a", values[0]), ("c", values[1])]).unwrap_err();
        assert!(error.contains("the value would change"), "{error}");
    }
}

#[test]
fn a_value_may_be_anything_that_stays_in_its_place() {
    for (format, template, value, expected) in [
        ("ini", "[db ${config:a}]\nhost = ${config:a}\n", "x=1", "[db x=1]\nhost = x=1\n"),
        ("ini", "list =\n  ${config:a}\n  b\n", "one", "list =\n  one\n  b\n"),
        ("ini", "a = ${config:a}\n", "", "a = \n"),
        ("ini", "password = ${config:a}\nb = 1\n", "p'w\"d", "password = p'w\"d\nb = 1\n"),
        ("ini", "A=${config:a|shell}\nB=1\n", "it's", "A='it'\\''s'\nB=1\n"),
        ("ini", "[a]\nDescription=${config:a}\n", "Bob's server", "[a]\nDescription=Bob's server\n"),
        ("ini", "[a]\npw: ${config:a}\n", "YWJj=", "[a]\npw: YWJj=\n"),
        ("ini", "OPTIONS=\"--host ${config:a}\"\n", "x y;z", "OPTIONS=\"--host x y;z\"\n"),
        ("ini", "a = ${config:a|base64}\nb = 1\n", "x", "a = eA==\nb = 1\n"),
        ("yaml", "a: \"${config:a}\"\nb: 1\n", "\\\\ \\x41 \\u263a", "a: \"\\\\ \\x41 \\u263a\"\nb: 1\n"),
        ("lines", "${config:a}\n", "any thing = at; all", "any thing = at; all\n"),
        ("toml", "a = ${config:a}\n[x.${config:a}]\n", "7", "a = 7\n[x.7]\n"),
        ("toml", "a = ${config:a}\nb = 1\n", r#"["x", {}]"#, "a = [\"x\", {}]\nb = 1\n"),
        ("toml", "a = ${config:a|toml}\n", "x\"\nb = 1", "a = \"x\\\"\\nb = 1\"\n"),
        ("json", r#"{"a":${config:a},"b":1}"#, "{\"x\":\n[1,2]}", "{\"a\":{\"x\":\n[1,2]},\"b\":1}"),
        ("json", r#"{"${config:a}":1}"#, "x", r#"{"x":1}"#),
        ("json", "${config:a}", "[1,2]", "[1,2]"),
        ("yaml", "a: ${config:a}\nb:\t1\n", "[1, {c: 2}]", "a: [1, {c: 2}]\nb:\t1\n"),
        ("yaml", "a: ${config:a|json}\nb: 1\n", "x\ny: 1", "a: \"x\\ny: 1\"\nb: 1\n"),
        (
            "yaml",
            "- a: ${config:a}\n  ${config:a}: &x 1\n- *x\n---\n|2\n   é\n",
            "true",
            "- a: true\n  true: &x 1\n- *x\n---\n|2\n   é\n",
        ),
    ] {
        assert_eq!(rendered(format, template, &[("a", value)]).as_deref(), Ok(expected), "{format}");
    }
}

#[test]
fn a_template_without_the_declared_format_is_refused_before_any_value_is_there() {
    let error = rendered("json", "{\"a\":${config:a}\n", &[]).unwrap_err();
    assert!(error.starts_with("template `a`: the new content is not json: it is not valid JSON"), "{error}");
}

/// Renders a template of either engine with the secret `v`.
pub(crate) fn render_secret(format: &str, template: &str, secret: &[u8]) -> Result<Vec<u8>, String> {
    let engine = if template.contains("{{") { "jinja" } else { "placeholders" };
    let members = format!(
        r#""files":[{{"path":"/a","template":"a","owner-at-runtime":"owned","filters":true,"engine":"{engine}","format":"{format}"}}],"secrets":[{{"name":"v"}}]"#
    );
    let prepared = checked(&members, template, "")?;
    let ContentSource::Template(source, origins) = &prepared.files[0].rendered else { panic!("no template") };
    let values = vec![Value::bytes(secret.to_vec()); origins.len()];
    source.render(origins, &values).map_err(|error| error.to_string())
}

#[test]
fn secrets_that_were_right_still_work() {
    for (format, template, secret) in [
        ("ini", "[db]\npassword = ${secret:v}\n", "YWJj+/8=="),
        ("ini", "[db]\npassword = ${secret:v}\n", "s3cret! 50%"),
        ("ini", "[db]\nurl = pg://u:${secret:v}@db/x\n", "p-4_X"),
        ("ini", "[client]\npassword = ${secret:v|json}\n", "a#b;c"),
        ("ini", "PASSWORD=${secret:v|shell}\n", "it's $x"),
        ("json", "{\"pin\":${secret:v}}", "1234"),
        ("json", "{\"key\":${secret:v}}", "{\"id\":\"x\"}"),
        ("yaml", "key: ${secret:v}\n", "{\"id\":\"x\"}"),
        ("yaml", "key: ${secret:v|base64}\n", "\0\u{1}x"),
        ("yaml", "run: login ${secret:v|shell}\n", "it's"),
        ("yaml", "cfg: |\n  {\"pw\":${secret:v|json}}\n", "a\"b"),
        ("yaml", "url: pg://u:${secret:v|urlencode}@db\n", "a #b"),
        ("yaml", "pin: ${secret:v|raw}\n", "1234"),
        ("yaml", "key: |\n  {{ secret.v | indent(2) }}\nnext: 1\n", "-----BEGIN\nab\n-----END\n"),
        ("yaml", "key: |\n{{ secret.v | indent(2, first=true) }}\n", "a\n\nb"),
    ] {
        assert_eq!(render_secret(format, template, secret.as_bytes()).err(), None, "{template}");
    }
    assert!(
        render_secret("yaml", "url: pg://u:${secret:v|json}@db\n", b"a").unwrap_err().contains("`urlencode`")
    );
}

#[test]
fn check_refuses_what_no_machine_could_write() {
    let check = |format: &str, template: &str| {
        let file = format!(
            r#""files":[{{"path":"/a","template":"a","owner-at-runtime":"managed","managed":{{"format":"{format}"}}}}]"#
        );
        checked(&file, template, "").err().unwrap_or_default()
    };
    for template in [
        "[mysqld]\nskip-name-resolve\n",
        "[Service]\nExecStart=\nExecStart=/bin/true\n",
        "[a]\nlist = one\n  two\n",
        "\u{feff}[a]\r\nport: 2\r\n",
    ] {
        assert_eq!(check("ini", template), "");
    }
    for (format, template, words) in [
        ("python", "[a]\nx = 1\nX = 2\n", "duplicate of a key that the module manages (line 3)"),
        ("env", "A=1\nreboot\n", "neither a section"),
        ("json", "[${config:a}]", "its root is not a mapping"),
        ("yaml", "a: 1\n---\nb: 2\n", "several documents"),
    ] {
        assert!(check(format, template).contains(words), "{}", check(format, template));
    }
}

#[test]
fn probable_mistakes_are_warned_about() {
    let warnings = |members: &str, template: &str| {
        let file = format!(
            r#""files":[{{"path":"/a","template":"a","owner-at-runtime":"owned"{members}}}],"secrets":[{{"name":"v"}}]"#
        );
        plans::plan_warnings(&plan(&file), &templates(&[("a", template)])).join("\n")
    };
    let (yaml, jinja) = (r#","format":"yaml","filters":true"#, r#","format":"toml","engine":"jinja""#);
    for (members, template, words) in [
        (
            "",
            "\n${config:v|json}",
            "line 2: the whole of `v|json` is treated as the name of the value: filters need",
        ),
        ("", "${config:v:-5}", "for a default"),
        ("", "{{ port.v }}", "Jinja needs"),
        (yaml, "a: ${secret:v}", "use the filter `json`"),
        (jinja, "a = {{ secret.v }}", "use the filter `toml`"),
        (jinja, "a = ${config:v}", "in Jinja"),
    ] {
        assert!(warnings(members, template).contains(words), "{template}: {}", warnings(members, template));
    }
    for miss in ["${Config:v}", "${config.v}", "${config:}", "$config:v", "$(secret:v)", "{config:v}"] {
        assert!(warnings("", miss).contains("a placeholder has the form"), "{miss}");
    }
    let fine = "${config:v} $${config:v} ${PORT:-80} ${DIR} ${SHELL} ${dir:0:2} {port: 80} config: a.config.b ${secret:v}";
    assert_eq!(warnings("", fine) + &warnings(yaml, "a: ${secret:v|json}"), "");
}

#[test]
fn unrendered_placeholders_are_mistakes() {
    let mistakes = |members: &str, template: &[u8]| {
        let text = format!(r#"{{"files":[{{"path":"/a","template":"a",{members}}}]}}"#);
        let file = quartermaster_mesh_proto::plan::ModuleFile::read_named("m", text.as_bytes()).unwrap();
        let templates = [("a".to_owned(), template.into())].into();
        let found = mistakes::module_mistakes(&file.source, &file.contents, Some(&templates));
        found.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
    };
    let utf16 =
        |text: &str| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
    let owned = r#""owner-at-runtime":"owned""#;
    let jinja = r#""owner-at-runtime":"owned","engine":"jinja""#;
    let managed = r#""owner-at-runtime":"managed","managed":{"format":"ini"}"#;

    assert!(mistakes(owned, &utf16("\na=${port:v}")).contains("line 2: placeholders in a UTF-16 template"));
    assert_eq!(mistakes(managed, &utf16("a=${config:v}")) + &mistakes(owned, &utf16("${env:PATH}")), "");

    for broken in ["${config: v}", "${ config:v}", "${secret :v}", "${config:v"] {
        assert!(mistakes(owned, broken.as_bytes()).contains("a placeholder has the form"), "{broken}");
    }
    let of_others = b"${config:v} $${config: v} ${CONFIG:v} ${config.v} ${config: -1} ${dir: a} $(secret:v)";
    assert_eq!(mistakes(owned, of_others), "");

    assert_eq!(mistakes(jinja, b"${config:v} ${ config:v}"), "");
}
