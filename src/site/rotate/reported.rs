//! Asks the instances which keys they and the servers have, and to reprovision servers. `rotate` uses this to follow
//! the replacement of a key.
//!
//! Every instance reports its own keys. The one that reprovisions servers also lists the keys of the servers.
//!
//! Each use connects again, because a rotation replaces our own files and restarts the brokers.

use std::time::Duration;

use quartermaster_actors::model::HostKeys;
use serde_json::Value;

use crate::api::{ChangeReport, HoldersPage, KEEP_RUNNING, KeysReport, RequestFields};
use crate::cli::control::{
    AccessArgs, AskFault, ConnectFault, InstanceFault, Instances, user, with_instances,
};
use crate::environment::system_context;

/// This many names fit into one request, even if each has the maximum length.
const NAMES_PER_REQUEST: usize = 200;
/// How long the instance may take for a fleet scan.
const FLEET_SCAN_WITHIN: Duration = Duration::from_secs(80);

/// Why the list of keys is incomplete, or a reprovision request has failed.
#[derive(Debug, thiserror::Error)]
pub(in crate::site) enum InstancesError {
    #[error(transparent)]
    Connect(#[from] ConnectFault),
    #[error(transparent)]
    Request(#[from] AskFault),
    #[error(transparent)]
    Instance(#[from] InstanceFault),
    #[error("the instance that is responsible for reprovisioning did not respond")]
    NobodyResponsible,
    #[error("{instance} is no longer the instance that is responsible for reprovisioning")]
    NoLongerResponsible { instance: String },
    #[error(
        "{instance} can't list all servers: it has not completed a fleet scan, has no fleet connection \
         (`fleet`), or has not loaded the records of the other instances"
    )]
    IncompleteList { instance: String },
}

/// The keys in the network at one moment, as far as the instances have reported them.
#[derive(Default)]
pub(in crate::site) struct ReportedKeys {
    pub instances: Vec<KeysReport>,
    /// The instances that run but have not reported their keys, each with the reason.
    pub failed: Vec<(String, String)>,
    pub servers: Vec<HostKeys>,
    /// `None` if the list of servers is complete.
    pub why_incomplete: Option<String>,
    /// All running servers were asked to answer just before.
    pub is_after_scan: bool,
}

impl ReportedKeys {
    /// Asks the instances. A failure is recorded in `why_incomplete`, and what was found until then is kept.
    pub(super) fn collect(access: &AccessArgs) -> Self {
        Self::default().ask_for_keys(access)
    }

    /// Like [`Self::collect`], after a new fleet scan.
    pub(crate) fn collect_after_scan(access: &AccessArgs) -> Self {
        Self { is_after_scan: true, ..Self::default() }.ask_for_keys(access)
    }

    fn ask_for_keys(self, access: &AccessArgs) -> Self {
        let mut reported = self;
        let result = with_instances(access, async |instances| {
            reported.ask_instances(instances).await?;
            reported.list_servers(instances).await
        });

        reported.why_incomplete = result.err().map(|error| error.to_string());
        reported
    }

    pub(in crate::site) async fn ask_instances(
        &mut self,
        instances: &Instances<'_>,
    ) -> Result<(), InstancesError> {
        let replies = instances.ask("keys", RequestFields::new()).await?;

        for name in replies.silent {
            self.failed.push((name, "does not report its keys".to_owned()));
        }

        for reply in replies.replies {
            match reply.body.map(serde_json::from_value) {
                Ok(Ok(report)) => self.instances.push(report),
                Ok(Err(error)) => {
                    self.failed.push((reply.instance, format!("its reply cannot be read: {error}")));
                }
                Err(error) => self.failed.push((reply.instance, error.message)),
            }
        }
        Ok(())
    }

    async fn list_servers(&mut self, instances: &Instances<'_>) -> Result<(), InstancesError> {
        let responsible = self.reprovisioning_instance()?;
        let name = responsible.instance.clone();
        // It knows all servers once it has the records of the other instances and has taken a fleet scan.
        let is_complete = responsible.knows_all_hosts;

        let mut fields = RequestFields::new();
        fields.extend(self.is_after_scan.then(|| ("fresh".to_owned(), true.into())));
        loop {
            let extra_timeout = if fields.contains_key("fresh") { FLEET_SCAN_WITHIN } else { Duration::ZERO };
            let page: HoldersPage = instances.ask_one(&name, "holders", &fields, extra_timeout).await?;
            self.servers.extend(page.hosts);
            let Some(next) = page.next else { break };
            fields = RequestFields::from_iter([("after".to_owned(), next.into())]);
        }

        if is_complete {
            return Ok(());
        }
        Err(InstancesError::IncompleteList { instance: name })
    }

    pub(in crate::site) fn reprovisioning_instance(&self) -> Result<&KeysReport, InstancesError> {
        let found = self.instances.iter().find(|report| report.is_responsible);
        found.ok_or(InstancesError::NobodyResponsible)
    }

    /// Requests that these servers are provisioned again. The requests are stored, so they also reach servers
    /// that are switched off now. Returns the estimated duration.
    pub(super) fn reprovision(
        &self,
        access: &AccessArgs,
        names: &[String],
        why: &str,
        max_failures: Option<u32>,
    ) -> Result<Duration, InstancesError> {
        let instance = &self.reprovisioning_instance()?.instance;
        let mut fields = RequestFields::new();
        fields.insert("who".to_owned(), user(&system_context()).into());
        fields.insert("why".to_owned(), why.into());
        fields.extend(max_failures.map(|limit| ("max_failures".to_owned(), limit.into())));
        fields.insert(KEEP_RUNNING.to_owned(), true.into());

        with_instances(access, async |instances| {
            let mut time = Duration::ZERO;
            for batch in names.chunks(NAMES_PER_REQUEST) {
                fields.insert("names".to_owned(), Value::from(batch));
                let report: ChangeReport =
                    instances.ask_one(instance, "reprovision", &fields, Duration::ZERO).await?;
                let Some(receipt) = report.reprovision else {
                    return Err(InstancesError::NoLongerResponsible { instance: instance.clone() });
                };
                time = time.saturating_add(Duration::from_secs(receipt.plan.seconds));
            }
            Ok(time)
        })
    }
}
