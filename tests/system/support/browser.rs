//! Controls a real headless browser with its driver. Both end with the test.

use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use fantoccini::wd::WebDriverCompatibleCommand;
use fantoccini::{Client, ClientBuilder, Locator};
use hyper_util::client::legacy::connect::HttpConnector;
use quartermaster_test_support::require;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::{Value, json};
use tempfile::TempDir;
use url::Url;

/// Time limit for a change of the page, much longer than on an idle machine.
const LIMIT: Duration = Duration::from_mins(1);

/// The browsers of this machine.
pub struct Browsers {
    chromium: PathBuf,
    chromedriver: PathBuf,
    /// A text browser for terminals.
    pub w3m: PathBuf,
}

/// The browsers, found or downloaded once per test run. `None`, with a message, if there are none.
pub fn browsers() -> &'static Browsers {
    static FOUND: OnceLock<Browsers> = OnceLock::new();
    FOUND.get_or_init(|| {
        let paths: Vec<PathBuf> = require::fetched("chromium").lines().map(PathBuf::from).collect();
        let [chromium, chromedriver, w3m] = paths.try_into().unwrap();
        Browsers { chromium, chromedriver, w3m }
    })
}

/// A ChromeDriver command that is not part of the WebDriver standard.
#[derive(Debug)]
struct ChromeCommand {
    path: &'static str,
    body: Value,
}

impl WebDriverCompatibleCommand for ChromeCommand {
    fn endpoint(&self, base: &Url, session: Option<&str>) -> Result<Url, url::ParseError> {
        base.join(&format!("session/{}/{}", session.unwrap(), self.path))
    }

    fn method_and_body(&self, _: &Url) -> (http::Method, Option<String>) {
        (http::Method::POST, Some(self.body.to_string()))
    }
}

/// One browser with one window.
pub struct Browser {
    pub driver: Client,
    chromedriver: Child,
    chromium: Option<Pid>,
    _profile: TempDir,
}

impl Browser {
    /// Starts the browser and its driver.
    pub async fn start(browsers: &Browsers) -> Self {
        let profile = tempfile::tempdir().unwrap();
        let mut chromedriver = Command::new(&browsers.chromedriver)
            .args(["--port=0", "--allowed-ips=127.0.0.1"])
            // Temporary files of the browser are deleted with the profile.
            .env("TMPDIR", profile.path())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .unwrap();
        let output = BufReader::new(chromedriver.stdout.take().unwrap());
        let port = tokio::task::spawn_blocking(move || {
            let mut lines = output.lines().map_while(Result::ok);
            let said = lines.find_map(|line| Some(line.split_once("successfully on port ")?.1.to_owned()));
            // Keep reading, so that it never writes to a closed pipe.
            std::thread::spawn(move || lines.for_each(drop));
            said.unwrap().trim_end_matches('.').parse::<u16>().unwrap()
        })
        .await
        .unwrap();
        let arguments = [
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--disable-background-networking",
            "--disable-component-update",
            "--no-first-run",
            "--hide-scrollbars",
            "--window-size=1280,900",
            &format!("--user-data-dir={}", profile.path().display()),
        ];
        let capabilities = json!({
            "browserName": "chrome",
            "goog:chromeOptions": {"binary": browsers.chromium, "args": arguments},
            "goog:loggingPrefs": {"browser": "ALL", "performance": "ALL"},
            // The test's certificate authority isn't trusted.
            "acceptInsecureCerts": true,
        });
        let driver = ClientBuilder::new(HttpConnector::new())
            .capabilities(capabilities.as_object().unwrap().clone())
            .connect(&format!("http://127.0.0.1:{port}"))
            .await
            .unwrap();
        let mut browser = Self { driver, chromedriver, chromium: None, _profile: profile };
        // Discard the requests and messages of the browser's start page.
        browser.go("about:blank").await;
        browser.requests().await;
        browser.complaints().await;
        let process = browser.cdp("SystemInfo.getProcessInfo", json!({})).await;
        let is_main = |process: &&Value| process["type"] == "browser";
        let id = process["processInfo"].as_array().and_then(|all| all.iter().find(is_main)?["id"].as_i64());
        browser.chromium = id.and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        browser
    }

