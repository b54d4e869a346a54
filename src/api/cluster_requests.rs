//! Runs a request of the web UI or the HTTP API on all instances of a cluster and merges their responses, so that
//! any instance shows the whole fleet. Commands don't need this, because they send their requests to all instances
//! themselves.
//!
//! Each server is counted once. A server in provisioning mode is listed by the instance that works on it. A
//! provisioned server has a record (its stored state), which several instances may share.
//!
//! A change runs on this instance first, and any error other than an unknown server ends it there. Otherwise the
//! change succeeds if it succeeds on any instance.

use std::sync::Arc;

use futures::future::join_all;
use quartermaster_actors::journal::ServerDetails;
use quartermaster_actors::model::Counts;
use quartermaster_actors::scheduler::{FleetOverview, HostQuery, HostView};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::client::{InstanceReply, append_pages, first_page_request};
use super::operation::{bad_input, encoded, parse_request};
use super::{
    ADMIN_HOSTS, ApiContext, ApiError, ChangeReport, HealthSummary, HostReport, HostsReport, InstanceReports,
    Operation, OperationFuture, Peers, RequestFields, StatusReply, UnreadableRows, Via,
};

/// One request of the web listener.
struct ClusterRequest {
    api: Arc<ApiContext>,
    peers: Arc<Peers>,
    operation: &'static Operation,
    fields: RequestFields,
}

/// Runs an operation for the web listener. Operations that concern servers also run on the other instances of the
/// cluster.
pub(crate) fn run_for_cluster(
    api: &Arc<ApiContext>,
    operation: &'static Operation,
    mut fields: RequestFields,
) -> OperationFuture {
    let api = Arc::clone(api);
    Box::pin(async move {
        operation.check(&mut fields)?;
        api.resolve_names(operation, &mut fields).await?;

        let Some(peers) = api.peers.clone() else { return operation.run(&api, fields, Via::Web).await };
        let request = ClusterRequest { api, peers, operation, fields };
        match operation.name {
            "status" => encoded(&request.status().await?),
            "overview" => encoded(&request.overview().await?),
            "hosts" | ADMIN_HOSTS => encoded(&request.hosts().await?),
            "host" => encoded(&request.host().await?),
            "retry" | "forget" | "accept" | "remove" => encoded(&request.change().await?),
            "reprovision" => encoded(&request.reprovision().await?),
            _ => operation.run(&request.api, request.fields, Via::Web).await,
        }
    })
}

impl ClusterRequest {
    async fn own_response<T: DeserializeOwned>(&self) -> Result<T, ApiError> {
        let response = self.operation.run(&self.api, self.fields.clone(), Via::Web).await?;
        serde_json::from_slice(&response).or_else(|error| bad_input("", error.to_string()))
    }

    /// Decodes the reply of another instance. An error counts as a missing reply, unless it says that the server is
    /// unknown or `committed` (between its configuration and its restart).
    fn read<T: DeserializeOwned>(&self, reply: &InstanceReply) -> Option<T> {
        let response = reply.body.as_ref().ok().and_then(|body| T::deserialize(body).ok());
        if response.is_none() && !reply.is_unknown_host() && !reply.is_committed() {
            self.peers.note_silent(reply.instance.clone());
        }
        response
    }

    async fn peer_responses<T: DeserializeOwned>(&self, operation: &'static str) -> Vec<T> {
        let replies = self.peers.ask_all(operation, &self.fields, false).await;
        replies.iter().filter_map(|reply| self.read(reply)).collect()
    }

    async fn status(&self) -> Result<StatusReply, ApiError> {
        // Instances that share the work are listed in `claims`. A new one must be found before we ask.
        let claims = (self.api.cluster)().claims;
        self.peers.expect_members(claims.map_or_default(|claims| claims.members));

        let others: Vec<StatusReply> = self.peer_responses("status").await;
        // An instance that was too busy to describe its servers is reported like one that did not respond.
        for busy in others.iter().filter(|other| other.overview.is_none()) {
            self.peers.note_silent(busy.status.instance.clone());
        }

        let mut reply: StatusReply = self.own_response().await?;
        let overview = joined_overview(&reply, &others);
        reply.status.fleet.own = Some(reply.status.fleet.counts);
        reply.status.fleet.counts = overview.counts;
        if reply.overview.is_some() {
            reply.overview = Some(overview);
        }
        reply.others = others.into_iter().map(|other| other.status).collect();
        Ok(reply.with_health_summary(self.peers.reaches_all()))
    }

