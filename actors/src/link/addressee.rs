//! Addresses one of several machines that listen under the same name.

use quartermaster_proto::choria::evidence::MachineMark;
use quartermaster_proto::choria::token::parse_server;

/// The default is any machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Addressee {
    /// Machines with other evidence, or none, ignore the request.
    pub mark: Option<MachineMark>,
    /// Replies that are signed with an older token are ignored. Unix seconds.
    pub issued_since: Option<i64>,
}

impl Addressee {
    pub(super) fn ignores(&self, token: Option<&str>) -> bool {
        let (Some(since), Some(token)) = (self.issued_since, token) else { return false };
        parse_server(token).is_ok_and(|claims| claims.standard.iat < Some(since))
    }
}
