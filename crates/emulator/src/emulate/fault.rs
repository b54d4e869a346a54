//! `--fault`: which faults occur on which emulated servers. Each kind is defined once, in [`FAULTS`]. A
//! *malformation* is one of the ways in which a reply can be invalid.
//!
//! A plan is a comma-separated list of `KIND[:ARGUMENT][/ACTION]=WHO`. WHO is a fraction (`0.1`), `all`, or
//! identities (`@web1.example.net`, several joined by `+`). Fractions are drawn from the fleet's seed,
//! separately for each entry, so the same seed gives the same servers the same faults.

use std::time::Duration;

use clap::ValueEnum as _;
use quartermaster_common::duration::parse_cfg_duration;
use quartermaster_common::suggest::{hint, near};
use quartermaster_proto::choria::identity::Identity;
use rand::RngExt as _;

use super::network::seeded_rng;
use super::reply::Malformation;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum ServerFault {
    Silence,
    Late(Duration),
    /// `None`: for good.
    Vanish(Option<Duration>),
    Duplicate,
    TwoReplies,
    LoseReply(u32),
    WrongToken,
    EditedPolicy {
        allows: bool,
    },
    IgnoresArguments,
    Malformed(Malformation),
    Lock(Duration),
    /// Seconds; negative: behind.
    ClockOff(i64),
    AbortConfigure(u32),
    SlowUpdate(Duration),
    FailUpdate,
    Relapse(u32),
    NoReturn,
    /// Bytes.
    Facts(usize),
    Facter,
    DialsBrokers,
}

pub struct FaultKind {
    pub name: &'static str,
    pub description: &'static str,
    /// Affects single replies, so that it can be limited to one action.
    pub per_action: bool,
    argument: Argument,
}

/// How the text after the colon becomes a fault.
enum Argument {
    None(ServerFault),
    /// With the default in seconds.
    Time(u64, fn(Duration) -> ServerFault),
    OptionalTime(fn(Option<Duration>) -> ServerFault),
    /// One by default.
    Count(fn(u32) -> ServerFault),
    /// One hour by default.
    Offset(fn(i64) -> ServerFault),
    /// 2 MiB by default.
    Size(fn(usize) -> ServerFault),
    /// Random by default.
    Malformation,
}

const fn kind(
    name: &'static str,
    per_action: bool,
    argument: Argument,
    description: &'static str,
) -> FaultKind {
    FaultKind { name, description, per_action, argument }
}

pub const FAULTS: &[FaultKind] = &[
    kind("silence", true, Argument::None(ServerFault::Silence), "answers only discovery requests"),
    kind("late", true, Argument::Time(25, ServerFault::Late), "delays each reply"),
    kind(
        "vanish",
        true,
        Argument::OptionalTime(ServerFault::Vanish),
        "disappears after its startup event, or at the action. With a duration, it loses power once and boots again",
    ),
    kind("duplicate", true, Argument::None(ServerFault::Duplicate), "sends each reply twice"),
    kind("two_replies", true, Argument::None(ServerFault::TwoReplies), "adds a different, valid reply"),
    kind(
        "lose_reply",
        true,
        Argument::Count(ServerFault::LoseReply),
        "executes requests but loses this many replies",
    ),
    kind("wrong_token", true, Argument::None(ServerFault::WrongToken), "has a different provisioning token"),
    kind(
        "denies_calls",
        false,
        Argument::None(ServerFault::EditedPolicy { allows: false }),
        "denies `reprovision` despite its action policy",
    ),
    kind(
        "allows_calls",
        false,
        Argument::None(ServerFault::EditedPolicy { allows: true }),
        "allows `reprovision` despite its action policy",
    ),
    kind(
        "ignores_arguments",
        false,
        Argument::None(ServerFault::IgnoresArguments),
        "doesn't check the arguments of `reprovision`",
    ),
    kind("malformed", true, Argument::Malformation, "sends malformed replies, by default of a random kind"),
    kind("lock", false, Argument::Time(120, ServerFault::Lock), "starts locked by another provisioner"),
    kind("clock", false, Argument::Offset(ServerFault::ClockOff), "has clock skew, such as `-2m`"),
    kind(
        "abort_configure",
        false,
        Argument::Count(ServerFault::AbortConfigure),
        "rejects `configure` this many times (disk full)",
    ),
    kind(
        "slow_update",
        false,
        Argument::Time(25, ServerFault::SlowUpdate),
        "upgrades slowly, and never answers if that exceeds 20 s",
    ),
    kind("fail_update", false, Argument::None(ServerFault::FailUpdate), "fails to upgrade, and rolls back"),
    kind(
        "relapse",
        false,
        Argument::Count(ServerFault::Relapse),
        "restarts into provisioning mode this many times",
    ),
    kind("no_return", false, Argument::None(ServerFault::NoReturn), "never comes back from the restart"),
    kind("facts", false, Argument::Size(ServerFault::Facts), "has facts of about this size"),
    kind("facter", false, Argument::None(ServerFault::Facter), "has its own 9 kB of Facter-like facts"),
    kind(
        "dials_brokers",
        false,
        Argument::None(ServerFault::DialsBrokers),
        "once provisioned, connects to the brokers in its configuration",
    ),
];

