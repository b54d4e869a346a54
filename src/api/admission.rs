//! The operations that decide which machine may have which server name: `invite`, `invitations`, `uninvite` and
//! `accept`. They are part of the table in `operations.rs`. See docs/admission.md.
//!
//! An invitation is a join token for new machines, and `accept` binds a name to a machine's SSH host key. This file
//! validates the requests and passes them to `Admissions`, which owns that state. Only the digest of an
//! invitation's secret is stored. A change responds once it is on disk, or says that it is not.

use std::sync::Arc;

use quartermaster_actors::admission::{
    Acceptance, Admissions, InvitationView, Labels, ListedInvitation, NameInvitation, OrderError,
    new_invitation,
};
use quartermaster_actors::model::FailureReason;
use quartermaster_common::duration::parse_duration;
use quartermaster_common::text::counted;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::{INVITATION_FACT, InvitationDigest, MachineKey};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use zeroize::Zeroizing;

use super::change::{ChangeEffect, Reason};
use super::operation::{Button, ButtonPlace, Operation, bad_input};
use super::operations::{NoFields, identity};
use super::{ApiContext, ApiError};

/// The default number of machines that an ephemeral invitation admits.
const EPHEMERAL_USES: u32 = 1_000_000;
const MAX_LABELS: usize = 32;
const MAX_LABEL_BYTES: usize = 256;
/// Maximum number of invitations in a response; few enough for the default message size limit of brokers.
const MAX_LISTED: usize = 100;
const WITHOUT_ADMISSION: &str = "giving any name to any machine that claims it: add an `admission` section to its \
    configuration, or a `fleet` section without `duplicates: allow`; see docs/admission.md";

pub(super) fn operations() -> [Operation; 4] {
    let button = |place, label, class, needs_reason| Some(Button { place, label, class, needs_reason });
    [
        Operation::change(
            "invite",
            "Create and print an invitation (join token) for new machines",
            &["/invite"],
            button(ButtonPlace::Invitations, "Create invitation", "primary", false),
            invite,
        ),
        Operation::query(
            "invitations",
            "List the invitations that are still valid",
            &["/invitations"],
            invitations,
        ),
        Operation {
            one_of: &["id", "all"],
            ..Operation::change(
                "uninvite",
                "Cancel an invitation; enrolled machines are not affected",
                &["/invitations/{id}/uninvite", "/uninvite"],
                button(ButtonPlace::Invitations, "Cancel", "danger", false),
                uninvite,
            )
        },
        Operation::change(
            "accept",
            "Admit a machine, and bind a server name to its host key",
            &["/hosts/{name}/accept"],
            button(ButtonPlace::Pending { done: "The machine was accepted." }, "Accept", "primary", true),
            accept,
        ),
    ]
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct InviteRequest {
    /// Server names that the invitation is valid for. `*` is a wildcard.
    #[schema(max_length = 255)]
    name: String,
    /// Number of machines that the invitation can admit. Default: 1, or 1,000,000 if it is ephemeral.
    #[schema(minimum = 1, maximum = 1_000_000)]
    uses: Option<u32>,
    /// How long the invitation is valid. Default: `1h`.
    #[schema(max_length = 40)]
    valid_for: Option<String>,
    /// Trusted labels to pass to the rules or the helper, each as `NAME=VALUE`.
    #[serde(default)]
    labels: Vec<String>,
    /// For autoscaling: forget a machine that stays offline, and release its name.
    #[serde(default)]
    ephemeral: bool,
    /// SHA-256 of a random secret that you generated, in hexadecimal, so that the secret itself is never sent.
    /// Default: the instance generates a secret.
    #[schema(max_length = 64)]
    digest: Option<String>,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct UninviteRequest {
    /// ID of the invitation, as `invitations` shows it.
    #[schema(max_length = 64)]
    id: Option<String>,
    /// Cancel all invitations, for example after a leak or a restore from backup.
    #[serde(default)]
    all: bool,
}

/// Either `key` or `without_key`, unless only the labels of a bound name change.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct AcceptRequest {
    /// Name of the server.
    name: String,
    /// Fingerprint of the machine's SSH host key, as `ssh-keygen -l` prints it.
    #[schema(max_length = 255)]
    key: Option<String>,
    /// Admit the next machine that claims the name within an hour, even without host key attestation.
    #[serde(default)]
    without_key: bool,
    /// Replace the server's labels with these, each as `NAME=VALUE`.
    #[serde(default)]
    labels: Vec<String>,
}

/// An invitation that was just created.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct NewInvitation {
    /// The invitation.
    #[serde(flatten)]
    pub invitation: InvitationView,
    /// Content of /etc/choria/invitation.json for the invited machines. It is a secret. Missing if the request has
    /// a `digest`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
}

impl std::fmt::Debug for NewInvitation {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("NewInvitation").field("invitation", &self.invitation).finish_non_exhaustive()
    }
}

/// The valid invitations of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct InvitationsReport {
    /// Identity of the instance.
    pub instance: String,
    /// The 100 invitations that expire last.
    pub invitations: Vec<ListedInvitation>,
    /// Number of all valid invitations.
    pub total: usize,
}

