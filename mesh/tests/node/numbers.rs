//! Tests the metrics of the mesh programs: all metrics in docs/reference/metrics.md exist, and events change
//! the right ones.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::support::{Program, Site, eventually};

/// The values of a metrics page, by series with labels.
fn values(page: &str) -> BTreeMap<String, f64> {
    let lines = page.lines().filter(|line| line.starts_with("quartermaster_"));
    lines
        .map(|line| {
            let (name, value) = line.rsplit_once(' ').unwrap();
            (name.to_owned(), value.parse().unwrap())
        })
        .collect()
}

/// Checks that a program has exactly the metrics that docs/reference/metrics.md lists for it.
fn check_series(program: &str, page: &str) {
    let reference = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");
    let reference = fs::read_to_string(reference).unwrap();
    let begin = format!("| `quartermaster_{program}_");
    let documented: BTreeSet<&str> = reference
        .lines()
        .filter(|line| line.starts_with(&begin))
        .filter_map(|line| line.split(['`', '{']).nth(1))
        .collect();
    let told: BTreeSet<&str> =
        page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    assert_eq!(told, documented, "{program}");
}

/// Waits for a program's metrics.
async fn page(program: Option<&Program>) -> BTreeMap<String, f64> {
    let program = program.unwrap();
    values(&eventually("it tells its numbers", || program.numbers()).await)
}

/// The metrics of engine, vault and client.
async fn pages(site: &Site) -> [BTreeMap<String, f64>; 3] {
    let machine = site.web1();
    [page(machine.engine.as_ref()).await, page(site.vault()).await, page(machine.client.as_ref()).await]
}

/// Checks that each of these series of a program increased between the two pages.
fn check_grew(before: &BTreeMap<String, f64>, after: &BTreeMap<String, f64>, series: &[&str]) {
    for name in series {
        assert!(after[*name] > before[*name], "{name}: {} and then {}", before[*name], after[*name]);
    }
}

