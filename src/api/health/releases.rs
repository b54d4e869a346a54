//! Decides which releases can share a cluster with this one. `run`, `check --connect` and the health summary all report
//! an unsupported release with the same message.

use super::{HealthProblem, ProblemKind};

/// The major and minor version of the oldest release that can run beside this one.
const OLDEST_SUPPORTED: (u64, u64) = (0, 6);

impl HealthProblem {
    /// The problem that an instance runs a release that is too old. `None` if its version is supported.
    pub(crate) fn unsupported_release(instance: &str, version: &str) -> Option<Self> {
        let mut numbers = version.split('.').map(str::parse::<u64>);
        let release = (numbers.next()?.ok()?, numbers.next()?.ok()?);
        if release >= OLDEST_SUPPORTED {
            return None;
        }

        let oldest = format!("{}.{}.0", OLDEST_SUPPORTED.0, OLDEST_SUPPORTED.1);
        let problem =
            Self::bad(ProblemKind::UnsupportedRelease, format!("{instance} runs an unsupported release"))
                .text(format!(
                    "{instance} runs Quartermaster {version}, but this release only works with instances of \
                     {oldest} or later"
                ))
                .fix(format!(
                    "upgrade all instances to {oldest} first, or stop all instances and then upgrade them"
                ));
        Some(problem)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_before_the_oldest_supported_are_problems() {
        for (version, is_problem) in [
            ("0.1.0", true),
            ("0.5.12", true),
            ("0.6.0", false),
            ("0.10.0", false),
            ("1.0.0-rc1", false),
            (env!("CARGO_PKG_VERSION"), false),
        ] {
            assert_eq!(HealthProblem::unsupported_release("p1", version).is_some(), is_problem, "{version}");
        }
    }
}
