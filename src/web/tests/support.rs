//! A web server on a free port. Tests can change its state, and it records requested changes.

use std::fmt::Write as _;
use std::io::{Read, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quartermaster_actors::broker::LinkState;
use quartermaster_actors::control::{ControlHandle, RunState};
use quartermaster_actors::journal::JournalHandle;
use quartermaster_actors::metrics::{MetricsHandle, MetricsKeeper, Recorder};
use quartermaster_actors::model::{Counts, PausedBy};
use quartermaster_actors::scheduler::{
    FleetOverview, HostPage, HostQuery, HostView, RetriedHosts, SchedulerHandle, SchedulerSnapshot,
};
use quartermaster_actors::service::EndpointKind;
use quartermaster_common::supervise::{AskError, Slot, Supervisor, SupervisorHandle, SupervisorSettings};
use secrecy::SecretString;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::samples;
use crate::api::{
    ApiContext, ApiError, ChangeReport, HostReport, HostsReport, Operation, OperationFuture, RequestFields,
    SelectedHosts, StatusReport, Via, tests as operate,
};
use crate::config::ListenAddress;
use crate::web::*;

pub(crate) const SOON: Duration = Duration::from_secs(20);
pub(crate) const ADMIN: &str = "admin-token-of-the-test";
pub(crate) const READER: &str = "read-token-of-the-test";
pub(crate) const INVITATION: &str = "secret-of-the-invitation";
pub(crate) const WARNING: &str = "everybody can control this instance";

pub(super) struct TestServer {
    pub address: SocketAddr,
    pub run_state: Arc<watch::Sender<RunState>>,
    pub link: Arc<Mutex<LinkState>>,
    pub metrics: MetricsHandle,
    pub supervisor: SupervisorHandle,
    pub desk: Arc<FakeDesk>,
    web: actix_rt::Arbiter,
}

/// A parsed response.
#[derive(Debug)]
pub(super) struct Answer {
    pub status: u16,
    /// In lower case.
    pub head: String,
    pub body: String,
    /// The lines of the head, unchanged.
    pub lines: Vec<String>,
}

impl Answer {
    pub(super) fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// The unchanged value of this header.
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let header = |line: &'_ String| line.to_lowercase().starts_with(&format!("{name}:"));
        self.lines.iter().find(|line| header(line)).and_then(|line| Some(line.split_once(':')?.1.trim()))
    }

    /// The value for the `Cookie` header.
    pub(super) fn cookie(&self) -> String {
        self.header("set-cookie").unwrap().split(';').next().unwrap().to_owned()
    }

    /// The CSRF token in the forms of this page.
    pub(crate) fn csrf(&self) -> String {
        let (_, after) = self.body.split_once("name=\"csrf\" value=\"").expect("a form");
        after.split('"').next().unwrap().to_owned()
    }
}

/// Returns samples and records changes. Everything else comes from an operator without running actors.
#[derive(Default)]
pub(super) struct FakeDesk {
    /// Verbs with their requests.
    pub changes: Mutex<Vec<(&'static str, Value)>>,
    pub is_silent: Mutex<bool>,
    /// The plan that `reprovision` returns, without `dry_run`. Null if no instance has one.
    pub plan: Mutex<Value>,
    /// The servers that the dry runs of `forget` and `remove` select.
    pub selected: Mutex<Vec<&'static str>>,
    /// The IDs of the valid invitations.
    pub invitations: Mutex<Vec<&'static str>>,
    /// Servers in addition to the samples.
    pub more_hosts: Mutex<Vec<HostView>>,
    pub has_no_failures: Mutex<bool>,
    /// The warning of every change.
    pub warning: Mutex<Option<String>>,
}

impl FakeDesk {
    fn hosts(&self) -> Vec<HostView> {
        [samples::hosts(), self.more_hosts.lock().unwrap().clone()].concat()
    }