/// The requests that a provisioner sends to a server.
const ACTIONS: &[&str] = &[
    "jwt",
    "gen25519",
    "inventory",
    "gencsr",
    "shutdown",
    "release_update",
    "configure",
    "restart",
    "reprovision",
];
const MAX_DURATION: Duration = Duration::from_hours(24 * 366);

impl FaultKind {
    /// The valid arguments, in words.
    pub const fn expects(&self) -> &'static str {
        match self.argument {
            Argument::None(_) => "none",
            Argument::Time(..) | Argument::OptionalTime(_) => "a duration such as 500ms, 25s or 2m",
            Argument::Count(_) => "a number greater than zero",
            Argument::Offset(_) => "an offset such as 30s, -90 or -2m",
            Argument::Size(_) => "a size such as 64KiB or 2MiB",
            Argument::Malformation => "the name of a malformed reply",
        }
    }

    /// The fault with this argument. `Ok(None)`: each server draws its own malformation.
    fn parse_argument(&self, argument: Option<&str>) -> Result<Option<ServerFault>, FaultPlanError> {
        let fault = match (&self.argument, argument) {
            (Argument::None(fault), None) => Some(fault.clone()),
            (Argument::None(_), Some(_)) => None,
            (Argument::Time(default, fault), None) => Some(fault(Duration::from_secs(*default))),
            (Argument::Time(_, fault), Some(text)) => parse_duration(text).map(fault),
            (Argument::OptionalTime(fault), None) => Some(fault(None)),
            (Argument::OptionalTime(fault), Some(text)) => parse_duration(text).map(|time| fault(Some(time))),
            (Argument::Count(fault), text) => {
                text.unwrap_or("1").parse().ok().filter(|count| *count > 0).map(fault)
            }
            (Argument::Offset(fault), text) => parse_offset(text.unwrap_or("1h")).map(fault),
            (Argument::Size(fault), text) => parse_size(text.unwrap_or("2MiB")).map(fault),
            (Argument::Malformation, None) => return Ok(None),
            (Argument::Malformation, Some(text)) => Some(ServerFault::Malformed(parse_malformation(text)?)),
        };
        fault.map(Some).ok_or_else(|| bad_argument(self.name, argument, self.expects()))
    }
}

#[derive(Debug, Clone, PartialEq)]
enum FaultTargets {
    Share(f64),
    Named(Vec<String>),
}

#[derive(Debug, Clone, PartialEq)]
struct FaultEntry {
    /// `None`: each server draws its own malformation.
    fault: Option<ServerFault>,
    action: Option<&'static str>,
    targets: FaultTargets,
}

/// A fault of one server, optionally limited to one action.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct DrawnFault {
    pub(super) fault: ServerFault,
    /// Only affects replies to this action; `None` for all.
    pub(super) action: Option<&'static str>,
    /// How often it has occurred, if that is limited.
    pub(super) occurred: u32,
}

