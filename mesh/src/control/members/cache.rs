//! The newest members and revocations that a program has seen, in a file of JSON lines. It contains no
//! secrets.
//!
//! The originals are on the broker. Each record that is read there is offered to the cache, which keeps it unless
//! it knows a newer one. So a broker that is restored from a backup can't bring back a removed machine. An
//! operator's decisions are synced to disk, because losing one could let old keys back in.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use quartermaster_common::clock::now;
use quartermaster_common::durable;
use quartermaster_common::file::read_bytes;
use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::join::{MeshMember, purpose};
use quartermaster_mesh_proto::message::encode;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::rollout::SignedText;
use quartermaster_mesh_proto::signature::verify;

use super::Access;
use super::file::{Line, Writer, encode_line, first_line, parse};
use crate::join::JoinTrust;

/// The file is written again when it has grown by its size plus this many bytes.
const REWRITE_SLACK_BYTES: usize = 4 * 1024 * 1024;
/// Largest file of members, in bytes.
const MAX_FILE: u64 = 512 * 1024 * 1024;

#[derive(Debug, Default)]
pub(crate) struct MemberCache {
    pins: Vec<PublicNkey>,
    pub members: BTreeMap<String, MeshMember>,
    /// The lists of revoked keys, the newest first. There are several if operators have changed different
    /// versions.
    pub access: Vec<(Access, SignedText)>,
    file: Option<PathBuf>,
    /// The file is written anew when these are used up.
    appendable_bytes: usize,
    has_warned: bool,
}

impl MemberCache {
    pub(crate) const FILE: &str = "members.jsonl";

    pub(crate) fn new(pins: &[PublicNkey]) -> Self {
        Self { pins: pins.to_vec(), ..Self::default() }
    }

    /// Reads the file of a service if it exists, and adds all changes to it.
    pub(crate) fn open(file: &Path, pins: &[PublicNkey]) -> io::Result<Self> {
        let records = read(file, Writer::Service)?;
        Ok(Self { file: Some(file.to_owned()), ..Self::of(&records, pins) })
    }

    /// Reads a file of `export`, if it exists.
    pub(crate) fn exported(file: &Path, pin: PublicNkey) -> io::Result<Self> {
        let records = read(file, Writer::Export)?;
        let member_cache = Self::of(&records, &[pin]);

        let is_unsigned = |record: &Line| match record {
            Line::Access(signed) => Access::open(signed, &[pin]).is_none(),
            Line::Member(member) => {
                member.request.keys.mesh == pin && member_cache.has_invalid_removal(member)
            }
            Line::Forgotten(_) => false,
        };
        let Some((line, _)) = records.iter().find(|(_, record)| is_unsigned(record)) else {
            return Ok(member_cache);
        };

        // A bad signature is only an error if the file has members under this key. Otherwise it may come from
        // another mesh, or from before the controller's key was replaced.
        let is_of_this_mesh = |member: &MeshMember| {
            member.request.keys.mesh == pin || member_cache.last_decision_serial(member).is_some()
        };
        if member_cache.members.values().any(is_of_this_mesh) {
            return Err(Writer::Export.unreadable(*line, "invalid signature"));
        }

        tracing::warn!(
            component = "mesh",
            file = %file.display(),
            line,
            "ignoring revocations that are not signed with this mesh's controller key: update the file with \
             `quartermaster-mesh export DIR --members`"
        );
        Ok(member_cache)
    }

    fn has_invalid_removal(&self, member: &MeshMember) -> bool {
        let keys = encode(&member.request.keys);
        member.removed.is_some()
            && verify(member.removed.as_deref(), &self.pins, purpose::REMOVE, &keys).is_err()
    }

    fn of(records: &[(usize, Line)], pins: &[PublicNkey]) -> Self {
        let mut member_cache = Self::new(pins);
        for (_, record) in records {
            match record {
                Line::Member(member) => drop(member_cache.offer(member)),
                Line::Access(signed) => member_cache.merge_revocations_if_newer(signed),
                Line::Forgotten(node) => member_cache.forget(node),
            }
        }
        member_cache
    }

    pub(crate) fn text(&self) -> Vec<u8> {
        let access = self.access.iter().map(|(_, signed)| Line::Access(signed.clone()));
        let members = self.members.values().map(|member| Line::Member(Box::new(member.clone())));
        let records = access.chain(members).flat_map(|line| encode_line(&line));
        first_line().into_iter().chain(records).collect()
    }

    /// Adds a line to the file, or writes the whole file again if it has grown too much. The broker has the
    /// original, so a failure is only logged.
    fn append(&mut self, line: &Line, is_synced: bool) {
        let Some(path) = self.file.clone() else { return };
        let line = encode_line(line);

        let mut write = || -> io::Result<()> {
            // The count stays 0 if a write fails, so that the next change writes the whole file.
            let Some(appendable_bytes) = std::mem::take(&mut self.appendable_bytes).checked_sub(line.len())
            else {
                durable::create_private_folder(path.parent().unwrap_or(&path))?;
                let text = self.text();
                durable::replace(&path, &text)?;
                self.appendable_bytes = text.len() + REWRITE_SLACK_BYTES;
                return Ok(());
            };

            let mut file = OpenOptions::new().append(true).mode(0o600).open(&path)?;
            file.write_all(&line)?;
            self.appendable_bytes = appendable_bytes;
            if is_synced { file.sync_data() } else { Ok(()) }
        };

        if let Err(error) = write()
            && !self.has_warned
        {
            self.has_warned = true;
            tracing::warn!(component = "mesh", file = %path.display(), %error, "could not write the local copy of the list of members");
        }
    }

