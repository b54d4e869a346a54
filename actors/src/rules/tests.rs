//! Tests rules through their files. `tests/helper/rules.rs` covers commands, HTTP lookups and exports of other tools.

use quartermaster_proto::helper::HelperReply;
use serde_json::json;
use tempfile::TempDir;

use super::*;

const SITE: &str = "lookup: {file: hosts.csv}\nrules:\n- {when: '${row == null}', defer: unknown}\n- {names: ['*'], configuration: {site: '${row.site}'}}\n";

fn open(rules: &str, table: &str, content: &[u8]) -> (Option<Rules>, Vec<String>, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("rules.yaml"), rules.replace("hosts.csv", table)).unwrap();
    std::fs::write(dir.path().join(table), content).unwrap();
    let (rules, faults) = Rules::open(&dir.path().join("rules.yaml"), RulesSite::default());
    let prefix = format!("{}/", dir.path().display());
    (rules, faults.list().iter().map(|fault| fault.to_string().replace(&prefix, "")).collect(), dir)
}

async fn decide(rules: &Rules, name: &str) -> Result<HelperReply, String> {
    let input = json!({"identity": name, "inventory": r#"{"facts":{"role":"web","note":"a\nb = c"}}"#});
    let reply = rules.decide(input.to_string().as_bytes()).await.reply;
    reply.map(|found| found.reply).map_err(|error| quartermaster_common::text::chain(&error))
}

async fn reply(rules: &str) -> Result<HelperReply, String> {
    let (rules, faults, _dir) = open(rules, "hosts.csv", b"name,site,retired\nweb1,london,no\n");
    decide(&rules.unwrap_or_else(|| panic!("{faults:?}")), "web1").await
}

#[tokio::test]
async fn rule_goes_over_all_and_all_over_the_defaults() {
    let rules = "all:\n  configuration: {a: all, b: '${server.facts.missing}', c: all, identity: other}\n\
                 rules:\n- names: [db*]\n- names: [WEB*]\n  upgrade: 1.10\n  configuration: {b: 0640, c: null, d: [x, 1], e: no, f: 2}\n\
                 - {names: ['*'], shutdown: true}";
    let reply = reply(rules).await.unwrap();
    let expected = json!({
        "a": "all", "b": "0640", "d": "x,1", "e": "no", "f": "2", "identity": "other", "plugin.choria.server.provision": "false",
    });
    assert_eq!((json!(reply.configuration), reply.upgrade.as_str()), (expected, "1.10"));
    assert!(reply.action_policies["choria_provision.policy"].contains("\treprovision\t"));
}

#[tokio::test]
async fn endings_are_messages_or_conditions() {
    for (rule, expected) in [
        ("names: [db1]", Ok((true, false, "no rule matches this server"))),
        ("defer: true", Ok((true, false, "by rule 1 (line 2)"))),
        ("defer: 'left ${row.site}'", Ok((true, false, "left london"))),
        ("shutdown: '${row.retired == \"no\"}', msg: gone", Ok((false, true, "gone"))),
        ("shutdown: '${row.retired == \"yes\"}'", Ok((false, false, ""))),
        ("shutdown: 'false'", Ok((false, false, ""))),
        ("shutdown: '${row.retired}'", Ok((false, false, ""))),
        ("shutdown: '${row.site}'", Err("`shutdown`: `row.site`: expected true or false")),
        ("when: '${server.facts.rack == 1}'", Err("`server.facts.rack`: this value does not exist; `try(")),
        ("configuration: {a: '${server.facts.note}'}", Err("the server writes each setting as one line")),
    ] {
        match (reply(&format!("lookup: {{file: hosts.csv}}\nrules: [{{{rule}}}]")).await, expected) {
            (Ok(found), Ok(expected)) => {
                assert_eq!((found.defer, found.shutdown, found.msg.as_str()), expected, "{rule}");
            }
            (Err(found), Err(expected)) => assert!(found.contains(expected), "{rule}: {found}"),
            (found, _) => panic!("{rule}: {found:?}"),
        }
    }
}

#[test]
fn mistakes_name_their_line() {
    for (rule, expected, is_error) in [
        (
            "- name: [web1]",
            "rules.yaml:3: `rules[0].name`: unknown key; did you mean `rules[0].names`?",
            true,
        ),
        ("- names: []", "rules.yaml:3: `names` is empty", true),
        ("- names:\n  defer: x", "rules.yaml:3: `names` is empty", true),
        ("- names: [a]\n  names: [b]", "rules.yaml:4: `names` is set twice", true),
        ("- names: [a]\n-", "`rules[1]`: the rule is empty", true),
        ("- names: ['web 1']", "rules.yaml:3: `rules[0].names[0]`: no server can match", true),
        (
            "- names: [a]\n  when: row == null",
            "rules.yaml:4: `rules[0].when`: expected true, false or an expression",
            true,
        ),
        (
            "- names: [a]\n  configuration:\n    a: '${row.sit}'",
            "rules.yaml:5: `rules[0].configuration.a`: `row.sit`",
            true,
        ),
        (
            "- names: [a]\n  configuration:\n    a: '${server.name}'",
            "rules.yaml:5: `rules[0].configuration.a`: `server.name`",
            true,
        ),
        (
            "- names: [a]\n  configuration:\n    a: '${host}'",
            "rules.yaml:5: `rules[0].configuration.a`: there is no `host`",
            true,
        ),
        ("- names: [a]\n  configuration: {a: {b: c}}", "should be a string", true),
        (
            "- names: [a]\n  server_claims:\n    permissions: {stream: true}",
            "rules.yaml:5: `rules[0].server_claims.permissions.stream`: unknown key; did you mean `streams`?",
            true,
        ),
        (
            "- names: [a]\n  server_claims: {collectives: ['${server.facts.role}']}",
            "this rule grants permissions based on facts",
            false,
        ),
        (
            "- names: [a]\n  when: '${server.facts.role == \"db\"}'\n  server_claims: {permissions: {streams: true}}",
            "this rule grants permissions based on facts",
            false,
        ),
        (
            "- {names: [a], shutdown: 'row.site == 1'}",
            "`rules[0].shutdown`: expected true, false or an expression",
            true,
        ),
        ("- {when: '${contains(row.site, 1)}', defer: x}", "`contains` must be a list", true),
        ("- defer: '${row.site} == x'", "the value looks like a condition", false),
        ("- defer: |\n    ${row.site == 1}", "the value looks like a condition", false),
        ("- names: [a]", "no rule refers to `row`", false),
        ("- {names: [a], when: '${row != null}'}", "the table has no rows", false),
        (
            "- {when: '${server.facts.role != 1}', defer: x}\n- {names: [a], defer: false, server_claims: {ou: a}}",
            "`rules[1]`: this rule grants permissions based on facts",
            false,
        ),
        ("- configuration: {a: b}", "rules.yaml:3: `rules[0]`: this rule accepts any name", false),
        ("- names: ['*']\n- names: [a]", "rules.yaml:4: `rules[1]`: this rule is never reached", false),
    ] {
        let (rules, faults, _dir) =
            open(&format!("lookup: {{file: hosts.csv}}\nrules:\n{rule}\n"), "hosts.csv", b"name,site\n");
        assert!(
            faults.iter().any(|fault| fault.contains(expected)) && rules.is_none() == is_error,
            "{rule}: {faults:#?}"
        );
    }
}

#[tokio::test]
async fn tables_are_read_as_people_save_them() {
    let wide: Vec<u8> =
        "\u{feff}Name\tSite\r\nweb1\tköln\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (table, content) in [
        ("a.csv", "name,site\nweb1,köln".as_bytes()),
        ("a.csv", "\u{feff}Rack;Hostname;SITE\r\n\r\n;;\r\n1,5;WEB1 ; köln\r\n;;\r\n".as_bytes()),
        (
            "a.csv",
            "sep=;\nServers, by site;;\n;;\nmachine;site;note\nweb1;köln;\"a;\n\"\"b\"\"\"\n".as_bytes(),
        ),
        ("a.csv", "Exported today,by Ann\nname,site,rack\r# web1,old\rweb1,köln\r".as_bytes()),
        ("a.csv", "name, site\nweb1, \"köln\"\n".as_bytes()),
        ("a.txt", &wide),
        ("a.yml", "WEB1: {site: köln}\nweb3:\n".as_bytes()),
        ("a.json", "[\n\t{\"Name\": \"web1\", \"site\": \"k\\u00f6ln\"}\n]".as_bytes()),
    ] {
        let (rules, faults, _dir) = open(SITE, table, content);
        let (shown, rules) =
            (String::from_utf8_lossy(content), rules.unwrap_or_else(|| panic!("{faults:?}")));
        assert_eq!(decide(&rules, "Web1").await.unwrap().configuration["site"], "köln", "{shown}");
        assert_eq!(decide(&rules, "web2").await.unwrap().msg, "unknown", "{shown}");
    }
}

#[test]
fn keys_that_no_rule_names_are_reported() {
    let (_, faults, _dir) =
        open(&SITE.replace("'*'", "'*.net'"), "a.csv", b"id,machine,site\n7,web1.net,rome\n");
    assert!(
        faults.len() == 1 && faults[0].contains("no name in the inventory, such as \"7\", matches"),
        "{faults:?}"
    );
}

#[test]
fn doubtful_tables_are_refused() {
    for (table, content, expected) in [
        ("a.csv", "web1.example.net,a\n", "a.csv:1: this row looks like a server"),
        ("a.csv", "name,site,Site\n", "two columns have the name `site`"),
        ("a.csv", "name,place\n", "`row.site`"),
        ("a.csv", "\n", "the file is empty"),
        ("a.json", "[{\"site\": \"a\"}]", "this row has no name"),
    ] {
        let (rules, faults, _dir) = open(SITE, table, content.as_bytes());
        assert!(
            rules.is_none() && faults.iter().any(|fault| fault.contains(expected)),
            "{content}: {faults:?}"
        );
    }
}

#[tokio::test]
async fn changes_apply_and_broken_files_keep_the_old_ones() {
    let (rules, _, dir) = open(SITE, "hosts.csv", b"name,site\nweb1,london\n");
    let (rules, write) =
        (rules.unwrap(), |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap());
    let site = async || decide(&rules, "web1").await.unwrap().configuration["site"].clone();
    let first = rules.digest();
    write("hosts.csv", "name,site\nweb1,paris\n");
    assert_eq!((site().await, rules.digest()), ("paris".to_owned(), first.clone()));
    for (name, text) in
        [("hosts.csv", "name,site,Site\nweb1,a,b\n"), ("hosts.csv", ""), ("rules.yaml", "rules: [")]
    {
        write(name, text);
        assert_eq!((site().await, rules.digest()), ("paris".to_owned(), first.clone()));
        assert!(rules.warning().unwrap().contains(name));
    }
    write("rules.yaml", &SITE.replace("hosts.csv", "new.csv"));
    assert!(site().await == "paris" && rules.warning().unwrap().contains("new.csv: it cannot be read"));
    write("new.csv", "name,site\nweb1,rome\n");
    assert_eq!((site().await.as_str(), rules.warning()), ("rome", None));
    assert_ne!(rules.digest(), first);
}

#[tokio::test]
async fn new_group_vars_and_defects_are_noticed() {
    let (rules, _, dir) = open(SITE, "hosts.ini", b"web1\n[all:vars]\nsite=london\n");
    let rules = rules.unwrap();
    std::fs::create_dir(dir.path().join("group_vars")).unwrap();

    for site in ["paris", "rome"] {
        std::fs::write(dir.path().join("group_vars/all"), format!("site: {site}")).unwrap();
        assert_eq!(decide(&rules, "web1").await.unwrap().configuration["site"], site);
        assert_eq!(rules.warning(), None);
    }

    std::fs::write(dir.path().join("hosts.ini"), "web1\nWEB1\nweb2\n").unwrap();
    assert_eq!(decide(&rules, "web2").await.unwrap().configuration["site"], "rome");
    assert!(rules.warning().unwrap().contains("lines 1 and 2 are both for WEB1"));
}

#[tokio::test]
async fn name_is_accepted_only_before_facts_are_needed() {
    const BY_ROLE: &str = "{when: '${try(server.facts.role, \"\") == \"db\"}', shutdown: true}";
    let input = HelperInput { identity: "web1".to_owned(), ..HelperInput::default() };

    for (key, rules, expected) in [
        ("identity", "{names: [web*]}", true),
        ("identity", "{names: [db*]}", false),
        ("identity", "{names: [web*], defer: true}", false),
        ("identity", "{names: [web*], shutdown: true}", false),
        ("identity", "{names: [web*], configuration: {a: '${server.jwt.missing}'}}", false),
        ("identity", "{names: [web*], configuration: {a: '${try(server.facts.a, 1)}'}}", false),
        ("identity", "{when: '${machine.key == null}'}", false),
        ("identity", "BY_ROLE, {names: [web*]}", false),
        ("identity", "{when: '${row != null}'}, BY_ROLE", true),
        ("identity", "{names: [db*], configuration: {a: '${server.facts.a}'}}, {names: [web*]}", true),
        ("version", "{when: '${row == null}'}", false),
        ("version", "{names: [web*]}", true),
    ] {
        let rules = rules.replace("BY_ROLE", BY_ROLE);
        let text = format!("lookup: {{file: hosts.csv, key: '${{server.{key}}}'}}\nrules: [{rules}]");
        let (opened, faults, _dir) = open(&text, "hosts.csv", b"name,site\nweb1,london\n");
        let opened = opened.unwrap_or_else(|| panic!("{text}: {faults:?}"));

        assert_eq!(opened.accepts_without_facts(&input).await, expected, "{text}");
    }
}

#[tokio::test]
async fn outage_of_the_inventory_differs_from_an_answer() {
    use std::io::{BufRead as _, BufReader, Write as _};

    use InventoryOutage::{Down, Limited};

    for (head, expected) in [
        ("429 Slow down\r\nretry-after: 120", Some(Limited)),
        ("502 Bad gateway", Some(Down)),
        ("401 Who", Some(Down)),
        ("not HTTP", Some(Down)),
        ("400 No such filter", None),
    ] {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for mut client in listener.incoming().flatten().take(2) {
                BufReader::new(&client).lines().map(Result::unwrap).find(String::is_empty);
                let response = format!("HTTP/1.1 {head}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
                client.write_all(response.as_bytes()).unwrap();
            }
        });

        let text = SITE.replace("file: hosts.csv", &format!("url: 'http://{address}/{{key}}'"));
        let (rules, faults, _dir) = open(&text, "hosts.csv", b"");
        let rules = rules.unwrap_or_else(|| panic!("{faults:?}"));
        let input = serde_json::from_value(json!({"identity": "web1", "inventory": "{}"})).unwrap();

        // After `Retry-After`, the second lookup fails without a request.
        for _ in 0..2 {
            let failure = rules.pin().await.decide(&input).await.err().unwrap();
            assert!(matches!(failure.error, RulesError::Lookup(_)), "{head}");
            assert_eq!(failure.outage, expected, "{head}");
        }
    }
}
