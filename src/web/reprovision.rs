//! The button *Reprovision*: a dry run for one server, and then the request that the admin has confirmed.
//!
//! The confirmation carries a digest of the dry run that was shown. That is run again, and the server is only
//! reprovisioned if the result is the same. No other input of the form reaches the operation, so a request can't be
//! forced.

use quartermaster_actors::renewal::ReprovisionReceipt;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::WebState;
use crate::api::{ApiError, ChangeReport};

/// The reason in the audit record of a dry run.
const DRY_RUN_REASON: &str = "dry run in the web UI";

pub(super) struct Reprovision<'a> {
    pub host: &'a str,
    pub who: &'a str,
    pub why: &'a str,
    /// The [`digest`] of the dry run that the admin confirms. Empty at the first step.
    pub confirmed: &'a str,
}

impl Reprovision<'_> {
    /// Returns the report of the request, or of the dry run if that is not confirmed.
    pub(super) async fn run(&self, state: &WebState) -> Result<ChangeReport, ApiError> {
        let names = [self.host];
        let dry_run = json!({"names": names, "dry_run": true, "who": self.who, "why": DRY_RUN_REASON});
        let checked: ChangeReport = state.ask("reprovision", &dry_run).await?;

        let is_confirmed = accepted(&checked).is_some_and(|receipt| digest(receipt) == self.confirmed);
        if !is_confirmed {
            return Ok(checked);
        }
        state.ask("reprovision", &json!({"names": names, "who": self.who, "why": self.why})).await
    }
}

/// The plan, unless it leaves the server out.
pub(super) fn accepted(report: &ChangeReport) -> Option<&ReprovisionReceipt> {
    report.reprovision.as_ref().filter(|receipt| receipt.plan.hosts > 0)
}

pub(super) fn digest(receipt: &ReprovisionReceipt) -> String {
    hex::encode(Sha256::digest(json!(receipt).to_string().as_bytes()))
}
