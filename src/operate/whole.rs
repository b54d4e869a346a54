//! The whole fleet of a cluster, for the page and the HTTP API of any instance. The control service answers for one instance,
//! because its clients ask all of them.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use quartermaster_actors::fleet::{FleetOverview, HostPage, HostQuery, HostView};
use quartermaster_actors::model::Counts;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::compat::states::HostsRequest;
use super::diff::FilteredHosts;
use super::verb::{bad, query_response, typed};
use super::{
    ChangeReport, FleetVerdict, HostReport, HostsReport, OperateError, Operator, Peers, RequestFields,
    SiteReports, StatusReply, Verb, VerbFuture, Via,
};

/// Hosts per request, few enough for the default message size limit of brokers.
pub const HOSTS_PER_MESSAGE: usize = 500;

/// One request of the web listener.
struct ClusterRequest {
    operator: Arc<Operator>,
    peers: Arc<Peers>,
    verb: &'static Verb,
    fields: RequestFields,
}

/// Runs a verb for the web listener. Those that concern servers include the other instances of the cluster.
pub fn run_for_cluster(
    operator: &Arc<Operator>,
    verb: &'static Verb,
    mut fields: RequestFields,
) -> VerbFuture {
    let Some(peers) = operator.peers.clone().filter(|_| verb.check(&mut fields).is_ok()) else {
        return verb.run(operator, fields, Via::Web);
    };
    let request = ClusterRequest { operator: Arc::clone(operator), peers, verb, fields };
    Box::pin(async move {
        match verb.name {
            "status" => request.respond(&request.status().await?),
            "overview" => request.respond(&request.overview().await?),
            "hosts" => request.respond(&request.hosts().await?),
            "host" => request.respond(&request.host().await?),
            "retry" | "forget" | "accept" | "remove" => request.respond(&request.change().await?),
            _ => verb.run(&request.operator, request.fields, Via::Web).await,
        }
    })
}

impl ClusterRequest {
    fn respond(&self, response: &impl Serialize) -> Result<Bytes, OperateError> {
        query_response(self.verb.name, response)
    }

    async fn own<T: DeserializeOwned>(&self) -> Result<T, OperateError> {
        let response = self.verb.run(&self.operator, self.fields.clone(), Via::Web).await?;
        serde_json::from_slice(&response).or_else(|error| bad("", error.to_string()))
    }

    /// Reads a reply. An instance that can't answer counts as silent.
    fn read<T: DeserializeOwned>(&self, reply: &Value) -> Option<T> {
        let read = T::deserialize(reply).ok();
        if let (None, Some(instance)) = (&read, reply.get("instance").and_then(Value::as_str))
            && !matches!(error_code(reply), Some("unknown_host" | "committed"))
        {
            self.peers.missed(instance.to_owned());
        }
        read
    }

    async fn others<T: DeserializeOwned>(&self, verb: &'static str) -> Vec<T> {
        self.peers
            .ask_all(verb, &self.fields, false)
            .await
            .iter()
            .filter_map(|reply| self.read(reply))
            .collect()
    }

    async fn status(&self) -> Result<StatusReply, OperateError> {
        self.peers
            .look_for((self.operator.cluster)().claims.map(|claims| claims.members).unwrap_or_default());
        let others: Vec<StatusReply> = self.others("status").await;
        for busy in others.iter().filter(|other| other.overview.is_none()) {
            self.peers.missed(busy.status.instance.clone());
        }

        let mut reply: StatusReply = self.own().await?;
        let overview = joined_overview(&reply, &others);
        reply.status.fleet.own = Some(reply.status.fleet.counts);
        reply.status.fleet.counts.join(&counts_of(&others));
        reply.overview = reply.overview.and(Some(overview));
        reply.others = others.into_iter().map(|other| other.status).collect();
        Ok(reply.with_verdict(self.peers.reaches_all()))
    }

    async fn overview(&self) -> Result<FleetOverview, OperateError> {
        let others: Vec<StatusReply> = self.others("status").await;
        let mut overview: FleetOverview = self.own().await?;
        overview.counts.join(&counts_of(&others));
        others.into_iter().filter_map(|other| other.overview).for_each(|other| overview.join(other));
        Ok(overview)
    }

    async fn hosts(&self) -> Result<HostsReport, OperateError> {
        let mut own: HostsReport = self.own().await?;
        let FilteredHosts { request: HostsRequest(query), .. } = typed(self.fields.clone())?;
        let pages =
            join_all(self.peers.names().await.into_iter().map(|name| self.page_of(name, &query))).await;
        own.page.join(pages.into_iter().flatten().collect(), &query);
        own.removed = self.operator.removed_among(&own.page.hosts);
        Ok(own)
    }

