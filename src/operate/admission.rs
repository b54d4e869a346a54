//! The verbs about names and their machines. See docs/admission.md.

use std::sync::Arc;

use quartermaster_actors::admission::{
    Admissions, InvitationView, Labels, NameInvitation, OrderError, new_invitation,
};
use quartermaster_actors::fleet::ForgetOutcome;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::evidence::{INVITATION_FACT, InvitationDigest, MachineKey};
use quartermaster_runtime::duration::parse_duration;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use zeroize::Zeroizing;

use super::change::{ChangeEffect, Reason};
use super::verb::{Button, ButtonPlace, Verb, bad};
use super::verbs::{HostName, NoFields, identity};
use super::{OperateError, Operator};

const MAX_LABELS: usize = 32;
/// Maximum length of a label with its name, in bytes.
const MAX_LABEL: usize = 256;
/// Few enough for the default message size limit of brokers.
const MAX_LISTED: usize = 100;

pub(super) fn verbs() -> [Verb; 5] {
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
        Verb::change(
            "uninvite",
            "Cancel an invitation; the machines that it has admitted stay",
            &["/invitations/{id}/uninvite"],
            button(ButtonPlace::Invitations, "Cancel", "danger", false),
            uninvite,
        ),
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
        Verb::change(
            "remove",
            "Forget a server, and free its name for another machine",
            &["/hosts/{name}/remove"],
            button(
                ButtonPlace::Bound { done: "The server was removed, and its name is free." },
                "Remove",
                "danger",
                true,
            ),
            remove,
        ),
    ]
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct InviteRequest {
    /// The names for which it is valid. `*` stands for any text.
    #[schema(max_length = 255)]
    name: String,
    /// Number of machines that it may admit. Default: 1.
    #[schema(minimum = 1, maximum = 1_000_000)]
    uses: Option<u32>,
    /// How long it is valid. Default: `1h`.
    #[schema(max_length = 40)]
    valid_for: Option<String>,
    /// Values that rules and helpers can trust, each as `NAME=VALUE`.
    #[serde(default)]
    labels: Vec<String>,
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
    id: String,
}

/// Either `key` or `without_key`.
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
    pub invitations: Vec<InvitationView>,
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
async fn saved(admissions: &Admissions, changed: bool) -> ChangeEffect {
    let warning = (!admissions.saved().await)
        .then(|| "it is not saved on disk, and is lost when this instance restarts".to_owned());
    ChangeEffect { warning, ..changed.into() }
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
    let InviteRequest { name: pattern, uses, valid_for, labels: texts, digest } = request;
    if !Identity::is_pattern(&pattern) {
        return bad("/name", "no server can match it: write a host name in which `*` stands for any text");
    }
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
        uses: uses.unwrap_or(1),
        expires: quartermaster_runtime::clock::now().seconds().saturating_add(seconds),
        labels: labels(&texts)?,
        by: reason.who,
        ..NameInvitation::default()
    };
    let admissions = operator.admissions()?;
    // Each instance would make a secret of its own.
    if file.is_some() && reason.is_for_all && !operator.rollout.is_responsible() {
        return Ok(false.into());
    }
    let invitation = admissions.invite(&digest, invitation).await?;
    let invited = Some(NewInvitation { invitation, file: file.map(|file| file.to_string()) });
    Ok(ChangeEffect { invited, ..saved(admissions, true).await })
}

async fn invitations(operator: Arc<Operator>, _: NoFields) -> Result<InvitationsReport, OperateError> {
    let mut invitations = operator.rollout.admissions().map(Admissions::invitations).unwrap_or_default();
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
    match admissions.uninvite(&request.id).await? {
        Some(changed) => Ok(saved(admissions, changed).await),
        None => bad("/id", "no invitation has it: `quartermaster invitations` shows them"),
    }
}

async fn accept(
    operator: Arc<Operator>,
    request: AcceptRequest,
    _: Reason,
) -> Result<ChangeEffect, OperateError> {
    let name = identity(&request.name)?;
    let key = match (request.key.as_deref().map(MachineKey::parse), request.without_key) {
        (Some(Some(key)), false) => Some(key),
        (None, true) => None,
        (Some(None), _) => return bad("/key", "it must be a whole fingerprint: `SHA256:` and 43 characters"),
        _ => {
            return bad(
                "/key",
                format!("give either `key` or `without_key`: `quartermaster host {name}` shows the key"),
            );
        }
    };
    let admissions = operator.admissions()?;
    let unbound = admissions.binding(&name).key.filter(|_| key.is_none());
    let unbound = unbound.map(|old| {
        format!("the name no longer belongs to the machine {old}, and any machine can take it for an hour")
    });
    let changed = admissions.accept(&name, key.clone()).await?;
    let effect = saved(admissions, changed).await;
    let warning = match operator.fleet.retry_pending(name).await?.map(|machine| machine.pending_key) {
        Some(shown) if key.is_some() && shown != request.key => Some(match shown {
            Some(shown) => format!("the pending machine has shown the key {shown}, so it stays pending"),
            None => "the pending machine has shown no key, so it stays pending".to_owned(),
        }),
        None if operator.cluster_mode == "off" => {
            Some("no machine with this name is pending; it is admitted when it comes".to_owned())
        }
        _ => None,
    };
    Ok(ChangeEffect { warning: effect.warning.clone().or(unbound).or(warning), ..effect })
}

async fn remove(
    operator: Arc<Operator>,
    HostName { name }: HostName,
    _: Reason,
) -> Result<ChangeEffect, OperateError> {
    let (host, admissions) = (identity(&name)?, operator.admissions()?);
    let was_bound = admissions.binding(&host).key.is_some();
    let forgotten = operator.fleet.forget(host.clone()).await?;
    if forgotten == ForgetOutcome::Committed {
        return Err(OperateError::Committed { name });
    }
    // The first time may only have removed a pending machine with this name.
    operator.fleet.forget(host.clone()).await?;
    if admissions.remove(&host).await? || was_bound || forgotten == ForgetOutcome::Forgotten {
        Ok(saved(admissions, true).await)
    } else {
        Err(OperateError::UnknownHost { name })
    }
}
