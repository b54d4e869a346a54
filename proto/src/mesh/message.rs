//! Encodes and decodes messages whose format is given by their types.

use serde::{Serialize, de::DeserializeOwned};

use super::FieldError;
use crate::json::{self, JsonError, Limits, to_secret_bytes};

pub fn encode(message: &impl Serialize) -> Vec<u8> {
    std::mem::take(&mut to_secret_bytes(message))
}

pub fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, FieldError> {
    json::check(body, &Limits::FRAME)
        .and_then(|()| serde_json::from_slice(body).map_err(|error| JsonError::invalid(&error)))
        .map_err(|error| FieldError::json("", &error))
}

/// Implements `Serialize` and `Deserialize` with `Display` and `FromStr`.
macro_rules! as_string {
    ($name:ty) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
                out.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                <String as serde::Deserialize>::deserialize(from)?.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}
pub(super) use as_string;
