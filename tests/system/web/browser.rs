//! Tests the web page in a real browser with a running provisioner: live updates, requests only to its own origin, search,
//! history, and pause, resume and retry for admins. Also on a phone, in dark mode, without scripts and in a terminal.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quartermaster_emulator::emulate::{
    EmulatorSettings, Fleet, Network, NetworkFiles, PrepareSettings, prepare,
};
use quartermaster_test_support::files::{write_private, write_program};
use quartermaster_test_support::require;
use serde_json::{Value, json};

use crate::support::browser::{Browser, browsers};
use crate::support::{Broker, BrokerOptions, Daemon, append, eventually, replace};

pub const TOKEN: &str = "a-token-that-only-the-test-knows";

/// The helper's message for servers that it rejects.
const REFUSED: &str = "no record in the asset database";

pub struct Watched {
    _broker: Broker,
    pub daemon: Daemon,
    files: NetworkFiles,
    url: String,
    fleet_url: String,
    _dir: tempfile::TempDir,
}

impl Watched {
    pub async fn start(helper_seconds: &str) -> Self {
        Self::start_with(helper_seconds, "").await
    }

    pub async fn start_with(helper_seconds: &str, yaml: &str) -> Self {
        let broker = BrokerOptions::new().start();
        let dir = tempfile::tempdir().unwrap();
        let settings = PrepareSettings {
            broker: format!("127.0.0.1:{}", broker.port()),
            seed: Some(9),
            workers: Some(4),
            ..PrepareSettings::default()
        };
        let files = prepare(dir.path(), &settings).unwrap().plain;
        picky(&files.helper, helper_seconds);
        // Use a relative path, because screenshots show it. The process's working directory is this one.
        replace(&files.config, files.helper.to_str().unwrap(), "./helper.sh");
        let token = files.dir.join("admin.token");
        write_private(&token, TOKEN);
        replace(&files.config, "site: emulated", "site: lab");
        let web = format!(
            "listen: 127.0.0.1:0\nin_flight: 24\nretry:\n  first: 10m\nweb:\n  anonymous_read: true\n  admin_token_file: {}\n",
            token.display()
        );
        append(&files.config, &(web + yaml));
        let mut daemon = Daemon::start(&files);
        daemon.listens().await;
        let url = daemon.web_url();
        let fleet_url = broker.url();
        Self { _broker: broker, daemon, files, url, fleet_url, _dir: dir }
    }

    pub async fn fleet(&self, servers: usize, ramp: Duration) -> Fleet {
        self.fleet_with(servers, |settings| settings.ramp = ramp).await
    }

    pub async fn fleet_with(&self, servers: usize, change: impl FnOnce(&mut EmulatorSettings)) -> Fleet {
        let network = Network::load(&self.files.dir).unwrap();
        let mut settings = EmulatorSettings::new(network, self.fleet_url.clone(), servers);
        settings.tls = false;
        change(&mut settings);
        settings.restart_delay = Some(Duration::from_millis(50));
        Fleet::start(settings).await.unwrap()
    }

    pub fn status(&self) -> Value {
        serde_json::from_str(&self.daemon.get("/api/v1/status").1).unwrap()
    }

    fn history(&self, host: &str) -> Vec<Value> {
        let (_, report) = self.daemon.get(&format!("/api/v1/hosts/{host}"));
        let report: Value = serde_json::from_str(&report).unwrap();
        report["history"].as_array().cloned().unwrap_or_default()
    }

    pub fn page(&self, path: &str) -> String {
        format!("{}{path}", self.url)
    }
}

/// Makes the helper reject a few servers, including node3, with a message of three lines. For the others it takes this long.
fn picky(helper: &Path, seconds: &str) {
    let kind = helper.with_extension("kind");
    std::fs::rename(helper, &kind).unwrap();
    let script = format!(
        "#!/bin/sh\ninput=$(cat)\ncase \"$input\" in\n*'\"node3.example.net\"'*|*'\"node3'?'3.example.net\"'*)\n  \
         echo 'asking assets.example.net' >&2\n  echo 'HTTP 404 in 12 ms' >&2\n  echo '{REFUSED}' >&2\n  exit 1 ;;\nesac\n\
         sleep {seconds}\nprintf '%s' \"$input\" | {}\n",
        kind.display()
    );
    write_program(helper, script);
}

