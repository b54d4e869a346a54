//! Compares the rows of Ansible's inventories with what `ansible-inventory` says.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use quartermaster_test_support::require;
use serde_json::{Value, json};

use super::{BY_SITE, InventoryFolder, recipe};

const INI: &str = r#"
solo.net:2222 a=1 b=True c=true d="x y" e='"q"' f=[1,2] g="['a', 'b']" h=1.10 i=010 j=None k=a#b m=2
both.net a=1,2 b=0x10 c=1_000 d="{'a': (True,)}" e= f=10.0.0.1 g=yes h=+5 i=15e-1 j="(1)" k=-3 l=a\ b # c
[web] # comment
w[08:10:2].[a:b].net
; comment
both.net a=later
[db]
both.net
db.net site=own hex=0x-1 octal=0o+7 binary=0b+1
[web:vars]
tier = web
b = True # comment
d=x # y
e='a\tb\x41' "\d"
site=web
[db:vars]
tier=db
ansible_group_priority=5
[prod:children]
web
db
[prod:vars]
tier=prod
stage=prod
[all:vars]
stage=all
[ungrouped:vars]
alone=1
"#;

const YAML: &str = r#"
all:
  vars: {stage: all}
  hosts:
    solo.net:2222: &solo {a: yes, b: n, c: 010, d: 1.10, e: "no", f: 1e3, g: 0x1f, h: 1_000, j: ~, k: 08, l: !!str 7}
  children:
    prod:
      vars: {tier: prod, map: {a: 1}}
      children:
        web:
          hosts:
            w[1:2].net:
            both.net:
              a: own
              <<: *solo
              time: 1:30
          vars: {tier: web, map: {b: Off}}
        db:
db:
  hosts:
    both.net: {b: later}
    db.net: {lost: 1}
    db.net: {site: own, note: !unsafe text, hex: 0x-1, octal: 0-7, binary: 0b+1}
  vars: {tier: db}
"#;

/// Exports the inventory as the manual says.
fn export(site: &InventoryFolder) -> Value {
    let run = Command::new("sh")
        .args(["-ec", &recipe("sh ansible")])
        .current_dir(site.path(""))
        .env_clear()
        .env("PATH", format!("{}:/usr/bin:/bin", require::fetched("ansible")))
        .env("HOME", site.path(""))
        .env("LC_ALL", "C.UTF-8")
        .output()
        .unwrap();
    assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
    serde_json::from_slice(&fs::read(site.path("hosts.json")).unwrap()).unwrap()
}

/// The groups that have this name in `list`, and their ancestors.
fn groups(export: &Value, list: &str, name: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (group, content) in export.as_object().unwrap() {
        if group != "all" && content[list].as_array().is_some_and(|names| names.contains(&name.into())) {
            found.insert(group.clone());
            found.extend(groups(export, "children", group));
        }
    }
    found
}

fn compare(inventory: &str, count: usize) {
    let site = InventoryFolder::new();
    for (name, content) in [
        ("hosts", inventory),
        ("group_vars/all.yml", "site: folder\nfolder: all\n"),
        ("group_vars/all.yaml", "unread: 1\n"),
        ("group_vars/web/1.yml", "folder: first\nflag: on\n"),
        ("group_vars/web/2.json", r#"{"folder": "second"}"#),
        ("group_vars/web/3.bak", "unread: 1\n"),
        ("group_vars/db", "# empty\n"),
        ("host_vars/solo.net.yml", "---\na: folder\n"),
    ] {
        site.write(&format!("inventory/{name}"), content);
    }

    let export = export(&site);
    let hosts = export["_meta"]["hostvars"].as_object().unwrap();
    assert_eq!(hosts.len(), count);

    for file in ["inventory/hosts", "hosts.json"] {
        for (host, variables) in hosts {
            let mut row = variables.as_object().unwrap().clone();
            for value in row.values_mut() {
                *value = value.get("__ansible_unsafe").unwrap_or(value).clone();
            }
            row.insert("group_names".to_owned(), json!(groups(&export, "hosts", host)));
            row.insert("inventory_hostname".to_owned(), json!(host));

            // Lists are compared with their types.
            let differs = |name: &str, value: &Value| json!({"when": format!("${{[{name}] != [{value}]}}"), "defer": format!("{file}: {name} is not {value}")});
            let mut rules: Vec<_> =
                row.iter().map(|(name, value)| differs(&format!("row.{name}"), value)).collect();
            rules.extend([differs("row", &row.into()), json!({"defer": "same"})]);
            site.rules(&format!("file: {file}"), &json!(rules).to_string());
            site.decides(host, "same");
        }

        site.rules(&format!("file: {file}"), BY_SITE);
        site.decides("w09.a.net", "unknown");
    }
}

#[test]
fn ini_agrees_with_ansible_slow() {
    compare(INI, 7);
}

#[test]
fn yaml_agrees_with_ansible_slow() {
    compare(YAML, 5);
}

#[test]
fn ansible_recipe() {
    let site = InventoryFolder::new();
    site.write("inventory/hosts", recipe("ini ansible"));
    site.write("rules.yaml", recipe("yaml ansible"));

    site.check_says(0, "No problems found");
    site.decides("web07", "london false");
    site.decides("db1", "paris true");
    site.decides("web21", "not in the inventory");

    site.write("inventory/host_vars/web01.example.net", "site: [");
    site.write(
        "inventory/host_vars/web02.example.net",
        "site: !vault |\n  $ANSIBLE_VAULT;1.1;AES256\n  00\n",
    );
    site.write("inventory/group_vars/web/vault.yml", "$ANSIBLE_VAULT;1.1;AES256\n00\n");
    site.fails("web01", "`host_vars` of this host cannot be read");
    site.fails("web02", "a template or encrypted");
    site.decides("web07", "london false");
    site.check_says(1, "the rules cannot read its variables");
}

#[test]
fn shared_variables_are_audited_for_the_first_host_that_gets_them() {
    let site = InventoryFolder::new();
    let rules = "[{when: '${row.site == \"ams\"}', defer: ams}, {defer: 'in ${row.site}'}]";
    let warning = "`row.site` in this row is not equal to \"ams\"";

    // A replaced value is never read, and `site` hides `Site`.
    let hidden = "[web]\nweb[1:2].example.net site=ams\n[web:vars]\nsite={{ zone }}\n[all:vars]\nSite=AMS\n";
    site.table("hosts.ini", hidden, rules);
    site.check_says(0, "No problems found");
    site.decides("web2", "ams");

    site.table("hosts.ini", format!("{hidden}[db]\ndb1.example.net\ndb2.example.net\n"), rules);
    site.check_says(0, warning);
    site.check_says(0, "hosts.ini:8");
    site.decides("db2", "in AMS");

    // Each host that gets a template fails, and not only the first.
    site.table("hosts.ini", format!("{hidden}[web]\nweb3.example.net\nweb4.example.net\n"), rules);
    site.check_says(1, "hosts.ini:9");
    site.fails("web4", "a template or encrypted");
}
