//! Keeps the protocol's pipes away from everything else in a provider's process, and from the programs that
//! it starts.
//!
//! A provider gets its requests on standard input and replies on standard output. A stray print would corrupt
//! the replies, and a child that reads its input would swallow requests.

use std::fs::File;
use std::io::{self, Write as _, stderr, stdin, stdout};
use std::os::fd::AsFd as _;

use rustix::stdio::{dup2_stdin, dup2_stdout};

/// The former standard input and output, which child programs don't inherit. While this value exists,
/// standard input is empty and standard output leads to standard error.
pub(super) struct PrivatePipes {
    pub input: File,
    pub output: File,
}

impl PrivatePipes {
    pub(super) fn take() -> io::Result<Self> {
        stdout().flush()?;
        let pipes = Self {
            input: stdin().as_fd().try_clone_to_owned()?.into(),
            output: stdout().as_fd().try_clone_to_owned()?.into(),
        };

        dup2_stdin(File::open("/dev/null")?)?;
        dup2_stdout(stderr())?;
        Ok(pipes)
    }
}

impl Drop for PrivatePipes {
    fn drop(&mut self) {
        // An unfinished line belongs to the log. If the pipes can't be restored, the host sees a provider
        // that has ended.
        let _ = stdout().flush();
        let _ = dup2_stdin(&self.input);
        let _ = dup2_stdout(&self.output);
    }
}
