//! Opens and evaluates the rules outside of a provisioning attempt, for the daemon's setup and for commands such as
//! `quartermaster check`. Evaluating the rules may query an inventory, but sends nothing to a server.

use std::path::Path;

use quartermaster_kit::provider::Members;
use quartermaster_proto::helper::{HelperInput, HelperReply};
use quartermaster_runtime::config::Faults;

use crate::host::SiteSteps;
use crate::rules::fleet::AdminList;
use crate::rules::{Rules, RulesError, RulesSite, RulesSources};

/// The unreleased methods of [`Rules`].
pub trait RulesExt: Sized {
    /// Reads and checks the rules file at `path`. Returns the rules, unless they have an error, and all problems.
    ///
    /// `table` replaces the inventory file that the rules name in `lookup.file`. `site` has the deployment's defaults
    /// for responses. `steps` are its provider steps, whose templates may read a server's inventory row too, and
    /// `admins` provides the value `fleet.admins`.
    fn open_for_deployment(
        path: &Path,
        table: Option<&Path>,
        site: RulesSite,
        steps: &SiteSteps,
        admins: Option<AdminList>,
    ) -> (Option<Self>, Faults);

    /// The title of each rule that configures servers, and its output as far as that doesn't depend on a server.
    fn known_replies(&self) -> Vec<(String, HelperReply)>;

    /// Evaluates the current rules for one server.
    fn reply_for(&self, input: &HelperInput) -> impl Future<Output = Result<HelperReply, RulesError>> + Send;

    /// Looks a server up in the inventory, and returns the variables that its provider steps can read.
    fn row_roots(&self, input: &HelperInput) -> impl Future<Output = Result<Members, RulesError>> + Send;
}

impl RulesExt for Rules {
    fn open_for_deployment(
        path: &Path,
        table: Option<&Path>,
        site: RulesSite,
        steps: &SiteSteps,
        admins: Option<AdminList>,
    ) -> (Option<Self>, Faults) {
        let table = table.map(Path::to_owned);
        let steps = steps.templates().cloned().collect();
        Self::read(path, RulesSources { table, steps, admins, skips_secrets: false }, site)
    }

    fn known_replies(&self) -> Vec<(String, HelperReply)> {
        // Here and in `row_roots`, this calls the inherent method of the same name, which other packages can't see.
        Self::known_replies(self)
    }

    async fn reply_for(&self, input: &HelperInput) -> Result<HelperReply, RulesError> {
        // `pin` reloads changed files, and returns a version of the rules that later changes don't affect.
        self.pin().await.decide(input).await.map_err(|failure| failure.error)
    }

    async fn row_roots(&self, input: &HelperInput) -> Result<Members, RulesError> {
        Self::row_roots(self, input).await
    }
}
