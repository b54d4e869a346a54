//! Restrictions for a provider's processes.
//!
//! To restrict a provider, we start `quartermaster provider confined` in its place, which restricts itself
//! and then executes the program.

use std::ffi::OsString;

use quartermaster_common::config::setting::text;
use quartermaster_common::config::yaml::{self, YamlNode};
use quartermaster_common::config::{Faults, SettingType};
use quartermaster_common::section;
use serde_json::Value as Json;

section! {
    /// Restrictions for a provider's processes. Whatever is `None` is inherited from this process.
    #[derive(PartialEq, Eq)]
    #[derive(Debug)]
    pub struct ProviderConfine {
        /// Prevent gaining privileges, for example through setuid.
        no_new_privileges: bool = false;
        /// User ID to run as. Quartermaster needs the privilege to switch users.
        uid: Option<u32> = None, in Some(0)..=Some(MAX_ID), example "990";
        /// Group ID to run as, without supplementary groups.
        gid: Option<u32> = None, in Some(0)..=Some(MAX_ID), example "990";
        /// Maximum number of open files per process.
        open_files: Option<u64> = None, in Some(16)..=Some(1_048_576), example "256";
        /// Maximum virtual memory per process, in bytes or with a unit. Go programs reserve far more than they use.
        memory: Option<MemorySize> = None, in Some(MemorySize(8 << 20)).., example "2G";
        /// Maximum number of processes and threads of the same user.
        processes: Option<u64> = None, in Some(1)..=Some(4_194_304), example "64";
    }
}

/// 4,294,967,295 means "unchanged" in system calls.
const MAX_ID: u32 = u32::MAX - 1;

/// A number of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd)]
pub struct MemorySize(pub u64);

const UNITS: [(char, u64); 3] = [('G', 1 << 30), ('M', 1 << 20), ('K', 1 << 10)];

impl SettingType for MemorySize {
    const KIND: &'static str = "size";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let text = match node.value {
            yaml::YamlValue::Integer(bytes) => bytes.to_string(),
            _ => text(key, node, faults)?,
        };

        let unit = UNITS.into_iter().find_map(|(unit, bytes)| Some((text.strip_suffix(unit)?, bytes)));
        let (number, unit) = unit.unwrap_or((&text, 1));
        let bytes = number.trim().parse::<u64>().ok().and_then(|number| number.checked_mul(unit));
        let help = "use a number of bytes, or a size such as 512M or 2G";
        bytes.map(Self).or_else(|| faults.reject(key, format!("{text:?} is not a valid size"), help))
    }

    fn show(&self) -> Json {
        let unit = UNITS.into_iter().find(|(_, bytes)| self.0 > 0 && self.0.is_multiple_of(*bytes));
        unit.map_or_else(|| self.0.into(), |(unit, bytes)| format!("{}{unit}", self.0 / bytes).into())
    }
}

/// This program, even if its file has been replaced or deleted.
const SELF: &str = "/proc/self/exe";

/// The command line prefix that applies these restrictions to a program. Empty if there are none.
pub(super) fn launcher(confine: &ProviderConfine) -> Vec<OsString> {
    if *confine == ProviderConfine::default() {
        return Vec::new();
    }

    let mut words: Vec<OsString> = [SELF, "provider", "confined"].map(OsString::from).to_vec();
    if confine.no_new_privileges {
        words.push("--no-new-privileges".into());
    }

    let numbers = [
        ("uid", confine.uid.map(u64::from)),
        ("gid", confine.gid.map(u64::from)),
        ("open-files", confine.open_files),
        ("memory", confine.memory.map(|size| size.0)),
        ("processes", confine.processes),
    ];
    let given = numbers.into_iter().filter_map(|(name, number)| Some((name, number?)));
    words.extend(given.map(|(name, number)| format!("--{name}={number}").into()));

    words.push("--".into());
    words
}
