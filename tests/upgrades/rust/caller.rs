//! A program that was written against 0.4.0. It runs each adapter in `released`, and names nothing newer.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quartermaster::app::{App, RunOptions, run};
use quartermaster::config::{Config, Faults, ListenAddress, load, yaml};
use quartermaster::exit::Exit;
use quartermaster::machine::system_context;
use quartermaster::operate::compat::states::HostsRequest;
use quartermaster_actors::admission::{AdmissionSettings, Admissions};
use quartermaster_actors::control::{ControlHandle, RunState};
use quartermaster_actors::discovery::{SeenHost, SeenPort as _};
use quartermaster_actors::fleet::{
    Advice, BindingView, FailureGroup, FleetOverview, HostPage, HostQuery, HostState, HostView,
    RosterSettings, SharedRoster,
};
use quartermaster_actors::journal::{JournalHandle, RestoredState};
use quartermaster_actors::link::{Servers, SystemResolver};
use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::model::{FailureReason, RehearsalReason};
use quartermaster_actors::rehearsal::{RehearsalSite, Rehearser};
use quartermaster_actors::rollout::{
    RehearsalCase, RehearsalPort as _, RenewalSettings, Rollout, RolloutSettings, StagingSettings,
};
use quartermaster_actors::snapshot::SnapshotKeys;
use quartermaster_actors::vault::{
    CertificateSettings, KnownNetwork, LocalCa, LoginFile, VaultEnvironment, VaultKeeper, VaultPki,
    VaultSettings, examine, examine_name,
};
use quartermaster_proto::choria::{Generation, Identity};
use quartermaster_providers::builtin::Builtin;
use quartermaster_providers::provider::{
    ProviderHandle, ProviderParts, ProviderSettings, command, probe, probe_by_describe,
};
use quartermaster_providers::steps::StepConfig;
use quartermaster_runtime::child::Orphans;
use quartermaster_runtime::config::SettingType as _;
use serde_json::json;

const YAML: &str = "\
helper: /bin/true
helper_dry_run: true
token: made-up
choria_insecure: true
renewal: {rate: 7, put_back: true}
providers: {run: {source: builtin/exec}}
steps:
  before:
    - {name: first, provider: run, action: run, attrs: {command: ['true']}, once: true}
    - {name: second, provider: run, action: run, attrs: {command: ['true']}}
";

/// Its broker accepts connections, and says nothing.
fn site() -> (Config, Faults, TcpListener) {
    let broker = TcpListener::bind("127.0.0.1:0").unwrap();
    let folder = tempfile::tempdir().unwrap();
    let (yaml, cfg) = (folder.path().join("p.yaml"), folder.path().join("choria.cfg"));
    let address = broker.local_addr().unwrap();
    std::fs::write(&yaml, YAML).unwrap();
    std::fs::write(&cfg, format!("identity = p1.example.net\nplugin.choria.middleware_hosts = {address}\n"))
        .unwrap();

    let (config, faults) = load(&yaml, Some(&cfg), &system_context()).usable().unwrap();
    (config, faults, broker)
}

fn web1() -> Identity {
    Identity::parse("web1").unwrap()
}

#[test]
fn changed_configuration_keeps_the_keys_that_it_has_no_fields_for() {
    let (loaded, ..) = site();
    assert_eq!((loaded.renewal.rate, loaded.generation()), (7, Generation::V1));

    let renewal = RenewalSettings { enabled: false, between: loaded.renewal.between, rate: 9 };
    let mut config = Config { renewal, workers: 3, ..loaded };
    config.cluster.replicas = 2;
    config.steps.before.reverse();
    config.providers.get_mut("run").unwrap().strict_outputs = true;

    for shown in [config.redacted(), quartermaster::operate::redacted(&config)] {
        for (path, value) in [
            ("/workers", json!(3)),
            ("/helper_dry_run", json!(true)),
            ("/renewal/rate", json!(9)),
            ("/renewal/put_back", json!(true)),
            ("/cluster/replicas", json!(2)),
            ("/providers/run/strict_outputs", json!(true)),
            ("/steps/before/0/once", json!(false)),
            ("/steps/before/1/name", json!("first")),
            ("/steps/before/1/once", json!(true)),
        ] {
            assert_eq!(shown.pointer(path), Some(&value), "{path}");
        }
    }
}

