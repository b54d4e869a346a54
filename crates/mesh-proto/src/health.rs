//! Says whether a change is healthy on a machine. Rollouts, `--wait` and `status` all go by
//! [`ChangeHealth::of`].
//!
//! The client knows the state of each module's files, and the engine observes its units and its check. Only
//! what was observed to work is healthy. A module without unit and check has only its files.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::message::decode;
use super::plan::{Contents, OnChange};
use super::rollout::{ModuleHealth, ProgramHealth};
use super::version::UNSUPPORTED_MACHINE;

/// What systemd says about a unit of an `on-change` action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UnitCondition {
    /// With an ID that changes with each start.
    Running(String),
    /// It needn't run all the time, and has not failed: it is a job, or at rest behind its timer or socket.
    Finished,
    /// It is starting or stopping.
    Changing,
    /// It was stopped on request, or never started. Its action is skipped.
    Stopped,
    /// It has ended although it should run, or has rejected a reload, with the reason.
    Died(String),
    /// systemd could not be asked, with the reason.
    Unknown(String),
}

/// The programs of a module, as the engine has just seen them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    pub units: BTreeMap<String, UnitCondition>,
    /// Why the check has failed.
    pub check_error: Option<String>,
    /// The engine was restarting or reloading one of the programs, or was about to. The other fields are
    /// meaningless then.
    pub is_busy: bool,
    /// How often the engine has notified or restarted these programs, for any module. `None` if that
    /// isn't known.
    pub actions: Option<u64>,
    /// The units that are part of those in `units` or require them, and were active before the last action.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub related: BTreeMap<String, UnitCondition>,
    /// A unit with a slow job, for which the engine waits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<String>,
    /// A unit is unknown, because `systemctl show` has failed.
    #[serde(default)]
    pub is_unreadable: bool,
    /// The units are unknown, because the machine doesn't run systemd.
    #[serde(default)]
    pub lacks_systemd: bool,
    /// The module has no pending action.
    #[serde(default)]
    pub is_notified: bool,
}

impl Observation {
    /// The units that are known to be running or not, with the IDs of those that are. Related units have an
    /// empty ID, because other modules and operators may restart them.
    fn invocations(&self) -> impl Iterator<Item = (String, Option<String>)> {
        let named = self.units.iter().map(|unit| (unit, true));
        named.chain(self.related.iter().map(|unit| (unit, false))).filter_map(
            |((unit, condition), is_named)| {
                let id = match condition {
                    UnitCondition::Finished | UnitCondition::Unknown(_) => return None,
                    UnitCondition::Running(id) => Some(if is_named { id.clone() } else { String::new() }),
                    UnitCondition::Changing | UnitCondition::Stopped | UnitCondition::Died(_) => None,
                };
                Some((unit.clone(), id))
            },
        )
    }

    fn assess_unit(&self, unit: &str, condition: &UnitCondition) -> Assessment {
        match condition {
            UnitCondition::Running(_) | UnitCondition::Finished => Verdict::Healthy.into(),
            UnitCondition::Changing => Verdict::Pending(format!("{unit} is starting or stopping")).into(),
            UnitCondition::Stopped => {
                Verdict::Unchecked(format!("{unit} is not running")).with_cause(HealthCause::Skipped)
            }
            UnitCondition::Died(reason) => Verdict::Failed(reason.clone()).into(),
            UnitCondition::Unknown(reason) => {
                let verdict = Verdict::Unchecked(format!("the state of {unit} is not known: {reason}"));
                match (self.lacks_systemd, self.is_unreadable) {
                    (true, _) => verdict.with_cause(HealthCause::Skipped),
                    (_, true) => verdict.with_cause(HealthCause::Unreadable),
                    _ => verdict.into(),
                }
            }
        }
    }

    fn assess(&self) -> Assessment {
        let related = self.related.iter().filter(|(_, condition)| **condition != UnitCondition::Stopped);
        let units =
            self.units.iter().chain(related).map(|(unit, condition)| self.assess_unit(unit, condition));

        // An action that waits until systemd responds again must not run into a rollout's deadline.
        if self.is_unreadable && self.is_busy {
            let unknown = units.filter(|unit| unit.cause == HealthCause::Unreadable);
            let other = || {
                Verdict::Unchecked("systemd does not respond".to_owned()).with_cause(HealthCause::Unreadable)
            };
            return unknown.reduce(Assessment::worse).unwrap_or_else(other);
        }
        if let Some(unit) = &self.job {
            return Verdict::Pending(format!("waiting for systemd to finish the job of {unit}"))
                .with_cause(HealthCause::Job);
        }
        if self.is_busy {
            return Verdict::Pending(
                "the engine is restarting or reloading the module's services, or running \
                its commands"
                    .to_owned(),
            )
            .into();
        }

        let check = self.check_error.clone().map(|error| Verdict::CheckFailed(error).into());
        units.chain(check).fold(Verdict::Healthy.into(), Assessment::worse)
    }
}

