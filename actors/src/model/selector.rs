//! Selectors, with which operators choose servers by their network, a label or a column of the inventory, such as
//! `network=east` and `row.role!=db`. `hosts`, `diff` and `reprovision` all parse and compare them here.
//!
//! Selectors only narrow a set of servers. What is unknown about a server matches neither `=` nor `!=`, and a
//! selector that may mean something else than it says is refused.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;

// limit: a request for `hosts`, `diff` or `reprovision`: {} selectors
const MAX_SELECTORS: usize = 16;
// limit: a request for `hosts`, `diff` or `reprovision`: {bytes} for a selector
const MAX_SELECTOR_BYTES: usize = 512;

/// What a selector compares.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SelectorKey {
    Network,
    Label(String),
    /// Dots lead into nested values.
    Column(String),
}

impl SelectorKey {
    fn parse(text: &str) -> Option<Self> {
        match text.split_once('.') {
            None if text == "network" => Some(Self::Network),
            Some((_, "")) | None => None,
            Some(("label", name)) => Some(Self::Label(name.to_owned())),
            Some(("row", column)) => Some(Self::Column(column.to_owned())),
            Some(_) => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selector {
    pub key: SelectorKey,
    pub is_negated: bool,
    pub value: String,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSelector {
    #[error(
        "`{0}` is not a selector: write `network=NAME`, `label.NAME=VALUE` or `row.COLUMN=VALUE`, or the same with \
         `!=`"
    )]
    Syntax(String),
    #[error("`{0}` joins several selectors: give each selector separately")]
    Joined(String),
    #[error("a request can have at most {MAX_SELECTORS} selectors of {MAX_SELECTOR_BYTES} bytes each")]
    TooLarge,
}

/// Splits `KEY=VALUE`, `KEY==VALUE` or `KEY!=VALUE`.
fn split_selector(text: &str) -> Option<Selector> {
    let (key, value) = text.split_once('=')?;
    let (key, is_negated, value) = match key.strip_suffix('!') {
        Some(key) => (key, true, value),
        None => (key, false, value.strip_prefix('=').unwrap_or(value)),
    };
    Some(Selector { key: SelectorKey::parse(key.trim())?, is_negated, value: value.trim().to_owned() })
}

impl FromStr for Selector {
    type Err = InvalidSelector;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() > MAX_SELECTOR_BYTES {
            return Err(InvalidSelector::TooLarge);
        }

        let quoted = || escape_bounded(text, MAX_SELECTOR_BYTES);
        let selector = split_selector(text)
            .filter(|selector| !selector.value.starts_with('=') && !text.contains(char::is_control))
            .ok_or_else(|| InvalidSelector::Syntax(quoted()))?;

        // kubectl joins selectors with commas, and the web UI with spaces. Taken as one value after `!=`, they would
        // match every server.
        if selector.value.split([',', ' ']).skip(1).any(|rest| split_selector(rest).is_some()) {
            return Err(InvalidSelector::Joined(quoted()));
        }
        Ok(selector)
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.key {
            SelectorKey::Network => f.write_str("network")?,
            SelectorKey::Label(name) => write!(f, "label.{name}")?,
            SelectorKey::Column(column) => write!(f, "row.{column}")?,
        }
        write!(f, "{}{}", if self.is_negated { "!=" } else { "=" }, self.value)
    }
}

impl Selector {
    pub fn column(&self) -> Option<&str> {
        if let SelectorKey::Column(column) = &self.key { Some(column) } else { None }
    }

    /// Whether a server with these values matches. Only a list has several. No value counts as the empty one.
    pub(crate) fn matches<'a>(&self, values: impl IntoIterator<Item = &'a str>) -> bool {
        let mut values = values.into_iter().peekable();
        let is_equal = match values.peek() {
            None => self.value.is_empty(),
            Some(_) => values.any(|value| value.trim() == self.value),
        };
        is_equal != self.is_negated
    }
}

/// The selectors of one request, all of which have to match.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selectors(Vec<Selector>);