#[derive(Debug, thiserror::Error)]
pub enum FaultPlanError {
    #[error(
        "fault `{entry}` does not say which servers it affects: use {entry}=0.1, {entry}=all or {entry}=@identity"
    )]
    NoTargets { entry: String },
    #[error("`{text}` in fault `{entry}` must be a fraction between 0 and 1, `all` or `@identity`")]
    BadTargets { entry: String, text: String },
    #[error("unknown fault `{name}`{hint}")]
    UnknownFault { name: String, hint: String },
    #[error("`{argument}` is not a valid argument for fault `{fault}`: expected {expected}")]
    BadArgument { fault: String, argument: String, expected: String },
    #[error("unknown action `{action}` in fault `{entry}`{hint}")]
    UnknownAction { entry: String, action: String, hint: String },
    #[error("fault `{fault}` cannot be limited to action `{action}`: it only affects the reply to {only}")]
    OtherAction { fault: String, action: &'static str, only: &'static str },
    #[error(
        "fault `{fault}` cannot be limited to action `{action}`: it affects the whole server, not individual replies"
    )]
    WholeServer { fault: String, action: &'static str },
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct FaultPlan {
    entries: Vec<FaultEntry>,
}

impl FaultPlan {
    /// Parses a plan. An empty string is a plan without faults.
    pub fn parse(text: &str) -> Result<Self, FaultPlanError> {
        let entries = text.split(',').map(str::trim).filter(|entry| !entry.is_empty());
        Ok(Self { entries: entries.map(parse_entry).collect::<Result<_, _>>()? })
    }

    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        self.entries.extend(other.entries);
        self
    }

    /// The faults of one server in the fleet with `seed`.
    pub(super) fn draw(&self, seed: u64, identity: &str) -> Vec<DrawnFault> {
        let mut faults = Vec::new();
        for (position, entry) in self.entries.iter().enumerate() {
            let mut random = seeded_rng(seed, &format!("fault {position} {identity}"));
            let chosen = match &entry.targets {
                FaultTargets::Share(share) => random.random_bool(*share),
                FaultTargets::Named(names) => names.iter().any(|name| name == identity),
            };
            if chosen {
                let all = Malformation::value_variants();
                let drawn =
                    all.get(random.random_range(0..all.len())).map(|kind| ServerFault::Malformed(*kind));
                let fault = entry.fault.clone().or(drawn);
                faults.extend(fault.map(|fault| DrawnFault { fault, action: entry.action, occurred: 0 }));
            }
        }
        faults
    }
}

fn parse_entry(entry: &str) -> Result<FaultEntry, FaultPlanError> {
    let Some((what, targets)) = entry.split_once('=') else {
        return Err(FaultPlanError::NoTargets { entry: entry.to_owned() });
    };
    // The short form `facts=2MiB` applies to all servers.
    if what == "facts" && parse_size(targets).is_some() {
        return parse_entry(&format!("facts:{targets}=all"));
    }
    let (what, action) = what.split_once('/').map_or((what, None), |(what, action)| (what, Some(action)));
    let (name, argument) = what.split_once(':').map_or((what, None), |(name, text)| (name, Some(text)));
    let (per_action, fault) = if let Some(kind) = FAULTS.iter().find(|kind| kind.name == name) {
        (kind.per_action, kind.parse_argument(argument)?)
    } else {
        // A malformation doesn't need the prefix `malformed:`.
        let malformation = parse_malformation(name)?;
        if argument.is_some() {
            return Err(bad_argument(name, argument, "none"));
        }
        (true, Some(ServerFault::Malformed(malformation)))
    };
    let targets = parse_targets(entry, targets)?;
    let Some(action) = action else { return Ok(FaultEntry { fault, action: None, targets }) };
    let Some(action) = ACTIONS.iter().copied().find(|known| *known == action) else {
        let hint = hint(near(action, ACTIONS.iter().copied()));
        return Err(FaultPlanError::UnknownAction {
            entry: entry.to_owned(),
            action: action.to_owned(),
            hint,
        });
    };
    let only = match &fault {
        Some(ServerFault::Malformed(malformation)) => malformation.action().filter(|only| *only != action),
        _ => None,
    };
    match only {
        Some(only) => Err(FaultPlanError::OtherAction { fault: name.to_owned(), action, only }),
        None if per_action => Ok(FaultEntry { fault, action: Some(action), targets }),
        None => Err(FaultPlanError::WholeServer { fault: name.to_owned(), action }),
    }
}

