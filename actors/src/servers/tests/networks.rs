//! Tests the tracker with several broker networks: `default`, `east`, and `customer`, which is not monitored. The
//! only broker of each is `NAME:4222`.

use quartermaster_proto::helper::HelperReply;

use super::*;
use crate::model::conditions::PreflightChecks;
use crate::model::network::{BROKERS, Departure, NetworkDirectory, NetworkName, NetworkProblem};
use crate::model::{PartChange, PreflightReason, PreflightResult};
use crate::preflight::ConfirmedDestinations;
use crate::renewal::requests::ReprovisionReceipt;
use crate::servers::ServerRequestError;
use crate::snapshot::{SentParts, ServerSnapshot};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Networks {
    /// The broker that the helper gives to each server. Others get no such setting.
    pub brokers: HashMap<Identity, String>,
    /// The network in which each configured server runs.
    pub location: HashMap<Identity, String>,
    /// Further machines that answer to a name, each with its network.
    impostors: Vec<(Identity, &'static str)>,
    down: BTreeSet<&'static str>,
    /// The networks whose fleet scans lose replies.
    lossy: BTreeSet<&'static str>,
    /// The reprovision requests that each network has carried.
    requests: Vec<(&'static str, Identity)>,
}

struct SimulatedNetwork {
    site: SimulatedTracker,
    name: &'static str,
}

impl SimulatedNetwork {
    fn has_server(&self, host: &Identity) -> bool {
        self.site.world().networks.location.get(host).is_some_and(|network| network == self.name)
    }

    fn impostors(&self) -> Vec<Identity> {
        let all = self.site.world().networks.impostors.clone();
        all.into_iter().filter(|(_, network)| *network == self.name).map(|(host, _)| host).collect()
    }
}

impl RunningServers for SimulatedNetwork {
    fn problem(&self) -> Option<String> {
        self.site.world().networks.down.contains(self.name).then(|| "refused".to_owned())
    }

    fn ping<'a>(&'a self, host: &'a Identity) -> BoxFuture<'a, PingResult> {
        if self.has_server(host) {
            return self.site.ping(host);
        }

        let answer = PingResult::Answered { route: ServerRoute::default(), token: None };
        Box::pin(std::future::ready(if self.impostors().contains(host) {
            answer
        } else {
            PingResult::Silent
        }))
    }

    fn reprovision<'a>(
        &'a self,
        host: &'a Identity,
        route: ServerRoute,
    ) -> BoxFuture<'a, Result<bool, ServerRequestError>> {
        self.site.world().networks.requests.push((self.name, host.clone()));
        self.site.reprovision(host, route)
    }

    fn ping_in_provisioning_mode<'a>(&'a self, host: &'a Identity) -> BoxFuture<'a, PingResult> {
        self.site.ping_in_provisioning_mode(host)
    }

    fn shut_down_in_provisioning_mode<'a>(
        &'a self,
        host: &'a Identity,
    ) -> BoxFuture<'a, Result<(), ServerRequestError>> {
        self.site.shut_down_in_provisioning_mode(host)
    }

    fn fleet_scan(&self) -> BoxFuture<'_, Result<ScanReplies, LinkError>> {
        Box::pin(async {
            let mut found = self.site.fleet_scan().await?;
            found.running.retain(|(host, _)| self.has_server(host));
            found.running.extend(self.impostors().into_iter().map(|host| (host, None)));
            found.loss = self.scan_loss();
            Ok(found)
        })
    }

    fn scan_loss(&self) -> Option<String> {
        self.site.world().networks.lossy.contains(self.name).then(|| "the queue was full".to_owned())
    }

    fn reconnected(&self) -> BoxFuture<'_, ()> {
        self.site.reconnected()
    }
}

fn name(text: &str) -> NetworkName {
    text.to_owned().try_into().unwrap()
}

fn deployment() -> SimulatedTracker {
    let site = SimulatedTracker::default();
    let network =
        |name| -> Arc<dyn RunningServers> { Arc::new(SimulatedNetwork { site: site.clone(), name }) };
    let mut directory = NetworkDirectory::new([("default", 4222)], None);
    directory.declare(&name("east"), [("east", 4222)], true);
    directory.declare(&name("customer"), [("customer", 4222)], false);

    let site = site.clone().started(|settings| {
        settings.renewal.enabled = true;
        settings.servers = Some(network("default"));
        settings.networks = [(name("east"), network("east"))].into();
        settings.directory = Arc::new(directory);
    });
    let tracker = Arc::clone(site.tracker.get().unwrap());
    tokio::task::spawn_local(async move {
        tokio::join!(tracker.fleet_scan.scan_periodically(), tracker.store.watch_networks());
    });
    site
}

