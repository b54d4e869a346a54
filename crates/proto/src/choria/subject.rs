//! The NATS subjects of Choria. Most begin with the name of a collective.

use md5::{Digest as _, Md5};
use sha2::Sha256;

use super::{event::EventKind, identity::Identity};

/// How a caller's ID becomes a part of its reply subjects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyDigest {
    Md5,
    /// The only one that a broker in FIPS mode allows.
    Sha256,
}

impl ReplyDigest {
    /// `<collective>.reply.<digest of caller, in hexadecimal digits>`.
    pub fn prefix(self, collective: &str, caller: &str) -> String {
        let digest = match self {
            Self::Md5 => hex::encode(Md5::digest(caller)),
            Self::Sha256 => hex::encode(<Sha256 as sha2::Digest>::digest(caller)),
        };
        format!("{collective}.reply.{digest}")
    }
}

/// The prefix of all reply subjects of `caller`: `<collective>.reply.<md5 hex of caller>`. Append `.>` to
/// subscribe.
pub fn reply_prefix(collective: &str, caller: &str) -> String {
    ReplyDigest::Md5.prefix(collective, caller)
}

/// The reply subject of one request: [`reply_prefix`] and the request's id.
pub fn reply(collective: &str, caller: &str, id: &str) -> String {
    format!("{}.{id}", reply_prefix(collective, caller))
}

/// The subject for requests to one host.
pub fn node(collective: &str, identity: &Identity) -> String {
    format!("{collective}.node.{identity}")
}

/// The subject for requests to all hosts that run `agent`.
pub fn broadcast(collective: &str, agent: &str) -> String {
    format!("{collective}.broadcast.agent.{agent}")
}

/// The subject for lifecycle events of `component`.
pub fn event(kind: EventKind, component: &str) -> String {
    format!("choria.lifecycle.event.{kind}.{component}")
}

/// Whether `subject` is valid for publishing: no empty tokens, wildcards, white space, control characters or
/// non-ASCII characters.
pub fn is_publishable(subject: &str) -> bool {
    subject.len() <= 1024
        && !subject.is_empty()
        && subject.split('.').all(|token| {
            !token.is_empty()
                && token.bytes().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'*' | b'>'))
        })
}

/// Whether `subject` is the inbox of a NATS client: `_INBOX.…`, or `_INBOX_<name>.…` if the client has its
/// own inbox prefix. Subjects below `_R_` are used by the broker for replies to requests from another
/// account; it forwards them to that client's inbox.
///
/// Replies must only be published to inboxes. A request can name any reply subject, including subjects that
/// its sender isn't allowed to publish to, such as those of a stream.
pub fn is_inbox(subject: &str) -> bool {
    ["_INBOX.", "_INBOX_", "_R_."].iter().any(|prefix| subject.starts_with(prefix)) && is_publishable(subject)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_subjects_hold_the_digest_of_the_caller() {
        assert_eq!(
            reply("provisioning", "choria=provisioner.mcollective", "51255f1a19cb456fb666b4e55870a94b"),
            "provisioning.reply.344aa967e9f3339639bf1c959876175b.51255f1a19cb456fb666b4e55870a94b"
        );
        assert_eq!(
            reply("provisioning", "provisioner_signer", "3MnBmjktYnKAQhIwD7mSZ8N90iq"),
            "provisioning.reply.22ec67b1822edddbee1f71725ee3827c.3MnBmjktYnKAQhIwD7mSZ8N90iq"
        );
    }

    #[test]
    fn request_and_event_subjects() {
        let identity = Identity::parse("n1.example.net").unwrap();
        assert_eq!(node("provisioning", &identity), "provisioning.node.n1.example.net");
        assert_eq!(broadcast("provisioning", "discovery"), "provisioning.broadcast.agent.discovery");
        assert_eq!(
            event(EventKind::Startup, "provision_mode_server"),
            "choria.lifecycle.event.startup.provision_mode_server"
        );
    }

    #[test]
    fn only_plain_subjects_are_published_to() {
        assert!(is_publishable("provisioning.reply.abc.def"));
        for subject in ["", ".", "a..b", "a.>", "a.*", "a b", "a\r\nPUB x 0", "é", &"x".repeat(1025)] {
            assert!(!is_publishable(subject), "{subject:?}");
        }
    }

    #[test]
    fn inboxes_are_told_from_other_subjects() {
        for subject in ["_INBOX.a.b", "_INBOX_ann.a", "_INBOX_provisioner.web1=2Eexample.a.b", "_R_.Xm2kQ1.a"]
        {
            assert!(is_inbox(subject), "{subject}");
        }

        for subject in [
            "_INBOX",
            "_INBOXES.a",
            "_R_",
            "_R_.>",
            "_R_x.a",
            "$JS.API.STREAM.DELETE.x",
            "$KV.b.k",
            "choria.lifecycle.event.x",
            "_INBOX.>",
            "a._INBOX.b",
        ] {
            assert!(!is_inbox(subject), "{subject}");
        }
    }
}
