//! Says whether a change is healthy on a machine. Rollouts, `--wait` and `status` all go by
//! [`ChangeHealth::of`].
//!
//! The client knows the state of each module's files, and the engine observes its units and its check. Only
//! what was observed to work is healthy. A module without unit and check has only its files.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::message::decode;
use super::plan::{Contents, OnChange};
use super::rollout::{ModuleHealth, ProgramHealth};

/// What systemd says about a unit of an `on-change` action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum UnitCondition {
    /// With an ID that changes with each start.
    Running(String),
    /// It is a job that each change starts, and has ended without an error.
    Finished,
    /// It is starting or stopping.
    Changing,
    /// It was stopped on request, or never started. Its action is skipped.
    Stopped,
    /// It has ended although it should run, with the reason. The next change starts it.
    Died(String),
    /// systemd could not be asked, with the reason.
    Unknown(String),
}

/// The programs of a module, as the engine has just seen them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Observation {
    pub units: BTreeMap<String, UnitCondition>,
    /// Why the check has failed.
    pub check_error: Option<String>,
    /// The engine was restarting or reloading one of the programs, or was about to. The rest says nothing
    /// then.
    pub is_busy: bool,
    /// How often the engine has notified or restarted these programs, for any module. `None` up to
    /// version 0.4.
    pub actions: Option<u64>,
}

impl Observation {
    /// The units, with the IDs of those that are running.
    fn invocations(&self) -> impl Iterator<Item = (String, Option<String>)> {
        self.units.iter().map(|(unit, condition)| {
            let id = if let UnitCondition::Running(id) = condition { Some(id.clone()) } else { None };
            (unit.clone(), id)
        })
    }

    /// The form that clients up to version 0.4 read.
    pub fn released(&self) -> ProgramHealth {
        ProgramHealth { units: self.invocations().collect(), check_error: self.check_error.clone() }
    }

    fn verdict(&self) -> Verdict {
        if self.is_busy {
            return Verdict::Pending("the engine is notifying its programs".to_owned());
        }

        let units = self.units.iter().map(|(unit, condition)| match condition {
            UnitCondition::Running(_) | UnitCondition::Finished => Verdict::Healthy,
            UnitCondition::Changing => Verdict::Pending(format!("{unit} is starting or stopping")),
            UnitCondition::Stopped => Verdict::Unchecked(format!("{unit} is not running")),
            UnitCondition::Died(reason) => Verdict::Failed(reason.clone()),
            UnitCondition::Unknown(reason) => {
                Verdict::Unchecked(format!("the state of {unit} is not known: {reason}"))
            }
        });
        let check = self.check_error.clone().map(Verdict::CheckFailed);
        units.chain(check).min().unwrap_or(Verdict::Healthy)
    }
}

impl From<ProgramHealth> for Observation {
    fn from(ProgramHealth { units, check_error }: ProgramHealth) -> Self {
        let condition = |id: Option<String>| id.map_or(UnitCondition::Stopped, UnitCondition::Running);
        let units = units.into_iter().map(|(unit, id)| (unit, condition(id))).collect();
        Self { units, check_error, is_busy: false, actions: None }
    }
}

/// What is known of one module. The texts are reasons.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ModuleFacts {
    /// Its files or its action have failed.
    Failed(String),
    /// It writes no files, because it lacks a value or a service. `is_unset` if a value was never set.
    Waiting { reason: String, is_unset: bool },
    /// It is working on a change, or its programs have not been observed.
    Pending(String),
    /// Its files are written.
    Applied(Observation),
}

/// Why a change of one module concerns another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Relation {
    /// The other's files have an item that the change alters.
    Collector,
    /// Both notify one program, so the other's check tests the change too.
    SharedProgram,
}

/// The worst comes first. The texts are reasons.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Verdict {
    Failed(String),
    /// Unchecked, because a value of the module itself was never set.
    Incomplete(String),
    /// Unchecked so far: the machine is still at work.
    Pending(String),
    /// Failed, unless the program only needs more time to start. The text is the check's error.
    CheckFailed(String),
    /// Something was skipped, or another module waits. Asking again won't help.
    Unchecked(String),
    Healthy,
}