impl SimulatedTracker {
    fn direct(&self, hosts: std::ops::Range<usize>, network: &str) {
        self.world().networks.brokers.extend(hosts.map(|number| (host(number), format!("{network}:4222"))));
    }

    async fn send(&self, hosts: std::ops::Range<usize>, network: &str, time: Duration) -> usize {
        self.direct(hosts.clone(), network);
        self.provision(hosts, time).await
    }

    fn set_down(&self, network: &'static str, is_down: bool) {
        let down = &mut self.world().networks.down;
        down.retain(|other| *other != network);
        down.extend(is_down.then_some(network));
    }

    fn place_of(&self, number: usize) -> (RecordPhase, String) {
        let store = &self.tracker().store;
        let network = store.network_of(&host(number)).map_or_default(String::from);
        (store.lock().records.phase(&host(number)).unwrap(), network)
    }

    async fn request(&self, hosts: std::ops::Range<usize>) -> ReprovisionReceipt {
        self.tracker()
            .renewal
            .request_reprovision(&hosts.map(host).collect(), ReprovisionOptions::default())
            .await
    }

    fn findings(&self) -> Vec<NetworkProblem> {
        self.tracker().store.network_health_problems()
    }
}

fn serving(network: &str) -> (RecordPhase, String) {
    (RecordPhase::Serving, network.to_owned())
}

#[test]
fn renewal_moves_a_server() {
    simulate(async {
        let site = deployment();
        site.send(0..1, "east", MINUTE).await;
        assert_eq!(site.place_of(0), serving("east"));

        site.direct(0..1, "default");
        site.request(0..1).await;
        sleep(30 * MINUTE).await;

        assert_eq!(site.place_of(0), serving("default"));
        assert_eq!(site.world().networks.requests, [("east", host(0))]);
        assert_eq!(site.findings(), []);
    });
}

#[test]
fn answer_from_another_network_counts_for_nothing() {
    simulate(async {
        let site = deployment();
        site.send(0..2, "default", MINUTE).await;
        site.world().serving.remove(&host(0));
        site.world().networks.impostors.push((host(0), "east"));

        site.request(0..1).await;
        sleep(40 * MINUTE).await;

        assert_eq!(site.place_of(0), (RecordPhase::Absent, "default".to_owned()));
        assert_eq!(site.world().networks.requests, []);
        let foreign = NetworkProblem::ForeignName {
            host: host(0),
            found_in: name("east"),
            recorded_in: name("default"),
        };
        assert_eq!(site.findings(), [foreign]);
    });
}

#[test]
fn incomplete_scan_only_affects_its_network() {
    simulate(async {
        let site = deployment();
        site.send(0..2, "default", MINUTE).await;
        site.send(2..4, "east", MINUTE).await;
        site.world().networks.lossy.insert("east");
        site.world().serving.retain(|name, _| ![host(0), host(2)].contains(name));
        sleep(40 * MINUTE).await;

        assert_eq!([site.place_of(0).0, site.place_of(2).0], [RecordPhase::Absent, RecordPhase::Serving]);
        assert!(!site.tracker().store.lock().fleet_scan.silent.contains(&host(2)));
        let warnings = site.tracker().warnings().join("\n");
        assert!(warnings.contains("scan of the network `east` is incomplete"), "{warnings}");
        assert!(site.tracker().scan_now().await.is_err());
    });
}

#[test]
fn first_scan_assigns_the_network() {
    simulate(async {
        let site = deployment();
        site.knows(&host(0), credential(START));
        for host in [host(0), host(1)] {
            site.world().serving.insert(host.clone(), String::new());
            site.world().networks.location.insert(host, "east".to_owned());
        }
        sleep(MINUTE).await;
        site.world().networks.impostors.push((host(0), "default"));
        sleep(20 * MINUTE).await;

        assert_eq!([site.place_of(0), site.place_of(1)], [serving("east"), serving("east")]);
        let state = site.tracker().store.lock();
        assert_eq!(serde_json::to_value(state.records.get(&host(0))).unwrap()["network"], "east");
    });
}

#[test]
fn server_without_a_listed_broker_is_found_by_its_token() {
    simulate(async {
        let site = deployment();
        site.world().networks.location.insert(host(0), "east".to_owned());
        site.world().networks.impostors.push((host(0), "default"));
        site.provision(0..1, 20 * SECOND).await;

        assert_eq!(site.place_of(0), serving("east"));
    });
}