fn parse_targets(entry: &str, text: &str) -> Result<FaultTargets, FaultPlanError> {
    let targets = if text == "all" {
        Some(FaultTargets::Share(1.0))
    } else if text.starts_with('@') {
        let names = text.split('+').map(|name| Identity::parse(name.strip_prefix('@').unwrap_or(name)));
        names
            .map(|name| name.map(|name| name.to_string()))
            .collect::<Result<_, _>>()
            .map(FaultTargets::Named)
            .ok()
    } else {
        text.parse().ok().filter(|share| (0.0..=1.0).contains(share)).map(FaultTargets::Share)
    };
    targets.ok_or_else(|| FaultPlanError::BadTargets { entry: entry.to_owned(), text: text.to_owned() })
}

fn parse_malformation(name: &str) -> Result<Malformation, FaultPlanError> {
    Malformation::from_str(name, false).map_err(|_| {
        let malformations = Malformation::value_variants().iter().map(|kind| kind.name());
        let known: Vec<_> = FAULTS.iter().map(|kind| kind.name.to_owned()).chain(malformations).collect();
        let hint = hint(near(name, known.iter().map(String::as_str)));
        FaultPlanError::UnknownFault { name: name.to_owned(), hint }
    })
}

fn bad_argument(fault: &str, argument: Option<&str>, expected: &str) -> FaultPlanError {
    let argument = argument.unwrap_or_default().to_owned();
    FaultPlanError::BadArgument { fault: fault.to_owned(), argument, expected: expected.to_owned() }
}

fn parse_duration(text: &str) -> Option<Duration> {
    parse_cfg_duration(text).ok().filter(|duration| *duration <= MAX_DURATION)
}

/// Parses a clock offset in whole seconds; negative is behind.
fn parse_offset(text: &str) -> Option<i64> {
    let (sign, size) = match text.strip_prefix('-') {
        Some(size) => (-1, size),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    };
    let size = parse_duration(size).filter(|size| size.subsec_nanos() == 0)?;
    Some(sign * i64::try_from(size.as_secs()).ok()?)
}

