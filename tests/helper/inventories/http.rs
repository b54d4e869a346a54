//! Inventories over HTTP. The members of the responses are those in NetBox's "REST API Overview" and in
//! Foreman's API documentation of `GET /api/hosts`.

use serde_json::{Value, json};

use super::server::{Inventory, Request, ok, self_signed};
use super::{BY_SITE, InventoryFolder, recipe};

const GATE: &str = "[{when: '${row == null}', defer: unknown}, {defer: admitted}]";
const FORBIDDEN: &str = "403 Forbidden\r\n\r\n{}";

impl InventoryFolder {
    fn answered(&self, body: &'static str, keys: &str, rules: &str) {
        println!("{body}");
        self.rules(&Inventory::start(move |_| ok(body)).lookup(keys), rules);
    }
}

/// A recipe of the manual, with a timeout that is long enough for a busy machine.
fn patient_recipe(title: &str) -> String {
    recipe(title).replace("lookup:\n", "lookup:\n  timeout: 1m\n")
}

fn netbox(request: &Request) -> String {
    if request.login != "Token 0123abcd" {
        return FORBIDDEN.to_owned();
    }
    let query = request.target.strip_prefix("/api/dcim/devices/?name__ie=").unwrap();
    let wanted = query.strip_suffix("&exclude=config_context").unwrap();

    let devices =
        [("WEB1", "active"), ("web2.example.net", "planned"), ("twin", "active"), ("twin", "offline")];
    let found = devices.iter().zip(1..).filter(|((name, _), _)| name.eq_ignore_ascii_case(wanted));
    let results = found.map(|((name, status), id)| {
        json!({
            "id": id, "display": name, "name": name, "tenant": null, "tags": [], "custom_fields": {},
            "site": {"id": 3, "name": "Amsterdam 1", "slug": "ams1"}, "status": {"value": status, "label": "…"},
        })
    });
    let results: Vec<_> = results.collect();
    ok(json!({"count": results.len(), "next": null, "previous": null, "results": results}))
}

#[test]
fn requests_have_a_user_agent() {
    let site = InventoryFolder::new();
    let inventory = Inventory::start(|request| ok(json!({"site": request.user_agent})));
    site.rules(&inventory.lookup("format: row"), BY_SITE);

    site.decides("web1", &format!("in quartermaster/{}", env!("CARGO_PKG_VERSION")));
}

#[test]
fn netbox_recipe() {
    let site = InventoryFolder::new();
    let rules =
        patient_recipe("yaml netbox").replace("https://netbox.example.net", &Inventory::start(netbox).origin);
    site.write("rules.yaml", &rules);
    site.write("netbox.token", "0123abcd\n");

    site.check_says(0, "No problems found");
    site.decides("web1", "ams1 false");
    site.decides("web2", "its status is planned");
    site.decides("stranger", "not in NetBox");
    site.fails("twin", "several rows");

    site.write("rules.yaml", rules.replace("  scheme: Token\n", ""));
    site.fails("web1", "`lookup.scheme`");
    site.write("netbox.token", "Token 0123abcd\r\n");
    site.decides("web1", "ams1 false");
}

fn foreman(request: &Request) -> String {
    // The example of RFC 7617.
    if request.login != "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==" {
        return FORBIDDEN.to_owned();
    }
    let wanted = request.target.strip_prefix("/api/hosts?search=name%3D").unwrap();

    let hosts = [("db1", false, Some("prod/db")), ("web1", false, None), ("new", true, None)].map(
        |(name, build, group)| {
            json!({
                "name": format!("{name}.example.net"), "build": build, "managed": true, "comment": null,
                "location_name": if name == "web1" { "Default Location" } else { "Paris" }, "hostgroup_title": group, "capabilities": ["build"],
            })
        },
    );
    let results: Vec<_> = hosts.iter().filter(|host| host["name"] == wanted).collect();
    ok(json!({
        "total": hosts.len(), "subtotal": results.len(), "page": 1, "per_page": 20,
        "search": format!("name={wanted}"), "sort": {"by": null, "order": null}, "results": results,
    }))
}

#[test]
fn foreman_recipe() {
    let site = InventoryFolder::new();
    let (inventory, certificate) = Inventory::with_tls(&self_signed(&["127.0.0.1"]), foreman);
    site.write(
        "rules.yaml",
        patient_recipe("yaml foreman").replace("https://foreman.example.net", &inventory.origin),
    );
    site.write("foreman.token", "Aladdin:open sesame\n");
    site.write("foreman.pem", certificate);

    site.check_says(0, "No problems found");
    site.decides("db1", "paris true");
    site.decides("web1", "default-location false");
    site.decides("new", "it is still being installed");
    site.decides("stranger", "not in Foreman");
}

