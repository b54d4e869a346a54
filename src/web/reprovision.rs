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
    pub(super) async fn dry_run(&self, state: &WebState) -> Result<ChangeReport, ApiError> {
        let request = json!({"names": [self.host], "dry_run": true, "who": self.who, "why": DRY_RUN_REASON});
        state.ask("reprovision", &request).await
    }

    /// Whether the admin has confirmed the result of this dry run.
    pub(super) fn confirms(&self, checked: &ChangeReport) -> bool {
        accepted(checked).is_some_and(|receipt| digest(receipt) == self.confirmed)
    }

    pub(super) async fn send(&self, state: &WebState) -> Result<ChangeReport, ApiError> {
        state.ask("reprovision", &json!({"names": [self.host], "who": self.who, "why": self.why})).await
    }
}

/// The plan, unless it leaves the server out.
pub(super) fn accepted(report: &ChangeReport) -> Option<&ReprovisionReceipt> {
    report.reprovision.as_ref().filter(|receipt| receipt.plan.hosts > 0)
}

pub(super) fn digest(receipt: &ReprovisionReceipt) -> String {
    hex::encode(Sha256::digest(json!(receipt).to_string().as_bytes()))
}
