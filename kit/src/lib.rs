//! What the author of a provider needs: the types of the provider protocol in [`provider`], and [`provider::kit`], which
//! speaks it. The other modules are used by these and by all of Quartermaster.
//!
//! This package has few dependencies, no TLS and no C code, so that a provider builds quickly anywhere.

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
            pub const ALL: [Self; [$($text),+].len()] = [$(Self::$variant),+];

            pub const fn name(self) -> &'static str {
                match self {
                    $( Self::$variant => $text, )+
                }
            }

            pub fn from_name(name: &str) -> Option<Self> {
                Self::ALL.into_iter().find(|value| value.name() == name)
            }
        }
    };
}
