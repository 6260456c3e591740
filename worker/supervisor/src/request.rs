//! A request to a supervisor: one byte with the open files for a process, and then its [description](crate::ProcessSpec).
//!
//! Orders are text, and the first byte of a request is not. This is how a supervisor skips orders that came too late for its previous run.
//!
//! **Requests that are lost.** A supervisor reads the whole description before it does anything. If it ends before that, or the fork server
//! dies before it has forked it, the worker's end of the socket is *reset*, because bytes in it were not read. Then the worker sends the
//! request to a new supervisor. If the socket closes in another way, the process may have started. This is why the worker writes nothing
//! after the description until it hears of the start.

use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

/// Files in a request: those of [`Files`].
const FILES_MAX: usize = 3;
/// Flag in the first byte of a request: an input comes with it, in addition to the output.
const HAS_INPUT: u8 = 1;

/// Open files for a process.
#[derive(Clone, Copy, Debug)]
pub struct Files<F> {
    /// The [`AttemptFile`](crate::AttemptFile), locked.
    pub attempt: F,
    /// Gets a copy of standard output and errors, in their order.
    pub output: F,
    /// Standard input. `None`: it is empty.
    pub input: Option<F>,
}

impl Files<OwnedFd> {
    /// Returns the files for a process, or `None` if they do not form a request.
    pub(crate) fn unpack(what: u8, files: Vec<OwnedFd>) -> Option<Self> {
        let mut files = files.into_iter();
        let (attempt, output) = (files.next()?, files.next()?);
        let input = if what == HAS_INPUT { Some(files.next()?) } else { None };
        files.next().is_none().then_some(Self { attempt, output, input })
    }
}

/// Whether a byte belongs to an order, and does not begin a request.
pub(crate) fn is_order(byte: u8) -> bool {
    byte > HAS_INPUT
}

/// Asks an idle supervisor to start the process of a [`ProcessSpec`](crate::ProcessSpec), given in its encoded form. Does not block.
/// Returns how much of the description fitted into the socket: the caller writes the rest.
///
/// # Errors
/// [`BrokenPipe`](io::ErrorKind::BrokenPipe): the supervisor has ended. After any error, nothing is started.
pub fn send_request(supervisor: impl AsFd, description: &[u8], files: &Files<BorrowedFd<'_>>) -> io::Result<usize> {
    let what = u8::from(files.input.is_some()) * HAS_INPUT;
    let mut all = vec![files.attempt, files.output];
    all.extend(files.input);
    send(supervisor, what, &all, description)
}

/// Sends a byte with files, and as much of `more` as fits. Returns how much that is.
pub(crate) fn send(to: impl AsFd, what: u8, files: &[BorrowedFd<'_>], more: &[u8]) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(files));
    let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
    let sent = sendmsg(to, &[IoSlice::new(&[what]), IoSlice::new(more)], &mut control, flags)?;
    Ok(sent.saturating_sub(1))
}

/// Waits for a byte, and returns it with its files. Returns `None` if the other end is closed.
pub(crate) fn receive(from: &UnixStream) -> io::Result<Option<(u8, Vec<OwnedFd>)>> {
    let mut what = [0];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = retry_on_intr(|| {
        let mut message = [IoSliceMut::new(&mut what)];
        recvmsg(from, &mut message, &mut control, RecvFlags::CMSG_CLOEXEC)
    })?;
    if received.bytes == 0 {
        return Ok(None);
    }
    let files = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(files) => Some(files),
        _ => None,
    });
    let files = files.flatten().collect();
    Ok(Some((what[0], files)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    #[test]
    fn only_complete_requests_are_accepted() {
        let file = |_| OwnedFd::from(File::open("/dev/null").unwrap());
        let files = |count: usize| -> Vec<OwnedFd> { (0..count).map(file).collect() };
        for (what, count, is_valid) in
            [(0, 2, true), (HAS_INPUT, 3, true), (0, 1, false), (0, 3, false), (HAS_INPUT, 2, false)]
        {
            let unpacked = Files::unpack(what, files(count));
            assert_eq!(unpacked.is_some(), is_valid, "{what} with {count} files");
        }
    }
}