impl Verdict {
    fn blaming(self, name: &str) -> Self {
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

pub(crate) fn check_failure(error: &str) -> String {
    format!("the check failed: {error}")
}

/// The health of a change at one moment, with what reveals a restart between two of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChangeHealth {
    pub verdict: Verdict,
    /// The units, with the IDs of those that are running. `None` unless the module's files are written.
    pub units: Option<BTreeMap<String, Option<String>>>,
    /// Changes when the engine itself has notified a program. `None` if that isn't known.
    pub actions: Option<u64>,
}

impl ChangeHealth {
    /// Judges a change by its own module, and by the others that it affects.
    pub fn of(own: ModuleFacts, affected: &[(String, Relation, ModuleFacts)]) -> Self {
        let unwritten = |verdict| Self { verdict, units: None, actions: None };
        let programs = match own {
            ModuleFacts::Failed(reason) => return unwritten(Verdict::Failed(reason)),
            ModuleFacts::Waiting { reason, is_unset: true } => return unwritten(Verdict::Incomplete(reason)),
            ModuleFacts::Waiting { reason, .. } | ModuleFacts::Pending(reason) => {
                return unwritten(Verdict::Pending(reason));
            }
            ModuleFacts::Applied(programs) => programs,
        };

        let mut verdict = programs.verdict();
        let mut units: BTreeMap<_, _> = programs.invocations().collect();
        let mut actions = programs.actions;

        for (module, relation, facts) in affected {
            let found = match relation {
                Relation::Collector => {
                    facts.as_collector().blaming(&format!("{module}, which collects its item"))
                }
                Relation::SharedProgram => facts.as_neighbour().blaming(module),
            };
            verdict = verdict.min(found);

            if let (Relation::Collector, ModuleFacts::Applied(programs)) = (relation, facts) {
                units.extend(programs.invocations());
                actions = actions.zip(programs.actions).map(|(sum, more)| sum.wrapping_add(more));
            }
        }
        Self { verdict, units: Some(units), actions }
    }

    /// Reads the reply of a client of any version.
    pub fn read(body: &[u8]) -> Result<Self, super::FieldError> {
        decode(body).or_else(|_| decode::<ModuleHealth>(body).map(Self::from))
    }

    /// The form that `serve` reads up to version 0.4.
    pub fn released(self) -> ModuleHealth {
        let check_error = match self.verdict {
            Verdict::Failed(reason) => return ModuleHealth::Failed(reason),
            Verdict::Incomplete(reason) => return ModuleHealth::Incomplete(reason),
            Verdict::Pending(reason) => return ModuleHealth::Pending(reason),
            Verdict::CheckFailed(error) => Some(error),
            Verdict::Unchecked(_) | Verdict::Healthy => None,
        };
        ModuleHealth::Applied(ProgramHealth { units: self.units.unwrap_or_default(), check_error })
    }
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
            ModuleHealth::Incomplete(reason) => Self::Waiting { reason, is_unset: true },
            ModuleHealth::Failed(reason) => Self::Failed(reason),
            ModuleHealth::Applied(programs) => Self::Applied(programs.into()),
        }
    }
}

impl ModuleFacts {
    fn as_collector(&self) -> Verdict {
        match self {
            Self::Failed(reason) => Verdict::Failed(reason.clone()),
            // The item is in no file yet, so it has not been tried.
            Self::Waiting { reason, .. } => Verdict::Unchecked(reason.clone()),
            Self::Pending(reason) => Verdict::Pending(reason.clone()),
            Self::Applied(programs) => programs.verdict(),
        }
    }

    /// Only its check counts. Its files and its other units are its own business, and without the files, its
    /// check has no reason to pass.
    fn as_neighbour(&self) -> Verdict {
        match self {
            Self::Failed(_) | Self::Waiting { .. } => Verdict::Healthy,
            Self::Pending(reason) => Verdict::Pending(reason.clone()),
            Self::Applied(programs) => Observation { units: BTreeMap::new(), ..programs.clone() }.verdict(),
        }
    }
}

/// What a plan says about the programs of its module.
#[derive(Clone, Copy)]
pub(crate) struct PlannedPrograms<'a>(pub &'a Contents);

impl<'a> PlannedPrograms<'a> {
    fn actions(self) -> impl Iterator<Item = &'a OnChange> {
        let files = self.0.files.iter().map(|file| &file.on_change);
        let secrets = self.0.secrets.iter().map(|secret| &secret.on_change);
        let credentials = self.0.provisions.iter().map(|provision| &provision.on_change);
        files.chain(secrets).chain(credentials).flatten()
    }

    /// The command with its arguments; empty if there is none.
    pub fn check(self) -> &'a [String] {
        self.0.rollout.as_ref().map_or(&[], |policy| &policy.check)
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
        self.actions().next().is_none() && self.check().is_empty()
    }

    pub fn overlaps(self, other: Self) -> bool {
        let own: BTreeSet<_> = self.actions().filter_map(OnChange::program).collect();
        other.actions().filter_map(OnChange::program).any(|program| own.contains(&program))
    }
}

#[cfg(test)]
mod tests;
