//! Tables in files: their shapes, their defects, and what reading them costs.

use std::process::Command;

use quartermaster_test_support::require;

use super::{BY_SITE, InventoryFolder};

#[test]
fn exports_give_the_same_row() {
    let site = InventoryFolder::new();
    let large = format!("# {}\na.net: {{site: ams}}", "€".repeat(10_000));
    for (name, content) in [
        ("h.csv", "Name,Note,Site\r\na.net,\"Addresses:\n192.0.2.1, 192.0.2.2, 192.0.2.3\",ams\r\n"),
        ("h.csv", "name,site,note\nc.net,x,\"replaces\na.net,old,rack\"\na.net,ams,\n"),
        ("h.csv", "# with id, name, site\nname,site\n# new, not racked,\"ask first\na.net,ams\n#b.net,x\n"),
        ("h.csv", "site,name\n# new, not racked, ask first\nams,A.net.\nx,Panel 1\ny,Panel 1\nz,\n"),
        ("h.csv", "name|ip|IP|site\nc.net|1|2|x\nname|ip|IP|site\n\u{200b}a.net|1|2|ams"),
        ("h.json", r#"[{"name":null},7,{"Name":"a.net","Site":"ams","note":"\ud83d\ude80 \ud83d"}]"#),
        ("h.json", r#"{"name":"a.net","site":"ams"}"#),
        ("h.json", "[{'name': 'a.net', 'site': 'ams'},]"),
        ("h.jsonl", "{\"name\":\"c.net\"}\n{\"name\":\"a.net\",\"site\":\"ams\"}\n"),
        (
            "h.json",
            r#"{"count":2,"next":"/2","results":[{"name":"c.net"}]} {"count":2,"results":[{"name":"a.net","site":"ams"}]}"#,
        ),
        ("h.yaml", "hosts:\n- name: a.net\n  site: |\n    ams"),
        ("h.yaml", "c.net: &c\n  site: ams\nd.net: &d {site: x}\na.net:\n  <<: [*c, *d]\n"),
        ("h.yaml", "c.net: &c {site: x}\na.net: {site: ams, <<: *c}\n"),
        ("h.yaml", &large),
    ] {
        println!("{content:.200}");
        site.table(name, content, BY_SITE);
        site.decides("a.net", "in ams");
        site.decides("b.net", "unknown");
    }
}

#[test]
fn defect_fails_only_its_server() {
    let site = InventoryFolder::new();
    for (name, content, line, expected) in [
        (
            "h.csv",
            "name,site\r\n\r\nb.net,\"a\r\nb\"\r\n\r\n\r\nB.net,c\r\na.net,ams",
            7,
            "lines 3 and 7 are both for B.net",
        ),
        ("h.csv", "name,site\nb.net,\"x\na.net,ams\n", 2, "a quote in this row is not closed"),
        ("h.csv", "name,site\nb.net,\"x\na.net,ams\nc.net,\"y\"\n", 2, "a quote in this row is not closed"),
        ("h.csv", "site,name\rams,a.net\r\"x,b.net", 3, "a quote in this row is not closed"),
        ("h.csv", "name,site\nc.net,\"x\nb.net,19\"\na.net,ams\n", 3, "this line looks like a row"),
        ("h.csv", "name,site\nb.net,x,y\na.net,ams\n", 2, "this row has more cells"),
        ("h.csv", "site,name\nx,y,b.net\nams,a.net\n", 2, "this row has more cells"),
        ("h.csv", "name,site\nb.net;x\na.net,ams\n", 2, "this row uses a different delimiter"),
        ("h.yaml", "b.net: {}\na.net: {site: ams}\nB.net: {}\n", 3, "lines 1 and 3 are both for B.net"),
        ("h.yaml", "a.net: {site: ams}\nb.net: x\n", 2, "this row is not a map"),
        (
            "h.yaml",
            "- {name: a.net, site: ams}\n- name: b.net\n  name: c.net\n",
            2,
            "a value in this row is set twice",
        ),
        (
            "h.json",
            r#"{"a.net":{"site":"ams"},"b.net":{"site":"x","site":"y"}}"#,
            1,
            "a value in this row is set twice",
        ),
        ("h.ini", "a.net site=ams x='{{ y }}'\nb.net site='{{ y }}'", 2, "`site` of this host is a template"),
        ("h.ini", "b.net site='x\na.net site=ams", 1, "the variables of this host cannot be read"),
    ] {
        println!("{content}");
        site.table(name, content, BY_SITE);
        site.decides("a.net", "in ams");
        site.fails("b.net", &format!("{name}:{line}: {expected}"));
        site.check_says(1, expected);
    }
}

#[test]
fn unread_part_makes_no_server_unknown() {
    let site = InventoryFolder::new();
    for (name, content) in [
        ("h.csv", "name,site\n,b.net\na.net,ams\n"),
        ("h.csv", "site,name\nb.net\nams,a.net\n"),
        ("h.json", r#"[{"name":"a.net","site":"ams"},{"nmae":"b.net"}]"#),
        ("h.yaml", "- {name: a.net, site: ams}\n- b.net\n"),
        ("h.csv", "name,site\nx.net,lon,b.net,fra\na.net,ams\n"),
        ("h.csv", "name,site\nb.net fra\na.net,ams\n"),
        ("h.csv", "name,host,site\nb.net,esx.net,fra\nx,a.net,ams\n"),
        ("h.yaml", "a.net:\n  site: ams\n  b.net:\n    site: fra\n"),
        ("h.ini", "a.net site=ams\nx.net b.net site=fra\n"),
        ("h.ini", "[web]\na.net\n[web:vars]\nsite=ams\nb.net site=fra\n"),
        ("h.ini", "a.net site=ams\nb[1-3].net\n"),
    ] {
        println!("{content}");
        site.table(name, content, BY_SITE);
        site.decides("a.net", "in ams");
        site.decides("c.net", "unknown");
        site.fails("b.net", name);
    }
}

#[test]
fn check_names_a_short_row() {
    let site = InventoryFolder::new();
    site.table("h.csv", "name,site,rack\na.net,ams,r1\nb.net,r2\n", BY_SITE);
    site.check_says(0, "h.csv:3");
}

#[test]
fn check_names_a_cell_that_a_rule_would_refuse() {
    let site = InventoryFolder::new();
    let rules = "[{names: ['*.net'], configuration: {collectives: [choria, '${row.more}']}}]";
    site.table("h.csv", "name,more\na.net,db\nb.net,\"db,eu\"\n", rules);
    site.check_says(1, "h.csv:3");
}

#[test]
fn unread_aliases_are_not_expanded() {
    let site = InventoryFolder::new();
    let level = |depth: usize| format!("v{depth}: &v{depth} [{}]\n", format!("*v{}, ", depth - 1).repeat(10));
    site.write("group_vars/all.yml", "v0: &v0 x\n".to_owned() + &(1..5).map(level).collect::<String>());

    // Copied for each host, they would have 4 GB.
    site.table("h.ini", "[web]\nweb[1:90000].net site=ams\n", BY_SITE);
    site.decides("web7.net", "in ams");
}

#[test]
fn failed_exports_are_refused() {
    let site = InventoryFolder::new();
    for (name, content, expected) in [
        ("h.json", r#"{"count":2,"results":[{"name":"a.net"}]}"#, "only some pages"),
        ("h.json", r#"{"detail":"Invalid token"}"#, "no other usable row"),
        ("h.json", r#"[{"name":"a.net"},"#, "EOF while parsing"),
        ("h.yaml", "a.net: {}\n---\nb.net: {}", "a second YAML document"),
        ("h.yaml", "---\n", "the file is empty"),
        ("h.csv", "name,site,rack\na.net,x,y\nname,rack,site\nb.net,y,x", "a second header"),
        ("h.csv", "PK\x03\x04\x14\0", "in Excel, choose \"CSV UTF-8\""),
        ("h.ini", "[web]\na.net\n[wbe:vars]\nsite=x", "this group is not defined"),
        ("h.ini", "[a:children]\nb\n[b:children]\na", "contain each other"),
        ("h.ini", "[web\na.net", "not a valid section"),
    ] {
        site.table(name, content, BY_SITE);
        site.check_says(1, expected);
    }
}

#[test]
fn short_names_stay_in_their_domain() {
    let site = InventoryFolder::new();
    site.write("h.csv", "name,site\nWeb1,ams\ndb1.example.org,fra\nweb2,x\nweb2.example.net,y\n");
    site.rules("file: h.csv, domain: example.net", BY_SITE);
    site.decides("web1", "in ams");
    site.decides("db1.example.org", "in fra");
    site.decides("web1.example.org", "unknown");
    site.decides("db1.example.org.example.net", "unknown");
    site.fails("web2", "are both for web2");

    site.rules(r#"file: h.csv, key: '${split(".", server.identity)[0]}'"#, BY_SITE);
    site.decides("web1.example.org", "in ams");
}

#[test]
fn other_encodings_are_refused() {
    let site = InventoryFolder::new();
    site.table("h.csv", b"name;site\nb.net;K\xc3\xb6ln\na.net;\x8aibenik \x96 \x80\n", BY_SITE);
    site.check_says(1, "line 3 is not UTF-8");
    site.check_says(1, "save the file as UTF-8");
}

#[test]
#[ignore = "long: a large table"]
fn large_table_is_read_once_in_little_memory_slow() {
    let run = Command::new(require::python())
        .args([
            concat!(env!("CARGO_MANIFEST_DIR"), "/benches/tables.py"),
            env!("CARGO_BIN_EXE_quartermaster"),
            "csv",
        ])
        .output()
        .unwrap();
    assert!(run.status.success(), "{}", String::from_utf8_lossy(&[run.stdout, run.stderr].concat()));
}

#[test]
fn conflict_markers_are_an_error_in_every_format() {
    let site = InventoryFolder::new();
    let conflict =
        |ours: &str, theirs: &str| format!("<<<<<<< HEAD\n{ours}\n=======\n{theirs}\n>>>>>>> main\n");
    let (ams, paris) = ("web1.example.net,ams", "web2.example.net,paris");

    for (name, format, content) in [
        ("a.csv", "csv", format!("name,site\n{}", conflict(ams, paris))),
        ("b.csv", "csv", format!("\u{feff}name,site\n{}", conflict(ams, paris)).replace('\n', "\r\n")),
        // These are left by somebody who has resolved the conflict in part.
        ("c.csv", "csv", format!("name,site\n=======,\n{ams}\n")),
        ("d.csv", "csv", format!("name,site\n>>>>>>> main\n{ams}\n")),
        ("e.csv", "csv", format!("name,site\n||||||| 1a2b3c4\n{ams}\n")),
        ("a.json", "json", format!("[\n{}]", conflict(r#"{"name": "a"}"#, r#"{"name": "b"}"#))),
        ("a.yaml", "yaml", format!("a: {{site: ams}}\n{}", conflict("b: {site: ams}", "c: {site: ams}"))),
        (
            "hosts",
            "ansible",
            format!("[web]\n{}", conflict("web1.example.net site=ams", "web2.example.net site=ams")),
        ),
    ] {
        site.write(name, content);
        site.rules(&format!("file: {name}, format: {format}"), BY_SITE);
        site.check_says(1, &format!("{name}:2:1: error: this line is a conflict marker"));
    }

    site.write("hosts", "web1.example.net\n");
    site.write("group_vars/all.yml", conflict("site: ams", "site: paris"));
    site.check_says(1, "all.yml:1:1: error: this line is a conflict marker");

    site.table("f.csv", "name,site,note\nweb1.example.net,ams,\"Note\n==========\n>>> quoted\"\n", BY_SITE);
    site.decides("web1", "in ams");
}
