//! The name constraints of CAs, as Choria's verifier, Go's `crypto/x509`, applies them: to alternative names
//! only, and to each kind of name separately.

use std::mem::discriminant;
use std::net::IpAddr;

use x509_parser::extensions::{GeneralName, GeneralSubtree, NameConstraints};
use x509_parser::prelude::X509Certificate;

use super::{ChainDefect, ChainRefusal, NameCoverage};
use crate::choria::broker_certificate::ip_address;
use crate::choria::token::bounded_for_message;

/// A name or a constraint, of the kinds that Go knows.
#[derive(Debug, Clone)]
pub(super) enum AlternativeName {
    Dns(String),
    Email(String),
    Uri(String),
    /// In a constraint, the mask follows the address.
    Ip(Vec<u8>),
}

impl AlternativeName {
    pub(super) fn of(name: &GeneralName<'_>) -> Option<Self> {
        match *name {
            GeneralName::DNSName(name) => Some(Self::Dns(name.to_owned())),
            GeneralName::RFC822Name(name) => Some(Self::Email(name.to_owned())),
            GeneralName::URI(name) => Some(Self::Uri(name.to_owned())),
            GeneralName::IPAddress(bytes) => Some(Self::Ip(bytes.to_vec())),
            _ => None,
        }
    }

    pub(super) fn of_host(host: &str) -> Self {
        match host.parse() {
            Ok(IpAddr::V4(address)) => Self::Ip(address.octets().to_vec()),
            Ok(IpAddr::V6(address)) => Self::Ip(address.octets().to_vec()),
            Err(_) => Self::Dns(host.to_owned()),
        }
    }

    pub(crate) fn is_valid_constraint(&self) -> bool {
        match self {
            Self::Dns(base) | Self::Uri(base) | Self::Email(base) => {
                let lacks_mailbox = matches!(self, Self::Email(_)) && base.starts_with('@');
                base.is_empty() || (is_domain(base.strip_prefix('.').unwrap_or(base)) && !lacks_mailbox)
            }
            Self::Ip(bytes) => {
                // A mask must be ones followed by zeros.
                let mask = bytes.iter().skip(bytes.len() / 2);
                let bits = mask.flat_map(|byte| (0..8).rev().map(move |bit| (byte >> bit) & 1_u8));
                matches!(bytes.len(), 8 | 32) && bits.is_sorted_by(|earlier, later| earlier >= later)
            }
        }
    }

    /// Below a CA with any constraint, a name must be one that can be compared.
    fn is_comparable(&self) -> bool {
        match self {
            Self::Dns(name) => name.is_empty() || is_domain(name),
            Self::Email(address) => address.rsplit_once('@').is_some_and(|(_, domain)| is_domain(domain)),
            Self::Uri(uri) => uri_domain(uri).is_some(),
            Self::Ip(_) => true,
        }
    }

    fn is_within(&self, base: &Self) -> bool {
        match (self, base) {
            (Self::Dns(name), Self::Dns(base)) => is_in_domain(name, base),
            (Self::Uri(uri), Self::Uri(base)) => uri_domain(uri).is_some_and(|name| is_in_domain(name, base)),
            (Self::Email(address), Self::Email(base)) => {
                let (user, domain) = address.rsplit_once('@').unwrap_or_default();
                match base.rsplit_once('@') {
                    Some((only_user, at)) => user == only_user && domain.eq_ignore_ascii_case(at),
                    None => is_in_domain(domain, base),
                }
            }
            (Self::Ip(address), Self::Ip(base)) => {
                let mask = base.iter().skip(address.len());
                let mut bytes = address.iter().zip(base).zip(mask);
                base.len() == 2 * address.len()
                    && bytes.all(|((own, network), mask)| own & mask == network & mask)
            }
            _ => false,
        }
    }

    /// Whether this is a wildcard that could stand for `base`, as `*.example.net` for `db.example.net`.
    fn is_wildcard_for(&self, base: &Self) -> bool {
        let (Self::Dns(name), Self::Dns(base)) = (self, base) else { return false };
        let parents = name.strip_prefix("*.").zip(base.split_once('.'));
        parents.is_some_and(|(own, (_, other))| own.eq_ignore_ascii_case(other))
    }

