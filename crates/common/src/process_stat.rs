//! Reads `/proc/PID/stat`, for the code that supervises processes and for the metrics.

use std::fmt::Display;
use std::time::Duration;

/// The kernel reports times to user space in units of 1/100 s on every architecture.
const TICK_MS: u64 = 10;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProcessStat {
    pub pid: i32,
    /// Chosen by the process, and not escaped.
    pub name: String,
    /// It has exited, but was not reaped.
    pub is_zombie: bool,
    pub group: i32,
    pub session: i32,
    /// User and system time.
    pub cpu: Duration,
    /// The same for the children that it has reaped.
    pub children_cpu: Duration,
    pub threads: u64,
    /// The time from boot to its start. Together with the pid, this identifies a process.
    pub started: Duration,
}

impl ProcessStat {
    /// `pid` is a number or `self`. Returns `None` if there is no such process.
    pub fn read(pid: impl Display) -> Option<Self> {
        Self::parse(&String::from_utf8_lossy(&std::fs::read(format!("/proc/{pid}/stat")).ok()?))
    }

    pub fn parse(text: &str) -> Option<Self> {
        // The name may itself contain parentheses and spaces.
        let (pid, rest) = text.split_once(" (")?;
        let (name, rest) = rest.rsplit_once(')')?;

        // The fields have their numbers from proc(5), where the one after the name is the third.
        let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
        let field = |number: usize| fields.get(number - 3).copied();
        let time =
            |number| Some(Duration::from_millis(field(number)?.parse::<u64>().ok()?.saturating_mul(TICK_MS)));

        Some(Self {
            pid: pid.parse().ok()?,
            name: name.to_owned(),
            is_zombie: matches!(field(3)?, "Z" | "X"),
            group: field(5)?.parse().ok()?,
            session: field(6)?.parse().ok()?,
            cpu: time(14)? + time(15)?,
            children_cpu: time(16)? + time(17)?,
            threads: field(20)?.parse().ok()?,
            started: time(22)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_contain_parentheses_and_spaces() {
        let text = "7 (a) b (c) Z 1 5 6 0 -1 4228100 1 2 3 4 150 50 7 3 20 0 12 0 991 0 0";
        let expected = ProcessStat {
            pid: 7,
            name: "a) b (c".to_owned(),
            is_zombie: true,
            group: 5,
            session: 6,
            cpu: Duration::from_secs(2),
            children_cpu: Duration::from_millis(100),
            threads: 12,
            started: Duration::from_millis(9910),
        };
        assert_eq!(ProcessStat::parse(text), Some(expected));
        assert_eq!(ProcessStat::parse("7 (a) Z 1"), None);
    }
}