/// Generates the secret of an invitation. Returns the content of the facts file that contains the secret, and the
/// secret's digest.
pub(crate) fn invitation_file() -> (Zeroizing<String>, InvitationDigest) {
    let (secret, digest) = new_invitation();
    (Zeroizing::new(["{\"", INVITATION_FACT, "\":\"", &secret, "\"}"].concat()), digest)
}

impl ApiContext {
    pub(super) fn admissions(&self) -> Result<&Admissions, ApiError> {
        self.tracker.store.admissions().ok_or_else(|| ApiError::not_now(WITHOUT_ADMISSION))
    }
}

impl From<OrderError> for ApiError {
    fn from(error: OrderError) -> Self {
        Self::NotNow { state: error.to_string() }
    }
}

/// Waits until a change is on disk, and returns its effect, which says if it could not be saved.
pub(super) async fn wait_until_saved(admissions: &Admissions, changed: bool) -> ChangeEffect {
    ChangeEffect::from(changed).unsaved_if(!admissions.saved().await)
}

pub(super) fn check_pattern(pattern: &str) -> Result<(), ApiError> {
    if Identity::is_pattern(pattern) {
        return Ok(());
    }
    bad_input("/name", "invalid name pattern: use a host name, with `*` as a wildcard")
}

pub(super) fn machine_key(text: &str) -> Result<MachineKey, ApiError> {
    match MachineKey::parse(text) {
        Some(key) => Ok(key),
        None => {
            bad_input("/key", "the key must be a complete fingerprint: `SHA256:` followed by 43 characters")
        }
    }
}

/// Splits `NAME=VALUE`; `None` if it is not a valid label.
fn parse_label(text: &str) -> Option<(&str, &str)> {
    let (name, value) = text.split_once('=')?;

    let is_name = name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let is_valid = is_name && !value.contains(char::is_control) && text.len() <= MAX_LABEL_BYTES;
    is_valid.then_some((name, value))
}

pub(crate) fn parse_labels(texts: &[String]) -> Result<Labels, ApiError> {
    let usage = format!(
        "specify up to {MAX_LABELS} labels as NAME=VALUE, each at most {MAX_LABEL_BYTES} bytes long; a name may only \
         contain letters, digits and `_`"
    );
    if texts.len() > MAX_LABELS {
        return bad_input("/labels", usage);
    }

    let mut labels = Labels::new();
    for text in texts {
        let Some((name, value)) = parse_label(text) else { return bad_input("/labels", usage) };
        if labels.insert(name.to_owned(), value.to_owned()).is_some() {
            return bad_input("/labels", format!("the label `{name}` is set twice"));
        }
    }
    Ok(labels)
}

async fn invite(
    api: Arc<ApiContext>,
    request: InviteRequest,
    reason: Reason,
) -> Result<ChangeEffect, ApiError> {
    let InviteRequest { name: pattern, uses, valid_for, labels: texts, ephemeral, digest } = request;
    check_pattern(&pattern)?;
    let seconds = match parse_duration(valid_for.as_deref().unwrap_or("1h")).map(|time| time.as_secs()) {
        Ok(0) => return bad_input("/valid_for", "the duration must be at least one second"),
        Ok(seconds) => i64::try_from(seconds).unwrap_or(i64::MAX),
        Err(error) => return bad_input("/valid_for", error.to_string()),
    };

    // A requester who sends a digest has generated the secret, and needs no file from us.
    let (file, digest) = match digest.as_deref().map(InvitationDigest::parse) {
        Some(Some(digest)) => (None, digest),
        Some(None) => return bad_input("/digest", "the digest must be 64 hexadecimal digits"),
        None => {
            let (file, digest) = invitation_file();
            (Some(file), digest)
        }
    };

    let invitation = NameInvitation {
        pattern,
        uses: uses.unwrap_or(if ephemeral { EPHEMERAL_USES } else { 1 }),
        expires: quartermaster_common::clock::now().seconds().saturating_add(seconds),
        labels: parse_labels(&texts)?,
        by: reason.who,
        ..NameInvitation::default()
    };

    let admissions = api.admissions()?;
    // An ephemeral name is released when its machine stays offline, which only the fleet connection can detect.
    if ephemeral && !api.tracker.store.has_fleet_connection() {
        let state = "unable to detect when an ephemeral machine is gone: add the `fleet` section to \
            its configuration";
        return Err(ApiError::not_now(state));
    }

    // If all instances were asked, only the one that reprovisions servers acts. Otherwise each instance would generate
    // a different secret.
    if file.is_some() && reason.is_for_all && !api.tracker.store.is_responsible() {
        return Ok(false.into());
    }

    let invitation = if ephemeral {
        admissions.invite_ephemeral(&digest, invitation).await?
    } else {
        admissions.invite(&digest, invitation).await?
    };
    let invited = Some(NewInvitation { invitation, file: file.map(|file| file.to_string()) });
    Ok(ChangeEffect { invited, ..wait_until_saved(admissions, true).await })
}