    fn text(&self) -> String {
        match self {
            Self::Dns(name) | Self::Email(name) | Self::Uri(name) => bounded_for_message(name),
            Self::Ip(bytes) => ip_address(bytes).map_or_default(|address| address.to_string()),
        }
    }

    /// The names of servers within this constraint, as patterns. `None` for other kinds than DNS.
    fn patterns(&self) -> Option<Vec<String>> {
        let Self::Dns(base) = self else { return None };
        Some(if base.contains('*') {
            // In a constraint it is an ordinary character, which no server's name has.
            Vec::new()
        } else if base.is_empty() || base.starts_with('.') {
            vec![format!("*{base}")]
        } else {
            vec![base.clone(), format!("*.{base}")]
        })
    }
}

fn is_domain(name: &str) -> bool {
    name.split('.').all(|label| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic()))
}

fn is_in_domain(name: &str, base: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let Some(front) = name.strip_suffix(&base.to_ascii_lowercase()) else { return false };
    base.is_empty() || base.starts_with('.') || front.is_empty() || front.ends_with('.')
}

fn uri_domain(uri: &str) -> Option<&str> {
    let authority = uri.split_once("://")?.1.split(['/', '?', '#']).next()?;
    let host = authority.rsplit('@').next()?.split(':').next()?;

    let is_address = host.starts_with('[') || host.parse::<IpAddr>().is_ok();
    (is_domain(host) && !is_address).then_some(host)
}

/// The permitted and the excluded names.
pub(super) fn subtrees<'a>(
    constraints: &'a NameConstraints<'a>,
) -> impl Iterator<Item = &'a GeneralName<'a>> {
    let lists = constraints.permitted_subtrees.iter().chain(&constraints.excluded_subtrees);
    lists.flatten().map(|subtree| &subtree.base)
}

#[derive(Debug, Clone, Default)]
pub(super) struct CaNameConstraints {
    /// The CA's name, for errors. `None` if it has no constraints.
    subject: Option<String>,
    permitted: Vec<AlternativeName>,
    excluded: Vec<AlternativeName>,
}

impl CaNameConstraints {
    pub(super) fn of(authority: &X509Certificate<'_>) -> Self {
        let Ok(Some(constraints)) = authority.name_constraints() else { return Self::default() };
        let known = |list: Option<&[GeneralSubtree<'_>]>| {
            list.into_iter().flatten().filter_map(|subtree| AlternativeName::of(&subtree.base)).collect()
        };

        Self {
            subject: Some(bounded_for_message(&authority.subject().to_string())),
            permitted: known(constraints.value.permitted_subtrees.as_deref()),
            excluded: known(constraints.value.excluded_subtrees.as_deref()),
        }
    }

    pub(crate) fn check_names_of(&self, certificate: &X509Certificate<'_>) -> Result<(), ChainRefusal> {
        let Ok(Some(names)) = certificate.subject_alternative_name() else { return Ok(()) };
        names
            .value
            .general_names
            .iter()
            .filter_map(AlternativeName::of)
            .try_for_each(|name| self.check(&name))
    }

    pub(super) fn check(&self, name: &AlternativeName) -> Result<(), ChainRefusal> {
        let Some(subject) = &self.subject else { return Ok(()) };

        let is_limited = self.permitted.iter().any(|base| discriminant(base) == discriminant(name));
        let is_permitted = !is_limited || self.permitted.iter().any(|base| name.is_within(base));
        let is_excluded = self.excluded.iter().any(|base| name.is_within(base) || name.is_wildcard_for(base));
        if name.is_comparable() && is_permitted && !is_excluded {
            return Ok(());
        }
        Err(ChainRefusal::Defect { subject: subject.clone(), defect: ChainDefect::Name(name.text()) })
    }

    /// How many of the server names that match `pattern` this CA may sign. `*` stands for any text.
    pub(super) fn coverage(&self, pattern: &str) -> NameCoverage {
        let covered_by = |bases: &[AlternativeName]| {
            let lists = bases.iter().filter_map(AlternativeName::patterns);
            lists.map(|list| NameCoverage::of(pattern, &list)).max()
        };

        let permitted = covered_by(&self.permitted).unwrap_or(NameCoverage::All);
        match covered_by(&self.excluded) {
            Some(NameCoverage::All) => NameCoverage::None,
            Some(NameCoverage::Part) => permitted.min(NameCoverage::Part),
            Some(NameCoverage::None) | None => permitted,
        }
    }
}