#[test]
fn pinned_certificate_is_still_checked() {
    let site = InventoryFolder::new();
    let start = |params| {
        let (inventory, certificate) = Inventory::with_tls(&params, |_| ok(r#"{"site":"ams"}"#));
        site.rules(&inventory.lookup("ca: own.pem"), BY_SITE);
        certificate
    };

    site.write("own.pem", start(self_signed(&[])));
    site.decides("a.net", "in ams");

    start(self_signed(&["127.0.0.1"]));
    site.fails("a.net", "invalid peer certificate");

    site.write("own.pem", start(self_signed(&["other.example.net"])));
    site.fails("a.net", "not valid for name");

    let mut expired = self_signed(&["127.0.0.1"]);
    expired.not_after = rcgen::date_time_ymd(2001, 1, 1);
    site.write("own.pem", start(expired));
    site.fails("a.net", "expired");
}

#[test]
fn stranger_never_passes_the_gate() {
    let site = InventoryFolder::new();
    for body in [
        r#"{"count":0,"results":[]}"#,
        r#"{"count":0,"results":null}"#,
        r#"{"name":"a.net","count":0,"results":[]}"#,
        r#"{"total":9,"subtotal":0,"page":1,"results":[ ]}"#,
        r#"{"result":[]}"#,
        r#"{"total_count":0,"region":"x","machines":[]}"#,
        r#"{"data":{"device_list":[]}}"#,
        r#"{"count":1,"results":[{"name":"aa.net","parent":"a.net"}]}"#,
        "[]",
    ] {
        site.answered(body, "", GATE);
        site.decides("a.net", "unknown");
    }

    for (body, keys, expected) in [
        ("{}", "", "may mean that the server was not found"),
        (r#"{"machines":[]}"#, "", "may mean that the server was not found"),
        (r#"{"request":"17","machines":[]}"#, "", "may mean that the server was not found"),
        (r#"{"data":null,"errors":[{"message":"x"}]}"#, "", "may mean that the server was not found"),
        (r#"{"error":"not found","host":"a.net"}"#, "", "may mean that the server was not found"),
        (r#"{"data":[],"errors":[{"message":"x"}]}"#, "", "the inventory reports an error"),
        (r#"[{"certname":"b.net"}]"#, "", "set `lookup.column`"),
        (r#"{"results":[]}"#, "rows: data", "the inventory data has no `data`"),
        (r#"{"count":2,"results":[{"name":"a.net"}]}"#, "", "only some of the rows"),
        (r#"{"next":"/","results":[]}"#, "", "more than 100 pages"),
    ] {
        site.answered(body, keys, GATE);
        site.fails("a.net", expected);
    }
}

#[test]
fn status_of_a_response_is_not_a_cell() {
    let site = InventoryFolder::new();
    let rules = BY_SITE.replace("row.site", "row.status");

    site.answered(r#"{"status":"ok","data":[{"name":"a.net","status":"repair"}]}"#, "", &rules);
    site.decides("a.net", "in repair");
    site.decides("b.net", "unknown");

    site.answered(r#"{"status":"repair","devices":[]}"#, "", &rules);
    site.decides("a.net", "in repair");

    site.answered(r#"{"status":404,"error":"not found"}"#, "", &rules);
    site.fails("a.net", "may mean that the server was not found");
}

#[test]
fn responses_give_the_same_row() {
    let site = InventoryFolder::new();
    for (body, keys) in [
        (r#"{"site":"ams","count":0,"devices":[]}"#, ""),
        (r#"{"site":"ams","results":[],"count":0}"#, "format: row"),
        (r#"[{"name":"aa.net"},{"name":null},{"name":"A.net","site":"ams"}]"#, ""),
        (r#"{"a":{"b":[{"id":{"dns":"a.net"},"site":"ams"}]}}"#, "rows: a.b, column: id.dns"),
        (r#"{"data":{"name":"a.net","site":"ams"}}"#, "rows: data"),
        ("name;site\na.net;ams\n", "format: csv"),
    ] {
        site.answered(body, keys, BY_SITE);
        site.decides("a.net", "in ams");
    }
}

#[test]
fn rules_may_read_the_page() {
    let site = InventoryFolder::new();
    let rules =
        |gate| format!("[{{when: '${{{gate}}}', defer: unknown}}, {{defer: 'in ${{row.results[0].site}}'}}]");

    for gate in ["row == null", "row.count == 0", "row.results == []", "try(row.results[0], null) == null"] {
        site.answered(r#"{"count":0,"results":[]}"#, "", &rules(gate));
        site.decides("a.net", "unknown");
        site.answered(r#"{"count":1,"results":[{"name":"a","site":"ams"}]}"#, "", &rules(gate));
        site.decides("a.net", "in ams");
        site.decides("b.net", "unknown");
    }

    site.answered(r#"{"count":1,"results":[{"site":"ams"}]}"#, "", &rules("row == null"));
    site.decides("a.net", "in ams");
    site.answered(r#"{"count":2,"results":[{"site":"ams"},{"site":"fra"}]}"#, "", &rules("row == null"));
    site.fails("a.net", "several rows");
}

#[test]
fn all_pages_are_read() {
    let styles: [fn(usize, Value) -> String; 3] = [
        |page, rows| {
            ok(
                json!({"count": 3, "next": (page < 3).then(|| format!("/?page={}", page + 1)), "results": rows}),
            )
        },
        |page, rows| ok(json!({"total": 9, "subtotal": 3, "page": page, "per_page": 1, "results": rows})),
        |page, rows| match page {
            3 => ok(rows),
            _ => format!(
                "200 OK\r\nLink: </>; rel=\"first\", </?page={}>; rel=\"next\"\r\n\r\n{rows}",
                page + 1
            ),
        },
    ];

    let site = InventoryFolder::new();
    for style in styles {
        let inventory = Inventory::start(move |request| {
            let page = request.target.split_once("page=").map_or(1, |(_, page)| page.parse().unwrap());
            style(page, json!([{"name": if page == 2 { "a.net" } else { "twin.net" }, "site": "ams"}]))
        });
        site.rules(&inventory.lookup(""), BY_SITE);
        site.decides("a.net", "in ams");
        site.decides("b.net", "unknown");
        site.fails("twin.net", "several rows");
    }
}

#[test]
fn next_page_keeps_the_origin() {
    let other = Inventory::start(|_| FORBIDDEN.to_owned());
    let inventory = Inventory::start(move |request| match request.target.as_str() {
        "/second" => ok(r#"[{"name":"a.net","site":"ams"}]"#),
        "/?name=b.net" => ok(json!({"next": other.origin.replace("127.0.0.1", "localhost"), "results": []})),
        _ => ok(json!({"next": format!("{}/second", other.origin), "results": []})),
    });

    let site = InventoryFolder::new();
    site.rules(&inventory.lookup(""), BY_SITE);
    site.decides("a.net", "in ams");
    site.fails("b.net", "on another host");
}

#[test]
fn own_list_makes_no_server_unknown() {
    let site = InventoryFolder::new();
    let ask = |body: &'static str, value: &str| {
        let origin = Inventory::start(move |_| ok(body)).origin;
        let rules = format!("[{{when: '${{row == null}}', defer: is unknown}}, {{defer: 'is {value}'}}]");
        site.rules(&format!("url: '{origin}/hosts/{{key}}', timeout: 1m"), &rules);
    };

    for (body, value, expected) in [
        (r#"{"status":"active","interfaces":[{"name":"eth0"}]}"#, "known", "known"),
        (r#"{"data":{"status":"up","roles":[{"name":"web"}]}}"#, "${row.data.status}", "up"),
        (
            r#"{"total":1,"page":1,"results":[{"name":"site","value":"ams"}]}"#,
            "${row.results[0].value}",
            "ams",
        ),
        (r#"{"servers":[{"host":"b1.example.net"}]}"#, "${row.servers[0].host}", "b1.example.net"),
        (r#"{"count":0,"results":[]}"#, "known", "unknown"),
    ] {
        ask(body, value);
        site.decides("web1", &format!("is {expected}"));
    }

    // This may be a search that has found another server.
    ask(r#"{"count":1,"results":[{"name":"web10.example.net"}]}"#, "known");
    site.fails("web1", "`lookup.rows`");
}

#[test]
fn doubtful_replies_are_errors() {
    let site = InventoryFolder::new();
    for (path, keys, body) in [
        ("d?q={key}", "", r#"{"success":false,"message":"down","data":[]}"#),
        ("d?q={key}", "rows: results", r#"{"status":"error","results":[]}"#),
        ("d?q={key}", "rows: results", r#"{"count":1,"results":[]}"#),
        ("d?q={key}", "rows: results", r#"{"results":[{"name":"x.net"}],"pagination":{"total":2}}"#),
        ("d?q={key}", "rows: results", r#"{"results":[{"name":"x.net"},{"fqdn":null,"name":"a.net"}]}"#),
        ("d?q={key}", "", r#"{"id":7,"count":1,"nics":[{"name":"eth0"}]}"#),
        ("d?q={key}", "", r#"{"total":1,"results":[{"name":"site","value":"ams"}]}"#),
        ("{key}", "rows: data", r#"{"code":401,"data":null}"#),
        ("{key}", "rows: data", r#"{"data":{"site":"ams","rack":"r1"}}"#),
        ("{key}", "", r#"{"status":"active","devices":[]}"#),
        ("{key}", "", r#"{"site":"ams","results":[]}"#),
        ("{key}", "column: name", r#"{"status":"active","nics":[{"name":"eth0"}]}"#),
        ("{key}", "format: csv", "<html><body>Please log in</body></html>"),
    ] {
        let origin = Inventory::start(move |_| ok(body)).origin;
        site.rules(&format!("url: '{origin}/{path}', timeout: 1m, {keys}"), GATE);
        println!("{body}");
        site.fails("a.net", "the inventory lookup failed");
    }
}