#[test]
fn sections_are_read_and_completed() {
    let (mut config, mut faults, _) = site();

    let node = yaml::parse("canary: 2").unwrap().root.unwrap();
    let staging = StagingSettings::read("staging", node, &mut faults).unwrap();
    assert_eq!((staging.canary, staging.has_brake()), (2, true));
    assert_eq!(staging.show()["max_unconfirmed"], 2000);
    assert!(Config::default().steps.is_empty());

    config.steps.after.push(StepConfig::default());
    config.steps.complete(&config.providers, &mut faults);
    let names: Vec<_> = config.steps.all().map(|step| step.spec().unwrap().name).collect();
    assert_eq!(names, ["first", "second"]);
    assert!(!faults.may_start());

    let mut provider = ProviderSettings::new("", "dns --fast");
    provider.complete("dns", Path::new("/opt"), &mut faults);
    assert_eq!(provider.program(), Path::new("/opt/dns --fast"));
    assert!(provider.missing_hint().unwrap().contains("cannot contain command-line arguments"));
    assert!(!provider.is_probed_by_describe());
    assert_eq!(provider.trust().allowed.directory, None);
    assert_eq!(command(&provider, Path::new("/opt/dns"), &["schema"]).arguments, ["schema"]);
}

#[actix::test]
async fn provider_is_probed_and_started() {
    let settings = ProviderSettings::builtin("run", Builtin::Exec).with_environment();
    let orphans = Orphans::unadopted();

    for probed in [probe(&settings, &orphans).await, probe_by_describe(&settings, &orphans).await] {
        assert!(String::from_utf8(probed.unwrap().printed).unwrap().contains("\"command\""));
    }
    let handle = ProviderHandle::start_alone(ProviderParts::new(settings, Arc::new(drop), orphans));
    assert_eq!(handle.name(), "run");
}

#[test]
fn run_uses_the_changed_configuration() {
    let (config, _, taken) = site();
    let config = Config { listen: Some(ListenAddress::At(taken.local_addr().unwrap())), ..config };

    assert_eq!(run(&config, &RunOptions::default()), Exit::Failure);
}

#[actix::test]
async fn servers_of_an_app_are_listed_joined_and_forgotten() {
    let (config, _, _broker) = site();
    let app = App::start(&config, &RunOptions::default()).unwrap();
    let fleet = app.fleet();
    while fleet.noticed(SeenHost::Answered(web1())).is_err() {
        tokio::task::yield_now().await;
    }

    let HostsRequest(query) = serde_json::from_value(json!({"state": "in_flight", "most": 5})).unwrap();
    assert_eq!((query.any_of, query.page_size()), (Some(&[HostState::Provisioning][..]), 5));
    let mut page = fleet.hosts(query.clone()).await.unwrap();
    assert_eq!(page.hosts[0].identity, web1());
    assert_eq!(fleet.hosts_among(BTreeSet::new(), query.clone()).await.unwrap().total, 0);

    let host = fleet.host(web1()).await.unwrap().unwrap();
    let pending =
        HostView { state: HostState::Pending, machine: Some(BindingView::default()), ..host.clone() };
    assert_eq!(pending.accept_command().unwrap(), "quartermaster accept web1 --without-key --reason checked");
    assert!(host.rank() < pending.rank());
    page.join(vec![HostPage { hosts: vec![pending], next: None, total: 1, shared: 0 }], &query);
    assert_eq!((page.total, page.hosts[0].state), (1, HostState::Provisioning));

    let mut overview = fleet.overview().await.unwrap();
    let group = FailureGroup { cause: "csr".to_owned(), hosts: 2, since_ms: 0, example: host };
    overview.join(FleetOverview { failures: vec![group.clone()], ..FleetOverview::default() });
    assert_eq!((overview.counts.provisioning, overview.problems[0].hosts), (1, 2));
    assert_eq!(overview.failures, [group]);

    assert_eq!(fleet.forget_all(HostQuery::default()).await.unwrap(), 1);
    assert_eq!(fleet.host(web1()).await.unwrap(), None);
    app.stop().await;
}