#[test]
fn outage_suspends_new_servers_and_frees_their_slots() {
    simulate(async {
        let site = deployment();
        site.world().bad = [0].into();
        assert_eq!(site.send(0..5, "east", SECOND).await, 5);
        site.set_down("east", true);

        assert_eq!(site.send(5..40, "default", 30 * MINUTE).await, 35);
        assert!((0..5).all(|number| site.place_of(number).0 == RecordPhase::Restarting));
        assert!(!site.is_paused() && site.tracker().obstacles().is_empty());
        assert_eq!(
            site.findings(),
            [NetworkProblem::Unreachable { network: name("east"), error: "refused".to_owned() }]
        );

        // The broken server gets its whole time after the outage.
        site.set_down("east", false);
        sleep(MINUTE).await;
        let count = |phase| (0..5).filter(|number| site.place_of(*number).0 == phase).count();
        assert_eq!((count(RecordPhase::Serving), count(RecordPhase::Restarting)), (4, 1));
        sleep(2 * MINUTE).await;
        assert_eq!(count(RecordPhase::Lost), 1);
    });
}

#[test]
fn outage_stops_renewal_only_in_its_network() {
    simulate(async {
        let site = deployment();
        site.send(0..100, "east", 5 * MINUTE).await;
        site.send(100..110, "default", 5 * MINUTE).await;

        // One renewal is in progress, which fills slow start.
        site.request(0..1).await;
        while site.world().networks.requests.is_empty() {
            sleep(SECOND / 10).await;
        }
        site.set_down("east", true);
        sleep(SECOND).await;

        let plan = site.request(1..110).await;
        assert_eq!((plan.plan.hosts, plan.held), (10, 99));
        sleep(40 * MINUTE).await;
        let count =
            |network| site.world().networks.requests.iter().filter(|(name, _)| *name == network).count();
        assert_eq!((count("east"), count("default")), (1, 10));
        assert_eq!((site.place_of(0).0, site.place_of(1)), (RecordPhase::Restarting, serving("east")));
        let summary = site.tracker().forecaster.summary();
        assert_eq!((summary.failed, summary.silent), (0, 0));

        site.set_down("east", false);
        sleep(10 * MINUTE).await;
        assert_eq!((count("east"), site.place_of(0)), (100, serving("east")));
    });
}

#[test]
fn servers_in_an_unreachable_network_count_toward_the_failure_limit() {
    simulate(async {
        let site = deployment();
        site.send(0..1, "east", MINUTE).await;
        site.send(1..2, "default", MINUTE).await;
        site.request(0..1).await;
        while site.world().networks.requests.is_empty() {
            sleep(SECOND / 10).await;
        }
        site.set_down("east", true);

        let options = ReprovisionOptions { max_failures: Some(1), ..ReprovisionOptions::default() };
        site.tracker().renewal.request_reprovision(&[host(1)].into(), options).await;
        sleep(40 * MINUTE).await;
        assert_eq!(site.world().networks.requests, [("east", host(0))]);

        site.set_down("east", false);
        sleep(10 * MINUTE).await;
        assert_eq!(site.world().networks.requests, [("east", host(0)), ("default", host(1))]);
    });
}

#[test]
fn preview_of_a_command_accepts_the_brokers_of_confirmed_servers() {
    simulate(async {
        let site = deployment();
        site.world().networks.brokers.insert(host(0), "alias:4222".to_owned());
        site.provision(0..1, MINUTE).await;
        site.world().networks.location.insert(host(0), "default".to_owned());
        sleep(30 * MINUTE).await;
        assert_eq!(site.place_of(0), serving("default"));

        let sent = serde_json::to_string(&site.tracker().forecaster.confirmed_destinations()).unwrap();
        let confirmed: ConfirmedDestinations = serde_json::from_str(&sent).unwrap();
        for (brokers, would_fail) in [("alias:4222", false), ("typo:4222", true)] {
            let checks = PreflightChecks {
                problems: vec![(PreflightReason::ReplyUnfit, String::new())],
                departure: Some(Departure::UnknownBrokers(brokers.to_owned())),
                ..PreflightChecks::default()
            };
            let mut result = PreflightResult::of_checks(checks, Vec::new(), "web1");
            confirmed.correct(&host(1), &mut result);
            assert_eq!(result.would_fail(), would_fail, "{brokers}");
        }
    });
}

