//! Directs a request to one of several machines that use the same Choria identity.
//!
//! A machine that was decommissioned or replaced may keep running, and then receives the requests for its
//! successor. Admission, provisioning attempts and renewal therefore attach an [`Addressee`] to their calls, so
//! that the old machine is not mistaken for the new one. Two things tell the machines apart: the *mark*, a piece of
//! the host key attestation that a request's fact filter can select, and the issue time of the token in a reply.

use quartermaster_proto::choria::attestation::MachineMark;
use quartermaster_proto::choria::token::parse_server;

/// The machine for which a request is meant. The default is any machine with the name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Addressee {
    /// Machines whose facts don't contain this mark ignore the request.
    pub mark: Option<MachineMark>,
    /// Replies that are signed with an older token are ignored. Unix seconds.
    pub issued_since: Option<i64>,
}

impl Addressee {
    /// Whether a reply with this server token comes from an earlier machine. A token without a time of issue counts as
    /// old.
    ///
    /// A reply without a readable token is never ignored, because nothing shows its age. A server that authenticates
    /// with a certificate, for example, sends no token.
    pub(super) fn ignores(&self, token: Option<&str>) -> bool {
        let Some(since) = self.issued_since else { return false };
        let Some(token) = token else { return false };
        let Ok(claims) = parse_server(token) else { return false };

        claims.standard.iat.is_none_or(|issued| issued < since)
    }
}
