//! Tests what an operator sees at night: the verdict, the reasons and their remedies.

use std::process::Command;

use quartermaster_emulator::emulate::FaultPlan;
use quartermaster_test_support::terminal::on_terminal;
use serde_json::Value;

use super::site::{BINARY, Ran, client, heard, operation};
use crate::support::eventually;
use crate::support::site::{Process, Site};

/// Asks again if the instance was too busy to include its figures.
fn shown(site: &Site, line: &str, columns: usize) -> String {
    let mut command = Command::new(BINARY);
    command.args(line.split(' ')).args(["--server", &site.broker.url()]).env("NO_COLOR", "1");
    quartermaster_test_support::wait::eventually_blocking("the figures are there", || {
        Some(on_terminal(&command, columns)).filter(|text| !text.contains("did not respond"))
    })
}

async fn run(site: &Site, line: &str) -> Ran {
    operation(&[line.split(' ').collect(), vec!["--server", &site.broker.url()]].concat()).await
}

async fn start(site: &Site) -> Process {
    let mut process = site.run();
    process.ready().await;
    heard(&client(site).await).await;
    process
}

/// `status` leaves it out if the instance is too busy.
pub fn overview(process: &Process) -> serde_json::Value {
    quartermaster_test_support::wait::eventually_blocking("the overview is there", || {
        Some(process.status()["overview"].take()).filter(serde_json::Value::is_object)
    })
}

