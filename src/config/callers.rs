//! The names under which instances send requests to running servers.
//!
//! Each Choria request names its caller, such as `choria=one.mcollective`. A server checks that name against
//! the sender's certificate, and looks it up in its action policies. An instance's own name is `identity` in
//! choria.cfg.

use quartermaster_common::config::Faults;
use quartermaster_proto::choria::certificate::CertificateFacts;

/// By default, Choria servers only accept callers whose names end like this.
const CLIENT_ENDINGS: [&str; 2] = [".mcollective", ".choria"];
/// A certificate with such a name may sign for any caller.
const PRIVILEGED_ENDINGS: [&str; 2] = [".privileged.mcollective", ".privileged.choria"];

/// The caller's name for this certificate. `derived` is the name that Choria derives from the user.
///
/// A certificate rarely has the name of the service's user. Nor does it have the identities of several instances that
/// share it.
pub(super) fn certified_name<'a>(own: &'a CertificateFacts, derived: &'a str, identity: &'a str) -> &'a str {
    if own.has_name(derived) {
        return derived;
    }
    if own.has_name(identity) {
        return identity;
    }

    let name_with = |endings: [&str; 2]| {
        let mut names = own.common_name.iter().chain(&own.names);
        names.find(|name| endings.iter().any(|ending| name.ends_with(ending)))
    };
    // Servers accept the derived name from a privileged certificate, so that is the one in their policies.
    if name_with(PRIVILEGED_ENDINGS).is_some() {
        return derived;
    }
    name_with(CLIENT_ENDINGS).map_or(derived, String::as_str)
}

/// Checks `fleet.callers`, the callers of all instances, which are written into the policies of servers.
pub(super) fn check_callers(callers: &[String], faults: &mut Faults) {
    for (index, caller) in callers.iter().enumerate() {
        if !is_caller_id(caller) {
            faults.error(
                &format!("fleet.callers[{index}]"),
                format!("{caller:?} is not a caller ID"),
                "write one instance's caller ID in each entry, such as `choria=second.mcollective`",
            );
        }
    }
}

/// A policy would read other text as a pattern, a group, several callers or a further field.
fn is_caller_id(text: &str) -> bool {
    let is_word = |word: &str| {
        !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "._-@+:".contains(c))
    };
    text.split_once('=').is_some_and(|(kind, name)| is_word(kind) && is_word(name))
}