    async fn overview(&self) -> Result<FleetOverview, ApiError> {
        let others: Vec<StatusReply> = self.peer_responses("status").await;
        let overview = Some(self.own_response().await?);
        let own =
            StatusReply { status: self.api.status(), overview, others: Vec::new(), health_summary: None };
        Ok(joined_overview(&own, &others))
    }

    async fn hosts(&self) -> Result<HostsReport, ApiError> {
        let mut own: HostsReport = self.own_response().await?;
        let query: HostQuery = parse_request(self.fields.clone())?;

        let names = self.peers.names().await;
        let reports = join_all(names.into_iter().map(|name| self.page_of(name, &query))).await;
        let (pages, unreadable_rows): (Vec<_>, Vec<_>) =
            reports.into_iter().flatten().map(|report| (report.page, report.unreadable_rows)).unzip();

        own.page.join(pages, &query);
        own.unreadable_rows =
            UnreadableRows::join(unreadable_rows.into_iter().flatten().chain(own.unreadable_rows));
        own.removed = self.api.removed_among(&own.page.hosts);
        Ok(own)
    }

    /// The page of another instance, in as many messages as it takes.
    async fn page_of(&self, name: String, query: &HostQuery) -> Option<HostsReport> {
        // Looking up rows may take as long as a change.
        let is_slow = self.operation.name == ADMIN_HOSTS;
        let ask = |fields| self.peers.ask(name.clone(), self.operation.name, fields, is_slow);
        let mut reply = ask(first_page_request(&self.fields, query.page_size())).await?;
        if let Ok(body) = &mut reply.body
            && let Err(failure) = append_pages(body, &self.fields, query.page_size(), ask).await
        {
            reply = failure?;
        }
        self.read(&reply)
    }

    /// The state from the instance that knows most about the server, with the history from all of them.
    async fn host(&self) -> Result<HostReport, ApiError> {
        let own = self.own_response::<HostReport>().await;
        if own.as_ref().is_err_and(ends_request) {
            return own;
        }
        let mut reports: Vec<HostReport> =
            own.iter().cloned().chain(self.peer_responses("host").await).collect();

        let mut history: Vec<_> =
            reports.iter_mut().flat_map(|report| std::mem::take(&mut report.history)).collect();
        history.sort_by_key(|attempt| attempt.record.began_ms);
        let details = reports.iter_mut().filter_map(|report| report.details.take()).reduce(latest_details);
        let clock_skew = reports.iter_mut().find_map(|report| report.clock_skew.take());
        let waiting_request = reports.iter_mut().find_map(|report| report.waiting_request.take());

        // The lowest rank is that of the instance that works on the server, or has done so.
        let best = reports
            .into_iter()
            .min_by_key(|report| (report.now.is_none(), report.now.as_ref().map(HostView::rank)));
        match best {
            Some(best) => Ok(HostReport { history, details, waiting_request, clock_skew, ..best }),
            None => own,
        }
    }

    /// Only one instance reprovisions servers. If that is another instance, the response is its report or its
    /// refusal of the input. Its other errors become a warning.
    async fn reprovision(&self) -> Result<ChangeReport, ApiError> {
        let mut own: ChangeReport = self.own_response().await?;
        let cancels = self.fields.get("cancel") == Some(&Value::Bool(true));
        if own.reprovision.is_some() || cancels {
            return Ok(own);
        }

        let mut refusal = None;
        for reply in self.peers.ask_all(self.operation.name, &self.fields, true).await {
            if let Err(error) = &reply.body {
                refusal = refusal.or_else(|| error.as_bad_input());
                own.warning = Some(format!("{}: {}", reply.instance, error.message));
            } else if let Some(other) = self.read::<ChangeReport>(&reply)
                && other.reprovision.is_some()
            {
                return Ok(other);
            }
        }

        own.warning = own.warning.or_else(|| self.peers.warning());
        refusal.map_or(Ok(own), Err)
    }

    /// Makes a change on every instance that knows the servers. Each instance writes its own audit record.
    async fn change(&self) -> Result<ChangeReport, ApiError> {
        let mut result = self.own_response::<ChangeReport>().await;
        if result.as_ref().is_err_and(ends_request) {
            return result;
        }

        for reply in self.peers.ask_all(self.operation.name, &self.fields, true).await {
            // A success on any instance wins. Otherwise `Committed`, from the instance that has the server, says more
            // than our `UnknownHost`.
            result = match (result, self.read::<ChangeReport>(&reply)) {
                (Err(ApiError::UnknownHost { name }), None) if reply.is_committed() => {
                    Err(ApiError::Committed { name })
                }
                (unchanged, None) => unchanged,
                (Err(_), Some(other)) => Ok(other),
                (Ok(report), Some(other)) => Ok(joined_change(report, other)),
            };
        }

        let mut report = result?;
        report.warning = report.warning.or_else(|| self.peers.warning());
        Ok(report)
    }
}