impl From<ProgramHealth> for Observation {
    fn from(ProgramHealth { units, check_error }: ProgramHealth) -> Self {
        let condition = |id: Option<String>| id.map_or(UnitCondition::Stopped, UnitCondition::Running);
        let units = units.into_iter().map(|(unit, id)| (unit, condition(id))).collect();
        Self { units, check_error, ..Self::default() }
    }
}

/// What is known of one module. The texts are reasons.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ModuleFacts {
    /// Its files or its action have failed.
    Failed(String),
    /// It writes no files, because it lacks a value or a service. `needs_operator` if a value was never set, or
    /// was lost in a restore.
    Waiting { reason: String, needs_operator: bool },
    /// It is working on a change, or its programs have not been observed.
    Pending(String),
    /// Its files are written.
    Applied(Observation),
}

/// Why a change of one module concerns another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relation {
    /// The other's files have an item that the change alters.
    Collector,
    /// Both notify one program, so the other's check tests the change too.
    SharedProgram,
}

/// The worst comes first. The texts are reasons.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    Failed(String),
    /// Unchecked, because a value of the module itself was never set, or was lost in a restore.
    Incomplete(String),
    /// Not known yet, because the machine is still applying the change.
    Pending(String),
    /// Failed, unless the program only needs more time to start. The text is the check's error.
    CheckFailed(String),
    /// Something was skipped, or another module waits. Asking again won't help.
    Unchecked(String),
    Healthy,
}

/// Why a change is pending or unchecked, where rollouts and commands treat that differently.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HealthCause {
    /// Pending, because a job of systemd is running. Only the unit's own timeouts limit that.
    Job,
    /// Unchecked, because `systemctl show` has failed. Asking again may help.
    Unreadable,
    /// Unchecked only because units are stopped, or the machine doesn't run systemd. By default, that doesn't
    /// fail a command.
    Skipped,
    /// Incomplete, because a restore from a backup has lost a value. An operator may have just set it again.
    Lost,
    /// Pending, because a provider module has not published a value yet.
    Provider,
    /// Failed only because the files could not be written. The programs still have the earlier ones.
    Files,
    /// Failed, because the client is too old to report its health. No client sends this.
    #[serde(skip)]
    Unsupported,
    /// Any other reason.
    #[default]
    #[serde(other)]
    Other,
}

struct Assessment {
    verdict: Verdict,
    cause: HealthCause,
}

impl From<Verdict> for Assessment {
    fn from(verdict: Verdict) -> Self {
        verdict.with_cause(HealthCause::Other)
    }
}

impl Assessment {
    /// Of two verdicts of the same kind, a skipped action is the more harmless one.
    fn worse(self, other: Self) -> Self {
        let is_same_kind = std::mem::discriminant(&self.verdict) == std::mem::discriminant(&other.verdict);
        let rank = |one: &Self| (one.cause == HealthCause::Skipped, one.cause);
        let by_cause = if is_same_kind { rank(&other).cmp(&rank(&self)) } else { Ordering::Equal };
        if by_cause.then_with(|| other.verdict.cmp(&self.verdict)).is_lt() { other } else { self }
    }

    fn with_reason_prefix(self, name: &str) -> Self {
        Self { verdict: self.verdict.with_reason_prefix(name), ..self }
    }
}

impl Verdict {
    const fn with_cause(self, cause: HealthCause) -> Assessment {
        Assessment { verdict: self, cause }
    }

    fn with_reason_prefix(self, name: &str) -> Self {
        let blame = |reason| format!("{name}: {reason}");
        match self {
            Self::Failed(reason) => Self::Failed(blame(reason)),
            Self::Incomplete(reason) => Self::Incomplete(blame(reason)),
            Self::Pending(reason) => Self::Pending(blame(reason)),
            Self::CheckFailed(error) => Self::CheckFailed(blame(error)),
            Self::Unchecked(reason) => Self::Unchecked(blame(reason)),
            Self::Healthy => Self::Healthy,
        }
    }
}

pub fn check_failure(error: &str) -> String {
    format!("the health check failed: {error}")
}

/// The health of a change at one moment. Comparing `units` and `actions` of two moments reveals a restart in
/// between.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeHealth {
    pub verdict: Verdict,
    #[serde(default)]
    pub cause: HealthCause,
    /// The units, with the IDs of those that are running. `None` unless the module's files are written.
    pub units: Option<BTreeMap<String, Option<String>>>,
    /// Changes when the engine itself has notified a program. `None` if that isn't known.
    pub actions: Option<u64>,
}