impl Selectors {
    pub fn parse(texts: &[String]) -> Result<Self, InvalidSelector> {
        if texts.len() > MAX_SELECTORS {
            return Err(InvalidSelector::TooLarge);
        }
        texts.iter().map(|text| text.parse()).collect::<Result<_, _>>().map(Self)
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn all(&self) -> &[Selector] {
        &self.0
    }

    /// The columns of the inventory that these selectors read.
    pub fn columns(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(Selector::column)
    }

    pub fn has_columns(&self) -> bool {
        self.columns().next().is_some()
    }

    /// Whether a server passes the selectors of networks and labels. `network` is `None` if it is unknown.
    pub(crate) fn match_network_and_labels(
        &self,
        network: Option<&str>,
        labels: &BTreeMap<String, String>,
    ) -> bool {
        self.0.iter().all(|selector| match &selector.key {
            SelectorKey::Network => network.is_some() && selector.matches(network),
            SelectorKey::Label(name) => selector.matches(labels.get(name).map(String::as_str)),
            SelectorKey::Column(_) => true,
        })
    }
}

/// The servers that match all selectors.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SelectedServers {
    pub hosts: BTreeSet<Identity>,
    /// The servers that are not selected because their row in the inventory can't be read, each with the error.
    pub unreadable: BTreeMap<Identity, String>,
}

impl SelectedServers {
    /// Drops all servers that are not among these.
    pub fn limit_to(&mut self, hosts: &BTreeSet<Identity>) {
        self.hosts.retain(|host| hosts.contains(host));
        self.unreadable.retain(|host, _| hosts.contains(host));
    }
}

/// Why selectors can't be evaluated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SelectionError {
    #[error("there is no network `{name}`; the networks are: {}", known.join(", "))]
    UnknownNetwork { name: String, known: Vec<String> },
    #[error(
        "no server has the label `{0}`, so this selector would select all of them; `quartermaster host NAME` shows a \
         server's labels"
    )]
    UnknownLabel(String),
    #[error("no row of the inventory has the column `{name}`{}", did_you_mean(similar.as_deref()))]
    UnknownColumn { name: String, similar: Option<String> },
    #[error("selecting by column needs rules with an inventory (the section `lookup`)")]
    NoInventory,
    /// Completes "this instance is".
    #[error("unable to read its inventory: {0}")]
    InventoryUnavailable(String),
}

fn did_you_mean(column: Option<&str>) -> String {
    column.map_or_default(|column| format!(": did you mean `row.{column}`?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selectors(texts: &[&str]) -> Result<Selectors, InvalidSelector> {
        Selectors::parse(&texts.iter().map(ToString::to_string).collect::<Vec<_>>())
    }

    #[test]
    fn selectors_are_read() {
        for (typed, meant) in [
            ("network=east", "network=east"),
            ("network == east", "network=east"),
            ("label.rack != a", "label.rack!=a"),
            ("row.Data Center=New York, NY", "row.Data Center=New York, NY"),
            ("row.site.slug=a=b", "row.site.slug=a=b"),
            ("row.role=", "row.role="),
        ] {
            assert_eq!(typed.parse::<Selector>().unwrap().to_string(), meant);
        }
    }

    #[test]
    fn doubtful_selectors_are_refused() {
        for text in
            ["", "east", "role=db", "row.=db", "row=db", "network.a=b", "row.a!==b", "row.a=b\nc", "=a"]
        {
            assert!(matches!(selectors(&[text]), Err(InvalidSelector::Syntax(_))), "{text}");
        }
        for text in ["row.role!=db,network=east", "network=east, label.a!=b", "row.role!=db network=east"] {
            assert!(matches!(selectors(&[text]), Err(InvalidSelector::Joined(_))), "{text}");
        }
        assert_eq!(selectors(&["network=a"; 17]), Err(InvalidSelector::TooLarge));
        assert_eq!(selectors(&[&format!("network={}", "a".repeat(505))]), Err(InvalidSelector::TooLarge));
    }

    #[test]
    fn all_must_match_and_an_unknown_network_never_does() {
        let labels = BTreeMap::from([("rack".to_owned(), "a".to_owned())]);
        for (texts, network, expected) in [
            (&["network=east", "label.rack=a"][..], Some("east"), true),
            (&["network=east", "label.rack!=a"], Some("east"), false),
            (&["network!=east"], Some("default"), true),
            (&["network!=east"], None, false),
            (&["network="], None, false),
            (&["label.rack=A"], None, false),
            (&["label.role!=db"], None, true),
            (&["label.role="], None, true),
        ] {
            let matches = selectors(texts).unwrap().match_network_and_labels(network, &labels);
            assert_eq!(matches, expected, "{texts:?} {network:?}");
        }
    }
}
