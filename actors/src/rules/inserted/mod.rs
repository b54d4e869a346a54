//! Keeps the values that rules insert with `${…}` from becoming syntax, as in an injection attack.
//!
//! For example, a rule writes `${…}` into a line of an action policy. A server that reports a fact with a line break
//! could then add a line that allows any caller.
//!
//! Every evaluation of a rule is checked here, and so is each cell of an inventory file when that is read. This
//! file picks the check for each part of the response, by how Choria parses that part.
//!
//! Values that operators control, such as inventory cells, are trusted, and may be syntax if they fill a whole text or
//! item. A value that a server reports may never be syntax. See docs/rules.md#inserted-values.

mod policy;
mod rego;
mod setting;
mod syntax;

use quartermaster_providers::steps::{
    Insertion, InsertionError, InsertionResult, Scope, StepTemplate, TracedValue,
};

/// Checks every value that this part of a rule inserts. `reply` must have been evaluated in `scope` without errors.
pub(super) fn check(reply: &StepTemplate, scope: &Scope) -> Result<(), InsertionError> {
    if reply.references().is_empty() {
        return Ok(());
    }

    for (key, value) in TracedValue::of(reply, scope).members() {
        let key = key.as_str();
        match key {
            "certificate" | "ca" | "key" => value.check(key, check_pem)?,
            "ssldir" => value.check(key, check_directory)?,
            "upgrade" => value.check(key, check_version)?,
            _ => check_members(key, value)?,
        }
    }
    Ok(())
}

/// Checks the names and values of a part of the response that is a map.
///
/// `configuration` has the server's settings, and `server_claims` the claims of its token. `action_policies` and
/// `opa_policies` map the names of files on the server to their content. The file `groups` defines groups of callers,
/// and has a syntax of its own.
fn check_members(key: &str, map: &TracedValue<'_>) -> Result<(), InsertionError> {
    for (name, value) in map.members() {
        match key {
            "configuration" => name.check(key, setting::check_name)?,
            "action_policies" | "opa_policies" => name.check(key, check_file_name)?,
            _ => {}
        }

        let name = name.as_str();
        let place = format!("{key}.{name}");
        match (key, name) {
            ("configuration", _) => setting::check(&place, name, value)?,
            ("server_claims", "collectives" | "ou") => value.check(&place, syntax::check_collective)?,
            ("server_claims", "pub_subjects") => value.check(&place, syntax::check_subject)?,
            ("action_policies", "groups") => value.check(&place, policy::check_groups)?,
            ("action_policies", _) => value.check(&place, policy::check)?,
            ("opa_policies", _) => value.check(&place, rego::check)?,
            _ => {}
        }
    }
    Ok(())
}

/// A line break could begin a further PEM block, and so make the server trust another CA.
///
/// A value may only have line breaks if it is the whole text, such as a certificate from the inventory, or if it is
/// trusted and starts a line, such as one of several certificates in a bundle.
fn check_pem(pem: Insertion<'_>) -> InsertionResult {
    let line = pem.between(&['\n']);
    let is_trusted_own_line = pem.is_from_site() && line.before.trim().is_empty();
    if pem.is_whole() || is_trusted_own_line {
        return Ok(());
    }

    pem.refuse("PEM", char::is_control)
}

fn check_directory(directory: Insertion<'_>) -> InsertionResult {
    directory.without_final_break().check_path()
}

fn check_file_name(name: Insertion<'_>) -> InsertionResult {
    name.check_word("a file name", "/\\")?;
    name.check_path_part()
}

/// The server makes the version a part of the URL from which it downloads its new binary.
fn check_version(version: Insertion<'_>) -> InsertionResult {
    if version.is_meant_as_syntax() || version.value.is_empty() {
        return Ok(());
    }
    version.check_word("a release URL", "/\\?#%")?;
    version.check_path_part()
}