async fn invitations(api: Arc<ApiContext>, _: NoFields) -> Result<InvitationsReport, ApiError> {
    let mut invitations = api.tracker.store.admissions().map_or_default(Admissions::listed_invitations);
    let total = invitations.len();
    invitations.truncate(MAX_LISTED);
    Ok(InvitationsReport { instance: api.instance.clone(), invitations, total })
}

async fn uninvite(
    api: Arc<ApiContext>,
    request: UninviteRequest,
    _: Reason,
) -> Result<ChangeEffect, ApiError> {
    let admissions = api.admissions()?;
    let ids = match request {
        UninviteRequest { id: Some(id), all: false } => vec![id],
        UninviteRequest { id: None, all: true } => {
            // Just after a start, this instance may not have read the cluster's shared bucket yet.
            api.tracker.store.wait_until_read().await.map_err(ApiError::not_now)?;
            admissions.invitations().into_iter().map(|invitation| invitation.id).collect()
        }
        _ => return bad_input("/id", "specify either `id` or `all`"),
    };

    let mut canceled = 0;
    for id in ids {
        let Some(was_valid) = admissions.uninvite(&id).await? else {
            return bad_input("/id", "no invitation has this ID: list them with `quartermaster invitations`");
        };
        canceled += usize::from(was_valid);
    }
    let text = format!("{} canceled", counted(canceled, "invitation", "invitations"));
    Ok(wait_until_saved(admissions, canceled > 0).await.saying(text))
}

async fn accept(api: Arc<ApiContext>, request: AcceptRequest, _: Reason) -> Result<ChangeEffect, ApiError> {
    let name = identity(&request.name)?;
    let mut key = request.key.as_deref().map(machine_key).transpose()?;
    let labels = if request.labels.is_empty() { None } else { Some(parse_labels(&request.labels)?) };

    // To change only the labels, the machine that already has the name is accepted again.
    let only_labels = key.is_none() && !request.without_key && labels.is_some();
    if only_labels {
        key = api.admissions()?.binding(&name).key;
    }
    let has_both_or_neither = key.is_some() == request.without_key;
    if has_both_or_neither {
        return bad_input(
            "/key",
            format!("specify either `key` or `without_key`: `quartermaster host {name}` shows the key"),
        );
    }

    let admissions = api.admissions()?;
    let risk = if request.without_key { risk_without_key(admissions, &name) } else { None };

    let mut order = Acceptance::default();
    order.key.clone_from(&key);
    order.labels = labels;
    // A server that has received credentials under this name may keep running after it has lost the name.
    order.is_in_use = api.tracker.store.state(&name).is_some();
    let has_changed = admissions.accept_machine(&name, order).await?;
    api.tracker.store.snapshots().discard_rollback_configuration(&name);
    let text = match &key {
        _ if only_labels => format!("{name} now has {}", counted(request.labels.len(), "label", "labels")),
        Some(key) if has_changed => format!("{name} is now bound to the host key {key}"),
        Some(key) => format!("{name} was already bound to the host key {key}"),
        None => format!("the next machine that claims {name} within an hour is admitted"),
    };
    let mut effect = wait_until_saved(admissions, has_changed).await.saying(text);
    if only_labels {
        return Ok(effect);
    }

    let retry_warning = retry_accepted(&api, name, request.key.as_deref()).await?;
    effect.warning = effect.warning.or(risk).or(retry_warning);
    Ok(effect)
}

/// A warning about the protection that a name loses when it is accepted without a key.
fn risk_without_key(admissions: &Admissions, name: &Identity) -> Option<String> {
    if let Some(old) = admissions.binding(name).key {
        Some(format!(
            "the name is no longer bound to the host key {old}, and any machine can claim it \
             within the next hour"
        ))
    } else if admissions.is_removed(name) {
        Some("any machine can claim the name within the next hour, even the one that was removed".to_owned())
    } else {
        None
    }
}

/// Retries the machine that waits for this name. Returns a warning if there is none, or if it has another key.
async fn retry_accepted(
    api: &ApiContext,
    name: Identity,
    accepted_key: Option<&str>,
) -> Result<Option<String>, ApiError> {
    let failure = api.scheduler.host(name.clone()).await?.and_then(|host| host.failure);
    // With these causes, two machines answer under the name. That is a failure, which `retry_pending` leaves
    // alone, and the operator has just decided between them.
    let contests = [FailureReason::Conflict.name(), FailureReason::Duplicate.name()];
    let is_contested = failure.is_some_and(|failure| contests.contains(&failure.cause.as_str()));
    if is_contested {
        api.scheduler.retry(name.clone()).await?;
    }

    let pending = api.scheduler.retry_pending(name).await?;
    let warning = match pending.map(|machine| machine.pending_key) {
        Some(shown) if accepted_key.is_some() && shown.as_deref() != accepted_key => Some(match shown {
            Some(shown) => {
                format!("the pending machine presented a different host key, {shown}, so it stays pending")
            }
            None => "the pending machine presented no host key, so it stays pending".to_owned(),
        }),
        // In a cluster, the machine may be pending on another instance.
        None if api.cluster_mode == "off" && !is_contested => Some(
            "no machine with this name is pending; the machine will be admitted when it appears".to_owned(),
        ),
        _ => None,
    };
    Ok(warning)
}
