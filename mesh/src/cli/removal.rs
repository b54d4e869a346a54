//! The options with which every command that can remove a file says what becomes of it.

use crate::operator::Removal;

#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct RemovalArgs {
    /// Replace the owned files that are removed, now or by an earlier command, with what the machine had before
    #[arg(long)]
    restore: bool,
    /// Leave the owned files that are removed, now or by an earlier command, as they are, and stop managing them
    #[arg(long, conflicts_with = "restore")]
    keep_files: bool,
}

impl RemovalArgs {
    pub(super) const fn choice(self) -> Removal {
        match (self.restore, self.keep_files) {
            (true, _) => Removal::Restore,
            (false, true) => Removal::KeepFiles,
            (false, false) => Removal::Undecided,
        }
    }
}