/// Whether an error of this instance ends the request. A server that it doesn't know may be known to another
/// one.
fn ends_request(error: &ApiError) -> bool {
    !matches!(error, ApiError::UnknownHost { .. })
}

/// Merges two instances' details of a server: the later version and facts, and the configuration that was sent
/// last.
fn latest_details(one: ServerDetails, other: ServerDetails) -> ServerDetails {
    let (earlier, later) = if one.at <= other.at { (one, other) } else { (other, one) };

    if earlier.sent_at > later.sent_at {
        ServerDetails { sent: earlier.sent, sent_at: earlier.sent_at, ..later }
    } else {
        later
    }
}

/// Adds what another instance has changed.
fn joined_change(mut report: ChangeReport, other: ChangeReport) -> ChangeReport {
    if let Some(retried) = &mut report.retried
        && let Some(more) = other.retried
    {
        retried.hosts = retried.hosts.saturating_add(more.hosts);
        retried.undecided = retried.undecided.saturating_add(more.undecided);
        retried.unfinished |= more.unfinished;
    }

    let selections = [
        report.would_forget.as_mut().zip(other.would_forget),
        report.would_remove.as_mut().zip(other.would_remove),
        report.removed.as_mut().zip(other.removed),
    ];
    for (selected, more) in selections.into_iter().flatten() {
        selected.join(more);
    }
    if let Some(more) = other.left_out {
        report.left_out.get_or_insert_default().join(more);
    }

    // Instances that share their records forget the same servers.
    report.forgotten = report.forgotten.max(other.forgotten);
    if other.changed && !report.changed {
        report.effect = other.effect;
    }
    report.changed |= other.changed;
    if other.unsaved && !report.unsaved {
        report.unsaved = true;
        report.warning = other.warning.map(|warning| format!("{}: {warning}", other.instance));
    }
    report
}

/// Merges the overviews of these instances, and counts each server once. Shared records are counted as `first` has
/// them. The examples don't depend on which instance is `first`.
pub(crate) fn joined_overview(first: &StatusReply, others: &[StatusReply]) -> FleetOverview {
    let mut all: Vec<_> = others.iter().chain([first]).collect();
    all.sort_by_key(|reply| &reply.status.instance);
    let mut parts: Vec<_> = all.iter().map(|reply| reply.overview_or_counts()).collect();
    FleetOverview::settle_duplicates(&mut parts);

    let repeated = |reply: &StatusReply| {
        if std::ptr::eq(reply, first) { Counts::default() } else { reply.status.fleet.shared }
    };
    let counts: Vec<_> = parts.iter().zip(all).map(|(part, reply)| (part.counts, repeated(reply))).collect();

    let mut overview = FleetOverview::default();
    overview.counts.join(&counts);
    for part in parts {
        overview.join(part);
    }
    overview
}

impl StatusReply {
    fn overview_or_counts(&self) -> FleetOverview {
        let counts = self.status.fleet.counts;
        self.overview.clone().unwrap_or_else(|| FleetOverview { counts, ..FleetOverview::default() })
    }

    /// Adds the health summary of this instance and `others`. A missing response is only a problem if all instances
    /// were asked.
    pub(super) fn with_health_summary(self, asked_all: bool) -> Self {
        let silent = if self.overview.is_none() { vec![self.status.instance.clone()] } else { Vec::new() };
        let health_summary = HealthSummary::new(InstanceReports {
            instances: self.others.iter().chain([&self.status]).collect(),
            overview: &joined_overview(&self, &[]),
            silent,
            asked_all,
        });
        Self { health_summary: Some(health_summary), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_have_the_latest_of_both_parts() {
        let details = |at: i64, sent_at: i64| ServerDetails {
            at,
            version: format!("reported at {at}"),
            sent_at: Some(sent_at),
            sent: [("loglevel".to_owned(), format!("sent at {sent_at}"))].into(),
            ..ServerDetails::default()
        };

        assert_eq!(latest_details(details(21, 10), details(20, 22)), details(21, 22));
        assert_eq!(latest_details(details(20, 22), details(21, 10)), details(21, 22));
        assert_eq!(latest_details(details(9, 10), details(20, 22)), details(20, 22));
    }
}