fn problems(process: &Process) -> Vec<(String, u64)> {
    let problems = overview(process)["problems"].as_array().cloned().unwrap_or_default();
    problems
        .iter()
        .map(|one| (one["reason"].as_str().unwrap().to_owned(), one["hosts"].as_u64().unwrap()))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn status_says_whether_all_is_right_what_is_wrong_and_what_to_do() {
    let site = Site::new();
    site.yaml("retry: {first: 10m}");
    site.helper_also("case $identity in new*) echo no record in the asset database >&2; exit 3;; esac");
    let process = start(&site).await;
    let _good = site.servers("web", 5, |_| {}).await;
    eventually("all serve", || process.fleet("serving") == 5).await;
    let calm = shown(&site, "status", 100);
    let headline = "✓ 5 servers came into service; no monitoring or renewal without a fleet connection";
    assert!(calm.starts_with(headline), "{calm}");

    let _unknown = site.servers("new", 4, |_| {}).await;
    let _old = site
        .servers("old", 3, |settings| settings.faults = FaultPlan::parse("jwt_expired=all").unwrap())
        .await;
    let _foreign =
        site.servers("db", 2, |settings| settings.network.claims.token = "another".to_owned()).await;
    let expected = [("helper", 4), ("expired_jwt", 3), ("wrong_token", 2)]
        .map(|(reason, hosts)| (reason.to_owned(), hosts));
    eventually("each has its reason", || problems(&process) == expected).await;
    // A terminal without a size has 80 columns.
    let sizeless = shown(&site, "hosts", 0);
    let widest = sizeless.lines().map(|line| line.chars().count()).max().unwrap();
    assert!((60..=80).contains(&widest), "{sizeless}");

    let wide = shown(&site, "status", 170);
    assert!(
        wide.starts_with("✗ 9 of 14 servers need attention (cannot be provisioned)")
            && wide.contains("\n  serving 5   retrying 9\n"),
        "{wide}"
    );
    for parts in [
        ["4  helper", ": no record in the asset database", "quartermaster helper test --identity new"],
        ["3  expired_jwt", "  old", "replace provisioning.jwt in the image"],
        ["2  wrong_token", ": Incorrect provision token", "revert `token`"],
    ] {
        assert!(wide.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{parts:?}\n{wide}");
    }
    assert!(regex::Regex::new(r" old\d: expired 20\d\d-").unwrap().is_match(&wide), "{wide}");
    let narrow = shown(&site, "status", 80);
    assert!(narrow.lines().all(|line| line.chars().count() <= 80), "{narrow}");
    let folded = "→ replace provisioning.jwt in the image and on the servers; restart\n             Choria\n";
    assert!(narrow.contains(folded), "{narrow}");
    let coloured = on_terminal(Command::new(BINARY).args(["status", "--server", &site.broker.url()]), 80);
    assert!(coloured.starts_with("\u{1b}[1;31m✗"), "{coloured:?}");
    assert!(shown(&site, "hosts --cause helper", 120).contains("no record in the asset database"));

    // The older name of the cause selects the same servers.
    for (cause, hosts) in [("wrong_token", 2), ("jwt", 2), ("expired_jwt", 3), ("token", 3), ("no_reply", 0)]
    {
        assert_eq!(run(&site, &format!("hosts --cause {cause}")).await.out.lines().count(), hosts, "{cause}");
    }
    for line in ["hosts --cause helpr", "retry --cause helpr --reason x", "forget --cause helpr --reason x"] {
        let ran = run(&site, line).await;
        assert!(ran.code == Some(1) && ran.err.contains("did you mean `helper`?"), "{ran:?}");
    }
    assert!(
        run(&site, "retry --cause wrong_token --reason x").await.out.contains("2 servers are being retried")
    );
    assert_eq!(problems(&process), expected, "a retry is no recovery");

    run(&site, "pause --reason maintenance").await;
    let paused = shown(&site, "status", 160);
    assert!(paused.starts_with("✗ provisioning is paused: maintenance; 9 of 14"), "{paused}");
    let fix = paused.lines().find_map(|line| line.split_once(": quartermaster ")).unwrap().1;
    assert_eq!(run(&site, fix).await.code, Some(0));
    assert!(shown(&site, "status", 160).starts_with("✗ 9 of 14 servers need attention"));

    let (_, runbook) = process.get("/runbook").unwrap();
    for reason in quartermaster_actors::model::FailureReason::ALL {
        let (_, section) = runbook.split_once(&format!("<h2>{}</h2>", reason.name())).unwrap();
        assert!(section.split("</section>").next().unwrap().len() > 60, "{reason:?} has no runbook");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_server_has_its_facts_and_what_it_was_sent_also_after_a_restart() {
    let site = Site::new();
    site.yaml(&format!("state_dir: {}", site.path("state").display()));
    let mut process = start(&site).await;
    let facts = r#"{"os": {"name": "<b>Debian\u202e"}, "db_password": "hunter2"}"#;
    let _fleet = site
        .servers("web", 1, |settings| {
            (settings.facts, settings.version) = (facts.to_owned(), "0.29.7".to_owned());
        })
        .await;
    eventually("it serves", || process.fleet("serving") == 1).await;
    process.signal(rustix::process::Signal::TERM);
    process.wait(crate::support::site::PATIENCE).await;
    let process = start(&site).await;
    let report: Value =
        serde_json::from_str(&process.get("/api/v1/hosts/web1.example.net").unwrap().1).unwrap();
    let details = &report["details"];
    assert_eq!(
        [&details["version"], &details["facts"]["db_password"], &details["sent"]["identity"]],
        ["0.29.7", "[redacted]", "web1.example.net"]
    );
    assert!(details["sent"]["(server token)"].as_str().unwrap().ends_with(" bytes"), "{details}");
    let (_, page) = process.get("/hosts/web1.example.net").unwrap();
    for text in [
        "0.29.7",
        "os.name",
        "&lt;b&gt;Debian",
        "Configuration sent to the server",
        "plugin.choria.server.provision",
        "credentials issued",
    ] {
        assert!(page.contains(text), "{text}: {page}");
    }
    assert!(!page.contains("hunter2") && !page.contains("eyJ") && !page.contains('\u{202e}'), "{page}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn narrow_terminal_cuts_no_state_and_no_word() {
    const FAILING: &str = "payments-database-replica-eu-central-1.example.net";
    const SERVING: &str = "storefront-application-eu-central-1.example.net";

    let site = Site::new();
    site.yaml(&format!("retry: {{first: 10m}}\n{}", crate::fleet::canary::FLEET_LOGIN));
    site.yaml(&format!("state_dir: {}", site.path("state").display()));
    site.helper_also("case $identity in pay*) echo no record in the asset database >&2; exit 3;; esac");
    let mut process = start(&site).await;
    let _failing = site.servers("payments-database-replica-eu-central-", 1, |_| {}).await;
    let _serving = site.servers("storefront-application-eu-central-", 1, |_| {}).await;
    eventually("one serves and one fails", || process.fleet("serving") + process.fleet("retrying") == 2)
        .await;

    let fix = format!("quartermaster helper test --identity {FAILING}");
    for (line, expected) in [
        ("status".to_owned(), vec!["retrying 1", &fix]),
        (
            "hosts".to_owned(),
            vec![FAILING, "retrying", SERVING, "serving", "no record in the asset database"],
        ),
        (format!("host {FAILING}"), vec!["retrying for", &fix]),
        (format!("host {SERVING}"), vec!["serving for"]),
        ("diff".to_owned(), vec![SERVING]),
        (format!("forget {SERVING} --dry-run"), vec![SERVING]),
    ] {
        for columns in [80, 60] {
            let screen = shown(&site, &line, columns);
            assert!(screen.lines().all(|line| line.chars().count() <= columns), "{line}:\n{screen}");

            let words = screen.replace("\\\n", "").split_whitespace().collect::<Vec<_>>().join(" ");
            for text in &expected {
                assert!(words.contains(text), "{line} lacks `{text}`:\n{screen}");
            }
        }
    }

    // From 80 columns on, the details of the renewal conditions have a column of their own.
    let rows = checklist(&site, SERVING, 80, "? Rules produce a configuration");
    let labels = rows.iter().map(|row| row.chars().take(41).collect::<String>());
    let labels: Vec<_> = labels.filter(|label| !label.trim().is_empty()).collect();
    let expected = [
        "Accepts reprovision requests",
        "Can reach the provisioning broker",
        "Rules produce a configuration",
        "Credentials can be signed",
        "Provider steps are valid",
        "Last provisioning succeeded",
    ];
    assert_eq!(labels.len(), expected.len(), "{rows:#?}");
    for (label, expected) in labels.iter().zip(expected) {
        assert!(["✓", "?"].iter().any(|mark| *label == format!("    {mark} {expected:35}")), "{rows:#?}");
    }
    let last = rows.last().unwrap();
    assert!(last.starts_with("    ✓ Last provisioning succeeded        confirmed in service ("), "{last}");
    assert!(last.ends_with(" ago)"), "{last}");

    let rows = checklist(&site, SERVING, 60, "? Rules produce a configuration: ");
    let last = rows.last().unwrap();
    assert!(last.starts_with("    ✓ Last provisioning succeeded: confirmed in service"), "{last}");

    let piped = run(&site, &format!("host {SERVING}")).await.out;
    assert!(piped.contains("\n    yes     Last provisioning succeeded: confirmed in service (20"), "{piped}");

    // With a different token, the server would refuse reprovision requests.
    process.signal(rustix::process::Signal::TERM);
    process.wait(crate::support::site::PATIENCE).await;
    site.yaml("token: another");
    let _process = start(&site).await;
    let rows = checklist(&site, SERVING, 80, "✗ Accepts reprovision requests");
    assert!(rows[0].starts_with("    ✗ Accepts reprovision requests       "), "{rows:#?}");
}

/// Waits until `host` shows `condition`, and returns its checklist up to the first line of the last condition.
fn checklist(site: &Site, host: &str, columns: usize, condition: &str) -> Vec<String> {
    quartermaster_test_support::wait::eventually_blocking(condition, || {
        // This runs the preflight check, on which most conditions depend.
        shown(site, "diff", columns);
        let screen = shown(site, &format!("host {host}"), columns);
        let (_, list) = screen.split_once("  conditions for its renewal:\n")?;
        let end = list.lines().position(|line| line.contains("Last provisioning succeeded"))?;
        list.contains(condition).then(|| list.lines().take(end + 1).map(str::to_owned).collect::<Vec<_>>())
    })
}
