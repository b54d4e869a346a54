//! Finds the invitations that admins leave behind, for the report of `site`.
//!
//! An invitation stays valid when the admin who made it is removed. Only the running instances know it. If they can't
//! all be asked, the report says so, and never that there is none.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use quartermaster_actors::admission::InvitationView;
use quartermaster_common::clock::rfc3339;

use super::show::readable;
use super::{AccessArgs, with_instances};
use crate::api::{InvitationsReport, RequestFields};

const TIMEOUT: Duration = Duration::from_secs(5);

/// What the instances have said about the valid invitations.
#[derive(Default)]
struct FoundInvitations {
    invitations: Vec<InvitationView>,
    /// Why the list may be incomplete.
    incomplete_because: Option<String>,
}

/// A paragraph about the valid invitations of these admins. `config` has the credentials with which to ask.
pub(crate) fn describe_invitations(admins: &[String], config: PathBuf) -> String {
    let access = AccessArgs { config: Some(config), timeout: TIMEOUT, ..AccessArgs::default() };
    let found = ask(&access).unwrap_or_else(|why| FoundInvitations {
        invitations: Vec::new(),
        incomplete_because: Some(why.to_string()),
    });
    describe(admins, &found)
}

fn ask(access: &AccessArgs) -> Result<FoundInvitations, Box<dyn Error>> {
    let replies = with_instances(access, async |instances| {
        instances.ask("invitations", RequestFields::new()).await.map_err(Box::<dyn Error>::from)
    })?;

    let reports: Vec<InvitationsReport> = readable(&replies).collect();
    let has_all_reports = reports.len() == replies.replies.len() + replies.silent.len();
    Ok(FoundInvitations::of(reports, has_all_reports))
}

impl FoundInvitations {
    fn of(reports: Vec<InvitationsReport>, has_all_reports: bool) -> Self {
        let mut found = Self::default();
        for InvitationsReport { instance, invitations, total } in reports {
            if invitations.len() < total {
                found.incomplete_because =
                    Some(format!("{instance} lists only {} of {total}", invitations.len()));
            }
            found.invitations.extend(invitations.into_iter().map(|listed| listed.invitation));
        }

        if !has_all_reports {
            found.incomplete_because = Some("an instance did not return its invitations".to_owned());
        }
        found
    }
}

/// With an admin's own credentials, `by` is the admin's name. With others, it is usually `USER@MACHINE`.
fn is_made_by(invitation: &InvitationView, admins: &[String]) -> bool {
    let user = invitation.by.split_once('@').map_or(invitation.by.as_str(), |(user, _)| user);
    admins.iter().any(|admin| admin.eq_ignore_ascii_case(user))
}

fn describe(admins: &[String], found: &FoundInvitations) -> String {
    let who = admins.join(", ");
    let made_by_admins = found.invitations.iter().filter(|invitation| is_made_by(invitation, admins));
    // Instances that share their records list the same invitations.
    let by_id: BTreeMap<_, _> = made_by_admins.map(|invitation| (&invitation.id, invitation)).collect();

    let mut lines = Vec::new();
    if !by_id.is_empty() {
        lines.push(format!(
            "These invitations created by {who} can still admit machines. Cancel those that you don't need:"
        ));
    }
    for InvitationView { id, name, uses, used, expires, by, .. } in by_id.into_values() {
        lines.push(format!("  {name}, by {by}, used {used} of {uses}, until {}", rfc3339(*expires)));
        lines.push(format!("    quartermaster uninvite {id} --reason \"its admin has left\""));
    }

    match &found.incomplete_because {
        Some(why) => lines.push(format!(
            "Could not check all invitations created by {who}: {why}. Any such invitations stay valid. List \
             them with \
             `quartermaster invitations`, and cancel them with `quartermaster uninvite ID --reason TEXT`."
        )),
        None if lines.is_empty() => lines.push(format!("No valid invitations were created by {who}.")),
        None => {}
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Each invitation has its maker's name as its ID.
    fn report(makers: &[&str], total: usize) -> InvitationsReport {
        let invitation = |by: &&str| json!({"id": by, "name": "db*", "uses": 5, "used": 1, "expires": 0, "labels": {}, "by": by});
        let invitations: Vec<_> = makers.iter().map(invitation).collect();
        serde_json::from_value(json!({"instance": "p1", "invitations": invitations, "total": total})).unwrap()
    }

    fn about_ann(reports: Vec<InvitationsReport>, has_all_reports: bool) -> String {
        describe(&["ann".to_owned()], &FoundInvitations::of(reports, has_all_reports))
    }

    #[test]
    fn only_the_admins_invitations_are_named() {
        let makers = ["ann", "anna", "bob", "ann@laptop"];
        let text = about_ann(vec![report(&makers, 4), report(&makers, 4)], true);

        let commands = text.lines().filter_map(|line| line.trim().strip_prefix("quartermaster uninvite "));
        let ids: Vec<_> = commands.filter_map(|rest| rest.split(' ').next()).collect();
        assert_eq!(ids, ["ann", "ann@laptop"]);
        assert!(text.contains("db*, by ann, used 1 of 5, until 1970-01-01T00:00:00Z"), "{text}");
    }

    #[test]
    fn incomplete_list_is_not_an_empty_one() {
        for (total, has_all_reports, expected) in [
            (1, true, "No valid invitations were created by ann."),
            (2, true, "Could not check all invitations created by ann: p1 lists only 1 of 2."),
            (
                1,
                false,
                "Could not check all invitations created by ann: an instance did not return \
                its invitations.",
            ),
        ] {
            let text = about_ann(vec![report(&["bob"], total)], has_all_reports);
            assert!(text.starts_with(expected), "{text}");
        }
    }
}