#[actix::test]
async fn the_page_lives_finds_hosts_and_obeys_an_admin() {
    let browsers = browsers();
    let watched = Watched::start("0").await;
    let browser = Browser::start(browsers).await;

    // The page updates itself.
    browser.go(&watched.url).await;
    browser.value("window.stays = true").await;
    browser.until("#live", "live").await;
    let fleet = watched.fleet(12, Duration::ZERO).await;
    browser.until("#failures", "node3.example.net").await;
    browser.until("#failures", REFUSED).await;
    browser.until("#states li.serving", "11").await;
    assert_eq!(browser.value("window.stays").await, json!(true), "without being loaded anew");
    let title = browser.driver.title().await.unwrap();
    assert!(title.starts_with("Working · "), "{title}");

    // A server's facts can be expanded, and stay expanded after an update.
    browser.click("#failures a.host").await;
    browser.until("#history pre", "HTTP 404 in 12 ms").await;
    browser.click("#details summary").await;
    browser.value("document.activeElement.blur()").await;
    browser.value("(document.querySelector('#details .pairs').id = 'old')").await;
    let fresh = "document.querySelector('#details .pairs').id !== 'old' && document.querySelector('#details details').open";
    let mut unfolded = false;
    for _ in 0..600 {
        unfolded = browser.value(fresh).await == json!(true);
        if unfolded {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(unfolded, "the part was replaced and its words stayed unfolded");

    // Search, and a host's history.
    browser.enter("#find", "node3").await;
    browser.click(".search button").await;
    browser.until(".found", "1 server").await;
    browser.click("table.hosts a.host").await;
    browser.until("h1", "node3.example.net").await;
    browser.until("#history .attempt", "failed").await;
    browser.until("#history .attempt", "helper").await;
    let seen = browser.text("main").await;
    assert!(seen.contains("Retrying") && seen.contains(REFUSED) && !seen.contains("Retry now"), "{seen}");

    // Hosts' pages update themselves, too.
    browser.value("window.stays = true").await;
    browser.until_changed(".facts").await;
    assert_eq!(browser.value("window.stays").await, json!(true), "without being loaded anew");
    browser.go(&watched.page("/hosts?cause=helper")).await;
    browser.until(".found", "1 server").await;
    browser.until_changed("#list tbody").await;
    assert_eq!(browser.complaints().await, Vec::<String>::new());

    // Log in with a wrong token, then with the right one.
    browser.go(&watched.page("/login")).await;
    log_in(&browser, "not-the-token-of-this-test").await;
    browser.until("[role=alert]", "the token is wrong").await;
    browser.enter("#token", TOKEN).await;
    browser.click("main button").await;
    browser.until(".person", "kim@ops").await;
    assert!(!browser.driver.current_url().await.unwrap().as_str().contains("token"));
    let visible = browser.value("document.cookie").await;
    assert_eq!(visible, json!(""), "no script can read the cookie");

    assert_header_has_one_line(&browser).await;

    // Pause and resume.
    browser.enter("#why", "broker <upgrade>").await;
    browser.click("button[value=pause]").await;
    browser.until("#state", "Paused").await;
    browser.until("#notices", "Paused by kim@ops").await;
    browser.until("#notices", "broker <upgrade>").await;
    assert_eq!(watched.status()["run_state"]["paused"]["who"], "kim@ops");
    browser.click("button[value=resume]").await;
    browser.until("#state", "Working").await;
    assert_eq!(watched.status()["run_state"]["paused"], Value::Null);

    // Retry immediately, although the first retry delay is ten minutes.
    let before = watched.history("node3.example.net").len();
    browser.click("#failures button[name=cause]").await;
    browser.until(".notice.good", "A retry was requested for 1 server.").await;
    eventually("node3 is tried again", || watched.history("node3.example.net").len() > before).await;
    browser.go(&watched.page("/hosts/node3.example.net")).await;
    browser.enter("#why", "the record is there now").await;
    browser.click("button[name='confirm.retry']").await;
    browser.until(".notice.good", "A retry was requested.").await;
    let log = watched.daemon.stderr();
    assert!(
        log.contains("the record is there now") && !log.contains(TOKEN),
        "logged with who and why, never with the token"
    );

    browser.click(".person button").await;
    browser.until("a.person", "Log in").await;

    // There were no requests to other origins, and only the wrong token was rejected.
    let foreign: Vec<_> =
        browser.requests().await.into_iter().filter(|url| !url.starts_with(&watched.url)).collect();
    assert_eq!(foreign, Vec::<String>::new());
    let complaints = browser.complaints().await;
    assert!(complaints.iter().all(|line| line.contains("/login") && line.contains("401")), "{complaints:#?}");

    browser.quit().await;
    fleet.stop().await;
}

pub async fn log_in(browser: &Browser, token: &str) {
    browser.enter("#who", "kim@ops").await;
    browser.enter("#token", token).await;
    browser.click("main button").await;
}

/// The height of header and verdict, in pixels.
async fn content_top(browser: &Browser) -> u64 {
    browser.value("document.querySelector('main').offsetTop").await.as_u64().unwrap()
}

/// Checks that the header has one line on desktops, and that nothing leaves it.
pub async fn assert_header_has_one_line(browser: &Browser) {
    const MEASURE: &str =
        "(header => [header.offsetHeight, header.scrollWidth])(document.querySelector('header'))";

    for width in [1024, 1180, 1280, 1920] {
        browser.looks(width, 900, "light").await;
        let size = browser.value(MEASURE).await;
        let fits = size[0].as_u64().unwrap() <= 60 && size[1].as_u64().unwrap() <= u64::from(width);
        assert!(fits, "at {width} px, the header's height and width are {size}");
    }
}

#[actix::test]
async fn the_page_fits_a_phone_and_works_without_scripts_and_in_a_terminal() {
    let browsers = browsers();
    let watched = Watched::start("0").await;
    let fleet = watched.fleet(12, Duration::ZERO).await;
    eventually("all but one are provisioned", || watched.status()["fleet"]["provisioned_total"] == 11).await;
    let browser = Browser::start(browsers).await;

    let pages = [
        "/",
        "/hosts",
        "/hosts/node3.example.net",
        "/outdated",
        "/runbook",
        "/docs/control.md",
        "/login",
        "/hosts?q=nobody",
    ];
    for scheme in ["light", "dark"] {
        browser.looks(360, 740, scheme).await;
        for page in pages {
            browser.go(&watched.page(page)).await;
            let wide = browser.value("document.documentElement.scrollWidth").await;
            assert!(wide.as_i64().unwrap() <= 360, "{page} is {wide} wide in {scheme}");
            let top = content_top(&browser).await;
            assert!(top <= 740 * 30 / 100, "the content of {page} begins at {top}");
        }
    }
    let dark = browser.value("getComputedStyle(document.body).backgroundColor").await;
    browser.looks(360, 740, "light").await;
    assert_ne!(browser.value("getComputedStyle(document.body).backgroundColor").await, dark);

    // Without scripts, forms still work and the page is refreshed by hand.
    browser.cdp("Emulation.setScriptExecutionDisabled", json!({"value": true})).await;
    browser.go(&watched.page("/login")).await;
    log_in(&browser, TOKEN).await;
    browser.until(".person", "Log out").await;
    browser.go(&watched.page("/hosts?q=node1*+node3.example.net")).await;
    browser.until(".found", "5 servers").await;
    browser.click("thead a[href$='sort=state']").await;
    browser.until("th[aria-sort=ascending]", "State").await;
    browser.until("tbody tr", "node3.example.net").await;
    browser.until(".found", "5 servers").await;

    browser.go(&watched.page("/")).await;
    browser.enter("#why", "a look").await;
    browser.click("button[value=pause]").await;
    browser.until("#state", "Paused").await;
    let top = content_top(&browser).await;
    assert!(top <= 740 * 40 / 100, "with a cause and a button, the content begins at {top}");
    browser.click("button[value=resume]").await;
    browser.until("#state", "Working").await;
    browser.click("#refresh").await;
    browser.until("#failures", REFUSED).await;
    browser.quit().await;

    let terminal = |page: &str| {
        let mut command = Command::new(&browsers.w3m);
        command.args(["-dump", "-cols", "100", "-o", "use_proxy=0"]).arg(watched.page(page));
        let home = watched.files.dir.join("home");
        let run = command.env("HOME", home).output().unwrap();
        String::from_utf8(run.stdout).unwrap()
    };
    let front = terminal("/");
    // They are next to each other in a table, so their order may vary.
    for failure in ["node3.example.net", REFUSED] {
        let order = [
            "Working",
            "failed for 1 server",
            "Failures by cause",
            failure,
            "Servers by state",
            "Rate",
            "Broker",
            "Refresh",
        ];
        let place = |words: &&str| front.rfind(*words).unwrap_or_else(|| panic!("{words}: {front}"));
        assert!(order.iter().map(place).is_sorted(), "{front}");
    }
    assert!(terminal("/hosts/node3.example.net").contains("Attempt 1"));
    assert!(terminal("/hosts?q=node3").contains("1 server"));
    fleet.stop().await;
}

/// Not a test: creates the screenshots for the documentation in the directory `QM_PICTURES`, and those of all pages in
/// target/tmp/pictures.
#[actix::test]
#[ignore = "on request"]
async fn pictures_for_the_docs_are_drawn_on_request() {
    let Ok(folder) = std::env::var("QM_PICTURES") else { require::skip("needs a directory in QM_PICTURES") };
    let browsers = browsers();
    let watched = Watched::start("0.3").await;
    let fleet = watched
        .fleet_with(400, |settings| {
            settings.ramp = Duration::from_secs(50);
            settings.facts =
                json!({"role": "web", "os": {"name": "Debian", "release": "12"}, "db_password": "x"})
                    .to_string();
            settings.faults =
                quartermaster_emulator::emulate::FaultPlan::parse("jwt_expired=0.02,signature_wrong=0.005")
                    .unwrap();
        })
        .await;
    let browser = Browser::start(browsers).await;
    tokio::time::sleep(Duration::from_secs(42)).await;
    browser.go(&watched.page("/login")).await;
    browser.save_every_look("login").await;
    log_in(&browser, TOKEN).await;
    let draw = async |name: &str, page: &str, size: (u32, u32), scheme: &str| {
        browser.looks(size.0, size.1, scheme).await;
        browser.go(&watched.page(page)).await;
        browser.until("#live", "live").await;
        std::fs::write(Path::new(&folder).join(name), browser.picture().await).unwrap();
    };
    draw("fleet.png", "/?range=15m", (1180, 960), "light").await;
    draw("fleet-dark.png", "/?range=15m", (1180, 960), "dark").await;
    draw("phone.png", "/", (360, 740), "dark").await;
    draw("host.png", "/hosts/node3.example.net", (1180, 760), "light").await;
    for (name, page) in [
        ("fleet", "/"),
        ("hosts", "/hosts"),
        ("serving", "/hosts/node1.example.net"),
        ("failing", "/hosts/node3.example.net"),
        ("runbook", "/runbook"),
        ("unknown", "/hosts/nobody"),
    ] {
        browser.go(&watched.page(page)).await;
        browser
            .value("document.querySelectorAll('#details details').forEach((one) => one.open = true)")
            .await;
        browser.save_every_look(name).await;
    }
    browser.quit().await;
    fleet.stop().await;
}
