//! What a rotation of keys adds to the files of a site.

use super::{Site, SiteError};

/// Top-level lines for provisioner.yaml.
pub(super) fn provisioner_lines(_site: &Site) -> Result<Vec<String>, SiteError> {
    Ok(Vec::new())
}

/// A line for `site show`.
pub(super) fn summary(_site: &Site) -> Result<Option<String>, SiteError> {
    Ok(None)
}
