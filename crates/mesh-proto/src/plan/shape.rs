//! The types of a plan.
//!
//! Those that can be deserialized are also stored in the engine's database.

use std::{collections::BTreeMap, fmt};

use quartermaster_kit::{json, named_enum};
use serde::{Deserialize, Serialize, Serializer};

use super::{Digest, PathPlan, Reference, write};
use crate::FieldError;
use crate::registry::Kind;
use crate::rollout::RolloutPolicy;
use crate::value::Json;

/// An entry of the assignments bucket: a module that is assigned to a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    pub node: String,
    pub module: String,
    /// What the machine's client must render.
    pub planned: Planned,
}

impl Assignment {
    /// The plan, if there is one and it is valid.
    pub fn plan(&self) -> Option<&Plan> {
        if let Planned::Plan(plan) = &self.planned { Some(plan) } else { None }
    }
}

/// The plan of an assignment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Planned {
    /// No plan: the module is assigned, but has no files to render.
    Nothing,
    Plan(Box<Plan>),
    /// An invalid plan. The module is still assigned.
    Unreadable(FieldError),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// Archive with the module's templates.
    pub templates: Templates,
    pub placement: Placement,
    /// The content that the module itself declares.
    pub contents: Contents,
}

/// Placement values by kind and name.
pub type Placement = BTreeMap<Kind, BTreeMap<String, Json>>;

impl Plan {
    /// Every path that the plan declares.
    pub fn paths(&self) -> impl Iterator<Item = &str> {
        self.write_modes().map(|(path, _)| path)
    }

    /// Every path that the plan declares, with its write mode.
    pub fn write_modes(&self) -> impl Iterator<Item = (&str, &WriteMode)> {
        let files = self.contents.files.iter().map(|file| (file.path.as_str(), &file.write));
        let secrets = self.contents.secrets.iter().filter_map(|secret| secret.path.as_deref());
        let credentials = self.contents.provisions.iter().filter_map(|entry| entry.path.as_deref());
        let others = self.contents.paths.iter().map(|entry| (entry.path.as_str(), &entry.write));
        files.chain(secrets.chain(credentials).map(|path| (path, &WriteMode::Owned))).chain(others)
    }

    /// A provider counts too, because it reads the credentials of the modules that use it.
    pub fn needs_vault(&self) -> bool {
        let contents = &self.contents;
        !contents.secrets.is_empty()
            || !contents.provides.is_empty()
            || contents.provisions.iter().any(|provision| provision.credential != Credential::None)
    }
}

/// An archive with templates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Templates {
    #[serde(serialize_with = "json::as_text")]
    pub reference: Reference,
    /// Expected hash of the archive.
    #[serde(serialize_with = "json::as_text")]
    pub digest: Digest,
}

/// The part of a plan that is the same on every machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Contents {
    /// Encoded separately, because they come before the placement.
    #[serde(skip)]
    pub files: Vec<FilePlan>,
    /// The entries of `files` that have no template.
    #[serde(skip)]
    pub paths: Vec<PathPlan>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<SecretPlan>,
    /// What this module uses of other modules.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub provisions: Vec<ProvisionPlan>,
    /// The provisions that this module offers to other modules.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub provides: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub items: Vec<ItemPlan>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub collections: Vec<CollectionPlan>,
    /// Without a policy, a change reaches all machines at once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutPolicy>,
}

impl Contents {
    /// All `on-change` actions.
    pub fn actions(&self) -> impl Iterator<Item = &OnChange> {
        let files = self.files.iter().map(|file| &file.on_change);
        let paths = self.paths.iter().map(|entry| &entry.on_change);
        let secrets = self.secrets.iter().map(|secret| &secret.on_change);
        let credentials = self.provisions.iter().map(|provision| &provision.on_change);
        files.chain(paths).chain(secrets).chain(credentials).flatten()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilePlan {
    /// Absolute path.
    pub path: String,
    /// Name of the template in the archive.
    pub template: String,
    pub engine: TemplateEngine,
    /// Who may change the content after it was written.
    pub write: WriteMode,
    /// What to do after a change; `None` if the program notices changes itself.
    pub on_change: Option<OnChange>,
    pub attributes: Attributes,
    /// Whether placeholders can have filters. For Jinja, whether filters and results are those of Ansible,
    /// and not those of version 0.2.0.
    pub filters: bool,
    /// The format of a file that isn't managed, if declared.
    pub format: Option<Format>,
}

/// The rules by which a Jinja template is rendered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum JinjaRules {
    /// Those of version 0.2.0.
    Earlier,
    Ansible,
}

impl FilePlan {
    /// `None` if the template is not Jinja.
    pub const fn jinja_rules(&self) -> Option<JinjaRules> {
        match self.engine {
            TemplateEngine::Placeholders => None,
            TemplateEngine::Jinja if self.filters => Some(JinjaRules::Ansible),
            TemplateEngine::Jinja => Some(JinjaRules::Earlier),
        }
    }

