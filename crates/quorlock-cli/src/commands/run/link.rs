//! Communication between the processes of `quorlock run`.
//!
//! Without `unsafe`, a process can receive file descriptors only as its standard streams or over a
//! socket. The supervisor and `ql-exec` therefore start with a socket as their standard input, and
//! receive the command's real standard input through it.
//!
//! Settings are sent over the same socket, because they may contain passwords and command-line
//! arguments are visible to other processes. After this setup, the launcher and the supervisor use
//! their socket to exchange messages.

use std::io::{self, IoSlice, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};

use crate::unix::SetupStep;
use crate::unix::signals::Received;

/// A message from the launcher to the supervisor.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) enum Notice {
    /// The launcher received a signal.
    Signal(Received),
    /// The launcher has resumed after stopping for [`Report::Stopped`].
    Resumed,
    /// The launcher has reported every signal that it received before [`Report::Exited`].
    CaughtUp,
}

/// A message from the supervisor to the launcher.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) enum Report {
    /// The lock is held and the command is starting. The launcher begins to watch the deadline.
    Started { command: i32 },
    /// The command that was starting could not be executed.
    NeverRan,
    /// The command was stopped, for example by Ctrl-Z. The launcher must not stop before this
    /// message, because the shell takes back the terminal as soon as it does.
    Stopped,
    /// The command has exited. The launcher reports its pending signals, and then sends
    /// [`Notice::CaughtUp`].
    Exited,
    /// Nothing is running under the lock anymore. Releasing it may still take some time.
    Finished,
    /// The final message.
    Done(Outcome),
}

/// How `quorlock run` exits.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) enum Outcome {
    Exit(u8),
    /// Die from this signal, as the command did.
    Killed(i32),
    /// quorlock terminated the command. Restore the terminal, then exit with this status.
    Terminated(u8),
}

/// One end of the socket between the launcher and the supervisor. Each message is one line of JSON.
pub(crate) struct Link {
    lines: Lines<BufReader<tokio::net::UnixStream>>,
    /// Writes bypass the runtime, which rejects them until it has polled the socket once.
    out: UnixStream,
}

impl Link {
    pub(crate) fn new(socket: UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let read = tokio::net::UnixStream::from_std(socket.try_clone()?)?;
        Ok(Self { lines: BufReader::new(read).lines(), out: socket })
    }

    /// Returns the next message, or `None` if the other process has exited.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. No message is lost if the future is dropped.
    pub(crate) async fn next<M: DeserializeOwned>(&mut self) -> Option<M> {
        let line = self.lines.next_line().await.ok()??;
        serde_json::from_str(&line).ok()
    }

    /// Calls [`send_setup`], and blocks until the settings have been written. If the other process
    /// has exited, [`next`](Self::next) reports that instead.
    pub(crate) fn send_setup(
        &mut self,
        descriptors: [BorrowedFd<'_>; 2],
        settings: &impl Serialize,
    ) -> io::Result<()> {
        self.out.set_nonblocking(false)?;
        let sent = send_setup(&mut self.out, descriptors, settings);
        self.out.set_nonblocking(true)?;
        match sent {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            sent => sent,
        }
    }

    /// Sends a message without blocking. The other process reads nothing while it is stopped, but
    /// the socket's buffer has room for thousands of messages.
    pub(crate) fn send(&self, message: &impl Serialize) {
        send(&self.out, message);
    }
}

/// Sends a message like [`Link::send`], but needs no runtime.
pub(crate) fn send(mut to: &UnixStream, message: &impl Serialize) {
    if let Ok(mut line) = serde_json::to_vec(message) {
        line.push(b'\n');
        let _ = to.write_all(&line);
    }
}

/// Creates both ends of the connection to a child process.
pub(crate) fn socket_pair() -> io::Result<(UnixStream, UnixStream)> {
    UnixStream::pair().step("create a socket pair")
}

/// Sends up to two file descriptors, followed by `settings` as a line of JSON.
pub(crate) fn send_setup<const N: usize>(
    to: &mut UnixStream,
    descriptors: [BorrowedFd<'_>; N],
    settings: &impl Serialize,
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    // Ancillary data must accompany at least one byte of ordinary data.
    sendmsg(&to, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    let mut line = serde_json::to_vec(settings)?;
    line.push(b'\n');
    to.write_all(&line)
}

/// Waits for the file descriptors from [`send_setup`]. The caller reads the line of JSON
/// afterwards.
///
/// # Errors
///
/// Fails if an I/O error occurs or the sender has closed the socket.
pub(crate) fn receive_descriptors<const N: usize>(from: &UnixStream) -> io::Result<[OwnedFd; N]> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    recvmsg(from, &mut [IoSliceMut::new(&mut byte)], &mut control, RecvFlags::empty())?;
    let descriptors = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(all) => all.collect::<Vec<_>>().try_into().ok(),
        _ => None,
    });
    let descriptors: [OwnedFd; N] = descriptors.ok_or(io::ErrorKind::UnexpectedEof)?;
    descriptors.iter().try_for_each(|it| fcntl_setfd(it, FdFlags::CLOEXEC))?;
    Ok(descriptors)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_message_sent_before_the_first_poll_arrives() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        Link::new(ours).unwrap().send(&7);
        assert_eq!(Link::new(theirs).unwrap().next().await, Some(7));
    }
}
