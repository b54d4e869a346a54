//! Decides which of the machines' requests for entries `serve` passes on to the broker, and in which order.
//!
//! They are passed on with the permissions of `serve`, so these checks are what limits a machine to its own
//! entries.

use std::collections::{HashMap, VecDeque};

use quartermaster_mesh_proto::FieldError;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::message::decode;
use quartermaster_mesh_proto::relay::{READ, ReadRequest};
use quartermaster_proto::choria::subject::is_publishable;

/// Largest request, in bytes.
const MAX_REQUEST: usize = 4_096;
/// Waiting reads of one account; a client has up to six. Further ones are dropped, and the machine asks
/// again.
const MAX_PER_ACCOUNT: usize = 8;

/// A request that its sender may make.
#[derive(Debug)]
pub(super) struct MachineRead {
    account: Account,
    pub request: ReadRequest,
    pub inbox: String,
}

impl MachineRead {
    pub(super) fn check(subject: &str, inbox: &str, body: &[u8]) -> Result<Self, FieldError> {
        // The broker lets an account publish only under its own name here, so the subject proves the sender.
        let sender = subject.strip_prefix(READ).and_then(|rest| rest.strip_prefix('.'));
        let account = Account::parse(sender.unwrap_or_default())?;

        // The broker answers to any subject, also to that of a bucket or of another machine.
        let is_senders_inbox =
            inbox.starts_with(&format!("{}.", account.inbox_prefix())) && is_publishable(inbox);
        if !is_senders_inbox {
            return Err(FieldError::new("reply", "is not an inbox of the sender"));
        }
        if body.len() > MAX_REQUEST {
            return Err(FieldError::new("", "the request is too long"));
        }

        let request: ReadRequest = decode(body)?;
        if !request.is_allowed(&account) {
            return Err(FieldError::new("filter", "selects entries that the sender may not read"));
        }
        Ok(Self { account, request, inbox: inbox.to_owned() })
    }
}

/// Accounts take turns, so that none can keep the others waiting.
#[derive(Debug, Default)]
pub(super) struct ReadQueue {
    turns: VecDeque<Account>,
    waiting: HashMap<Account, VecDeque<MachineRead>>,
}

impl ReadQueue {
    /// Returns true if the same request was waiting. The new one takes its place.
    pub(super) fn push(&mut self, read: MachineRead) -> bool {
        let account_reads = self.waiting.entry(read.account.clone()).or_default();
        if account_reads.is_empty() {
            self.turns.push_back(read.account.clone());
        }

        if let Some(earlier) = account_reads.iter_mut().find(|earlier| earlier.request == read.request) {
            *earlier = read;
            return true;
        }
        if account_reads.len() < MAX_PER_ACCOUNT {
            account_reads.push_back(read);
        }
        false
    }

    pub(super) fn pop(&mut self) -> Option<MachineRead> {
        let account = self.turns.pop_front()?;
        let account_reads = self.waiting.get_mut(&account)?;
        let read = account_reads.pop_front();

        if account_reads.is_empty() {
            self.waiting.remove(&account);
        } else {
            self.turns.push_back(account);
        }
        read
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(account: &str, inbox: &str, stream: &str, filter: &str) -> Result<MachineRead, FieldError> {
        let body = json!({"stream": stream, "filter": filter, "from": 0, "history": false});
        MachineRead::check(&format!("mesh-service.read.{account}"), inbox, body.to_string().as_bytes())
    }

    #[test]
    fn machines_read_only_their_own_entries() {
        let needs = "KV_mesh-provisioner_needs";
        for (stream, filter, readers) in [
            ("mesh-machines", "mesh-machines.web1.>", "provisioner.web1"),
            ("mesh-machines", "mesh-machines.web1.mesh-controller_assignments.>", "engine.web1"),
            ("mesh-machines", "mesh-machines.web10.>", ""),
            ("mesh-machines", "mesh-machines.*.>", ""),
            (needs, "$KV.mesh-provisioner_needs.web1.>", "provisioner.web1"),
            (needs, "$KV.mesh-provisioner_needs.>", ""),
            ("KV_mesh-provisioner_registry", "$KV.mesh-provisioner_registry.>", "provisioner.web1"),
            ("KV_mesh-config_resolved", "$KV.mesh-config_resolved.web2.>", ""),
            ("mesh-machines.mesh-machines.web2.a", "mesh-machines.web1.>", ""),
            ("OBJ_mesh-templates", "$O.mesh-templates.M.YQ==", "provisioner.web1"),
            ("OBJ_mesh-templates", ">", ""),
            ("OBJ_other", "$O.other.M.YQ==", ""),
        ] {
            for account in ["provisioner.web1", "engine.web1", "toolrunner.web1", "provisioner.*"] {
                let checked = check(account, &format!("_INBOX_{account}.a"), stream, filter);
                assert_eq!(checked.is_ok(), account == readers, "{account} {stream} {filter}");
            }
        }
    }

    #[test]
    fn answers_go_only_to_the_sender() {
        for inbox in
            ["", "_INBOX_provisioner.web10.a", "_INBOX_engine.web1.a", "_INBOX_provisioner.web1.>", "$KV.a.b"]
        {
            assert!(
                check("provisioner.web1", inbox, "mesh-machines", "mesh-machines.web1.>").is_err(),
                "{inbox}"
            );
        }
    }

    #[test]
    fn accounts_take_turns_and_repeats_are_merged() {
        let mut queue = ReadQueue::default();
        let mut push = |node: &str, chunk: u32, inbox: u32| {
            let account = format!("provisioner.{node}");
            let filter = format!("$O.mesh-templates.C.{chunk}");
            queue.push(
                check(&account, &format!("_INBOX_{account}.{inbox}"), "OBJ_mesh-templates", &filter).unwrap(),
            )
        };
        assert!((0..100).all(|chunk| !push("a", chunk, chunk)));
        assert!(!push("b", 0, 0));
        assert!(push("b", 0, 1));

        let order =
            std::iter::from_fn(|| queue.pop()).map(|read| read.inbox.replace("_INBOX_provisioner.", ""));
        assert_eq!(order.collect::<Vec<_>>().join(" "), "a.0 b.1 a.1 a.2 a.3 a.4 a.5 a.6 a.7");
        assert!(queue.waiting.is_empty());
    }
}