    /// The page of another instance, in as many messages as it takes.
    async fn page_of(&self, name: String, query: &HostQuery) -> Option<HostPage> {
        let (mut fields, mut hosts) = (self.fields.clone(), Vec::new());
        loop {
            let left = query.page_size().saturating_sub(hosts.len());
            fields.insert("most".to_owned(), left.min(HOSTS_PER_MESSAGE).into());
            let reply = self.peers.ask(name.clone(), "hosts", fields.clone(), false).await?;
            let HostsReport { mut page, .. } = self.read(&reply)?;
            let is_last = page.hosts.len() < HOSTS_PER_MESSAGE || left <= HOSTS_PER_MESSAGE;
            hosts.append(&mut page.hosts);
            match page.next.as_ref().filter(|_| !is_last) {
                Some(next) => fields.insert("after".to_owned(), json!(next)),
                None => return Some(HostPage { hosts, ..page }),
            };
        }
    }

    async fn host(&self) -> Result<HostReport, OperateError> {
        let own = self.own::<HostReport>().await;
        if own.as_ref().is_err_and(|error| !matches!(error, OperateError::UnknownHost { .. })) {
            return own;
        }
        let mut reports: Vec<HostReport> = own.iter().cloned().chain(self.others("host").await).collect();
        let mut history: Vec<_> =
            reports.iter_mut().flat_map(|report| std::mem::take(&mut report.history)).collect();
        history.sort_by_key(|attempt| attempt.began_ms);
        let details =
            reports.iter_mut().filter_map(|report| report.details.take()).max_by_key(|details| details.at);
        let best = reports
            .into_iter()
            .min_by_key(|report| (report.now.is_none(), report.now.as_ref().map(HostView::rank)));
        best.map_or(own, |best| Ok(HostReport { history, details, ..best }))
    }

    /// Makes a change on every instance that knows the servers. Each audits it.
    async fn change(&self) -> Result<ChangeReport, OperateError> {
        let mut all = self.own::<ChangeReport>().await;
        if all.as_ref().is_err_and(|error| !matches!(error, OperateError::UnknownHost { .. })) {
            return all;
        }
        for reply in self.peers.ask_all(self.verb.name, &self.fields, true).await {
            all = match (all, self.read::<ChangeReport>(&reply)) {
                (Err(OperateError::UnknownHost { name }), None)
                    if error_code(&reply) == Some("committed") =>
                {
                    Err(OperateError::Committed { name })
                }
                (all, None) => all,
                (Err(_), Some(other)) => Ok(other),
                (Ok(mut all), Some(other)) => {
                    if let Some((all, other)) = all.retried.as_mut().zip(other.retried) {
                        all.hosts = all.hosts.saturating_add(other.hosts);
                        all.undecided = all.undecided.saturating_add(other.undecided);
                        all.unfinished |= other.unfinished;
                    }
                    let selections = [
                        all.would_forget.as_mut().zip(other.would_forget),
                        all.would_remove.as_mut().zip(other.would_remove),
                        all.removed.as_mut().zip(other.removed),
                    ];
                    for (all, other) in selections.into_iter().flatten() {
                        all.join(other);
                    }
                    // Instances that share their records forget the same servers.
                    all.forgotten = all.forgotten.max(other.forgotten);
                    Ok(ChangeReport { changed: all.changed || other.changed, ..all })
                }
            };
        }
        all.map(|all| ChangeReport { warning: all.warning.clone().or_else(|| self.peers.warning()), ..all })
    }
}

fn error_code(reply: &Value) -> Option<&str> {
    reply.pointer("/error/code")?.as_str()
}

/// The argument of `Counts::join`.
pub fn counts_of(others: &[StatusReply]) -> Vec<(Counts, Counts)> {
    others.iter().map(|other| (other.status.fleet.counts, other.status.fleet.shared)).collect()
}

/// The servers of all these instances, with the same examples whichever of them is `first`.
pub fn joined_overview(first: &StatusReply, others: &[StatusReply]) -> FleetOverview {
    let counts = first.overview.as_ref().map_or(first.status.fleet.counts, |overview| overview.counts);
    let mut overview = FleetOverview { counts, ..FleetOverview::default() };
    overview.counts.join(&counts_of(others));

    let mut all: Vec<_> = others.iter().chain([first]).collect();
    all.sort_by_key(|reply| &reply.status.instance);
    all.into_iter().filter_map(|reply| reply.overview.clone()).for_each(|one| overview.join(one));
    overview
}

impl StatusReply {
    /// Adds the verdict on this instance and `others`.
    pub(super) fn with_verdict(self, asked_all: bool) -> Self {
        let verdict = FleetVerdict::new(SiteReports {
            instances: self.others.iter().chain([&self.status]).collect(),
            overview: &joined_overview(&self, &[]),
            silent: self.overview.is_none().then(|| self.status.instance.clone()).into_iter().collect(),
            asked_all,
        });
        Self { verdict: Some(verdict), ..self }
    }
}