    fn run(
        &self,
        api: &Arc<ApiContext>,
        operation: &'static Operation,
        mut fields: RequestFields,
    ) -> OperationFuture {
        let sample = operation.check(&mut fields).and_then(|()| match operation.name {
            "overview" if *self.is_silent.lock().unwrap() => {
                Err(ApiError::Unavailable(AskError::Down { slot: "fleet" }))
            }
            "overview" if *self.has_no_failures.lock().unwrap() => Ok(json!(FleetOverview::default())),
            "overview" => Ok(serde_json::to_value(samples::overview()).unwrap()),
            "hosts" => Ok(serde_json::to_value(found(
                self.hosts(),
                &serde_json::from_value(fields.clone().into()).unwrap(),
            ))
            .unwrap()),
            "host" => host(self.hosts(), fields["name"].as_str().unwrap()),
            "invitations" => Ok(invitations(&self.invitations.lock().unwrap())),
            "removed" => Ok(json!({"instance": "prov1.example.net", "machines": [], "total": 0})),
            _ if operation.kind == EndpointKind::Command => self.change(api, operation, fields.clone()),
            _ => Ok(Value::Null),
        });
        match sample {
            Ok(Value::Null) => operation.run(api, fields, Via::Web),
            sample => Box::pin(std::future::ready(sample.map(|sample| sample.to_string().into()))),
        }
    }

    fn change(
        &self,
        api: &ApiContext,
        operation: &'static Operation,
        fields: RequestFields,
    ) -> Result<Value, ApiError> {
        if fields["why"] == "" {
            return Err(ApiError::BadInput { at: "/why".to_owned(), what: "it is required".to_owned() });
        }
        if fields.get("name").is_some_and(|name| name == "a b") {
            return Err(ApiError::BadInput { at: "/name".to_owned(), what: "it has a space".to_owned() });
        }
        if operation.name == "discover" {
            return Err(ApiError::NotNow { state: "paused".to_owned() });
        }
        let host = fields.get("name").map(|name| name.as_str().unwrap().to_owned());
        let hosts = fields.get("names").map_or(12, |names| names.as_array().unwrap().len());
        let invited = (operation.name == "invite").then(|| {
            let mut invitation = invitations(&["c3"])["invitations"][0].take();
            invitation["file"] = INVITATION.into();
            serde_json::from_value(invitation).unwrap()
        });
        let retried = fields.get("cause").map(|_| RetriedHosts { hosts, ..RetriedHosts::default() });
        let mut plan = self.plan.lock().unwrap().clone();
        if plan.is_object() {
            plan["dry_run"] = fields.contains_key("dry_run").into();
        }
        let selected = self.selected.lock().unwrap();
        let names = selected.iter().map(ToString::to_string).collect();
        let preview =
            fields.contains_key("dry_run").then_some(SelectedHosts { hosts: selected.len(), names });
        self.changes.lock().unwrap().push((operation.name, fields.into()));
        let StatusReport { instance, run_state, .. } = api.status();
        let operation = operation.name.to_owned();
        let report = ChangeReport {
            effect: None,
            invited,
            forgotten: None,
            would_forget: preview.clone(),
            left_out: None,
            removed: None,
            would_remove: preview,
            warning: self.warning.lock().unwrap().clone(),
            unsaved: false,
            unreadable_rows: None,
            reprovision: serde_json::from_value(plan).unwrap(),
            instance,
            operation,
            host,
            retried,
            changed: true,
            run_state,
            in_flight: 2,
        };
        Ok(serde_json::to_value(report).unwrap())
    }
}

fn invitations(ids: &[&str]) -> Value {
    let invitation = |id| {
        json!({
            "id": id, "name": "web*", "uses": 1, "used": 0, "expires": 1, "labels": {}, "by": "kim", "ephemeral": false,
        })
    };
    let invitations: Vec<_> = ids.iter().map(invitation).collect();
    json!({"instance": "prov1.example.net", "invitations": invitations, "total": ids.len()})
}

fn found(hosts: Vec<HostView>, query: &HostQuery) -> HostsReport {
    let fits = |host: &HostView| {
        let cause = host.failure.as_ref().map(|failure| &failure.cause);
        let network = host.network.as_ref().map(|network| format!("network={network}"));
        query.state.is_none_or(|state| state == host.state)
            && query.select.iter().all(|selector| Some(selector) == network.as_ref())
            && (query.cause.is_none() || query.cause.as_ref() == cause)
            && query.text.as_ref().is_none_or(|text| host.identity.as_str().contains(text.as_str()))
            && (query.names.is_empty() || query.names.iter().any(|name| host.identity.matches(name)))
    };
    let all: Vec<_> = hosts.into_iter().filter(fits).collect();
    let after =
        |host: &HostView| query.after.as_ref().is_none_or(|after| host.identity.as_str() > after.as_str());
    let total = all.len();
    let mut hosts: Vec<_> = all.into_iter().filter(after).collect();
    // The samples never fit on one page.
    let most = query.most.min(100);
    let next = (hosts.len() > most).then(|| hosts[most - 1].identity.clone());
    hosts.truncate(most);
    HostsReport {
        spellings: None,
        unreadable_rows: None,
        has_rules: false,
        instance: "prov1.example.net".to_owned(),
        page: HostPage { hosts, next, total, shared: 0, is_approximate: false },
        removed: Vec::new(),
    }
}

fn host(hosts: Vec<HostView>, name: &str) -> Result<Value, ApiError> {
    let host = hosts.into_iter().find(|host| host.identity.as_str() == name);
    let now = host.ok_or_else(|| ApiError::UnknownHost { name: name.to_owned() })?;
    let report = HostReport {
        conditions: Vec::new(),
        waiting_request: None,
        proven_key: None,
        protection: None,
        clock_skew: None,
        has_rules: false,
        preflight: None,
        removed: false,
        instance: "prov1.example.net".to_owned(),
        host: name.to_owned(),
        now: Some(now),
        running: None,
        history: samples::history().into_iter().map(Into::into).collect(),
        details: None,
    };
    Ok(serde_json::to_value(report).unwrap())
}

/// Settings with or without an admin token and a read token. Without a read token, everybody may read.
pub(super) fn tokens(admin: bool, read: bool) -> AccessSettings {
    let source = |token: &'static str| -> TokenSource { Arc::new(move || Ok(SecretString::from(token))) };
    AccessSettings {
        admin: admin.then(|| source(ADMIN)),
        read: read.then(|| source(READER)),
        anonymous_read: !read,
        names: vec!["prov1.example.net".to_owned()],
        tls: false,
    }
}

impl TestServer {
    pub(super) async fn open() -> Self {
        Self::open_with(tokens(false, false), None).await
    }

