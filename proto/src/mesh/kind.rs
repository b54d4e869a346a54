//! The kinds of placeholders.

use crate::named_enum;

named_enum! {
    /// The kind of a placeholder. A module with unknown kinds fails.
    #[derive(PartialOrd, Ord)]
    pub enum Kind {
        /// A config value of the module.
        Config = "config",
        /// Placement: a directory.
        Dir = "dir",
        /// Placement: the address of a module.
        Access = "access",
        /// Placement: a port.
        Port = "port",
        /// Placement: the owner of a seat.
        Seat = "seat",
        /// Placement: the machine.
        Machine = "machine",
        /// A secret or credential named in the plan.
        Secret = "secret",
        /// All modules that use a provision of this module, as a JSON list.
        Consumers = "consumers",
        /// A value that a provider offers to this module.
        Bound = "bound",
        /// All items of a collection on this machine.
        Collected = "collected",
        /// Old name for the collection `shell:…`.
        Shell = "shell",
        /// Old name for the collection `environment:…`.
        Environment = "environment",
        /// Old name for the collection `contribution:…`.
        Contribution = "contribution",
    }
}

impl Kind {
    /// The placement kinds. Their values are part of the plan.
    pub const PLACEMENT: [Self; 5] = [Self::Dir, Self::Access, Self::Port, Self::Seat, Self::Machine];

    /// Whether values of this kind are part of the plan.
    pub fn is_placement(self) -> bool {
        Self::PLACEMENT.contains(&self)
    }

    /// The collection that a placeholder refers to. `None` for all other kinds.
    pub fn collection(self, name: &str) -> Option<String> {
        match self {
            Self::Collected => Some(name.to_owned()),
            Self::Shell | Self::Environment | Self::Contribution => Some(format!("{}:{name}", self.name())),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_its_word() {
        for kind in Kind::ALL {
            assert_eq!(Kind::from_name(kind.name()), Some(kind));
        }
        assert_eq!(Kind::from_name("foo"), None);
    }

    #[test]
    fn old_names_are_collections_of_the_same_full_name() {
        assert_eq!(Kind::Shell.collection("zsh:normal").as_deref(), Some("shell:zsh:normal"));
        assert_eq!(Kind::Environment.collection("posix").as_deref(), Some("environment:posix"));
        let trigger = Kind::Contribution.collection("node-hotkeys:trigger");
        assert_eq!(trigger.as_deref(), Some("contribution:node-hotkeys:trigger"));
        assert_eq!(Kind::Collected.collection("a:b").as_deref(), Some("a:b"));
        assert_eq!(Kind::Config.collection("a"), None);
    }
}
