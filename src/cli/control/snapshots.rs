//! Fetches the encrypted snapshots of an instance's servers, page by page, for a preview with other rules or another
//! helper.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quartermaster_actors::admission::NameBinding;
use quartermaster_actors::preflight::{ConfirmedDestinations, PreflightInput};
use quartermaster_proto::choria::Identity;

use super::ask::{InstanceFault, Instances};
use crate::api::{RequestFields, SnapshotsPage};

pub(super) struct SnapshotPages<'a> {
    instances: &'a Instances<'a>,
    instance: &'a str,
    /// `None` after the last page.
    next_request: Option<RequestFields>,
    /// Of all servers that were fetched so far. Rules can read the key and the labels of a name's machine.
    pub bindings: Arc<Mutex<BTreeMap<Identity, NameBinding>>>,
    pub state_dir: Option<PathBuf>,
    /// Comes with the first page.
    pub confirmed: Option<ConfirmedDestinations>,
}

impl<'a> SnapshotPages<'a> {
    pub(super) fn new(instances: &'a Instances<'a>, instance: &'a str, fields: RequestFields) -> Self {
        let bindings = Arc::default();
        Self { instances, instance, next_request: Some(fields), bindings, state_dir: None, confirmed: None }
    }

    /// Leaves the facts out of all further pages. They are most of the size of a page.
    pub(super) fn skip_facts(&mut self) {
        if let Some(request) = &mut self.next_request {
            request.insert("without_facts".to_owned(), true.into());
        }
    }

    /// Fetches pages until they have this many servers. The result is empty once all were fetched.
    pub(super) async fn fetch(&mut self, wanted: usize) -> Result<Vec<PreflightInput>, InstanceFault> {
        let mut inputs = Vec::new();
        while inputs.len() < wanted
            && let Some(mut request) = self.next_request.take()
        {
            let page: SnapshotsPage =
                self.instances.ask_one(self.instance, "snapshots", &request, Duration::ZERO).await?;
            self.state_dir = page.state_dir;
            self.confirmed = page.confirmed_destinations.or(self.confirmed.take());

            for host in page.hosts {
                let snapshot = host.snapshot_with_facts();
                self.bindings.lock().insert(host.name.clone(), host.binding);
                inputs.push(PreflightInput { host: host.name, snapshot, term: host.term });
            }

            if let Some(next) = page.next {
                request.insert("after".to_owned(), next.into());
                self.next_request = Some(request);
            }
        }
        Ok(inputs)
    }
}
