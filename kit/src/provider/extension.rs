//! Extensions of the protocol, and their negotiation between host and provider.
//!
//! A provider lists its extensions in its schema, and the host answers in the request `configure` with those
//! that both support. Only these are active. The negotiation fails if the provider requires one that the host
//! doesn't support.

use super::json::Part;
use super::wire::shown;
use super::{HostCode, Members, ProviderError, Value};
use crate::named_enum;

/// The version of the protocol.
pub const PROTOCOL: &str = "1";

named_enum! {
    /// An extension of the provider protocol, see crates/proto/README.md.
    #[derive(PartialOrd, Ord)]
    pub enum Extension {
        /// Calls contain information about their origin.
        CallContext = "call_context",
        /// Running calls can be cancelled.
        Cancel = "cancel",
        /// The host can ask for the result of an earlier step.
        Lookup = "lookup",
        /// Several calls can run at the same time.
        MaxInFlight = "max_in_flight",
        /// The host can check whether the provider is responsive.
        Ping = "ping",
        /// The provider reports the progress of calls.
        Progress = "progress",
        /// The host can check an action without executing it.
        Validate = "validate",
    }
}

/// The extensions that a provider declares in `x_extensions`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Extensions {
    /// Maximum number of concurrent calls. 0 if not declared, which means 1.
    pub max_in_flight: u32,
    /// The names of supported extensions, sorted. Can include unknown ones.
    pub offered: Vec<String>,
    /// The extensions that the provider requires.
    pub require: Vec<String>,
}

/// What a host supports. [`HostOffer::agree`] compares it with a provider's [`Extensions`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostOffer {
    /// The host program, such as `quartermaster`.
    pub name: String,
    /// The version of that program, not of the protocol.
    pub version: String,
    /// Supported and enabled extensions. [`Extension::MaxInFlight`] is always supported.
    pub extensions: Vec<Extension>,
    /// Maximum number of concurrent calls.
    pub max_in_flight: u32,
    /// Maximum length of a message in both directions, in bytes.
    pub max_frame_bytes: usize,
}

/// The result of the negotiation, sent to the provider in `configure`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostHello {
    /// The host program, such as `quartermaster`. Empty if the host didn't name it.
    pub name: String,
    /// The version of that program. Empty if the host didn't name it.
    pub version: String,
    /// The version of the protocol.
    pub protocol: String,
    /// Active extensions, sorted.
    pub extensions: Vec<String>,
    /// Maximum number of concurrent calls.
    pub max_in_flight: u32,
    /// Maximum length of a message, in bytes.
    pub max_frame_bytes: u64,
}

impl Extensions {
    /// Whether the provider declares this extension. [`HostHello::has`] tells whether it is active.
    pub fn has(&self, extension: Extension) -> bool {
        match extension {
            Extension::MaxInFlight => self.max_in_flight > 0,
            other => self.offered.iter().any(|name| name == other.name()),
        }
    }
}

impl HostOffer {
    /// What Quartermaster offers: all extensions, with these limits.
    pub fn new(max_in_flight: u32, max_frame_bytes: usize) -> Self {
        let (name, version) = ("quartermaster".to_owned(), env!("CARGO_PKG_VERSION").to_owned());
        Self { name, version, extensions: Extension::ALL.to_vec(), max_in_flight, max_frame_bytes }
    }

    /// Negotiates the extensions with a provider.
    ///
    /// # Errors
    /// `host.unsupported_protocol` if the provider requires extensions that this host doesn't support.
    pub fn agree(&self, extensions: &Extensions) -> Result<HostHello, ProviderError> {
        let is_supported = |name: &String| {
            Extension::from_name(name)
                .is_some_and(|known| known == Extension::MaxInFlight || self.extensions.contains(&known))
        };

        let missing: Vec<String> =
            extensions.require.iter().filter(|name| !is_supported(name)).map(|name| shown(name)).collect();
        if !missing.is_empty() {
            let offered: Vec<&str> = self.extensions.iter().map(|extension| extension.name()).collect();
            let message = format!(
                "the provider requires {}, which the host application does not support (supported protocol \
                    extensions: {})",
                missing.join(", "),
                if offered.is_empty() { "none".to_owned() } else { offered.join(", ") }
            );
            return Err(ProviderError::new(HostCode::UnsupportedProtocol, message));
        }

        let mut agreed: Vec<String> =
            extensions.offered.iter().filter(|name| is_supported(name)).cloned().collect();
        agreed.extend(extensions.has(Extension::MaxInFlight).then(|| "max_in_flight".to_owned()));
        agreed.sort();

        Ok(HostHello {
            name: self.name.clone(),
            version: self.version.clone(),
            protocol: PROTOCOL.to_owned(),
            extensions: agreed,
            max_in_flight: extensions.max_in_flight.clamp(1, self.max_in_flight.max(1)),
            max_frame_bytes: u64::try_from(self.max_frame_bytes).unwrap_or(u64::MAX),
        })
    }
}

impl HostHello {
    /// Whether this extension is active.
    pub fn has(&self, extension: Extension) -> bool {
        self.extensions.iter().any(|name| name == extension.name())
    }

    pub(super) fn to_part(&self) -> Part<'_> {
        Part::Fields(vec![
            ("name", Part::Text(&self.name)),
            ("version", Part::Text(&self.version)),
            ("protocol", Part::Text(&self.protocol)),
            ("extensions", Part::List(self.extensions.iter().map(|name| Part::Text(name)).collect())),
            ("max_in_flight", Part::Count(self.max_in_flight.into())),
            ("max_frame_bytes", Part::Count(self.max_frame_bytes)),
        ])
    }

    pub(super) fn from_value(value: &Value) -> Option<Self> {
        let members = value.as_object()?;
        let number = |name| members.get(name).and_then(Value::as_u64);

        Some(Self {
            name: value.text("name").unwrap_or_default(),
            version: value.text("version").unwrap_or_default(),
            protocol: value.text("protocol")?,
            extensions: optional_string_list(members, "extensions")?,
            max_in_flight: number("max_in_flight").and_then(|most| most.try_into().ok()).unwrap_or(1),
            max_frame_bytes: number("max_frame_bytes").unwrap_or(u64::MAX),
        })
    }
}

/// Reads an optional list of strings. Returns `None` for other types.
pub(super) fn optional_string_list(members: &Members, name: &str) -> Option<Vec<String>> {
    match members.get(name) {
        None | Some(Value::Null) => Some(Vec::new()),
        Some(list) => list.as_list()?.iter().map(|one| one.as_str().map(str::to_owned)).collect(),
    }
}