#[test]
fn due_server_does_not_move_to_an_unreachable_network() {
    simulate(async {
        let site = deployment();
        site.send(0..1, "default", MINUTE).await;
        site.direct(0..1, "east");
        site.world().changes =
            vec![PartChange { name: BROKERS.to_owned(), from: None, to: Some("east:4222".to_owned()) }];
        site.set_down("east", true);

        site.world().clock_jump = YEAR * 85 / 100;
        sleep(30 * MINUTE).await;
        assert_eq!(site.world().networks.requests, []);

        site.set_down("east", false);
        sleep(MINUTE).await;
        assert_eq!(site.place_of(0), serving("east"));
    });
}

#[test]
fn expiring_credentials_of_a_network_only_block_its_servers() {
    simulate(async {
        let site = deployment();
        site.send(0..1, "east", MINUTE).await;
        site.send(1..2, "default", MINUTE).await;

        let store = &site.tracker().store;
        let token = OwnCredential { key: "fleet.networks.east.token_file".to_owned(), expires: START + DAY };
        store.lock_mut().note_own_credentials(vec![token], None, store.now());

        assert_eq!(site.tracker().forecaster.with_condition("login_ends"), [host(0)].into());
    });
}

#[test]
fn unmonitored_servers_count_for_nothing() {
    simulate(async {
        let site = deployment();
        assert_eq!(site.send(0..30, "customer", MINUTE).await, 30);
        site.world().clock_jump = 2 * YEAR;
        sleep(40 * MINUTE).await;

        assert!(
            (0..30).all(|number| site.place_of(number) == (RecordPhase::Unverified, "customer".to_owned()))
        );
        let view = site.tracker().view();
        assert_eq!((view.limit, view.unconfirmed), (Some(5), 0));
        assert_eq!((view.credentials.known, view.credentials.stranded), (0, 0));
        assert!(!site.is_paused());
        assert_eq!(site.findings(), [NetworkProblem::Unmonitored { network: name("customer"), servers: 30 }]);

        let forced = ReprovisionOptions { is_forced: true, ..ReprovisionOptions::default() };
        assert_eq!(site.tracker().renewal.request_reprovision(&[host(0)].into(), forced).await.refused, 1);
    });
}

#[test]
fn undeclared_broker_pauses_and_is_named() {
    simulate(async {
        let site = deployment();
        assert_eq!(site.send(0..20, "typo", 10 * MINUTE).await, 5);

        assert!(site.is_paused());
        let undeclared =
            NetworkProblem::Undeclared { brokers: "typo:4222".to_owned(), servers: 5, example: host(0) };
        assert_eq!(site.findings(), [undeclared]);
    });
}

#[test]
fn declaring_a_network_reassigns_its_lost_servers() {
    simulate(async {
        let stored =
            r#"{"version": 7, "phase": "lost", "lost": true, "undeclared_brokers": "customer:4222"}"#;
        let site = deployment();
        let store = &site.tracker().store;
        store.adopt(&mut store.lock_mut(), &host(0), serde_json::from_str(stored).unwrap());

        assert_eq!(site.place_of(0), (RecordPhase::Unverified, "customer".to_owned()));
    });
}

#[test]
fn servers_of_a_removed_network_are_reported_and_left_alone() {
    simulate(async {
        let stored = r#"{"version": 7, "phase": "serving", "network": "asia"}"#;
        let site = deployment();
        let store = &site.tracker().store;
        store.adopt(&mut store.lock_mut(), &host(0), serde_json::from_str(stored).unwrap());
        sleep(40 * MINUTE).await;

        assert_eq!(site.place_of(0), serving("asia"));
        assert_eq!(site.findings(), [NetworkProblem::Removed { network: name("asia"), servers: 1 }]);
    });
}

#[test]
fn snapshot_restores_a_network_that_an_earlier_release_dropped() {
    simulate(async {
        let site = deployment();
        let configuration = [(BROKERS.to_owned(), "nats://east:4222".to_owned())].into();
        let mut snapshot = ServerSnapshot::default();
        snapshot.sent = SentParts::of(&HelperReply { configuration, ..HelperReply::default() });

        let mut record: ServerRecord = serde_json::from_str(r#"{"version": 7, "phase": "serving"}"#).unwrap();
        record.snapshot =
            site.tracker().forecaster.preflight_checker().unwrap().keys().seal(&host(0), &mut snapshot);
        let store = &site.tracker().store;
        store.adopt(&mut store.lock_mut(), &host(0), Some(record));

        assert_eq!(site.place_of(0), serving("east"));
    });
}
