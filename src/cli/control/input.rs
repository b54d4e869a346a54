//! Fetches the input of a real server from the instances, for `helper test`.
//!
//! Instances keep it in an encrypted snapshot, which is decrypted here with the keys that the configuration
//! leads to.

use std::sync::Arc;
use std::time::Duration;

use quartermaster_common::clock::rfc3339;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::HelperInput;

use super::AccessArgs;
use super::ask::Instances;
use super::show::readable;
use crate::api::{AmbiguousName, RequestFields, SnapshotsPage};
use crate::config::settings::Config;
use crate::daemon::Route;
use crate::daemon::preflight::snapshot_keys;

/// Authors of helpers often have no broker at hand, and should not wait long for one.
const TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
pub(crate) enum NoInput {
    #[error(transparent)]
    Ambiguous(#[from] AmbiguousName),
    #[error("{0}")]
    Unavailable(String),
}

fn unavailable(why: &str) -> NoInput {
    NoInput::Unavailable(why.to_owned())
}

/// Returns the newest input that an instance has, and where it comes from.
pub(crate) fn real_input(config: &Config, name: &Identity) -> Result<(HelperInput, String), NoInput> {
    let pages = actix_rt::System::new().block_on(fetch(config, name))?;

    let mut why = "no instance has stored the helper input of this server";
    let mut found = Vec::new();
    for page in &pages {
        let Some(host) = page.hosts.first() else { continue };
        let Some(sealed) = host.snapshot_with_facts() else { continue };
        match snapshot_keys(config, page.state_dir.as_deref()).open(&host.name, &sealed) {
            Some(snapshot) => found.push((snapshot, &page.instance)),
            None => {
                why = "the server's stored input cannot be decrypted without the instance's `state_dir` or \
                    `facts_key_file`";
            }
        }
    }

    let (snapshot, instance) =
        found.into_iter().max_by_key(|(snapshot, _)| snapshot.taken).ok_or_else(|| unavailable(why))?;
    let input = snapshot.helper_input().ok_or_else(|| {
        unavailable("the server's facts exceed the size limit or are missing from the store")
    })?;
    Ok((input, format!("the server's real input from {}, stored by {instance}", rfc3339(snapshot.taken))))
}

/// Asks all instances for their snapshot of this server.
async fn fetch(config: &Config, name: &Identity) -> Result<Vec<SnapshotsPage>, NoInput> {
    let access = AccessArgs { timeout: TIMEOUT, ..AccessArgs::default() };
    let route = Route::Instance(Arc::new(config.clone()));
    let connected = Instances::connect(&access, &route, config.control.subject_prefix.clone()).await;
    let instances =
        connected.map_err(|why| NoInput::Unavailable(format!("cannot connect to the instances: {why}")))?;

    let mut fields = RequestFields::from_iter([("name".to_owned(), name.as_str().into())]);
    let replies = match instances.resolve_names("snapshots", &mut fields).await {
        Ok(()) => {
            instances.ask("snapshots", fields).await.map_err(|fault| NoInput::Unavailable(fault.to_string()))
        }
        Err(ambiguous) => Err(ambiguous.into()),
    };
    instances.client.close().await;

    let replies = replies?;
    Ok(readable(&replies).collect())
}
