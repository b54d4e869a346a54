//! Where values of type `any` are sent with their actual type. Providers differ in this, and a schema doesn't
//! tell, so a host configures it.

use crate::provider::convert::{unwrap_any, unwrap_every_any, wrap_any, wrap_every_any};
use crate::provider::{Schema, Type, Value};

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

impl AnyEncoding {
    /// Wraps values of type `any` as `{"value":…,"type":…}`: those inside other types, none, or all.
    pub(super) fn write(self, ty: &Type, value: Value) -> Value {
        match self {
            Self::Nested => wrap_any(ty, value),
            Self::Plain => value,
            Self::Cty => wrap_every_any(ty, &value),
        }
    }

    pub(super) fn read(self, ty: &Type, value: Value) -> Value {
        match self {
            Self::Nested => unwrap_any(ty, value),
            Self::Plain => value,
            Self::Cty => unwrap_every_any(ty, &value),
        }
    }
}

impl Schema {
    /// Applies this encoding to all attributes and outputs.
    #[must_use]
    pub fn with_any_encoding(mut self, encoding: AnyEncoding) -> Self {
        for attr in self.all_attrs() {
            attr.any_encoding = encoding;
        }
        self
    }
}
