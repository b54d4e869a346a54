//! The newest members and revocations that a program has seen, in a file of JSON lines. It contains no secrets.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use quartermaster_kit::time::WallClock;
use quartermaster_runtime::clock::now;
use serde::{Deserialize, Serialize};

use super::Access;
use crate::files;
use crate::join::JoinTrust;
use crate::wire::join::{MeshMember, purpose};
use crate::wire::message::encode;
use crate::wire::nkey::PublicNkey;
use crate::wire::rollout::SignedText;
use crate::wire::signature::verify;

/// The file is written again when it has grown by its size plus this many bytes.
const SLACK: usize = 4 * 1024 * 1024;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Line {
    Member(Box<MeshMember>),
    Access(SignedText),
    Forgotten(String),
}

#[derive(Debug, Default)]
pub(crate) struct MemberRoll {
    pins: Vec<PublicNkey>,
    pub members: BTreeMap<String, MeshMember>,
    /// The newest first. There are several if operators have changed different versions.
    pub access: Vec<(Access, SignedText)>,
    file: Option<PathBuf>,
    /// Bytes that can be appended before the file is written again.
    room: usize,
    has_warned: bool,
}

impl MemberRoll {
    pub const FILE: &str = "members.jsonl";

    /// Reads the lines of a file. One that a crash has cut off is skipped.
    pub fn parse(text: &[u8], pins: &[PublicNkey]) -> Self {
        let mut roll = Self { pins: pins.to_vec(), ..Self::default() };
        for line in text.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok()) {
            match line {
                Line::Member(member) => drop(roll.offer(&member)),
                Line::Access(signed) => roll.offer_access(&signed),
                Line::Forgotten(node) => roll.forget(&node),
            }
        }
        roll
    }

    /// Reads a file if it exists, and adds all changes to it.
    pub fn open(file: &Path, pins: &[PublicNkey]) -> Self {
        Self { file: Some(file.to_owned()), ..Self::parse(&std::fs::read(file).unwrap_or_default(), pins) }
    }

    pub fn text(&self) -> Vec<u8> {
        let access = self.access.iter().map(|(_, signed)| Line::Access(signed.clone()));
        let members = self.members.values().map(|member| Line::Member(Box::new(member.clone())));
        access.chain(members).flat_map(|line| [encode(&line), b"\n".to_vec()]).flatten().collect()
    }

    /// The broker has the original, so a failure is only logged.
    fn append(&mut self, line: &Line, is_synced: bool) {
        let Some(path) = self.file.clone() else { return };
        let line = [encode(line), b"\n".to_vec()].concat();
        let mut write = || -> io::Result<()> {
            let Some(room) = std::mem::take(&mut self.room).checked_sub(line.len()) else {
                DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(&path))?;
                let text = self.text();
                return files::replace(&path, &text).map(|()| self.room = text.len() + SLACK);
            };
            let mut file = OpenOptions::new().append(true).mode(0o600).open(&path)?;
            file.write_all(&line)?;
            self.room = room;
            if is_synced { file.sync_data() } else { Ok(()) }
        };
        if let Err(error) = write()
            && !std::mem::replace(&mut self.has_warned, true)
        {
            tracing::warn!(component = "mesh", file = %path.display(), %error, "could not keep a copy of the members");
        }
    }

    /// When the controller has last decided about these keys, by its serial number.
    pub fn decided(&self, member: &MeshMember) -> Option<u64> {
        let keys = encode(&member.request.keys);
        let serial = |signature: &Option<String>, purpose| {
            verify(signature.as_deref(), &self.pins, purpose, &keys).ok()
        };
        serial(&member.accepted, purpose::ACCEPT).max(serial(&member.removed, purpose::REMOVE))
    }

    /// Whether a record is newer than another of the same name, which has no right to replace it then.
    pub fn outranks(&self, one: &MeshMember, other: &MeshMember) -> bool {
        if one == other {
            return false;
        }
        match (self.decided(one), self.decided(other)) {
            (first, second) if first != second => first > second,
            _ if one.request.keys == other.request.keys => {
                (one.removed.is_some(), one.joined.is_some())
                    > (other.removed.is_some(), other.joined.is_some())
            }
            // The signatures of format 2 have no serial number.
            (Some(_), _) => false,
            // An ephemeral name goes to the later machine, and any other stays with the first.
            _ if one.joined < other.joined => !one.is_ephemeral(),
            _ => other.is_ephemeral(),
        }
    }

    /// Whether a record from outside of the broker can be believed.
    pub fn is_proven(&self, member: &MeshMember, trust: &JoinTrust) -> bool {
        let joined = member.joined.map_or_else(now, WallClock::from_seconds);
        self.decided(member).is_some()
            || member.removed.is_none() && trust.verify(&member.request, &self.pins, joined).is_ok()
    }

    /// Keeps a record. Returns the known one instead if that is newer.
    pub fn offer(&mut self, member: &MeshMember) -> Option<MeshMember> {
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
    pub fn forget(&mut self, node: &str) {
        if self.members.get(node).is_some_and(MeshMember::is_ephemeral) {
            self.members.remove(node);
            self.append(&Line::Forgotten(node.to_owned()), false);
        }
    }

    /// Keeps a list of revoked keys if the controller has signed it, and no known one covers it.
    pub fn offer_access(&mut self, signed: &SignedText) {
        let (Some(access), now) = (Access::open(signed, &self.pins), now().seconds()) else { return };
        if !self.access.iter().any(|(known, _)| known.list.covers(&access.list, now)) {
            self.access.retain(|(known, _)| !access.list.covers(&known.list, now));
            self.access.push((access, signed.clone()));
            self.access.sort_by_key(|(one, _)| std::cmp::Reverse((one.list.generation, one.list.updated)));
            self.append(&Line::Access(signed.clone()), true);
        }
    }

    pub fn newest_access(&self) -> Option<&Access> {
        self.access.first().map(|(access, _)| access)
    }

    pub fn is_revoked(&self, key: &PublicNkey) -> bool {
        self.access.iter().any(|(access, _)| access.list.revoked.contains_key(key))
    }
}
