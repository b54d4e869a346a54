//! Works out what a destructive action would do, so that an admin can confirm it.
//!
//! A form asks for this by the prefix `confirm.` on the input that names the operation. The confirmation carries a
//! digest of the consequence that was shown. That is worked out again, and the action only runs if it is still the
//! same, so a pattern never removes a server that the admin has not seen. Reprovisioning does the same in
//! `reprovision`.

use quartermaster_actors::model::HostState;
use serde::Serialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::WebState;
use crate::api::{
    ApiError, ChangeReport, HostReport, InvitationsReport, RequestFields, SelectedHosts, parse_labels,
};

/// What a request would do now.
#[derive(Debug, Serialize)]
pub(super) enum Consequence {
    Forget(SelectedHosts),
    Remove {
        servers: SelectedHosts,
        revokes: bool,
        warning: Option<String>,
    },
    Accept {
        host: String,
        /// `None` admits any machine.
        key: Option<String>,
        /// The key of the machine that loses the name.
        previous_key: Option<String>,
        labels: Vec<String>,
        may_be_removed: bool,
    },
    Uninvite {
        /// The ID and the name pattern of each invitation that is listed.
        invitations: Vec<(String, String)>,
        total: usize,
    },
    /// The retry of a server that Quartermaster has given up on, which may undo provider steps.
    RetryFailed {
        host: String,
    },
}

impl Consequence {
    /// `None` if the request needs no confirmation. It changes nothing.
    pub(super) async fn of(
        state: &WebState,
        operation: &str,
        fields: &RequestFields,
    ) -> Result<Option<Self>, ApiError> {
        let text = |name: &str| fields.get(name).and_then(Value::as_str).map(str::to_owned);
        let host_report = async || state.ask::<HostReport>("host", &json!({"name": text("name")})).await;

        Ok(match operation {
            "forget" => {
                Some(Self::Forget(dry_run(state, operation, fields).await?.would_forget.unwrap_or_default()))
            }
            "remove" => {
                let ChangeReport { would_remove, warning, .. } = dry_run(state, operation, fields).await?;
                let revokes = fields.get("revoke") == Some(&Value::Bool(true));
                Some(Self::Remove { servers: would_remove.unwrap_or_default(), revokes, warning })
            }
            "accept" => {
                let HostReport { host, now, removed, .. } = host_report().await?;
                let key = text("key");
                let bound_key = now.and_then(|now| now.machine?.key);
                let previous_key = bound_key.filter(|bound| Some(bound) != key.as_ref());

                let labels = fields.get("labels").and_then(Value::as_array).into_iter().flatten();
                let labels: Vec<_> = labels.filter_map(Value::as_str).map(str::to_owned).collect();
                // A mistake is shown before the confirmation, which has no field to correct it.
                parse_labels(&labels)?;
                Some(Self::Accept { host, key, previous_key, labels, may_be_removed: removed })
            }
            "uninvite" => Some(Self::of_uninvite(state.ask("invitations", &()).await?, text("id"))),
            "retry" if fields.contains_key("name") => {
                let HostReport { host, now, .. } = host_report().await?;
                now.is_some_and(|now| now.state == HostState::Failed).then_some(Self::RetryFailed { host })
            }
            _ => None,
        })
    }

    /// Without an `id`, all invitations are cancelled.
    fn of_uninvite(valid: InvitationsReport, id: Option<String>) -> Self {
        let listed =
            valid.invitations.into_iter().map(|listed| (listed.invitation.id, listed.invitation.name));
        let invitations: Vec<_> = listed.filter(|(own, _)| id.as_ref().is_none_or(|id| id == own)).collect();

        let total = id.map_or(valid.total, |_| invitations.len());
        Self::Uninvite { invitations, total }
    }

    /// Whether the request selects nothing, so that there is nothing to confirm.
    pub(super) const fn is_empty(&self) -> bool {
        match self {
            Self::Forget(servers) | Self::Remove { servers, .. } => servers.hosts == 0,
            Self::Uninvite { total, .. } => *total == 0,
            Self::Accept { .. } | Self::RetryFailed { .. } => false,
        }
    }

    pub(super) fn digest(&self) -> String {
        hex::encode(Sha256::digest(json!(self).to_string().as_bytes()))
    }
}

/// These dry runs are not audited, but need a reason like every change.
async fn dry_run(
    state: &WebState,
    operation: &str,
    fields: &RequestFields,
) -> Result<ChangeReport, ApiError> {
    let mut fields = fields.clone();
    fields.insert("dry_run".to_owned(), true.into());
    fields.insert("why".to_owned(), "dry run in the web UI".into());
    state.ask(operation, &fields).await
}
