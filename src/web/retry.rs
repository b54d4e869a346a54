//! The buttons that retry all servers with a cause.
//!
//! On the list of servers, the list itself selects them, so the retry applies to exactly the servers that match its
//! filters, on all of its pages. They are then retried by name, together with the cause. That keeps the safeguard of a
//! bulk retry, which skips the servers that need an operator's decision.

use quartermaster_actors::scheduler::RetriedHosts;
use serde_json::json;

use super::WebState;
use super::list::HostList;
use crate::api::{ApiError, ChangeReport, RequestFields};

/// This many of the longest names fit into a request to another instance.
const NAMES_PER_REQUEST: usize = 200;

#[derive(Default)]
pub(super) struct BulkRetry {
    pub retried: RetriedHosts,
    /// The number of servers that matched the list's filters. Zero without a list.
    pub matching: usize,
    pub warning: Option<String>,
}

impl BulkRetry {
    fn add(&mut self, report: ChangeReport) {
        let RetriedHosts { hosts, undecided, unfinished } = report.retried.unwrap_or_default();
        self.retried.hosts += hosts;
        self.retried.undecided += undecided;
        self.retried.unfinished |= unfinished;
        self.warning = self.warning.take().or(report.warning);
    }
}

/// `fields` is the request for `retry`, with a cause. Without a `list`, it applies to all servers.
pub(super) async fn retry_matching(
    state: &WebState,
    fields: &RequestFields,
    list: Option<&HostList>,
) -> Result<BulkRetry, ApiError> {
    let mut done = BulkRetry::default();
    let Some(list) = list else {
        done.add(state.ask("retry", fields).await?);
        return Ok(done);
    };

    let names = list.all_names(state).await?;
    done.matching = names.len();
    for batch in names.chunks(NAMES_PER_REQUEST) {
        let mut request = fields.clone();
        request.insert("names".to_owned(), json!(batch));

        match state.ask("retry", &request).await {
            Ok(report) => done.add(report),
            Err(error) if done.retried.hosts == 0 => return Err(error),
            // The servers of the earlier batches were retried, which an error must not hide.
            Err(error) => {
                done.retried.unfinished = true;
                done.warning = Some(super::form::error_text(&error));
                break;
            }
        }
    }
    Ok(done)
}
