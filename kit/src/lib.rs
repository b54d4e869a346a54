//! What the author of a provider needs: the types of the provider protocol in [`provider`], and
//! [`provider::kit`], which speaks it. The other modules are used by these and by all of Quartermaster.
//!
//! This package has few dependencies, no TLS and no C code, so that a provider builds quickly anywhere.
//!
//! # Example
//!
//! A provider is a program that runs actions for a host, such as Quartermaster. It declares them in a
//! schema, and the kit checks each request against that schema before the provider sees it.
//!
//! ```
//! use quartermaster_kit::provider::kit::{self, Provider};
//! use quartermaster_kit::provider::{Execute, Executed, Members, ProviderError, Value};
//!
//! struct Greeter;
//!
//! impl Provider for Greeter {
//!     fn schema(&self) -> &'static str {
//!         r#"{"name": "greeter", "version": "1.0.0", "protocol": "1",
//!             "actions": {"greet": {"attrs": {"name": {"type": "string", "required": true}}}}}"#
//!     }
//!
//!     fn configure(&mut self, _config: &Members) -> Result<(), ProviderError> {
//!         Ok(())
//!     }
//!
//!     fn execute(&mut self, call: &Execute) -> Result<Executed, ProviderError> {
//!         let name = call.attrs.get("name").and_then(Value::as_str).unwrap_or_default();
//!         let greeting = Value::from(format!("Hello, {name}"));
//!
//!         Ok(Executed { outputs: Members::from([("greeting".to_owned(), greeting)]), undo: None })
//!     }
//! }
//!
//! // A program calls `kit::main(&mut Greeter)`. A test can play the host instead:
//! let requests = r#"
//!     {"id": 1, "method": "configure", "params": {}}
//!     {"id": 2, "method": "execute", "params": {"action": "greet", "attrs": {"name": "web1"}}}
//! "#;
//! let mut replies = Vec::new();
//! kit::serve(&mut Greeter, requests.as_bytes(), &mut replies)?;
//!
//! assert_eq!(
//!     String::from_utf8(replies)?.lines().last(),
//!     Some(r#"{"id":2,"result":{"outputs":{"greeting":"Hello, web1"}}}"#),
//! );
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![warn(unreachable_pub)]
#![deny(missing_docs)]

pub mod json;
pub mod provider;
pub mod text;
pub mod time;

/// Defines an enum with the name of each value, and its `ALL`, `name` and `from_name`.
#[macro_export]
macro_rules! named_enum {
    (
        $(#[$attribute:meta])*
        $visibility:vis enum $name:ident {
            $( $(#[$variant_attribute:meta])* $variant:ident = $text:expr, )+
        }
    ) => {
        $(#[$attribute])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        $visibility enum $name {
            $( $(#[$variant_attribute])* $variant, )+
        }

        impl $name {
            /// All values, in the order of their declaration.
            pub const ALL: [Self; [$($text),+].len()] = [$(Self::$variant),+];

            /// The text that stands for this value.
            pub const fn name(self) -> &'static str {
                match self {
                    $( Self::$variant => $text, )+
                }
            }

            /// The value with exactly this name, if there is one.
            pub fn from_name(name: &str) -> Option<Self> {
                Self::ALL.into_iter().find(|value| value.name() == name)
            }
        }
    };
}
