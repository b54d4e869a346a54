//! Counts what reading an inventory allocates if many hosts share something large.

use std::fs;

use quartermaster_actors::rules::{Rules, RulesSite};

const HOSTS: usize = 500;
const LARGE: usize = 200;
const RULES: &str = "[{when: '${row.org.site == \"ams\"}', configuration: {site: '${row.org.site}'}}]";
/// For this rule, rows keep all variables.
const WHOLE_ROW: &str = "[{when: '${row == {}}', defer: empty}, {configuration: {site: '${row.org.site}'}}]";

/// Files by their paths. The first is the inventory.
type Files = Vec<(&'static str, String)>;

fn repeat(count: usize, part: impl Fn(usize) -> String) -> String {
    (1..=count).map(part).collect()
}

/// A map that is valid as JSON, YAML and Python.
fn org(users: usize) -> String {
    let users = repeat(users, |user| format!(r#"{{"name":"u{user}","groups":["staff","web"]}},"#));
    format!(r#"{{"site":"ams","users":[{users}"last"]}}"#)
}

fn web(hosts: usize) -> String {
    format!("[web]\nweb[1:{hosts}].net\n")
}

fn allocations(rules: &str, files: &Files) -> u64 {
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    let (inventory, _) = files.first().unwrap();
    let path = dir.path().join("rules.yaml");
    fs::write(&path, format!("lookup: {{file: {inventory}}}\nrules: {rules}\n")).unwrap();

    let read = || {
        let (rules, faults) = Rules::open(&path, RulesSite::default());
        // A row with a defect, or a column that no row has, would be a warning about the inventory.
        let about_rows = faults.list().iter().map(ToString::to_string).find(|text| text.contains(inventory));
        assert_eq!((rules.is_some(), about_rows), (true, None), "{:?}", faults.list());
    };
    allocation_counter::measure(read).count_total
}

/// `files` takes the number of hosts, and the size of what they share.
#[track_caller]
fn costs_add_up(rules: &str, files: impl Fn(usize, usize) -> Files) {
    let [hosts, large, both] =
        [(HOSTS, 1), (1, LARGE), (HOSTS, LARGE)].map(|(hosts, size)| allocations(rules, &files(hosts, size)));
    assert!(
        both <= 2 * (hosts + large),
        "{hosts} allocations for the hosts, {large} for what they share, {both} for both"
    );
}

#[test]
fn group_vars_are_read_once() {
    for name in ["org", "Org"] {
        costs_add_up(RULES, |hosts, users| {
            vec![("hosts.ini", web(hosts)), ("group_vars/all.yml", format!("{name}: {}", org(users)))]
        });
    }
}

#[test]
fn variables_of_a_section_are_read_once() {
    costs_add_up(RULES, |hosts, users| {
        vec![("hosts.ini", format!("{}[web:vars]\norg={}\n", web(hosts), org(users)))]
    });
}

#[test]
fn variables_of_a_parent_are_read_once_for_all_children() {
    costs_add_up(RULES, |hosts, users| {
        let racks = repeat(hosts, |host| format!("    rack{host}: {{hosts: {{web{host}.net: }}}}\n"));
        vec![("hosts.yaml", format!("all:\n  vars: {{org: {}}}\n  children:\n{racks}", org(users)))]
    });
}

#[test]
fn replaced_variables_are_not_copied() {
    costs_add_up(RULES, |hosts, users| {
        let hosts = repeat(hosts, |host| format!("web{host}.net org=\"{{'site':'ams'}}\"\n"));
        vec![("hosts.ini", hosts), ("group_vars/all.yml", format!("org: {}", org(users)))]
    });
}

#[test]
fn variables_of_a_range_are_read_once() {
    costs_add_up(RULES, |hosts, users| {
        vec![("hosts.ini", format!("web[1:{hosts}].net org='{}'\n", org(users)))]
    });
    costs_add_up(RULES, |hosts, users| {
        vec![("hosts.yaml", format!("all:\n  hosts:\n    web[1:{hosts}].net: {{org: {}}}\n", org(users)))]
    });
}

#[test]
fn unread_variables_cost_nothing_for_each_host() {
    for rules in [RULES, WHOLE_ROW] {
        costs_add_up(rules, |hosts, count| {
            let racks = repeat(hosts, |host| format!("[rack{host}]\nweb{host}.net\n"));
            let unread = repeat(count, |number| format!("unread{number}=1\n"));
            vec![("hosts.ini", format!("{racks}[all:vars]\norg={}\n{unread}", org(1)))]
        });
    }
}

#[test]
fn ancestors_are_found_once() {
    let rules = "[{when: '${contains(row.group_names, \"web\")}', configuration: {site: '${row.org.site}'}}]";
    costs_add_up(rules, |hosts, count| {
        let parents =
            repeat(count, |role| format!("[role{role}:children]\nweb\n[role{role}:vars]\norg={}\n", org(1)));
        vec![("hosts.ini", web(hosts) + &parents)]
    });
}

#[test]
fn aliases_are_decoded_once() {
    let rows = |hosts, users, indent: &str| {
        let others = repeat(hosts, |host| format!("{indent}web{host}.net: {{org: *org}}\n"));
        format!("{indent}web0.net: {{org: &org {}}}\n{others}", org(users))
    };
    costs_add_up(RULES, |hosts, users| vec![("hosts.yaml", rows(hosts, users, ""))]);
    costs_add_up(RULES, |hosts, users| {
        vec![("hosts.yaml", format!("all:\n  hosts:\n{}", rows(hosts, users, "    ")))]
    });
}
