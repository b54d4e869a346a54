//! Certificate policies, as in section 6.1 of RFC 5280. Choria asks for no particular policy, so it only
//! matters whether a CA requires one, and whether any reaches the leaf.

use std::collections::BTreeSet;

use x509_parser::extensions::{ParsedExtension, PolicyMapping};
use x509_parser::prelude::X509Certificate;

use super::{ChainDefect, ChainRefusal};

const ANY_POLICY: &str = "2.5.29.32.0";

/// `path` ends with the root, whose policies don't count. Without `leaf`, one that names no policy is
/// assumed.
pub(super) fn check(
    path: &[&X509Certificate<'_>],
    leaf: Option<&X509Certificate<'_>>,
) -> Result<(), ChainRefusal> {
    let mut valid = BTreeSet::from([ANY_POLICY.to_owned()]);
    let mut required_by = None;

    // How many more certificates may do without a policy, map policies, and use `anyPolicy`.
    let mut optional_for = u32::MAX;
    let mut mapping_for = u32::MAX;
    let mut any_for = u32::MAX;

    for issuer in path.iter().rev().skip(1) {
        let is_self_issued = issuer.subject().as_raw() == issuer.issuer().as_raw();
        let may_map = mapping_for > 0;
        valid = continued(&valid, issuer, any_for > 0 || is_self_issued);

        if !is_self_issued {
            for count in [&mut optional_for, &mut mapping_for, &mut any_for] {
                *count = count.saturating_sub(1);
            }
        }

        for extension in issuer.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::PolicyMappings(found) => valid = mapped(&valid, &found.mappings, may_map),
                ParsedExtension::InhibitAnyPolicy(found) => any_for = any_for.min(found.skip_certs),
                ParsedExtension::PolicyConstraints(found) => {
                    mapping_for = mapping_for.min(found.inhibit_policy_mapping.unwrap_or(u32::MAX));
                    if let Some(count) = found.require_explicit_policy
                        && count < optional_for
                    {
                        optional_for = count;
                        required_by = Some(issuer);
                    }
                }
                _ => {}
            }
        }
    }

    let has_policy = leaf.is_some_and(|leaf| !continued(&valid, leaf, any_for > 0).is_empty());
    // The leaf counts as one more certificate, so a policy is already required at 1.
    match required_by {
        Some(issuer) if optional_for <= 1 && !has_policy => Err(ChainDefect::Policy.of(issuer)),
        _ => Ok(()),
    }
}

/// The policies that are still valid after this certificate.
fn continued(
    valid: &BTreeSet<String>,
    certificate: &X509Certificate<'_>,
    allows_any: bool,
) -> BTreeSet<String> {
    let mut named = BTreeSet::new();
    for extension in certificate.extensions() {
        if let ParsedExtension::CertificatePolicies(policies) = extension.parsed_extension() {
            named.extend(policies.iter().map(|policy| policy.policy_id.to_id_string()));
        }
    }

    let names_any = named.remove(ANY_POLICY);
    named.retain(|policy| valid.contains(policy) || valid.contains(ANY_POLICY));
    if names_any && allows_any {
        named.extend(valid.iter().cloned());
    }
    named
}

/// A policy that is mapped goes on under its new name, or ends if mapping is inhibited.
fn mapped(valid: &BTreeSet<String>, mappings: &[PolicyMapping<'_>], may_map: bool) -> BTreeSet<String> {
    let mut kept = valid.clone();
    let mut renamed = Vec::new();
    for mapping in mappings {
        let old = mapping.issuer_domain_policy.to_id_string();
        kept.remove(&old);
        if may_map && valid.contains(&old) {
            renamed.push(mapping.subject_domain_policy.to_id_string());
        }
    }

    kept.extend(renamed);
    kept
}
