//! A condition gives the same result for every source, or somebody learns why not.

use serde_json::json;

use super::server::{Inventory, ok};
use super::{BY_SITE, InventoryFolder};

/// Says `right` if all conditions hold, or else the first that doesn't.
fn all_hold(conditions: &[&str]) -> String {
    let wrong =
        conditions.iter().map(|text| json!({"when": format!("${{!({text})}}"), "defer": true, "msg": text}));
    json!(wrong.chain([json!({"defer": "right"})]).collect::<Vec<_>>()).to_string()
}

#[test]
fn sources_agree() {
    const JSON: &str = r#"[{"name":"a.net","Up":true,"old":false,"rack":7,"version":1.10,"note":null,"tags":["Web","nodb"]}]"#;
    let rules = all_hold(&[
        r#"row.up && row.up == true && row.up == "true" && "yes" == row.up && row.up != "no""#,
        r#"!row.old && row.old == false && row.old == "False" && !try(row.old, true)"#,
        r#"row.up == "on" && row.up == "1" && row.up != "off""#,
        r#"row.rack == 7 && row.rack == "7" && row.rack != "07" && row.rack != 8 && row.rack > 6"#,
        r#"row.version == "1.10" && row.version != "1.1" && "v${row.version}" == "v1.10""#,
        r#"row.note == null && row.note == "" && row.note != false && lower(row.note) != "x""#,
        r#"contains(lower(split(",", row.tags)), "web") && !contains(split(",", row.tags), "db")"#,
        r#"split(",", row.tags)[1] == "nodb" && split(",", row.note) == []"#,
        r#"contains([6, 7], row.rack) && contains(["7"], row.rack) && !contains([70], row.rack)"#,
    ]);

    let site = InventoryFolder::new();
    for (name, content) in [
        ("h.json", JSON),
        ("h.csv", "name;Up;old;rack;version;note;tags\na.net;TRUE;No;7;1.10;;Web, nodb"),
        ("h.yaml", "a.net: {Up: True, old: no, rack: 7, version: 1.10, note: ~, tags: [Web, nodb]}"),
        ("h.ini", r#"a.net Up=true old=False rack=7 version='"1.10"' note= tags=Web,nodb"#),
    ] {
        println!("{name}");
        site.table(name, content, &rules);
        site.decides("a.net", "right");
    }

    let inventory = Inventory::start(|_| ok(JSON));
    site.rules(&inventory.lookup(""), &rules);
    site.decides("a.net", "right");
}

#[test]
fn empty_cell_matches_no_missing_fact() {
    let site = InventoryFolder::new();
    let conditions = ["row.serial == null", "row.serial != try(server.facts.absent, null)"];
    site.table("h.csv", "name,serial\na.net,\n", &all_hold(&conditions));
    site.decides("a.net", "right");
}

#[test]
fn cell_grants_a_permission() {
    let site = InventoryFolder::new();
    let rules =
        "[{configuration: {collectives: 'choria,x'}, server_claims: {permissions: {streams: '${row.up}'}}}]";
    site.table("h.csv", "name,up\na.net,TRUE\nb.net,no\n", rules);
    site.decides("a.net", "x true");
    site.decides("b.net", "x false");
}

#[test]
fn unreadable_cells_fail() {
    let site = InventoryFolder::new();
    for (cell, condition, expected) in [
        (json!("WAHR"), "row.x == true", "expected true or false"),
        (json!("WAHR"), "try(row.x == true, false)", "expected true or false"),
        (json!("1.200"), "row.x == 1200", "the number is ambiguous"),
        (json!("1,5"), "row.x == 1.5", "the number is ambiguous"),
        (json!({"value": "offline"}), r#"row.x != "offline""#, "compared with a single value"),
        (json!([{"slug": "db"}]), r#"contains(row.x, "db")"#, "compared with a single value"),
        (json!("nodb"), r#"contains(row.x, "db")"#, "the first argument of `contains` must be a list"),
    ] {
        site.table("h.json", json!({"a.net": {"x": cell}}).to_string(), &all_hold(&[condition]));
        site.fails("a.net", expected);
        site.check_says(1, expected);
    }
}

#[test]
fn check_names_doubtful_cells() {
    let site = InventoryFolder::new();
    for (rest, condition, expected) in [
        (",Retired", r#"row.x == "retired""#, "although it looks equivalent"),
        (",Retired", r#"contains(["retired"], row.x)"#, "although it looks equivalent"),
        (",WAHR", r#"row.x == "true""#, "although it looks equivalent"),
        (",7", r#"row.x == "007""#, "although it looks equivalent"),
        (",Ko\u{308}ln", r#"row.x == "Köln""#, "although it looks equivalent"),
        (",a", "try(row.y, false)", "no row has `y`"),
        ("", "row.x == 1", "ends before a column"),
        (",a,\nb.net,b", "row.x == 1", "more delimiters than the header"),
        (",Retired\nb.net,active", r#"lower(row.x) == "retired""#, "No problems found"),
    ] {
        site.table("h.csv", format!("name,x\na.net{rest}"), &all_hold(&[condition]));
        site.check_says(0, expected);
    }

    site.table("h.csv", "name,x\na.net,", &all_hold(&[r#"try(row.x, "yes")"#]));
    site.check_says(1, "only replaces values that are missing");
    site.table("h.ini", "a.net\n[all:vars]\nsite=ams # new", BY_SITE);
    site.check_says(0, "the comment in this line is a part of the value");
    site.table("h.yaml", "a.net: {site: }", BY_SITE);
    site.check_says(1, "`row.site` is null in this row");

    site.rules("file: h.csv", &all_hold(&[r#"contains(split(row.x, ","), "a")"#]));
    site.check_says(1, "write `split(SEPARATOR, TEXT)`");
}
