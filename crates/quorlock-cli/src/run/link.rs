//! How the processes of `quorlock run` talk to each other, over sockets.
//!
//! Without `unsafe`, a process gets descriptors only as its first three, or over a socket. So the
//! keeper, and the process that becomes the command, begin with a socket as their standard input.
//! It hands over the standard input for the command, and settings, which may contain passwords: no
//! other process sees them, as it would see arguments. Then the front and the keeper exchange
//! messages.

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

use crate::unix::signals::Received;

/// What the front tells the keeper.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) enum Notice {
    /// The front got a signal.
    Signal(Received),
    /// The front was stopped by [`Report::Stopped`], and goes on.
    GoesOn,
}

/// What the keeper reports to the front.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) enum Report {
    /// The lock is held, and the command is started. From now on the front watches the end of the
    /// lock.
    Begun { command: i32 },
    /// The command was stopped, as by Ctrl-Z. The front stops now, and not before: the shell takes
    /// the terminal back then.
    Stopped,
    /// Nothing runs under the lock any more. It may take a while to release it.
    Ended,
    /// The last one.
    Done(Outcome),
}

/// How `quorlock run` ends.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) enum Outcome {
    Exit(u8),
    /// By this signal, as the command did.
    Killed(i32),
    /// The command was ended, whatever it had done to the terminal.
    Ended(u8),
}

/// One end of the socket between the front and the keeper: one message in JSON a line.
pub(crate) struct Link {
    lines: Lines<BufReader<tokio::net::UnixStream>>,
    /// Written past the runtime, which refuses a write until it has polled the socket once.
    out: UnixStream,
}

impl Link {
    pub(crate) fn new(socket: UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let read = tokio::net::UnixStream::from_std(socket.try_clone()?)?;
        Ok(Self { lines: BufReader::new(read).lines(), out: socket })
    }

    /// The next message. `None` if the other process is gone.
    ///
    /// # Cancel safety
    ///
    /// Safe: no message is lost.
    pub(crate) async fn next<M: DeserializeOwned>(&mut self) -> Option<M> {
        let line = self.lines.next_line().await.ok()??;
        serde_json::from_str(&line).ok()
    }

    /// Sends a message and never waits: a process that is stopped reads nothing, and has room for
    /// thousands of them.
    pub(crate) fn send(&self, message: &impl Serialize) {
        if let Ok(mut line) = serde_json::to_vec(message) {
            line.push(b'\n');
            let _ = (&self.out).write_all(&line);
        }
    }
}

/// Sends up to two descriptors, then `settings` as a line of JSON.
pub(crate) fn hand_over<const N: usize>(
    to: &mut UnixStream,
    descriptors: [BorrowedFd<'_>; N],
    settings: &impl Serialize,
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    // Descriptors need a byte to go with.
    sendmsg(&to, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    let mut line = serde_json::to_vec(settings)?;
    line.push(b'\n');
    to.write_all(&line)
}

/// Waits for the descriptors. The line comes after them.
///
/// # Errors
///
/// Among others, the sender has closed the socket.
pub(crate) fn receive<const N: usize>(from: &UnixStream) -> io::Result<[OwnedFd; N]> {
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
    async fn a_message_that_is_sent_at_once_arrives() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        Link::new(ours).unwrap().send(&7);
        assert_eq!(Link::new(theirs).unwrap().next().await, Some(7));
    }
}
