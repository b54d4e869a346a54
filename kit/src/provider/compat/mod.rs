//! The forms of the protocol and the names of the kit that release 929d29f had, and that Orchard doesn't have.
//!
//! Forms that can be recognised are converted where they are read, with a warning. Those that can't are selected with
//! [`ValueRules`].

pub(super) mod names;
pub(super) mod schema;
pub(super) mod wire;

/// A form that this host accepts, but Orchard doesn't.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum OldForm {
    #[error("the output of `schema` should be the schema itself, not an object with `schema`")]
    WrappedSchema,
    #[error("the output of `schema` should not begin with a byte order mark")]
    ByteOrderMark,
    #[error("the response to `describe` should have the schema in a member `schema`")]
    BareSchema,
    #[error("`protocol` should be the string \"1\", not a number")]
    ProtocolNumber,
    #[error("`version` should be a non-empty string")]
    NoVersion,
    #[error("`actions` should have at least one action")]
    NoActions,
    #[error("the type of `outputs` should be `object({{…}})` or `any`")]
    OutputsType,
    #[error("a `default` should be plain JSON, not JSON in a string")]
    DefaultInString,
    #[error("the outputs should be in a member `outputs`")]
    BareOutputs,
    #[error("the member `inverse` should be named `undo`")]
    Inverse,
    #[error("`undo` should be one call, not a list")]
    UndoList,
    #[error(
        "it only accepts `\"undo\":true`, and should accept an object; rebuild it if it uses the Rust kit"
    )]
    BooleanUndo,
}

impl OldForm {
    /// Whether `provider check` fails because of it.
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
    /// Always with their type: `{"value":…,"type":…}`.
    Cty,
}

/// How a provider expects its values. This can't be detected, so it is configured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ValueRules {
    pub any_encoding: AnyEncoding,
    /// `null` counts as absent, only `x_path` marks a path, every default in a string is read as JSON if possible, and outputs
    /// aren't converted.
    pub is_legacy: bool,
}
