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

    // These count the certificates that may still follow.
    let mut until_policy_required = u32::MAX;
    let mut until_mapping_inhibited = u32::MAX;
    let mut until_any_inhibited = u32::MAX;

    for issuer in path.iter().rev().skip(1) {
        let is_self_issued = issuer.subject().as_raw() == issuer.issuer().as_raw();
        let may_map = until_mapping_inhibited > 0;
        valid = policies_after(&valid, issuer, until_any_inhibited > 0 || is_self_issued);

        if !is_self_issued {
            for count in [&mut until_policy_required, &mut until_mapping_inhibited, &mut until_any_inhibited]
            {
                *count = count.saturating_sub(1);
            }
        }

        for extension in issuer.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::PolicyMappings(found) => {
                    valid = apply_mappings(&valid, &found.mappings, may_map);
                }
                ParsedExtension::InhibitAnyPolicy(found) => {
                    until_any_inhibited = until_any_inhibited.min(found.skip_certs);
                }
                ParsedExtension::PolicyConstraints(found) => {
                    until_mapping_inhibited =
                        until_mapping_inhibited.min(found.inhibit_policy_mapping.unwrap_or(u32::MAX));
                    if let Some(count) = found.require_explicit_policy
                        && count < until_policy_required
                    {
                        until_policy_required = count;
                        required_by = Some(issuer);
                    }
                }
                _ => {}
            }
        }
    }

    let has_policy =
        leaf.is_some_and(|leaf| !policies_after(&valid, leaf, until_any_inhibited > 0).is_empty());
    // The leaf counts as one more certificate, so a policy is already required at 1.
    match required_by {
        Some(issuer) if until_policy_required <= 1 && !has_policy => Err(ChainDefect::Policy.of(issuer)),
        _ => Ok(()),
    }
}

/// The policies that are still valid after this certificate.
fn policies_after(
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
fn apply_mappings(
    valid: &BTreeSet<String>,
    mappings: &[PolicyMapping<'_>],
    may_map: bool,
) -> BTreeSet<String> {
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
