//! Checks the names in a configuration that become part of NATS subjects: collectives and the server's identity.
//!
//! A server cannot subscribe to a malformed subject. With a wildcard in a name, it would receive the requests of other
//! servers, and its token would allow that. These checks see the finished configuration, so they apply whether a name
//! comes from a helper, the rules, an inventory or a fact.

use super::{ReplyChecker, bounded_for_message, comma_separated};

/// The settings that have one name.
const SINGLE_NAMES: [(&str, &str); 3] =
    [("identity", "identity"), ("main_collective", "collective"), ("registration_collective", "collective")];
/// The settings that have a list of collectives.
const COLLECTIVE_LISTS: [&str; 2] = ["collectives", "plugin.choria.federation.collectives"];

/// Whether a subject that contains this name is well-formed, and has no wildcard. The name may have several tokens.
pub(super) fn is_valid_name(name: &str) -> bool {
    let has_separator = name.contains(|c: char| c.is_whitespace() || c.is_control());
    !has_separator && name.split('.').all(|token| !["", "*", ">"].contains(&token))
}

impl ReplyChecker<'_> {
    pub(super) fn check_subject_names(&mut self) {
        let mut names = Vec::new();
        for (key, kind) in SINGLE_NAMES {
            names.extend(self.setting(key).map(|name| (key, kind, name)));
        }
        for key in COLLECTIVE_LISTS {
            names.extend(
                self.setting(key).into_iter().flat_map(comma_separated).map(|name| (key, "collective", name)),
            );
        }
        let claimed = self.reply.server_claims.iter().flat_map(|claims| &claims.collectives);
        names.extend(claimed.map(|name| ("server_claims.collectives", "collective", name.trim())));

        if let Some((key, kind, name)) = names.into_iter().find(|(.., name)| !is_valid_name(name)) {
            self.refuse(format!(
                "the server cannot subscribe to the {kind} {:?} in `{key}`: a name must not contain spaces, and no \
                 part between its dots may be empty, `*` or `>`",
                bounded_for_message(name)
            ));
        }
    }
}
