//! Tests that an instance that starts from a backup has the state of the one that was backed up.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use quartermaster_actors::journal::{HistoryLimits, JournalHandle};
use quartermaster_test_support::files::write_with_mode;
use rustix::process::Signal;
use serde_json::Value;

use crate::admission::single::{command, host, is_pending, serve, showing, start};
use crate::backup::{backup, unpack};
use crate::cluster::shared::{share, shares, site};
use crate::cluster::site::members;
use crate::control::site::{client, heard, operation};
use crate::fleet::canary::{FLEET_LOGIN, FLEET_PATIENCE};
use crate::steps::site::Steps;
use crate::support::proxy::now_ms;
use crate::support::site::{PATIENCE, Site};
use crate::support::{eventually, eventually_within};

const FACTS: &str = r#"{"rack": "row-seventeen"}"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn records_bindings_and_snapshots_are_restored() {
    let site = Site::new();
    let (state, file) = (site.path("state"), site.path("state.tar.gz"));
    let mut process = start(&site, &format!("{FLEET_LOGIN}\nadmission: {{new: anyone}}")).await;
    let fleet = site
        .servers("web", 1, |settings| {
            showing(1, None)(settings);
            settings.facts = FACTS.to_owned();
        })
        .await;
    serve(&fleet).await;
    eventually("it is in service", || host(&process, "web1")["state"] == "serving").await;
    let before = host(&process, "web1");
    assert!(before["machine"]["key"].is_string(), "{before}");
    assert_eq!(command(&site, "invite db1.example.net").await.code, Some(0));

    write_with_mode(&file, "the previous backup", 0o644);
    let config = site.files.config.to_str().unwrap();
    let ran = operation(&["backup", "--config", config, file.to_str().unwrap()]).await;
    assert_eq!((ran.code, ran.err.as_str()), (Some(0), ""));
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

    // The instance is killed, which leaves its socket behind, and its journal open.
    fleet.stop().await;
    process.signal(Signal::KILL);
    process.wait(PATIENCE).await;
    let of_stopped = site.path("stopped.tar.gz");
    backup(&state, &of_stopped).await;

    for archive in [file, of_stopped] {
        drop(process);
        unpack(&archive, &state);
        process = start(&site, "").await;

        assert_eq!(process.status()["ready"]["role"], "paused");
        let (_, report) = process.get("/api/v1/hosts/web1.example.net").unwrap();
        let report: Value = serde_json::from_str(&report).unwrap();
        assert_eq!(report["now"]["state"], "serving", "{report}");
        assert_eq!(report["now"]["machine"]["key"], before["machine"]["key"]);
        assert_eq!(report["details"]["facts"]["rack"], "row-seventeen");
        assert!(command(&site, "invitations").await.out.contains("db1.example.net"));
        assert!(fs::read_to_string(state.join("audit.log")).unwrap().contains("invite"));
    }

    assert_eq!(command(&site, "resume --reason restored").await.code, Some(0));
    let _other_machine = site.servers("web", 1, showing(2, None)).await;
    is_pending(&process, "web1", "has a different host key").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn every_backup_knows_the_servers_configured_before_it() {
    let site = Site::new();
    let (state, file, unpacked) = (site.path("state"), site.path("state.tar.gz"), site.path("unpacked"));
    // Each helper run needs a permit, so that all backups are taken while servers are being provisioned.
    site.helper_also(
        r#"n=$(echo "$identity" | tr -dc 0-9); until read -r most < "$0.permits" && [ "$most" -ge "$n" ]; do sleep 0.3; done"#,
    );
    let permits = format!("{}.permits", site.files.helper.display());
    fs::write(&permits, "0\n").unwrap();
    let process = start(&site, &format!("{FLEET_LOGIN}\nworkers: 24\nhelper_timeout: 10m")).await;
    let fleet = site.servers("web", 24, |settings| settings.facts = FACTS.to_owned()).await;

    for round in 0..4 {
        fs::write(&permits, format!("{}\n", 6 * (round + 1))).unwrap();
        fleet.wait_until(FLEET_PATIENCE, |stats| stats.configures > 6 * round).await.unwrap();
        let mut configured = fleet.report().servers;
        configured.retain(|_, server| server.record.configures > 0);
        backup(&state, &file).await;

        unpack(&file, &unpacked);
        let (journal, _) = JournalHandle::open(&unpacked, HistoryLimits::STANDARD, now_ms()).unwrap();
        let records: Vec<(String, Value)> = journal.values("credential.");
        for name in configured.keys() {
            assert!(records.iter().any(|(recorded, _)| recorded == name), "{name} in round {round}");
            let name = name.parse().unwrap();
            assert!(!journal.history(&name).is_empty(), "{name} in round {round}");
        }
    }

    serve(&fleet).await;
    assert_eq!(fleet.stats().repeated_configures, 0);
    assert_eq!(process.metric("quartermaster_journal_errors_total"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn restored_ledger_is_undone() {
    let steps = Steps::new().all_before_configure();
    let (state, file) = (steps.site.path("state"), steps.site.path("state.tar.gz"));
    steps.refuse(true);
    steps.hold("before", "enter");
    let mut process = steps.site.run();
    process.ready().await;
    let _fleet = steps.site.servers("web", 1, |_| ()).await;
    steps.seen("begin enter", 1).await;

    backup(&state, &file).await;
    process.signal(Signal::KILL);
    process.wait(PATIENCE).await;
    steps.let_go();
    let first_keys: Vec<_> =
        ["dns", "ca"].into_iter().flat_map(|name| steps.things(name).into_keys()).collect();
    assert_eq!(first_keys.len(), 2);

    unpack(&file, &state);
    let mut process = steps.site.run();
    process.ready().await;
    heard(&client(&steps.site).await).await;
    assert_eq!(command(&steps.site, "resume --reason restored").await.code, Some(0));
    for key in first_keys {
        steps.seen(&format!("done remove {key}"), 1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn one_instance_backs_up_the_cluster() {
    const SERVERS: usize = 12;
    let (site, dir) = site();
    let (state, file) = (dir.path().join("p1.own.state"), site.path("state.tar.gz"));
    let (rules, key) = (site.path("rules.yaml"), site.path("facts.key"));
    fs::write(&rules, "rules: [{names: ['web*']}]").unwrap();
    fs::write(&key, "a secret that all instances have").unwrap();
    let yaml = format!(
        "cluster: {{mode: shared}}\nstate_dir: OWN.state\n{FLEET_LOGIN}\nhelper: null\nrules: {}\nfacts_key_file: {}",
        rules.display(),
        key.display()
    );
    let mut members = members(&site, &dir, 2, &yaml);
    share(&mut members).await;

    let fleet = site.servers("web", SERVERS, |settings| settings.facts = FACTS.to_owned()).await;
    let process = members[0].process();
    eventually_within(FLEET_PATIENCE, "all are in service", || process.fleet("serving") == SERVERS as u64)
        .await;
    assert!(shares(&fleet).contains_key("p2.example.net"));
    let jetstream = async_nats::jetstream::new(client(&site).await);
    let bucket = jetstream.get_key_value("QUARTERMASTER_FLEET").await.unwrap();
    let names: Vec<_> = (1..=SERVERS).map(|number| format!("web{number}.example.net")).collect();
    for name in &names {
        let has_facts = || async { bucket.get(format!("facts.{name}")).await.unwrap().is_some() };
        quartermaster_test_support::wait::eventually_equals(true, has_facts).await;
    }
    backup(&state, &file).await;

    // Everything is lost, even the key with which the cluster has encrypted its facts.
    fleet.stop().await;
    members.iter_mut().for_each(crate::cluster::site::Member::kill);
    let config = dir.path().join("p1.yaml");
    let stopped =
        operation(&["backup", "--config", config.to_str().unwrap(), site.path("stopped").to_str().unwrap()])
            .await;
    assert!(stopped.code == Some(0) && stopped.err.contains("lacks the server records"), "{stopped:?}");
    jetstream.delete_key_value("QUARTERMASTER_FLEET").await.unwrap();
    fs::remove_dir_all(dir.path().join("p2.own.state")).unwrap();
    fs::write(&key, "another secret that all instances have").unwrap();
    fs::write(&rules, "rules: [{defer: 'in ${server.facts.rack}'}]").unwrap();

    unpack(&file, &state);
    for member in &mut members {
        member.start();
        let process = member.process();
        eventually_within(PATIENCE, "the preflight checks use the facts of all servers", || {
            names.iter().all(|name| {
                let page = process.get(&format!("/api/v1/hosts/{name}"));
                page.is_some_and(|(_, report)| report.contains("in row-seventeen"))
            })
        })
        .await;
    }
}
