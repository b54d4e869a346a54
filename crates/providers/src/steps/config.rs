//! The `steps` section: the provider steps that run in each provisioning attempt, before and after a server is
//! configured.

use std::collections::BTreeMap;
use std::time::Duration;

use quartermaster_common::config::fault::Faults;
use quartermaster_common::{choices, section};
use quartermaster_kit::provider::{Members, UndoRequest, ValidationError, Value, is_name};

use crate::builtin::Builtin;
use crate::provider::settings::{ProviderSettings, ProviderSource};
use crate::steps::{StepRetry, StepSpec, StepTemplate};

/// Maximum number of steps in total.
const MAX_STEPS: usize = 64;

section! {
    /// The steps of an attempt, checked as far as possible without the providers' schemas.
    #[derive(Debug)]
    pub struct StepsConfig {
        /// Steps that run in order before the server receives its configuration.
        before: Vec<StepConfig> = Vec::new();
        /// Steps that run between the server's configuration and its restart, with the same keys as `before`.
        after: Vec<StepConfig> = Vec::new();
    }
}

section! {
    #[derive(Debug)]
    pub struct StepConfig {
        /// A unique name, by which later steps read its outputs: `steps.<name>`. Required.
        name: String = String::new(), example "record";
        /// An entry of `providers`. Required.
        provider: String = String::new(), example "NAME";
        /// The provider action to run. Required.
        action: String = String::new(), example "record_create";
        /// Attributes of the action, see docs/providers/index.md#references.
        attrs: Members = Members::new(), example "{zone: example.net, name: '${server.identity}'}";
        /// `true`, `false` or an expression in `${…}`. The step is skipped if it is false. Default: true.
        when: Option<Value> = None, example r#"'${server.facts.os == "linux"}'"#;
        /// Timeout for one call. 0s selects the action's own timeout, or else `timeouts.execute`.
        timeout: Duration = Duration::ZERO, in Duration::ZERO..=Duration::from_hours(24);
        /// If provisioning fails, `auto` runs any undo action that the provider returned. `always` also requests one
        /// for changes that it would keep. `never` keeps the change.
        undo: UndoRequest = UndoRequest::Auto;
        /// Maximum number of attempts. A call is retried only if it had no effect: the provider was down, or returned
        /// `unavailable` or `rate_limited`. `builtin/exec` retries any failure, so a failed command must have no
        /// effect.
        tries: u32 = 1, in 1..=100;
        /// `fail` fails the provisioning attempt, and `ignore` logs the failure and continues. See
        /// docs/providers/index.md#failures.
        on_failure: OnFailure = OnFailure::Fail;
        /// Skip the step for a server that has already been in service, as during renewal.
        once: bool = false;
    }
    and {
        /// The path of its key in the file, for messages.
        path: String = String::new();
        /// Whether its provider is `builtin/exec`.
        runs_command: bool = false;
    }
}

choices! {
    /// What happens if a step fails.
    pub enum OnFailure { "fail" => Fail, "ignore" => Ignore }
}

impl StepsConfig {
    pub fn all(&self) -> impl Iterator<Item = &StepConfig> {
        self.before.iter().chain(&self.after)
    }

    pub const fn is_empty(&self) -> bool {
        self.before.is_empty() && self.after.is_empty()
    }

    /// Checks all steps. Those without a name, provider or action are removed.
    pub fn complete(&mut self, providers: &BTreeMap<String, ProviderSettings>, faults: &mut Faults) {
        let mut names: Vec<String> = Vec::new();
        for (list, steps) in [("before", &mut self.before), ("after", &mut self.after)] {
            for (index, step) in steps.iter_mut().enumerate() {
                step.path = format!("steps.{list}[{index}]");
                let source = providers.get(&step.provider).map(|provider| &provider.source);
                step.runs_command = source == Some(&ProviderSource::Builtin(Builtin::Exec));
                step.check(&names, providers, faults);
                names.push(step.name.clone());
            }

            steps.retain(|StepConfig { name, provider, action, .. }| {
                [name, provider, action].iter().all(|value| !value.is_empty())
            });
        }

        if self.all().count() > MAX_STEPS {
            let help = "combine several steps in one action of a provider";
            faults.error("steps", format!("there are more than {MAX_STEPS} steps"), help);
        }
    }
}

impl StepConfig {
    fn check(
        &self,
        earlier_names: &[String],
        providers: &BTreeMap<String, ProviderSettings>,
        faults: &mut Faults,
    ) {
        let Self { path, name, provider, action, .. } = self;
        for (key, value) in [("name", name), ("provider", provider), ("action", action)] {
            if value.is_empty() {
                faults.error(path, format!("{key} is missing"), &format!("add `{key}: …`"));
            }
        }

        let key = format!("{path}.name");
        if earlier_names.contains(name) && !name.is_empty() {
            let what = format!("another step has the name {name:?}");
            faults.error(&key, what, "use a different name for each step");
        } else if !is_name(name) && !name.is_empty() {
            let help = "use letters, digits, _ and -, starting with a letter";
            faults.error(&key, format!("{name:?} is not a valid name"), help);
        }

        // A provider that is in the file but invalid has already been reported.
        if !provider.is_empty() && !faults.is_set(&format!("providers.{provider}")) {
            let known: Vec<&str> = providers.keys().map(String::as_str).collect();
            let help = if known.is_empty() {
                "add the provider to `providers`".to_owned()
            } else {
                format!("known: {}", known.join(", "))
            };
            faults.error(&format!("{path}.provider"), format!("unknown provider {provider:?}"), &help);
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("invalid setting `{key}`: {what}")]
pub struct StepError {
    key: String,
    what: String,
}

impl StepConfig {
    /// Parses its templates.
    pub fn spec(&self) -> Result<StepSpec, StepError> {
        let step_error = |part: &str, complaints: Vec<ValidationError>| StepError {
            key: format!("{}.{part}", self.path),
            what: complaints.first().map_or_default(ToString::to_string),
        };

        let attrs =
            StepTemplate::read(&self.attrs.clone().into()).map_err(|found| step_error("attrs", found))?;
        let when = self
            .when
            .as_ref()
            .map(StepTemplate::read)
            .transpose()
            .map_err(|found| step_error("when", found))?;

        Ok(StepSpec {
            name: self.name.clone(),
            provider: self.provider.clone(),
            action: self.action.clone(),
            attrs,
            when,
            timeout: Some(self.timeout).filter(|limit| !limit.is_zero()),
            undo: self.undo,
            tries: self.tries,
            retry: if self.runs_command && self.tries > 1 {
                StepRetry::of_failed_commands()
            } else {
                StepRetry::DEFAULT
            },
            ignore_failure: self.on_failure == OnFailure::Ignore,
        })
    }
}