/// Parses `4096`, `64KiB` or `2MiB`; at most 64 MiB.
fn parse_size(text: &str) -> Option<usize> {
    let (digits, factor) = match (text.strip_suffix("MiB"), text.strip_suffix("KiB")) {
        (Some(digits), _) => (digits, 1 << 20),
        (_, Some(digits)) => (digits, 1 << 10),
        // `facts=1` means all servers.
        _ if text.len() > 1 => (text, 1),
        _ => return None,
    };
    digits.parse::<usize>().ok()?.checked_mul(factor).filter(|size| *size <= 64 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(plan: &str, expected: &[ServerFault]) {
        let drawn = FaultPlan::parse(plan).unwrap().draw(1, "web1.example.net");
        let faults: Vec<_> = drawn.into_iter().map(|drawn| drawn.fault).collect();
        assert_eq!(faults, expected, "{plan}");
    }

    #[test]
    fn servers_are_chosen_by_name_or_all_of_them() {
        check("", &[]);
        check("silence=all", &[ServerFault::Silence]);
        check("two_replies=@web1.example.net", &[ServerFault::TwoReplies]);
        check("two_replies=@web2.example.net+@web1.example.net", &[ServerFault::TwoReplies]);
        check("two_replies=@web2.example.net", &[]);
        check("duplicate=all, no_return=all", &[ServerFault::Duplicate, ServerFault::NoReturn]);
    }

    #[test]
    fn arguments_are_read() {
        let second = Duration::from_secs(1);
        check("late:300ms=all", &[ServerFault::Late(Duration::from_millis(300))]);
        check("lock:2m=all", &[ServerFault::Lock(120 * second)]);
        check("vanish=all", &[ServerFault::Vanish(None)]);
        check("vanish:5s=all", &[ServerFault::Vanish(Some(5 * second))]);
        check("clock:-90s=all", &[ServerFault::ClockOff(-90)]);
        check("clock:+30=all", &[ServerFault::ClockOff(30)]);
        check("clock:-2m=all", &[ServerFault::ClockOff(-120)]);
        check("abort_configure:2=all", &[ServerFault::AbortConfigure(2)]);
        check("facts:64KiB=all", &[ServerFault::Facts(65_536)]);
        check("facts=2MiB", &[ServerFault::Facts(2 << 20)]);
        check("bad_hash=all", &[ServerFault::Malformed(Malformation::BadHash)]);
        check("malformed:bad_hash=all", &[ServerFault::Malformed(Malformation::BadHash)]);
    }

    #[test]
    fn an_action_limits_a_fault() {
        let drawn = FaultPlan::parse("silence/jwt=all").unwrap().draw(1, "web1");
        assert_eq!(drawn, [DrawnFault { fault: ServerFault::Silence, action: Some("jwt"), occurred: 0 }]);
    }

    #[test]
    fn errors_say_what_would_be_valid() {
        let time = "expected a duration such as 500ms, 25s or 2m";
        let cases = [
            (
                "silence",
                "fault `silence` does not say which servers it affects: use silence=0.1, silence=all or \
                 silence=@identity",
            ),
            (
                "silence=2",
                "`2` in fault `silence=2` must be a fraction between 0 and 1, `all` or `@identity`",
            ),
            (
                "silence=NaN",
                "`NaN` in fault `silence=NaN` must be a fraction between 0 and 1, `all` or `@identity`",
            ),
            (
                "silence=@",
                "`@` in fault `silence=@` must be a fraction between 0 and 1, `all` or `@identity`",
            ),
            ("silense=all", "unknown fault `silense`; did you mean `silence`?"),
            ("malformed:jwt_hs265=all", "unknown fault `jwt_hs265`; did you mean `jwt_hs256`?"),
            ("late:soon=all", &format!("`soon` is not a valid argument for fault `late`: {time}")),
            (
                "late:18446744073709551615ms=all",
                &format!("`18446744073709551615ms` is not a valid argument for fault `late`: {time}"),
            ),
            ("vanish:=all", &format!("`` is not a valid argument for fault `vanish`: {time}")),
            (
                "clock:30ss=all",
                "`30ss` is not a valid argument for fault `clock`: expected an offset such as 30s, -90 or -2m",
            ),
            (
                "lose_reply:0=all",
                "`0` is not a valid argument for fault `lose_reply`: expected a number greater than zero",
            ),
            ("silence:5s=all", "`5s` is not a valid argument for fault `silence`: expected none"),
            ("bad_hash:1=all", "`1` is not a valid argument for fault `bad_hash`: expected none"),
            ("silence/jwr=all", "unknown action `jwr` in fault `silence/jwr=all`; did you mean `jwt`?"),
            (
                "relapse/restart=all",
                "fault `relapse` cannot be limited to action `restart`: it affects the whole server, not \
                 individual replies",
            ),
            (
                "jwt_expired/configure=all",
                "fault `jwt_expired` cannot be limited to action `configure`: it only affects the reply to jwt",
            ),
        ];
        for (plan, expected) in cases {
            assert_eq!(FaultPlan::parse(plan).unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn shares_are_drawn_for_each_entry_and_repeated_with_the_same_seed() {
        let plan = FaultPlan::parse("silence=0.5,malformed=0.5").unwrap();
        let drawn = |seed| -> Vec<_> { (0..1000).map(|n| plan.draw(seed, &format!("web{n}"))).collect() };
        let both = drawn(3).iter().filter(|faults| faults.len() == 2).count();
        assert!((190..310).contains(&both), "{both} of 1000 have both");
        let silent = drawn(3).iter().flatten().filter(|drawn| drawn.fault == ServerFault::Silence).count();
        assert!((450..550).contains(&silent), "{silent} of 1000");
        assert_eq!(drawn(3), drawn(3));
        assert_ne!(drawn(3), drawn(4));
    }
}