    pub fn follows_ansible(&self) -> bool {
        self.jinja_rules() == Some(JinjaRules::Ansible)
    }

    /// The required format of the rendered template.
    pub const fn rendered_format(&self) -> Option<Format> {
        if let WriteMode::Managed(managed) = &self.write { Some(managed.format) } else { self.format }
    }
}

/// How a file is written.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WriteMode {
    /// The whole file. Changes by others are reverted.
    #[default]
    Owned,
    /// Only if the file doesn't exist.
    Seed,
    /// Only our keys or our block; the rest of the file is kept.
    Managed(Managed),
    /// The file is deleted whenever it exists.
    Absent,
    /// A directory, of which only the owner, group and mode are set.
    Directory,
    /// A symbolic link with this target. Changes by others are reverted.
    Link(String),
}

impl WriteMode {
    /// The name used in plans.
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Owned => "owned",
            Self::Seed => "seed",
            Self::Managed(_) => "managed",
            Self::Absent => "absent",
            Self::Directory => "directory",
            Self::Link(_) => "link",
        }
    }

    /// Whether the path is a regular file, whose content the client renders.
    pub const fn has_content(&self) -> bool {
        !matches!(self, Self::Absent | Self::Directory | Self::Link(_))
    }

    pub const fn is_link(&self) -> bool {
        matches!(self, Self::Link(_))
    }

    pub fn link_target(&self) -> Option<&str> {
        if let Self::Link(target) = self { Some(target) } else { None }
    }

    /// Whether the module alone decides what is in the file, or that there is none.
    pub const fn is_exclusive(&self) -> bool {
        matches!(self, Self::Owned | Self::Absent | Self::Link(_))
    }
}

/// Which part of a managed file belongs to us.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Managed {
    /// The format of the file.
    pub format: Format,
    /// Start of a comment line. Always set for [`Format::Block`].
    pub comment: Option<String>,
    /// End of a comment line.
    pub comment_end: Option<String>,
    /// Where to insert a new block.
    pub place: MarkerPlace,
    /// Only for YAML. If an assignment doesn't have it, [`MergeMode::Replace`] applies; `assign` always sets
    /// it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub merge: Option<MergeMode>,
}

impl Managed {
    /// Whether each top-level key of the template replaces all that the file has below it.
    pub fn replaces(&self) -> bool {
        self.format == Format::Yaml && self.merge != Some(MergeMode::Path)
    }
}

impl From<Format> for Managed {
    /// Manages individual keys of a file, without markers.
    fn from(format: Format) -> Self {
        Self { format, comment: None, comment_end: None, place: MarkerPlace::End, merge: None }
    }
}

/// Where a new block is inserted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MarkerPlace {
    Start,
    End,
}

named_enum! {
    /// The format of a file, or of our part of it.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    pub enum Format {
        /// Independent lines. In managed files, between two marker lines.
        Block = "block",
        /// Keys in sections, in a dialect that isn't named.
        Ini = "ini",
        /// Keys with values that are not tables.
        Toml = "toml",
        /// Values by path.
        Json = "json",
        /// Values by path, or top-level keys: see [`MergeMode`].
        Yaml = "yaml",
        /// The dialects of INI.
        Systemd = "systemd",
        Mysql = "mysql",
        Php = "php",
        Git = "git",
        Python = "python",
        Env = "env",
        Properties = "properties",
    }
}

named_enum! {
    /// How much of a YAML file a key of the template stands for.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    pub enum MergeMode {
        /// Only the values that the template has.
        Path = "path",
        /// All that is below a top-level key.
        Replace = "replace",
    }
}

named_enum! {
    /// The language of a template.
    pub enum TemplateEngine {
        Placeholders = "placeholders",
        Jinja = "jinja",
    }
}