    pub(crate) async fn open_for_admins() -> Self {
        Self::open_with(tokens(true, false), None).await
    }

    pub(crate) async fn open_with(access: AccessSettings, tls: Option<rustls::ServerConfig>) -> Self {
        let recorder = Recorder::new("lab").unwrap();
        let metrics = MetricsHandle::new();
        let keeper = MetricsKeeper::owned(&metrics, &recorder);
        let settings =
            SupervisorSettings { ping_every: Duration::from_millis(20), ..SupervisorSettings::default() };
        let supervisor = Supervisor::launch(settings, vec![Box::new(keeper)], Arc::new(|_| {}));
        let mut states = supervisor.subscribe();
        let running = states.wait_for(quartermaster_common::supervise::SupervisionSnapshot::all_running);
        tokio::time::timeout(SOON, running).await.unwrap().unwrap();

        let link = Arc::new(Mutex::new(connected()));
        let link_read = Arc::clone(&link);
        let run_state = Arc::new(watch::Sender::new(RunState::working()));
        let control = ControlHandle::new(Arc::clone(&run_state), recorder, JournalHandle::in_memory());
        let counts =
            Counts { waiting: 3, provisioning: 2, serving: 9, retrying: 1, failed: 1, ..Counts::default() };
        let (_, fleet) = watch::channel(SchedulerSnapshot { counts, ..SchedulerSnapshot::default() });
        let api = Arc::new(ApiContext {
            control,
            scheduler: SchedulerHandle::new(Slot::new("fleet", 1), fleet),
            link: Arc::new(move || operate::link(link_read.lock().unwrap().clone())),
            warnings: Arc::new(|| vec![WARNING.to_owned()]),
            ..operate::parts(supervisor.clone())
        });
        let desk = Arc::new(FakeDesk::default());
        let (running, runner) = (api.clone(), Arc::clone(&desk));
        let state = WebState {
            metrics: metrics.clone(),
            api,
            run: Arc::new(move |operation, fields| runner.run(&running, operation, fields)),
            access,
        };
        let bound = BoundWeb::bind(ListenAddress::At(([127, 0, 0, 1], 0).into()), false).unwrap();
        let address = bound.addresses[0];
        let web = bound.serve(state, tls).unwrap();
        Self { address, run_state, link, metrics, supervisor, desk, web }
    }

