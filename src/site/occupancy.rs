//! Asks the instances whether servers are in a network, before `site` removes it.
//!
//! Only a complete list shows that a network is empty. If there is none, the network stays.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use super::SiteError;
use super::rotate::reported::{InstancesError, ReportedKeys};
use crate::api::{HostsReport, RequestFields, servers};
use crate::cli::control::{AccessArgs, with_instances};

const TIMEOUT: Duration = Duration::from_secs(10);
const PAGE_SIZE: usize = 200;
/// How many servers a refusal names.
const NAMED: usize = 5;

/// `config` has the credentials with which to ask.
pub(super) fn require_no_servers(networks: &[&str], config: PathBuf) -> Result<(), SiteError> {
    let access = AccessArgs { config: Some(config), timeout: TIMEOUT, ..AccessArgs::default() };
    let shown = networks.join(", ");

    let found = servers_in(networks, &access).map_err(|why| {
        SiteError::Refused(format!(
            "nothing was written, because it is unknown whether servers are in the network {shown}: {why}\n\
             Start Quartermaster and try again, or add --force if you know that the network has no servers"
        ))
    })?;
    let Some(first) = found.first() else { return Ok(()) };

    let names: Vec<_> = found.iter().take(NAMED).map(String::as_str).collect();
    Err(SiteError::Refused(format!(
        "nothing was written, because the network {shown} still has {}: {}{}. Move them to another network \
         (docs/networks.md#move-a-server). If one is gone for good, run `quartermaster forget {first} --reason gone` \
         with its name",
        servers(found.len()),
        names.join(", "),
        if found.len() > NAMED { " and others" } else { "" }
    )))
}

fn servers_in(networks: &[&str], access: &AccessArgs) -> Result<BTreeSet<String>, InstancesError> {
    with_instances(access, async |instances| {
        let mut reported = ReportedKeys::default();
        reported.ask_instances(instances).await?;
        let responsible = reported.reprovisioning_instance()?;

        let mut found = BTreeSet::new();
        let mut fields = RequestFields::from_iter([("most".to_owned(), PAGE_SIZE.into())]);
        loop {
            let HostsReport { page, .. } =
                instances.ask_one(&responsible.instance, "hosts", &fields, Duration::ZERO).await?;
            let inside = page
                .hosts
                .iter()
                .filter(|host| host.network.as_deref().is_some_and(|name| networks.contains(&name)));
            found.extend(inside.map(|host| host.identity.to_string()));

            let Some(next) = page.next else { break };
            fields.insert("after".to_owned(), next.to_string().into());
        }

        if found.is_empty() && !responsible.knows_all_hosts {
            return Err(InstancesError::IncompleteList { instance: responsible.instance.clone() });
        }
        Ok(found)
    })
}