    /// The serial number with which the controller has last accepted or removed these keys.
    pub(crate) fn last_decision_serial(&self, member: &MeshMember) -> Option<u64> {
        let keys = encode(&member.request.keys);
        let serial = |signature: &Option<String>, purpose| {
            verify(signature.as_deref(), &self.pins, purpose, &keys).ok()
        };
        serial(&member.accepted, purpose::ACCEPT).max(serial(&member.removed, purpose::REMOVE))
    }

    /// Whether a record is newer than another of the same name, and so must not be replaced by it.
    pub(crate) fn outranks(&self, one: &MeshMember, other: &MeshMember) -> bool {
        if one == other {
            return false;
        }

        // An operator's signed decision beats an earlier one, and a record without any.
        match (self.last_decision_serial(one), self.last_decision_serial(other)) {
            (Some(first), Some(second)) if first != second => first > second,
            (Some(_), None) => true,
            (None, Some(_)) => false,
            _ if one.request.keys == other.request.keys => is_more_complete(one, other),
            // The signatures of the older format 2 have no serial number, so neither is known to be newer.
            (Some(_), Some(_)) => false,
            // An ephemeral name goes to the later machine, and any other stays with the first.
            (None, None) if joined_before(one, other) => !one.is_ephemeral(),
            (None, None) => other.is_ephemeral(),
        }
    }

    /// Whether a record from outside of the broker can be believed: an operator has signed it, or it has a
    /// valid proof of its name.
    pub(crate) fn is_proven(&self, member: &MeshMember, trust: &JoinTrust) -> bool {
        if self.last_decision_serial(member).is_some() {
            return true;
        }

        // Its proof may have expired since, so it is checked for the time at which it joined.
        let joined = member.joined.map_or_else(now, WallClock::from_seconds);
        member.removed.is_none() && trust.verify(&member.request, &self.pins, joined).is_ok()
    }

    /// Keeps a record. Returns the known one instead if that is newer.
    pub(crate) fn offer(&mut self, member: &MeshMember) -> Option<MeshMember> {
        match self.members.get(member.node()) {
            Some(known) if known == member => {}
            Some(known) if self.outranks(known, member) => return Some(known.clone()),
            _ => {
                self.members.insert(member.node().to_owned(), member.clone());
                let is_decision = member.accepted.is_some() || member.removed.is_some();
                self.append(&Line::Member(Box::new(member.clone())), is_decision);
            }
        }
        None
    }

    /// Drops an ephemeral member.
    pub(crate) fn forget(&mut self, node: &str) {
        if self.members.get(node).is_some_and(MeshMember::is_ephemeral) {
            self.members.remove(node);
            self.append(&Line::Forgotten(node.to_owned()), false);
        }
    }

    /// Keeps a list of revoked keys if the controller has signed it, and no known list
    /// [covers](super::AccessList::covers) it.
    pub(crate) fn merge_revocations_if_newer(&mut self, signed: &SignedText) {
        let Some(access) = Access::open(signed, &self.pins) else { return };
        let now = now().seconds();
        if self.access.iter().any(|(known, _)| known.list.covers(&access.list, now)) {
            return;
        }

        self.access.retain(|(known, _)| !access.list.covers(&known.list, now));
        self.access.push((access, signed.clone()));
        self.access.sort_by_key(|(known, _)| std::cmp::Reverse((known.list.generation, known.list.updated)));

        self.append(&Line::Access(signed.clone()), true);
    }

    pub(crate) fn newest_access(&self) -> Option<&Access> {
        self.access.first().map(|(access, _)| access)
    }

    pub(crate) fn is_revoked(&self, key: &PublicNkey) -> bool {
        self.access.iter().any(|(access, _)| access.list.revoked.contains_key(key))
    }
}

/// Of two records with the same keys, the one with a removal counts, and then the one with a time of joining.
const fn is_more_complete(one: &MeshMember, other: &MeshMember) -> bool {
    if one.removed.is_some() != other.removed.is_some() {
        return one.removed.is_some();
    }
    one.joined.is_some() && other.joined.is_none()
}

/// A record without a time is from an earlier release, so it is older than one that has a time.
pub(super) const fn joined_before(one: &MeshMember, other: &MeshMember) -> bool {
    match (one.joined, other.joined) {
        (Some(first), Some(second)) => first < second,
        (None, Some(_)) => true,
        (_, None) => false,
    }
}

fn read(file: &Path, writer: Writer) -> io::Result<Vec<(usize, Line)>> {
    if !file.exists() && !file.is_symlink() {
        return Ok(Vec::new());
    }
    parse(file, &read_bytes(file, MAX_FILE)?, writer)
}