impl Format {
    /// True for plain INI and its dialects.
    pub const fn is_ini(self) -> bool {
        !matches!(self, Self::Block | Self::Toml | Self::Json | Self::Yaml)
    }

    /// The name used in plans for files and items that aren't managed.
    pub const fn name_when_unmanaged(self) -> &'static str {
        if let Self::Block = self { "lines" } else { self.name() }
    }
}

/// Unix attributes. For those that are missing, an existing file keeps its own.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Attributes {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
}

/// Permissions from 0 to 0777. Those of a directory may also have the set-group-ID and sticky bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mode(u16);

impl Mode {
    /// The default for sensitive files.
    pub const PRIVATE: Self = Self(0o600);

    /// Parses three or four octal digits. With four digits, the first must be `0`: setuid, setgid and sticky
    /// bits are not allowed.
    pub fn parse(text: &str) -> Option<Self> {
        let is_octal = text.bytes().all(|digit| matches!(digit, b'0'..=b'7'));
        let has_valid_length = text.len() == 3 || (text.len() == 4 && text.starts_with('0'));
        if !is_octal || !has_valid_length {
            return None;
        }

        u16::from_str_radix(text, 8).ok().map(Self)
    }

    /// Like [`Self::parse`], but the first of four digits may be up to `3`.
    pub(super) fn parse_for_directory(text: &str) -> Option<Self> {
        match text.split_at_checked(1) {
            Some(("1" | "2" | "3", rest)) if rest.len() == 3 => {
                Self::parse(rest).and(u16::from_str_radix(text, 8).ok().map(Self))
            }
            _ => Self::parse(text),
        }
    }

    pub const fn bits(self) -> u16 {
        self.0
    }

    /// Whether users other than the owner and the group have any permission.
    pub const fn is_open_to_others(self) -> bool {
        self.0 & 0o007 != 0
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:04o}", self.0)
    }
}

impl Serialize for Mode {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

/// What to do after a file changed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnChange {
    /// Restart a unit. With `start`, a stopped one is started.
    Restart { unit: String, start: bool },
    /// Reload a unit. With `start`, a stopped one is started.
    Reload { unit: String, start: bool },
    /// Run a program with arguments.
    Command(Vec<String>),
}

impl OnChange {
    /// The unit, if the action also starts it.
    pub fn started_unit(&self) -> Option<&str> {
        match self {
            Self::Restart { unit, start: true } | Self::Reload { unit, start: true } => Some(unit),
            _ => None,
        }
    }

    pub fn unit(&self) -> Option<&str> {
        if let Self::Restart { unit, .. } | Self::Reload { unit, .. } = self { Some(unit) } else { None }
    }
}

/// A secret of the module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct SecretPlan {
    /// Unique within the module.
    pub name: String,
    /// File that contains only the secret, if needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "write::on_change")]
    pub on_change: Option<OnChange>,
    #[serde(flatten)]
    pub attributes: Attributes,
}

/// A provision that the module needs from a provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct ProvisionPlan {
    pub provision: String,
    /// The module that provides it.
    pub provider: String,
    pub credential: Credential,
    /// Distinguishes several uses of the same provision by one module.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local: Option<String>,
    /// Name of the credential in templates; `None` if there is no credential or templates don't use it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Only use the provider on this machine; `None` allows all machines.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// File that contains only the credential, if needed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "write::on_change")]
    pub on_change: Option<OnChange>,
    #[serde(flatten)]
    pub attributes: Attributes,
}

named_enum! {
    /// Who creates a credential.
    #[derive(Serialize)]
    #[serde(rename_all = "lowercase")]
    pub enum Credential {
        /// There is no credential.
        None = "none",
        /// The vault creates it, and both sides can read it.
        Pair = "pair",
        /// The provider's software creates it and stores it in the vault.
        Issued = "issued",
    }
}

/// An item that the module contributes to a collection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ItemPlan {
    pub collection: String,
    /// Name of the template in the archive.
    pub template: String,
    /// The format of the item, if declared.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "write::text_format")]
    pub format: Option<Format>,
}

/// How the items of a collection are joined.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct CollectionPlan {
    pub collection: String,
    /// Start of the comment line that names the contributor; empty for no such line.
    pub comment: String,
    /// End of this comment line.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub comment_end: Option<String>,
}
