//! What the adapters in each package's `released` are made of.
//!
//! Callers can build a released struct, so it never gets another field. Its living successor does. Converting
//! only names the fields of the released form, so a new one needs no change there.

use std::collections::BTreeMap;

/// A released type that stands for a part of a living one.
pub trait ReleasedForm {
    type Living;

    fn of(living: &Self::Living) -> Self;

    /// Sets what this form has, and keeps the rest.
    fn apply_to(&self, living: &mut Self::Living);

    /// With defaults for all that this form lacks.
    fn living(&self) -> Self::Living
    where
        Self::Living: Default,
    {
        let mut living = Self::Living::default();
        self.apply_to(&mut living);
        living
    }
}

impl<T: ReleasedForm<Living: Default>> ReleasedForm for Option<T> {
    type Living = Option<T::Living>;

    fn of(living: &Self::Living) -> Self {
        living.as_ref().map(T::of)
    }

    fn apply_to(&self, living: &mut Self::Living) {
        match self {
            Some(form) => form.apply_to(living.get_or_insert_default()),
            None => *living = None,
        }
    }
}

impl<T: ReleasedForm<Living: Default>> ReleasedForm for BTreeMap<String, T> {
    type Living = BTreeMap<String, T::Living>;

    fn of(living: &Self::Living) -> Self {
        living.iter().map(|(name, entry)| (name.clone(), T::of(entry))).collect()
    }

    fn apply_to(&self, living: &mut Self::Living) {
        living.retain(|name, _| self.contains_key(name));
        for (name, entry) in self {
            entry.apply_to(living.entry(name.clone()).or_default());
        }
    }
}

/// Implements [`ReleasedForm`] for a struct. The fields after `converted` are released forms themselves. A
/// `carrier` is a released form of the whole, which keeps what the others lack.
#[doc(hidden)]
#[macro_export]
macro_rules! internal_released_form {
    (
        $name:ident for $living:ty;
        same: $($same:ident),+;
        $( converted: $($converted:ident),+; )?
        $( carrier: $carrier:ident; )?
    ) => {
        impl $crate::internal::ReleasedForm for $name {
            type Living = $living;

            fn of(living: &$living) -> Self {
                Self {
                    $( $same: living.$same.clone(), )+
                    $($( $converted: $crate::internal::ReleasedForm::of(&living.$converted), )+)?
                    $( $carrier: $crate::internal::ReleasedForm::of(living), )?
                }
            }

            fn apply_to(&self, living: &mut $living) {
                $( $crate::internal::ReleasedForm::apply_to(&self.$carrier, living); )?
                $( living.$same.clone_from(&self.$same); )+
                $($( $crate::internal::ReleasedForm::apply_to(&self.$converted, &mut living.$converted); )+)?
            }
        }
    };
}

/// Gives the released form of a section the defaults and keys of the living one.
#[doc(hidden)]
#[macro_export]
macro_rules! internal_released_section {
    ($name:ident) => {
        // The block keeps these imports local.
        const _: () = {
            use $crate::config::setting::{KeyDefinition, Map, SettingType};
            use $crate::config::{Faults, yaml::YamlNode};
            use $crate::internal::ReleasedForm;

            type Living = <$name as ReleasedForm>::Living;

            impl Default for $name {
                fn default() -> Self {
                    Self::of(&Living::default())
                }
            }

            impl SettingType for $name {
                const KIND: &'static str = "";

                fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
                    Living::read(key, node, faults).as_ref().map(Self::of)
                }

                fn read_keys(map: &mut Map<'_>) -> Option<Self> {
                    Living::read_keys(map).as_ref().map(Self::of)
                }

                fn show(&self) -> serde_json::Value {
                    self.living().show()
                }

                fn keys(path: &str, keys: &mut Vec<KeyDefinition>) {
                    Living::keys(path, keys);
                }
            }
        };
    };
}
