//! The verbs about names and their machines. See docs/admission.md.

use std::sync::Arc;

use quartermaster_actors::admission::{
    Acceptance, Admissions, InvitationView, Labels, ListedInvitation, NameInvitation, OrderError,
    new_invitation,
};
use quartermaster_actors::model::FailureReason;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::evidence::{INVITATION_FACT, InvitationDigest, MachineKey};
use quartermaster_runtime::duration::parse_duration;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use zeroize::Zeroizing;

use super::change::{ChangeEffect, Reason};
use super::verb::{Button, ButtonPlace, Verb, bad};
use super::verbs::{NoFields, identity};
use super::{OperateError, Operator};

const EPHEMERAL_USES: u32 = 1_000_000;
const MAX_LABELS: usize = 32;
/// Maximum length of a label with its name, in bytes.
const MAX_LABEL: usize = 256;
/// Few enough for the default message size limit of brokers.
const MAX_LISTED: usize = 100;

pub(super) fn verbs() -> [Verb; 4] {
    let button = |place, label, class, needs_reason| Some(Button { place, label, class, needs_reason });
    [
        Verb::change(
            "invite",
            "Create an invitation with which machines get new names, and print its file",
            &["/invite"],
            button(ButtonPlace::Invitations, "Create invitation", "primary", false),
            invite,
        ),
        Verb::query(
            "invitations",
            "Show the invitations that are still valid",
            &["/invitations"],
            invitations,
        ),
        Verb {
            one_of: &["id", "all"],
            ..Verb::change(
                "uninvite",
                "Cancel an invitation; the machines that it has admitted stay",
                &["/invitations/{id}/uninvite", "/uninvite"],
                button(ButtonPlace::Invitations, "Cancel", "danger", false),
                uninvite,
            )
        },
        Verb::change(
            "accept",
            "Give a name to the machine with this host key, such as a pending one",
            &["/hosts/{name}/accept"],
            button(
                ButtonPlace::Pending { done: "The name now belongs to this machine." },
                "Accept",
                "primary",
                true,
            ),
            accept,
        ),
    ]
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct InviteRequest {
    /// The names for which it is valid. `*` stands for any text.
    #[schema(max_length = 255)]
    name: String,
    /// Number of machines that it may admit. Default: 1, or 1,000,000 if it is ephemeral.
    #[schema(minimum = 1, maximum = 1_000_000)]
    uses: Option<u32>,
    /// How long it is valid. Default: `1h`.
    #[schema(max_length = 40)]
    valid_for: Option<String>,
    /// Values that rules and helpers can trust, each as `NAME=VALUE`.
    #[serde(default)]
    labels: Vec<String>,
    /// For autoscaling: a machine that stays away loses its name, and is forgotten.
    #[serde(default)]
    ephemeral: bool,
    /// SHA-256 of a random secret that you have made, in hexadecimal digits. Then the secret is never sent. Default: the
    /// instance makes one.
    #[schema(max_length = 64)]
    digest: Option<String>,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct UninviteRequest {
    /// ID of the invitation, as `invitations` shows it.
    #[schema(max_length = 64)]
    id: Option<String>,
    /// All invitations, such as after a theft or a restore.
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
    /// Admit the next machine that claims the name within an hour, even without evidence.
    #[serde(default)]
    without_key: bool,
    /// Replace the labels of the name by these, each as `NAME=VALUE`.
    #[serde(default)]
    labels: Vec<String>,
}

/// An invitation that was just created.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewInvitation {
    /// The invitation.
    #[serde(flatten)]
    pub invitation: InvitationView,
    /// Content of /etc/choria/invitation.json for its machines. It is a secret. Missing if the request has a `digest`.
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
pub struct InvitationsReport {
    /// Identity of the instance.
    pub instance: String,
    /// The 100 that expire last.
    pub invitations: Vec<ListedInvitation>,
    /// Number of all valid invitations.
    pub total: usize,
}

/// The facts file with a new secret, and the digest of that.
pub fn invitation_file() -> (Zeroizing<String>, InvitationDigest) {
    let (secret, digest) = new_invitation();
    (Zeroizing::new(["{\"", INVITATION_FACT, "\":\"", &secret, "\"}"].concat()), digest)
}

impl Operator {
    fn admissions(&self) -> Result<&Admissions, OperateError> {
        let state = "without a section `admission` in its configuration, see docs/admission.md";
        self.rollout.admissions().ok_or_else(|| OperateError::NotNow { state: state.to_owned() })
    }
}

impl From<OrderError> for OperateError {
    fn from(error: OrderError) -> Self {
        Self::NotNow { state: error.to_string() }
    }
}

/// The effect of a change once it is on disk.
pub(super) async fn saved(admissions: &Admissions, changed: bool) -> ChangeEffect {
    let warning = (!admissions.saved().await)
        .then(|| "it is not saved on disk, and is lost when this instance restarts".to_owned());
    ChangeEffect { warning, ..changed.into() }
}

pub(super) fn check_pattern(pattern: &str) -> Result<(), OperateError> {
    if Identity::is_pattern(pattern) {
        return Ok(());
    }
    bad("/name", "no server can match it: write a host name in which `*` stands for any text")
}

pub(super) fn machine_key(text: &str) -> Result<MachineKey, OperateError> {
    let what = "it must be a whole fingerprint: `SHA256:` and 43 characters";
    MachineKey::parse(text).map_or_else(|| bad("/key", what), Ok)
}

fn labels(texts: &[String]) -> Result<Labels, OperateError> {
    let is_name = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_alphabetic())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    };
    let mut labels = Labels::new();
    for text in texts {
        let label =
            text.split_once('=').filter(|(name, value)| is_name(name) && !value.contains(char::is_control));
        let Some((name, value)) = label.filter(|_| text.len() <= MAX_LABEL && texts.len() <= MAX_LABELS)
        else {
            let what = format!(
                "write up to {MAX_LABELS} labels as NAME=VALUE, each of up to {MAX_LABEL} bytes; a name has letters, digits and `_`"
            );
            return bad("/labels", what);
        };
        if labels.insert(name.to_owned(), value.to_owned()).is_some() {
            return bad("/labels", format!("`{name}` is given twice"));
        }
    }
    Ok(labels)
}

