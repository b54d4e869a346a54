//! The Unix socket in `state_dir` through which `quartermaster backup` gets a copy of a running instance's journal.
//! Both ends of the protocol are here.
//!
//! A backup has the keys of the state, so it is not an operation of the API: neither the broker nor the web listener
//! leads here. Only root and the instance's own user may connect, and both can read `state_dir` anyway.
//!
//! The command sends one byte with the descriptor of an empty file. The instance writes the copy into that file, and
//! replies with a [`BackupReply`]. So the copy takes no space in `state_dir`, and the service's sandbox needs no access
//! to the backup's directory.

use std::fs::{self, File, Permissions};
use std::io::{self, IoSlice, IoSliceMut, Read as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use quartermaster_actors::journal::{BACKUP_SOCKET, EmptyFile};
use quartermaster_actors::servers::ServerTracker;
use quartermaster_common::text::chain;
use rustix::net::sockopt::socket_peercred;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, Shutdown, recvmsg, sendmsg, shutdown,
};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

/// The request, which is also the version of the protocol.
const REQUEST: [u8; 1] = [1];
/// How long the instance waits for the request of a command that has connected.
const REQUEST_WITHIN: Duration = Duration::from_secs(10);
/// How long the command waits for the copy. Gigabytes of facts take minutes.
const REPLY_WITHIN: Duration = Duration::from_mins(30);
const MAX_REPLY_BYTES: u64 = 64 << 10;
/// The delay after a failure to accept a connection, such as a lack of file descriptors.
const ACCEPT_AGAIN_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum BackupReply {
    /// The copy is complete, except for this number of a cluster's records that the instance can't read.
    Written {
        unreadable_records: usize,
    },
    Failed(String),
}

/// Serves backups, one at a time, until it is dropped.
pub(super) struct BackupListener {
    listener: Arc<UnixListener>,
    path: PathBuf,
}

impl BackupListener {
    /// The caller must have locked `state_dir`, because a socket that is left there is replaced.
    pub(super) fn start(state_dir: &Path, tracker: &Arc<ServerTracker>) -> io::Result<Self> {
        let path = state_dir.join(BACKUP_SOCKET);
        drop(fs::remove_file(&path));
        let listener = Arc::new(with_socket_path(state_dir, |path| UnixListener::bind(path))?);
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;

        // The tracker holds the lock of `state_dir`, which this thread must not keep after a stop.
        let (tracker, accepting) = (Arc::downgrade(tracker), Arc::clone(&listener));
        std::thread::Builder::new().name("backup".to_owned()).spawn(move || serve(&accepting, &tracker))?;
        Ok(Self { listener, path })
    }
}

impl Drop for BackupListener {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.path));
        // This ends the thread's `accept`.
        let _ = shutdown(&*self.listener, Shutdown::Both);
    }
}

/// Calls `use_path` with the socket's path. That may have only 107 bytes, so a longer one leads through `/proc`.
fn with_socket_path<T>(state_dir: &Path, use_path: impl Fn(&Path) -> io::Result<T>) -> io::Result<T> {
    match use_path(&state_dir.join(BACKUP_SOCKET)) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            let directory = File::open(state_dir)?;
            use_path(Path::new(&format!("/proc/self/fd/{}/{BACKUP_SOCKET}", directory.as_raw_fd())))
        }
        result => result,
    }
}

fn serve(listener: &UnixListener, tracker: &Weak<ServerTracker>) {
    loop {
        let stream = match listener.accept() {
            Ok((stream, _)) => stream,
            // The listener was shut down.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
            Err(_) => {
                std::thread::sleep(ACCEPT_AGAIN_AFTER);
                continue;
            }
        };
        let Some(tracker) = tracker.upgrade() else { return };

        let reply = answer(&stream, &tracker).unwrap_or_else(|error| BackupReply::Failed(chain(&error)));
        if let BackupReply::Failed(why) = &reply {
            tracing::warn!(component = "app", "could not copy the state for a backup: {why}");
        }
        // The command may have been interrupted.
        drop(serde_json::to_writer(&stream, &reply));
    }
}

fn answer(stream: &UnixStream, tracker: &ServerTracker) -> io::Result<BackupReply> {
    let file = receive_file(stream)?;
    let user = socket_peercred(stream)?.uid;
    if !user.is_root() && user != geteuid() {
        return Err(io::Error::other("only root and the instance's own user may take a backup"));
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let unreadable_records = runtime.block_on(tracker.store.back_up(file)).map_err(io::Error::other)?;
    tracing::info!(component = "app", uid = user.as_raw(), "copied the state for a backup");
    Ok(BackupReply::Written { unreadable_records })
}

fn receive_file(stream: &UnixStream) -> io::Result<EmptyFile> {
    stream.set_read_timeout(Some(REQUEST_WITHIN))?;
    let mut request = [0];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut attached = RecvAncillaryBuffer::new(&mut space);
    // Helpers must not inherit the file.
    recvmsg(stream, &mut [IoSliceMut::new(&mut request)], &mut attached, RecvFlags::CMSG_CLOEXEC)?;

    let file = attached.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next().map(File::from),
        _ => None,
    });
    let is_empty = |file: &File| file.metadata().is_ok_and(|meta| meta.is_file() && meta.len() == 0);
    file.filter(|file| request == REQUEST && is_empty(file)).map(EmptyFile).ok_or_else(|| {
        io::Error::other(
            "the request is not valid: take the backup with the same release as the instance runs",
        )
    })
}

/// A command's connection to the instance that uses a state directory.
pub(crate) struct BackupConnection(UnixStream);

impl BackupConnection {
    pub(crate) fn open(state_dir: &Path) -> io::Result<Self> {
        if state_dir.join(BACKUP_SOCKET).is_symlink() {
            return Err(io::Error::other(format!("{BACKUP_SOCKET} is a symbolic link")));
        }
        with_socket_path(state_dir, |path| UnixStream::connect(path)).map(Self)
    }

    /// Has the instance write its journal into the empty `file`.
    pub(crate) fn request_copy(self, file: &File) -> io::Result<BackupReply> {
        let descriptors = [file.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut attached = SendAncillaryBuffer::new(&mut space);
        attached.push(SendAncillaryMessage::ScmRights(&descriptors));
        sendmsg(&self.0, &[IoSlice::new(&REQUEST)], &mut attached, SendFlags::NOSIGNAL)?;

        self.0.set_read_timeout(Some(REPLY_WITHIN))?;
        Ok(serde_json::from_reader(io::BufReader::new(self.0.take(MAX_REPLY_BYTES)))?)
    }
}
