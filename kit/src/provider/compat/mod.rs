//! The forms of the provider protocol and the names of this crate that the early release 929d29f had. Orchard
//! doesn't have them.
//!
//! Forms that can be recognised are converted where they are read, with a warning. Those that can't are
//! selected with [`ValueRules`].

pub(super) mod names;
pub(super) mod schema;
pub(super) mod wire;

/// A form that this host accepts, but Orchard doesn't.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum OldForm {
    /// The subcommand `schema` prints `{"schema":…}`, like a reply to `describe`.
    #[error("the output of `schema` should be the schema itself, not an object with `schema`")]
    WrappedSchema,
    /// The output of the subcommand `schema` begins with U+FEFF.
    #[error("the output of `schema` should not begin with a byte order mark")]
    ByteOrderMark,
    /// The result of `describe` is the schema itself.
    #[error("the response to `describe` should have the schema in the field `schema`")]
    BareSchema,
    /// The schema has `"protocol":1`.
    #[error("`protocol` should be the string \"1\", not a number")]
    ProtocolNumber,
    /// The schema's `version` is missing or empty.
    #[error("`version` should be a non-empty string")]
    NoVersion,
    /// The schema's `actions` are missing or empty.
    #[error("`actions` should have at least one action")]
    NoActions,
    /// The declared type of an action's outputs is neither an object nor `any`.
    #[error("the type of `outputs` should be `object({{…}})` or `any`")]
    OutputsType,
    /// A default is encoded twice, such as `"[1]"` for a list.
    #[error("a `default` should be plain JSON, not JSON in a string")]
    DefaultInString,
    /// The result of `execute` consists of the outputs themselves.
    #[error("the outputs should be in the field `outputs`")]
    BareOutputs,
    /// The result of `execute` has its undo in `inverse`.
    #[error("the field `inverse` should be named `undo`")]
    Inverse,
    /// The undo is a list of calls, which are made in that order.
    #[error("`undo` should be a single action, not a list")]
    UndoList,
    /// The provider refuses requests whose `undo` is an object.
    #[error(
        "the provider only accepts `\"undo\":true`, but should also accept an object; if it uses the Rust kit, \
            rebuild it with the current version"
    )]
    BooleanUndo,
}

impl OldForm {
    /// Whether `provider check` fails because of it, and reports that the provider breaks Orchard: that
    /// Orchard would refuse the provider or fail the step. The other forms are only reported as odd.
    pub const fn fails_check(self) -> bool {
        !matches!(self, Self::DefaultInString | Self::BareOutputs | Self::Inverse | Self::BooleanUndo)
    }
}

/// How values of type `any` are written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AnyEncoding {
    /// With their type if they are inside another type, otherwise as plain JSON.
    #[default]
    Nested,
    /// Always as plain JSON.
    Plain,
    /// Always with their type, as Go's library cty writes them: `{"value":…,"type":…}`.
    Cty,
}

/// How a provider expects its values. This can't be detected, so it is configured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ValueRules {
    /// Where values of type `any` are sent together with their actual type.
    pub any_encoding: AnyEncoding,
    /// Selects the rules of the early release: `null` counts as absent, only the schema's `x_path` marks a
    /// value as a file path, every default in a string is read as JSON if possible, and outputs aren't
    /// converted to their declared types.
    pub is_legacy: bool,
}