async fn invite(
    operator: Arc<Operator>,
    request: InviteRequest,
    reason: Reason,
) -> Result<ChangeEffect, OperateError> {
    let InviteRequest { name: pattern, uses, valid_for, labels: texts, ephemeral, digest } = request;
    check_pattern(&pattern)?;
    let seconds = match parse_duration(valid_for.as_deref().unwrap_or("1h")).map(|time| time.as_secs()) {
        Ok(0) => return bad("/valid_for", "it must be at least a second"),
        Ok(seconds) => i64::try_from(seconds).unwrap_or(i64::MAX),
        Err(error) => return bad("/valid_for", error.to_string()),
    };
    let (file, digest) = match digest.as_deref().map(InvitationDigest::parse) {
        Some(Some(digest)) => (None, digest),
        Some(None) => return bad("/digest", "it must be 64 hexadecimal digits"),
        None => {
            let (file, digest) = invitation_file();
            (Some(file), digest)
        }
    };
    let invitation = NameInvitation {
        pattern,
        uses: uses.unwrap_or(if ephemeral { EPHEMERAL_USES } else { 1 }),
        expires: quartermaster_runtime::clock::now().seconds().saturating_add(seconds),
        labels: labels(&texts)?,
        by: reason.who,
        ..NameInvitation::default()
    };
    let admissions = operator.admissions()?;
    if ephemeral && !operator.rollout.sees_servers() {
        let state = "unable to see that a machine is gone: add `fleet` to its configuration";
        return Err(OperateError::NotNow { state: state.to_owned() });
    }

    // Each instance would make a secret of its own.
    if file.is_some() && reason.is_for_all && !operator.rollout.is_responsible() {
        return Ok(false.into());
    }
    let invitation = if ephemeral {
        admissions.invite_ephemeral(&digest, invitation).await?
    } else {
        admissions.invite(&digest, invitation).await?
    };
    let invited = Some(NewInvitation { invitation, file: file.map(|file| file.to_string()) });
    Ok(ChangeEffect { invited, ..saved(admissions, true).await })
}