/// The metrics when one of two modules is applied, the other one waits, and no program is left to notify.
/// Gauges may be a second old.
async fn settled(site: &Site) -> [BTreeMap<String, f64>; 3] {
    let end = Instant::now() + Duration::from_mins(1);
    loop {
        let pages = pages(site).await;
        let [engine, _, client] = &pages;
        let is_in = |state| client[&format!("quartermaster_node_modules{{state=\"{state}\"}}")] > 0.5;
        if engine["quartermaster_engine_programs_owed"] < 0.5
            && engine["quartermaster_engine_modules"] > 1.5
            && is_in("applied")
            && is_in("gathering")
        {
            return pages;
        }
        assert!(Instant::now() < end, "{pages:#?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_count_events_and_hide_secrets() {
    let mut site = Site::running(&["web1"], 60).await;
    let before = pages(&site).await;
    let tell = json!({"on-change": {"command": [site.web1().teller("tell")]}});
    let module = site
        .web1()
        .module("forge")
        .file_with("a", "${config:a} ${secret:pw}", tell)
        .file_with("seed", "begin with this", json!({"owner-at-runtime": "seed"}))
        .secret("pw");
    site.config("web1", "forge", "a", "1").await;
    site.assign(&module).await;
    site.says("web1", "forge", "waiting secret pw absent").await;
    site.store("own/forge/pw", b"canary of the numbers");
    site.is("web1", "forge", "applied").await;
    fs::write(site.web1().path("a"), "edited").unwrap();
    site.web1().holds("a", "1 canary of the numbers").await;
    // Add a module that waits for a value, and make the notification of a program fail.
    site.assign(&site.web1().module("waits").file("b", "${config:b}")).await;
    site.is("web1", "waits", "waiting").await;
    site.web1().have_fail("tell", true);
    site.config("web1", "forge", "a", "2").await;
    site.is("web1", "forge", "failed").await;
    site.web1().have_fail("tell", false);
    site.is("web1", "forge", "applied").await;
    let after = settled(&site).await;
    check_grew(
        &before[0],
        &after[0],
        &[
            r#"quartermaster_engine_files_total{action="written"}"#,
            r#"quartermaster_engine_files_total{action="restored"}"#,
            r#"quartermaster_engine_files_total{action="seeded"}"#,
            r#"quartermaster_engine_files_total{action="kept"}"#,
            r#"quartermaster_engine_programs_total{result="done"}"#,
            r#"quartermaster_engine_programs_total{result="failed"}"#,
            "quartermaster_engine_write_seconds_count",
            "quartermaster_engine_modules",
        ],
    );
    check_grew(
        &before[1],
        &after[1],
        &[
            r#"quartermaster_vault_requests_total{outcome="sealed"}"#,
            r#"quartermaster_vault_requests_total{outcome="absent"}"#,
            "quartermaster_vault_request_seconds_count",
            "quartermaster_vault_values",
        ],
    );
    check_grew(
        &before[2],
        &after[2],
        &[
            r#"quartermaster_node_modules{state="applied"}"#,
            r#"quartermaster_node_modules{state="gathering"}"#,
            "quartermaster_node_restored_total",
            r#"quartermaster_node_vault_asks_total{outcome="value"}"#,
            r#"quartermaster_node_vault_asks_total{outcome="absent"}"#,
            "quartermaster_node_fill_seconds_count",
        ],
    );
    for (name, value) in [
        ("quartermaster_vault_values_reachable", 1.0),
        ("quartermaster_vault_changes_unsaid", 0.0),
        ("quartermaster_vault_values", 1.0),
    ] {
        assert!((after[1][name] - value).abs() < 0.1, "{name}: {}", after[1][name]);
    }
    assert!((after[0]["quartermaster_engine_modules"] - 2.0).abs() < 0.1, "{:?}", after[0]);

    // Requests without a reply are counted too, and a secret that the plan doesn't declare counts as
    // rejected.
    site.kill_vault();
    site.assign(&site.web1().module("hub").file("c", "${secret:pw}").secret("pw")).await;
    site.says("web1", "hub", "waiting secret pw no-answer").await;
    let asks = r#"quartermaster_node_vault_asks_total{outcome="no-answer"}"#;
    check_grew(&before[2], &page(site.web1().client.as_ref()).await, &[asks]);
    site.start_vault().await;
    site.says("web1", "hub", "waiting secret pw absent").await;

    for (program, process) in [
        ("engine", site.web1().engine.as_ref()),
        ("vault", site.vault()),
        ("node", site.web1().client.as_ref()),
    ] {
        let text = process.unwrap().numbers().unwrap();
        check_series(program, &text);
        for name in ["web1", "forge", "own/", "pw\""] {
            assert!(!text.contains(name), "{program} names {name}:\n{text}");
        }
    }
    site.check_secrets();
}

/// The search for secrets includes metrics, statuses and lists. It would find a secret in them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_search_covers_pages_and_statuses() {
    let mut site = Site::running(&["web1"], 1).await;
    let version = site.store("own/forge/pw", b"canary of the pages");
    site.assign(&site.web1().module("forge").file("a", "${secret:pw}").secret("pw")).await;
    site.says("web1", "forge", "applied a=written").await;
    eventually("all of them are told", || {
        let told = site.told();
        let text = |what: &str| String::from_utf8_lossy(&told[what]).into_owned();
        // Repeat if a program's metrics weren't ready.
        if told.keys().filter(|what| what.starts_with("the numbers of")).count() != 3 {
            return None;
        }
        let parts = [
            ("the status of web1", r#""state": "applied""#),
            ("the status of the engine of web1", r#""declared":true"#),
            ("the list of the vault", r#""name":"own/forge/pw""#),
            ("what the mesh shows", r#""state":"applied""#),
        ];
        assert_eq!(
            text("the list of the vault"),
            format!("[{{\"name\":\"own/forge/pw\",\"version\":{version}}}]\n")
        );
        parts.into_iter().all(|(what, part)| text(what).contains(part)).then_some(())
    })
    .await;
    site.check_secrets();
    // A secret in a name appears in the vault's list and audit log, so the search must find it.
    site.canary.watch("a name", b"canary-in-a-name");
    site.ask_vault(&["set", "own/forge/canary-in-a-name"], b"x");
    let found = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| site.check_secrets())).unwrap_err();
    let found = found.downcast_ref::<String>().unwrap();
    assert!(found.contains("plain is in the list of the vault"), "{found}");
}
