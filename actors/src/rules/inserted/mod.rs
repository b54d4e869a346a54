//! Keeps the values that rules insert with `${…}` from becoming syntax, as in an injection attack.
//!
//! This file picks the check for each part of a reply, by the way in which Choria reads that part. An
//! [`Insertion`] is one inserted value with the text before and after it. It is *whole* if that text is
//! blank. Values that come from the site, such as those of its inventory, may do more than those that a
//! server reports: a whole one is *meant as syntax*. See docs/rules.md#inserted-values.
//!
//! `check_word` and `refuse` take the name of the syntax, for the error message, and the characters that the
//! value must not contain.

mod policy;
mod rego;
mod setting;
mod syntax;

use quartermaster_providers::steps::{
    Insertion, InsertionError, InsertionResult, Scope, StepTemplate, TracedValue,
};

/// `reply` has been evaluated in `scope` without errors.
pub(super) fn check(reply: &StepTemplate, scope: &Scope) -> Result<(), InsertionError> {
    if reply.references().is_empty() {
        return Ok(());
    }

    for (key, value) in TracedValue::of(reply, scope).members() {
        let key = key.as_str();
        match key {
            "certificate" | "ca" | "key" => value.check(key, check_pem)?,
            "ssldir" => value.check(key, check_folder)?,
            "upgrade" => value.check(key, check_version)?,
            _ => check_members(key, value)?,
        }
    }
    Ok(())
}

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

/// A line break could begin a further PEM block, and so make the server trust a further authority.
fn check_pem(pem: Insertion<'_>) -> InsertionResult {
    let line = pem.between(&['\n']);
    let is_own_line_of_site = pem.is_from_site() && line.before.trim().is_empty();
    if pem.is_whole() || is_own_line_of_site {
        return Ok(());
    }

    pem.refuse("PEM", char::is_control)
}

fn check_folder(folder: Insertion<'_>) -> InsertionResult {
    folder.without_final_break().check_path()
}

fn check_file_name(name: Insertion<'_>) -> InsertionResult {
    name.check_word("a file name", "/\\")?;
    name.check_path_part()
}

/// The server makes it a part of the address from which it downloads a program.
fn check_version(version: Insertion<'_>) -> InsertionResult {
    if version.is_meant_as_syntax() || version.value.is_empty() {
        return Ok(());
    }
    version.check_word("a release URL", "/\\?#%")?;
    version.check_path_part()
}
