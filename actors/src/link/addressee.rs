//! Addresses one of several machines that listen under the same name.
//!
//! A machine that was removed or replaced may keep running, and then receives the requests for its successor.
//! Two things tell them apart: the mark, which a request's fact filter can ask for, and the time at which the
//! token in a reply was issued.

use quartermaster_proto::choria::evidence::MachineMark;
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
    /// Whether a reply with this server token comes from an earlier machine. A token without a time of issue
    /// counts as old.
    pub(super) fn ignores(&self, token: Option<&str>) -> bool {
        let Some(since) = self.issued_since else { return false };
        let Some(token) = token else { return false };
        let Ok(claims) = parse_server(token) else { return false };

        claims.standard.iat.is_none_or(|issued| issued < since)
    }
}
