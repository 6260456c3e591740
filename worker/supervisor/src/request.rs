//! The request that the worker sends to make a supervisor start a process. A request is one byte
//! that carries the file descriptors for the new process, followed by the process's
//! [description](crate::ProcessSpec).
//!
//! Other messages, such as stop commands, are text, but the first byte of a request is 0 or 1. So a
//! supervisor can recognize and skip messages that arrived too late for its previous run.
//!
//! **Lost requests.** A supervisor reads the whole description before it does anything. If the
//! supervisor exits before it has read everything, or the fork server dies before forking the
//! supervisor, unread bytes remain in the socket. The worker then gets a connection *reset*, and
//! sends the request to a new supervisor. If the socket closes in any other way, the process may
//! have started. The worker writes nothing after the description until the start is confirmed, so
//! that a reset always means an unread description.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// Maximum number of file descriptors in a request: one for each field of [`Files`].
const FILES_MAX: usize = 3;

/// Flag in the first byte of a request. It says that the request includes a file descriptor for
/// standard input.
const HAS_INPUT: u8 = 1;

/// The file descriptors that a supervisor needs to start a process.
#[derive(Clone, Copy, Debug)]
pub struct Files<F> {
    /// The [`AttemptFile`](crate::AttemptFile), locked.
    pub attempt: F,
    /// The pipe through which the worker receives the process's stdout and stderr, in the order
    /// written.
    pub output: F,
    /// Standard input. If this is `None`, the input is empty.
    pub input: Option<F>,
}

impl Files<OwnedFd> {
    /// Sorts the received file descriptors into their fields. Returns `None` if their number does
    /// not match the request's first byte.
    pub(crate) fn unpack(first_byte: u8, files: Vec<OwnedFd>) -> Option<Self> {
        let mut files = files.into_iter();
        let attempt = files.next()?;
        let output = files.next()?;
        let input = if first_byte == HAS_INPUT { Some(files.next()?) } else { None };

        files.next().is_none().then_some(Self { attempt, output, input })
    }
}

/// Whether a byte is part of a text message, such as a stop command, rather than the first byte of
/// a start request.
pub(crate) fn is_order(byte: u8) -> bool {
    byte > HAS_INPUT
}

/// Asks an idle supervisor to start a process. `description` is an encoded
/// [`ProcessSpec`](crate::ProcessSpec). Does not block. Returns how many bytes of the description
/// were sent, and the caller must write the rest.
///
/// # Errors
/// Fails with [`BrokenPipe`](io::ErrorKind::BrokenPipe) if the supervisor has exited. After any
/// error, no process is started.
pub fn send_request(
    supervisor: impl AsFd,
    description: &[u8],
    files: &Files<BorrowedFd<'_>>,
) -> io::Result<usize> {
    let first_byte = if files.input.is_some() { HAS_INPUT } else { 0 };
    let mut descriptors = vec![files.attempt, files.output];
    descriptors.extend(files.input);

    send(supervisor, first_byte, &descriptors, description)
}

/// Sends `first_byte` with file descriptors attached, followed by as much of `payload` as fits into
/// the socket's buffer. Returns how many bytes of `payload` were sent.
pub(crate) fn send(
    socket: impl AsFd,
    first_byte: u8,
    files: &[BorrowedFd<'_>],
    payload: &[u8],
) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(files));

    let header = [first_byte];
    let message = [IoSlice::new(&header), IoSlice::new(payload)];
    let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
    let sent_bytes = sendmsg(socket, &message, &mut control, flags)?;
    Ok(sent_bytes.saturating_sub(header.len()))
}

/// Waits for one byte, and returns it with any attached file descriptors. Returns `None` if the
/// other end has closed the socket.
pub(crate) fn receive(socket: &UnixStream) -> io::Result<Option<(u8, Vec<OwnedFd>)>> {
    let mut first_byte = [0];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);

    let received = retry_on_intr(|| {
        let mut message = [IoSliceMut::new(&mut first_byte)];
        recvmsg(socket, &mut message, &mut control, RecvFlags::CMSG_CLOEXEC)
    })?;
    if received.bytes == 0 {
        return Ok(None);
    }

    let files = control
        .drain()
        .filter_map(|message| match message {
            RecvAncillaryMessage::ScmRights(files) => Some(files),
            _ => None,
        })
        .flatten()
        .collect();
    Ok(Some((first_byte[0], files)))
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn only_complete_requests_are_accepted() {
        let file = |_| OwnedFd::from(File::open("/dev/null").unwrap());
        let files = |count: usize| -> Vec<OwnedFd> { (0..count).map(file).collect() };
        for (what, count, is_valid) in [
            (0, 2, true),
            (HAS_INPUT, 3, true),
            (0, 1, false),
            (0, 3, false),
            (HAS_INPUT, 2, false),
        ] {
            let unpacked = Files::unpack(what, files(count));
            assert_eq!(unpacked.is_some(), is_valid, "{what} with {count} files");
        }
    }
}
