//! Says which program an action concerns. Actions with the same [`ProgramName`] take turns, and share their
//! checks.

use super::OnChange;

/// The endings by which `systemctl` knows the type of a unit. It takes any other name for that of a service.
const UNIT_TYPES: &str = "service socket target timer path mount automount swap slice scope device";

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProgramName {
    Unit(String),
    /// An `on-change` command with its arguments, which say what it notifies.
    Command(Vec<String>),
}

impl ProgramName {
    pub fn of_unit(unit: &str) -> Self {
        Self::Unit(full_unit_name(unit))
    }
}

/// The name of a unit with its type, such as `nginx.service` for `nginx`.
pub fn full_unit_name(unit: &str) -> String {
    let ending = unit.rsplit_once('.').map(|(_, ending)| ending);
    let has_type = UNIT_TYPES.split(' ').any(|known| Some(known) == ending);
    if has_type { unit.to_owned() } else { format!("{unit}.service") }
}

impl OnChange {
    /// The action that stops a unit. No plan can name it, because commands there have absolute paths.
    pub fn stop(unit: &str) -> Self {
        Self::Command(["systemctl", "stop", unit].map(str::to_owned).to_vec())
    }

    /// The unit, if this action was made by [`Self::stop`].
    pub fn stopped_unit(&self) -> Option<&str> {
        let Self::Command(words) = self else { return None };
        let unit = words.last()?.as_str();
        (*self == Self::stop(unit)).then_some(unit)
    }

    /// The words of a command that a plan has named.
    pub fn planned_command(&self) -> Option<&[String]> {
        let Self::Command(words) = self else { return None };
        words.first()?.starts_with('/').then_some(words)
    }

    /// `None` for the reload of systemd itself.
    pub fn program(&self) -> Option<ProgramName> {
        match self.unit().or_else(|| self.stopped_unit()) {
            Some(unit) => Some(ProgramName::of_unit(unit)),
            None => self.planned_command().map(|words| ProgramName::Command(words.to_vec())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn actions_on_one_unit_have_one_program() {
        let restart = |unit: &str| OnChange::Restart { unit: unit.to_owned(), start: false };
        let command = |words: &str| OnChange::Command(words.split(' ').map(str::to_owned).collect());
        let php = "php8.2-fpm.service";

        for (one, other, is_same) in [
            (restart(php), OnChange::Reload { unit: php.to_owned(), start: true }, true),
            (restart(php), OnChange::stop(php), true),
            (restart(php), restart("php8.2-fpm"), true),
            (restart("app.service"), restart("app.socket"), false),
            (command("/bin/hup a"), command("/bin/hup a"), true),
            (command("/bin/hup a"), command("/bin/hup b"), false),
        ] {
            assert_eq!(one.program().unwrap() == other.program().unwrap(), is_same, "{one:?} {other:?}");
        }
        assert_eq!(command("systemctl daemon-reload").program(), None);
    }
}
