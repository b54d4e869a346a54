//! The files of the manual, built into the binary.
//!
//! The web listener serves them below `/docs/`, so that links to the manual work without internet access and in the
//! container image, which has no `/usr/share/doc`. A test checks that no page or picture of `docs/` is missing.

/// A Markdown page.
#[derive(Debug, Clone, Copy)]
pub(in crate::web) struct ManualPage {
    /// The path in the repository, such as `docs/renewal.md`.
    pub path: &'static str,
    pub markdown: &'static str,
}

macro_rules! pages {
    ( $( $path:literal, )+ ) => {
        &[ $( ManualPage { path: $path, markdown: include_str!(concat!("../../../../", $path)) }, )+ ]
    };
}

pub(super) static PAGES: &[ManualPage] = pages![
    "SECURITY.md",
    "docs/admission.md",
    "docs/backup.md",
    "docs/benchmarks.md",
    "docs/certificates.md",
    "docs/changes.md",
    "docs/clusters.md",
    "docs/concepts.md",
    "docs/contents.md",
    "docs/control.md",
    "docs/git.md",
    "docs/helpers.md",
    "docs/install.md",
    "docs/inventories.md",
    "docs/kubernetes.md",
    "docs/mesh/ansible.md",
    "docs/mesh/changes.md",
    "docs/mesh/files.md",
    "docs/mesh/fixed-users.md",
    "docs/mesh/index.md",
    "docs/mesh/jinja.md",
    "docs/mesh/modules.md",
    "docs/mesh/operations.md",
    "docs/mesh/programs.md",
    "docs/mesh/reference.md",
    "docs/mesh/setup.md",
    "docs/mesh/tutorial.md",
    "docs/mesh/vault.md",
    "docs/networks.md",
    "docs/performance.md",
    "docs/policies.md",
    "docs/production.md",
    "docs/providers/index.md",
    "docs/providers/protocol.md",
    "docs/providers/writing.md",
    "docs/puppet.md",
    "docs/reasons.md",
    "docs/reference/api.md",
    "docs/reference/commands.md",
    "docs/reference/configuration.md",
    "docs/reference/differences.md",
    "docs/reference/expressions.md",
    "docs/reference/limits.md",
    "docs/reference/log.md",
    "docs/reference/metrics.md",
    "docs/reference/renewal.md",
    "docs/reference/state.md",
    "docs/renewal.md",
    "docs/rescue.md",
    "docs/rotation.md",
    "docs/rules.md",
    "docs/site.md",
    "docs/switching.md",
    "docs/troubleshooting.md",
    "docs/tutorial.md",
    "docs/upgrading.md",
];

/// An image in the manual.
pub(in crate::web) struct Picture {
    /// The path in the repository, and the URL without its leading `/`.
    pub path: &'static str,
    pub content_type: &'static str,
    pub bytes: &'static [u8],
}

macro_rules! pictures {
    ( $( $path:literal: $content_type:literal, )+ ) => {
        &[ $( Picture { path: $path, content_type: $content_type, bytes: include_bytes!(concat!("../../../../", $path)) }, )+ ]
    };
}

pub(in crate::web) static PICTURES: &[Picture] = pictures![
    "docs/pictures/concepts.svg": "image/svg+xml",
    "docs/pictures/fleet-dark.png": "image/png",
    "docs/pictures/fleet.png": "image/png",
    "docs/pictures/host.png": "image/png",
    "docs/pictures/phone.png": "image/png",
];

impl ManualPage {
    /// Finds a page by its path in the repository.
    pub(crate) fn at(path: &str) -> Option<Self> {
        PAGES.iter().copied().find(|page| page.path == path)
    }

    /// Finds a page by the part of its URL after `/docs/`.
    pub(crate) fn named(name: &str) -> Option<Self> {
        PAGES.iter().copied().find(|page| page.name() == name)
    }

    /// The page with which a directory begins, by the part of its URL after `/docs/`.
    pub(crate) fn first_in(directory: &str) -> Option<Self> {
        match directory.trim_end_matches('/') {
            "" => Self::named("contents.md"),
            directory => Self::named(&format!("{directory}/index.md")),
        }
    }

    fn name(self) -> &'static str {
        self.path.strip_prefix("docs/").unwrap_or(self.path)
    }

    pub(crate) fn url(self) -> String {
        format!("/docs/{}", self.name())
    }

    /// The text of the first heading.
    pub(crate) fn title(self) -> &'static str {
        self.markdown.lines().next().unwrap_or_default().trim_start_matches("# ")
    }
}