    /// Sends these bytes on a new connection and reads until it is closed.
    pub(super) async fn raw(&self, request: String) -> Answer {
        let address = self.address;
        let read = tokio::task::spawn_blocking(move || {
            let mut stream = TcpStream::connect(address).unwrap();
            stream.set_read_timeout(Some(SOON)).unwrap();
            stream.write_all(request.as_bytes()).unwrap();
            let mut text = String::new();
            stream.read_to_string(&mut text).unwrap();
            text
        });
        let text = read.await.unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no head: {text:?}"));
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        let lines = head.lines().map(str::to_owned).collect();
        Answer { status, head: head.to_lowercase(), body: body.to_owned(), lines }
    }

    /// Sends a request with these additional headers and this body.
    pub(super) async fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Answer {
        let mut request = format!("{method} {path} HTTP/1.1\r\nConnection: close\r\n");
        if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host")) {
            write!(request, "Host: {}\r\n", self.address).unwrap();
        }
        for (name, value) in headers {
            write!(request, "{name}: {value}\r\n").unwrap();
        }
        if !body.is_empty() {
            write!(request, "Content-Length: {}\r\n", body.len()).unwrap();
        }
        self.raw(format!("{request}\r\n{body}")).await
    }

    pub(super) async fn ask(&self, method: &str, path: &str) -> Answer {
        self.send(method, path, &[], "").await
    }

    pub(super) async fn get(&self, path: &str) -> Answer {
        self.ask("GET", path).await
    }

    pub(super) async fn form(&self, path: &str, headers: &[(&str, &str)], fields: &str) -> Answer {
        let mut headers = headers.to_vec();
        headers.push(("Content-Type", "application/x-www-form-urlencoded"));
        self.send("POST", path, &headers, fields).await
    }

    /// Sends a form to `/change`, and loads the page to which it redirects.
    pub(super) async fn submit(&self, cookie: &str, fields: &str) -> Answer {
        let headers = [("Cookie", cookie)];
        let answer = self.form("/change", &headers, fields).await;
        self.send("GET", answer.header("location").unwrap_or_else(|| panic!("{answer:?}")), &headers, "")
            .await
    }

    /// Logs in with this token and returns the cookie.
    pub(super) async fn login(&self, token: &str) -> String {
        let answer = self.form("/login", &[], &format!("who=kim&token={token}")).await;
        assert_eq!((answer.status, answer.header("location")), (303, Some("/")), "{answer:?}");
        answer.cookie()
    }

    pub(super) async fn close(self) {
        self.web.stop();
        // Short, because a test may leave an actor behind that never responds.
        self.supervisor.stop(Duration::from_secs(1)).await;
    }
}

pub(crate) fn connected() -> LinkState {
    LinkState::Connected {
        server: "broker.example.net:4222".to_owned(),
        server_name: "broker".to_owned(),
        max_payload: 1 << 20,
    }
}

pub(crate) fn connecting(last_error: &str, refused: bool) -> LinkState {
    LinkState::Connecting { rounds: 2, last_error: last_error.to_owned(), refused }
}

pub(crate) fn paused() -> RunState {
    let by = PausedBy {
        who: "kim".to_owned(),
        why: "maintenance".to_owned(),
        since: 1_700_000_000,
        automatic: false,
    };
    RunState { paused: Some(Arc::new(by)), ..RunState::working() }
}