async fn invitations(operator: Arc<Operator>, _: NoFields) -> Result<InvitationsReport, OperateError> {
    let mut invitations =
        operator.rollout.admissions().map(Admissions::listed_invitations).unwrap_or_default();
    let total = invitations.len();
    invitations.truncate(MAX_LISTED);
    Ok(InvitationsReport { instance: operator.instance.clone(), invitations, total })
}

async fn uninvite(
    operator: Arc<Operator>,
    request: UninviteRequest,
    _: Reason,
) -> Result<ChangeEffect, OperateError> {
    let admissions = operator.admissions()?;
    let ids = match request {
        UninviteRequest { id: Some(id), all: false } => vec![id],
        UninviteRequest { id: None, all: true } => {
            operator.rollout.wait_for_records().await.map_err(|state| OperateError::NotNow { state })?;
            admissions.invitations().into_iter().map(|invitation| invitation.id).collect()
        }
        _ => return bad("/id", "give either `id` or `all`"),
    };

    let mut has_changed = false;
    for id in ids {
        let Some(was_valid) = admissions.uninvite(&id).await? else {
            return bad("/id", "no invitation has it: `quartermaster invitations` shows them");
        };
        has_changed |= was_valid;
    }
    Ok(saved(admissions, has_changed).await)
}

async fn accept(
    operator: Arc<Operator>,
    request: AcceptRequest,
    _: Reason,
) -> Result<ChangeEffect, OperateError> {
    let name = identity(&request.name)?;
    let mut key = request.key.as_deref().map(machine_key).transpose()?;
    let labels = if request.labels.is_empty() { None } else { Some(labels(&request.labels)?) };

    let only_labels = key.is_none() && !request.without_key && labels.is_some();
    if only_labels {
        key = operator.admissions()?.binding(&name).key;
    }
    if key.is_some() == request.without_key {
        return bad(
            "/key",
            format!("give either `key` or `without_key`: `quartermaster host {name}` shows the key"),
        );
    }

    let admissions = operator.admissions()?;
    let reopened = (key.is_none() && admissions.is_removed(&name))
        .then(|| "any machine can take the name for an hour, even the one that was removed".to_owned());
    let unbound = admissions.binding(&name).key.filter(|_| key.is_none());
    let unbound = unbound.map(|old| {
        format!("the name no longer belongs to the machine {old}, and any machine can take it for an hour")
    });

    let mut order = Acceptance::default();
    order.key.clone_from(&key);
    order.labels = labels;
    order.is_in_use = operator.rollout.state(&name).is_some();
    let effect = saved(admissions, admissions.accept_machine(&name, order).await?).await;
    if only_labels {
        return Ok(effect);
    }

    let failure = operator.fleet.host(name.clone()).await?.and_then(|host| host.failure);
    let contests = [FailureReason::Conflict.name(), FailureReason::Duplicate.name()];
    let is_contested = failure.is_some_and(|failure| contests.contains(&failure.cause.as_str()));
    if is_contested {
        operator.fleet.retry(name.clone()).await?;
    }

    let warning = match operator.fleet.retry_pending(name).await?.map(|machine| machine.pending_key) {
        Some(shown) if key.is_some() && shown != request.key => Some(match shown {
            Some(shown) => format!("the pending machine has shown the key {shown}, so it stays pending"),
            None => "the pending machine has shown no key, so it stays pending".to_owned(),
        }),
        None if operator.cluster_mode == "off" && !is_contested => {
            Some("no machine with this name is pending; it is admitted when it comes".to_owned())
        }
        _ => None,
    };
    Ok(ChangeEffect { warning: effect.warning.clone().or(unbound).or(reopened).or(warning), ..effect })
}