#[actix::test]
async fn rollout_is_made_with_and_without_a_rehearser() {
    let vault = VaultSettings::new("p1");
    let site = RehearsalSite {
        admission: None,
        calls_back: true,
        cycle: Arc::default(),
        keys: SnapshotKeys::new(Vec::new(), None, false),
        network: Arc::new(KnownNetwork::new(&vault)),
        rules: None,
        vault: VaultKeeper::start_alone(vault, VaultEnvironment::system()),
    };
    let rehearser = Rehearser::new(site, Servers::List(Vec::new()), SystemResolver::default());
    let found = rehearser.rehearse(&[RehearsalCase { host: web1(), snapshot: None }]).await;
    assert_eq!(found[0].reason, Some(RehearsalReason::FactsUnknown));

    let settings = || {
        let (journal, recorder) = (JournalHandle::in_memory(), Recorder::new("test").unwrap());
        let state = Arc::new(tokio::sync::watch::Sender::new(RunState::working()));
        let control = ControlHandle::new(state, recorder.clone(), journal.clone());
        let renewal = RenewalSettings { enabled: true, ..RenewalSettings::default() };
        RolloutSettings {
            renewal,
            ..RolloutSettings::for_tests(control, journal, recorder).with_digest("01d0")
        }
    };
    for rollout in [Rollout::new(settings()), Rollout::rehearsed(settings(), Arc::new(rehearser))] {
        assert_eq!(rollout.digest(), "01d0");
        assert!(rollout.outlook.summary().renews);

        let roster = RosterSettings { queue: 77, ..RosterSettings::default() };
        assert!(
            format!("{:?}", SharedRoster::restored(roster, RestoredState::default(), &rollout, 0))
                .contains("queue: 77")
        );
    }
}

#[test]
fn reasons_are_read_from_messages() {
    let _: ([FailureReason; 24], [RehearsalReason; 15]) = (FailureReason::ALL, RehearsalReason::ALL);
    assert!(RehearsalReason::ALL.iter().all(|reason| RehearsalReason::EVERY.contains(reason)));
    assert!(RehearsalReason::EVERY.contains(&RehearsalReason::PutBack));
    for reason in FailureReason::ALL {
        assert!(reason.runbook().ends_with(&format!("#{}", reason.name())));
        assert!(FailureReason::selectors().any(|name| name == reason.name()));
    }
    assert_eq!(FailureReason::of_state(HostState::Pending), Some(FailureReason::Pending));

    let error = "jwt failed after 2 attempts: the server refused: disk full";
    let reason = FailureReason::of("jwt", error);
    let advice = Advice::new(reason, error, &web1());
    assert_eq!((&*advice.reason, &*advice.detail), ("refused", "disk full (jwt failed after 2 attempts)"));
    assert!(reason.remedy("web1").ends_with("quartermaster host web1"));
}

#[actix::test]
async fn vault_settings_reach_every_function() {
    let ca = LocalCa { certificate: "/missing/ca.pem".into(), key: "/missing/ca.key".into() };
    let certificates = CertificateSettings { ca: Some(ca), ..CertificateSettings::default() };
    let settings = VaultSettings { certificates: Some(certificates), ..VaultSettings::new("p1") };
    let now = quartermaster_runtime::clock::now();

    assert!(format!("{:?}", examine(&settings, now)).contains("/missing/ca.pem"));
    assert_eq!(examine_name(&settings, &web1(), now), None);
    assert_eq!((LoginFile::all(&settings).len(), settings.client_tls().ca), (1, None));
    assert_eq!(VaultPki { path: "pki".to_owned(), ..VaultPki::default() }.show()["path"], "pki");

    let (unstarted, _child) = VaultKeeper::owned(settings, VaultEnvironment::system());
    assert!(unstarted.verify_provisioning("x").await.is_err());
}

#[test]
fn nested_sections_are_changed_and_used() {
    let (mut config, ..) = site();
    config.roster.retry.give_up_after = Some(Duration::ZERO);
    config.admission = Some(AdmissionSettings { max_pending: 7, ..AdmissionSettings::default() });
    let provider = config.providers.get_mut("run").unwrap();
    provider.restart.limit = 9;
    provider.confine.uid = Some(8);
    provider.timeouts.describe = Duration::from_secs(6);
    provider.env.pass.push("ZONE".to_owned());
    assert!(provider.env.apply([("ZONE".into(), "a".into())]).contains(&("ZONE".into(), "a".into())));
    assert!(!provider.compat.value_rules().is_legacy);

    let shown = config.redacted();
    let run = &shown["providers"]["run"];
    assert_eq!(
        [&run["restart"]["limit"], &run["confine"]["uid"], &shown["admission"]["max_pending"]],
        [9, 8, 7]
    );
    assert_eq!(run["timeouts"]["describe"], "6s");
    assert_eq!(config.roster.retry.delay(1, Duration::ZERO, 0.5), None);
    assert!(format!("{:?}", SharedRoster::new(config.roster)).contains("give_up_after: Some(0ns)"));

    let (journal, recorder) = (JournalHandle::in_memory(), Recorder::new("test").unwrap());
    let clock = Arc::new(quartermaster_runtime::clock::now);
    assert_eq!(
        Admissions::new(config.admission.unwrap(), None, journal, recorder, clock).settings.max_pending,
        7
    );
}