impl ChangeHealth {
    /// Judges a change by its own module, and by the others that it affects.
    pub fn of(own: ModuleFacts, affected: &[(String, Relation, ModuleFacts)]) -> Self {
        let without_files = |verdict| Self { verdict, cause: HealthCause::Other, units: None, actions: None };
        let programs = match own {
            ModuleFacts::Failed(reason) => return without_files(Verdict::Failed(reason)),
            ModuleFacts::Waiting { reason, needs_operator: true } => {
                return without_files(Verdict::Incomplete(reason));
            }
            ModuleFacts::Waiting { reason, .. } | ModuleFacts::Pending(reason) => {
                return without_files(Verdict::Pending(reason));
            }
            ModuleFacts::Applied(programs) => programs,
        };

        let mut worst = programs.assess();
        let mut units: BTreeMap<_, _> = programs.invocations().collect();
        let mut actions = programs.actions;

        for (module, relation, facts) in affected {
            let found = match relation {
                Relation::Collector => facts
                    .assess_as_collector()
                    .with_reason_prefix(&format!("{module}, which collects an item from this module")),
                Relation::SharedProgram => facts.assess_for_shared_program().with_reason_prefix(module),
            };
            worst = worst.worse(found);

            if let (Relation::Collector, ModuleFacts::Applied(programs)) = (relation, facts) {
                units.extend(programs.invocations());
                actions = actions.zip(programs.actions).map(|(sum, more)| sum.wrapping_add(more));
            }
        }
        Self { verdict: worst.verdict, cause: worst.cause, units: Some(units), actions }
    }

    /// Reads the reply of a client. A client of an unsupported release counts as failed. If it counted as
    /// offline, it would get changes without a health check.
    pub fn read(body: &[u8]) -> Result<Self, super::FieldError> {
        if is_from_unsupported_client(body) {
            let failed = Self::of(ModuleFacts::Failed(UNSUPPORTED_MACHINE.to_owned()), &[]);
            return Ok(Self { cause: HealthCause::Unsupported, ..failed });
        }
        decode(body)
    }
}

/// Whether the reply to a request with `wants_verdict` is from a client of 0.4.0 or older.
pub fn is_from_unsupported_client(body: &[u8]) -> bool {
    decode::<ModuleHealth>(body).is_ok()
}

impl From<ModuleHealth> for ChangeHealth {
    fn from(health: ModuleHealth) -> Self {
        Self::of(health.into(), &[])
    }
}

impl From<ModuleHealth> for ModuleFacts {
    fn from(health: ModuleHealth) -> Self {
        match health {
            ModuleHealth::Pending(reason) => Self::Pending(reason),
            ModuleHealth::Incomplete(reason) => Self::Waiting { reason, needs_operator: true },
            ModuleHealth::Failed(reason) => Self::Failed(reason),
            ModuleHealth::Applied(programs) => Self::Applied(programs.into()),
        }
    }
}

impl ModuleFacts {
    fn assess_as_collector(&self) -> Assessment {
        match self {
            Self::Failed(reason) => Verdict::Failed(reason.clone()).into(),
            // The item is in no file yet, so it has not been tried.
            Self::Waiting { reason, .. } => Verdict::Unchecked(reason.clone()).into(),
            Self::Pending(reason) => Verdict::Pending(reason.clone()).into(),
            Self::Applied(programs) => programs.assess(),
        }
    }

    /// Only this module's check counts, because its files and its other units don't depend on the change.
    /// While its files are not written, the check can't be expected to pass.
    fn assess_for_shared_program(&self) -> Assessment {
        match self {
            Self::Failed(_) | Self::Waiting { .. } => Verdict::Healthy.into(),
            Self::Pending(reason) => Verdict::Pending(reason.clone()).into(),
            Self::Applied(programs) => {
                Observation { units: BTreeMap::new(), related: BTreeMap::new(), ..programs.clone() }.assess()
            }
        }
    }
}

/// What a plan says about the programs of its module.
#[derive(Clone, Copy)]
pub struct PlannedPrograms<'a>(pub &'a Contents);

impl<'a> PlannedPrograms<'a> {
    fn actions(self) -> impl Iterator<Item = &'a OnChange> {
        self.0.actions()
    }

    /// The command with its arguments; empty if there is none.
    pub fn check(self) -> &'a [String] {
        self.0.rollout.as_ref().map_or(&[], |policy| &policy.check)
    }

    pub(crate) fn has_action(self) -> bool {
        self.actions().next().is_some()
    }

    pub fn has_unit(self) -> bool {
        self.actions().any(|action| action.unit().is_some())
    }

    /// Whether there is more to observe than the files.
    pub fn is_observable(self) -> bool {
        self.has_unit() || !self.check().is_empty()
    }

    /// Whether there is neither an action nor a check.
    pub fn is_empty(self) -> bool {
        !self.has_action() && self.check().is_empty()
    }

    pub fn overlaps(self, other: Self) -> bool {
        let own: BTreeSet<_> = self.actions().filter_map(OnChange::program).collect();
        other.actions().filter_map(OnChange::program).any(|program| own.contains(&program))
    }
}

#[cfg(test)]
mod tests;