    /// Sends a command of the Chrome DevTools Protocol.
    pub async fn cdp(&self, command: &str, parameters: Value) -> Value {
        let body = json!({"cmd": command, "params": parameters});
        self.driver.issue_cmd(ChromeCommand { path: "goog/cdp/execute", body }).await.unwrap_or_else(
            |error| {
                // Not every build has this command. In that case, the browser ends with the driver.
                assert!(command.starts_with("SystemInfo"), "{command}: {error}");
                Value::Null
            },
        )
    }

    /// Opens a page and waits until it is loaded.
    pub async fn go(&self, url: &str) {
        self.driver.goto(url).await.unwrap();
    }

    /// The visible text of the first matching element; empty if there is none.
    pub async fn text(&self, selector: &str) -> String {
        let Ok(element) = self.driver.find(Locator::Css(selector)).await else { return String::new() };
        element.text().await.unwrap_or_default()
    }

    /// Repeats an action until it succeeds, because parts of a live page are replaced at any time.
    async fn patiently(&self, what: &str, done: impl AsyncFn() -> bool) {
        let end = Instant::now() + LIMIT;
        while !done().await {
            assert!(Instant::now() < end, "{what}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Clicks the first matching element.
    pub async fn click(&self, selector: &str) {
        let clicked = async || self.driver.find(Locator::Css(selector)).await?.click().await;
        // On a busy machine, a live part can be replaced between finding and clicking. This script does both, if nothing covers it.
        let at_once = format!(
            "(one => {{ if (!one) return false; one.scrollIntoView({{block: 'center'}}); const box = one.getClientRects()[0]; \
             const hit = !!box && one.contains(document.elementFromPoint(box.x + box.width / 2, box.y + box.height / 2)); \
             if (hit) one.click(); return hit; }})(document.querySelector({}))",
            json!(selector)
        );
        let done = async || match clicked().await {
            Err(error) if error.is_stale_element_reference() => self.value(&at_once).await == true,
            result => result.is_ok(),
        };
        self.patiently(&format!("{selector} cannot be clicked on"), done).await;
    }

    /// Presses the Enter key in the first matching element.
    pub async fn press_enter(&self, selector: &str) {
        self.driver.find(Locator::Css(selector)).await.unwrap().send_keys("\u{e007}").await.unwrap();
    }

    /// Types into the first matching element.
    pub async fn enter(&self, selector: &str, text: &str) {
        let typed = async || {
            let element = self.driver.find(Locator::Css(selector)).await?;
            element.clear().await?;
            element.send_keys(text).await?;
            element.prop("value").await
        };
        let is_there = async || typed().await.is_ok_and(|value| value.as_deref() == Some(text));
        self.patiently(&format!("nothing can be typed into {selector}"), is_there).await;
    }

    /// The value of a JavaScript expression.
    pub async fn value(&self, expression: &str) -> Value {
        self.driver.execute(&format!("return {expression};"), Vec::new()).await.unwrap()
    }

    /// Waits until an element contains this text.
    pub async fn until(&self, selector: &str, words: &str) {
        let end = Instant::now() + LIMIT;
        loop {
            let text = self.text(selector).await;
            if text.contains(words) {
                return;
            }
            assert!(Instant::now() < end, "{selector} does not say {words:?} but {text:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Serious and critical accessibility problems found by axe-core, each with its element.
    pub async fn barriers(&self, axe: &str) -> Vec<String> {
        const RUN: &str = "const done = arguments[arguments.length - 1]; \
            const told = (fault) => fault.nodes.map((node) => `${fault.impact} ${fault.id}: ${node.target} ${node.failureSummary}`); \
            axe.run({ resultTypes: ['violations'] }).then( \
              (found) => done(found.violations.filter((fault) => /serious|critical/.test(fault.impact)).flatMap(told)), \
              (error) => done([`${error}`]));";
        self.driver.execute(axe, Vec::new()).await.unwrap();
        serde_json::from_value(self.driver.execute_async(RUN, Vec::new()).await.unwrap()).unwrap()
    }

    /// Waits until no element matches.
    pub async fn until_gone(&self, selector: &str) {
        let is_gone =
            async || self.driver.find_all(Locator::Css(selector)).await.is_ok_and(|all| all.is_empty());
        self.patiently(&format!("{selector} stays"), is_gone).await;
    }

    /// Waits until an element's text changes.
    pub async fn until_changed(&self, selector: &str) {
        let before = self.text(selector).await;
        self.patiently(&format!("{selector} stays {before:?}"), async || self.text(selector).await != before)
            .await;
    }

    /// The entries that this log has gained since it was last read.
    async fn log(&self, kind: &str) -> Vec<Value> {
        let command = ChromeCommand { path: "se/log", body: json!({"type": kind}) };
        serde_json::from_value(self.driver.issue_cmd(command).await.unwrap()).unwrap()
    }

    /// New browser messages: script errors, violations of the security policy, and failed requests.
    pub async fn complaints(&self) -> Vec<String> {
        let log = self.log("browser").await;
        log.iter()
            .filter(|entry| entry["level"] != "INFO" && entry["level"] != "DEBUG")
            .map(|entry| entry["message"].as_str().unwrap().to_owned())
            .collect()
    }

    /// URLs of all requests since the last call.
    pub async fn requests(&self) -> Vec<String> {
        let log = self.log("performance").await;
        let url = |message: &str| {
            let event: Value = serde_json::from_str(message).ok()?;
            let sent = event["message"]["method"] == "Network.requestWillBeSent";
            sent.then(|| event["message"]["params"]["request"]["url"].as_str().map(str::to_owned))?
        };
        log.iter().filter_map(|entry| url(entry["message"].as_str()?)).collect()
    }

    /// Sets the window size and the preferred colour scheme (`dark` or `light`).
    pub async fn looks(&self, width: u32, height: u32, scheme: &str) {
        let mobile = width < 500;
        let metrics = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": mobile});
        self.cdp("Emulation.setDeviceMetricsOverride", metrics).await;
        let taste = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.cdp("Emulation.setEmulatedMedia", taste).await;
    }

    /// For `make pictures`: saves the page for a desktop and a phone, light and dark, in target/tmp/pictures.
    pub async fn save_every_look(&self, name: &str) {
        if std::env::var_os("QM_PICTURES").is_none() {
            return;
        }
        let folder = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("pictures");
        std::fs::create_dir_all(&folder).unwrap();
        for (width, height) in [(360, 740), (1180, 900)] {
            for scheme in ["dark", "light"] {
                self.looks(width, height, scheme).await;
                let whole = self.value("document.documentElement.scrollHeight").await.as_u64().unwrap();
                self.looks(width, whole.min(4000).try_into().unwrap(), scheme).await;
                std::fs::write(folder.join(format!("{name}-{width}-{scheme}.png")), self.picture().await)
                    .unwrap();
            }
        }
    }

    /// A screenshot as PNG.
    pub async fn picture(&self) -> Vec<u8> {
        self.driver.screenshot().await.unwrap()
    }

    /// Ends the browser and its driver.
    pub async fn quit(self) {
        self.driver.clone().close().await.unwrap();
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if let Some(chromium) = self.chromium {
            let _ = kill_process(chromium, Signal::KILL);
        }
        let _ = kill_process_group(Pid::from_child(&self.chromedriver), Signal::KILL);
        let _ = self.chromedriver.wait();
    }
}
