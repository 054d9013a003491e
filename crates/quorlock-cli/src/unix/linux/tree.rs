//! The processes below this one, which can be ended, and those above it.
//!
//! This process is a subreaper, so daemons, whose parents have ended, stay below it.

use std::collections::HashSet;
use std::fs;
use std::iter::successors;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, getpid, kill_process, pidfd_open, pidfd_send_signal,
};

use crate::unix::signals::DEATH;

/// Fewer than the files that a process may have open.
const HELD_AT_ONCE: usize = 500;

/// The command and everything that it has started.
#[derive(Clone, Copy)]
pub(crate) struct Tree {
    pub(crate) command: Pid,
}

impl Tree {
    /// Passes a signal on to the command, which must not have been reaped.
    pub(crate) fn signal(self, signal: Signal) {
        let _ = kill_process(self.command, signal);
    }

    /// Whether a process runs that is not below this one any more: never.
    pub(crate) fn has_orphans(self) -> bool {
        false
    }

    /// Asks all to end, also those that are stopped. Returns how many there are.
    pub(crate) fn terminate(self) -> usize {
        // All are found first: what has lost its parent meanwhile would get SIGKILL alone.
        let mut families = vec![Family::of(getpid())];
        let mut known = 0;
        while known < families.len() {
            let next = next_generation(&families[known..]);
            known = families.len();
            families.extend(next);
        }
        families.iter().for_each(|family| drop(family.send(&[Signal::TERM, Signal::CONT])));
        families.iter().map(|family| family.children.len()).sum()
    }

    /// Ends all, also those that are started meanwhile, until `reap` returns that the kernel knows
    /// of no child. Returns those that this process may not end, since they belong to another user.
    pub(crate) fn destroy(self, mut reap: impl FnMut() -> bool) -> Vec<Pid> {
        let mut end = Instant::now() + DEATH;
        let mut killed = HashSet::new();
        let mut denied = HashSet::new();
        while !reap() && Instant::now() < end {
            let Family { parent, mut children } = Family::of(getpid());
            if !children.is_empty() && children.iter().all(|pid| denied.contains(pid)) {
                break;
            }
            let all: HashSet<_> = children.iter().copied().collect();
            // What has got SIGKILL starts nothing any more. Those below one that ends slowly got
            // it, too, or are found here later.
            children.retain(|pid| !killed.contains(pid));
            if !children.is_empty() || all.len() < killed.len() {
                end = Instant::now() + DEATH;
            }
            killed = all;
            // A look takes longer than a signal, and the processes work on meanwhile.
            let mut generation = vec![Family { parent, children }];
            while !generation.is_empty() {
                denied.extend(generation.iter().flat_map(|family| family.send(&[Signal::KILL])));
                reap();
                generation = next_generation(&generation);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        denied.into_iter().filter(|pid| is_below(*pid, getpid())).collect()
    }
}

/// The children of one process, as they were seen. Their ids may belong to other processes by now.
struct Family {
    parent: Pid,
    children: Vec<Pid>,
}

/// The children of the children.
fn next_generation(families: &[Family]) -> Vec<Family> {
    let parents = families.iter().flat_map(|family| &family.children);
    parents.map(|pid| Family::of(*pid)).filter(|family| !family.children.is_empty()).collect()
}

impl Family {
    fn of(parent: Pid) -> Self {
        Self { parent, children: children(parent) }
    }

    /// Sends signals to all children. Returns those that belong to another user.
    fn send(&self, signals: &[Signal]) -> Vec<Pid> {
        self.children.chunks(HELD_AT_ONCE).flat_map(|some| self.send_to(some, signals)).collect()
    }

    fn send_to(&self, some: &[Pid], signals: &[Signal]) -> Vec<Pid> {
        let kill = |pid| signals.iter().try_for_each(|signal| kill_process(pid, *signal));
        let is_denied = |sent| sent == Err(Errno::PERM);
        if self.parent == getpid() {
            // Only this process can free the ids of its own children.
            return some.iter().copied().filter(|pid| is_denied(kill(*pid))).collect();
        }
        // All others are held first, then looked for once more. This process has those that have
        // lost their parent meanwhile.
        let held: Vec<_> =
            some.iter().map(|pid| (*pid, pidfd_open(*pid, PidfdFlags::empty()))).collect();
        let mut still: HashSet<_> = children(self.parent).into_iter().collect();
        if !is_below(self.parent, getpid()) {
            still.clear();
        }
        still.extend(children(getpid()));
        let send = |(pid, held): (Pid, Result<OwnedFd, Errno>)| {
            let sent = match held {
                Ok(process) => {
                    signals.iter().try_for_each(|signal| pidfd_send_signal(&process, *signal))
                }
                Err(Errno::SRCH) => Err(Errno::SRCH),
                // Linux before 5.3, or a container that forbids it.
                Err(_) => kill(pid),
            };
            is_denied(sent).then_some(pid)
        };
        held.into_iter().filter(|(pid, _)| still.contains(pid)).filter_map(send).collect()
    }
}

fn is_below(pid: Pid, ancestor: Pid) -> bool {
    successors(Some(pid), |pid| parent(*pid)).skip(1).any(|pid| pid == ancestor)
}

fn children(pid: Pid) -> Vec<Pid> {
    static ARE_LISTED: LazyLock<bool> =
        LazyLock::new(|| Path::new("/proc/thread-self/children").exists());
    if !*ARE_LISTED {
        return children_by_parent(pid);
    }
    let id = pid.as_raw_pid();
    let threads = PathBuf::from(format!("/proc/{id}/task"));
    let list = |thread: PathBuf| fs::read_to_string(thread.join("children")).unwrap_or_default();
    // A folder has a link for each one in it, and two more.
    let lists = match fs::metadata(&threads).map(|threads| threads.nlink()) {
        Ok(..=3) => list(threads.join(id.to_string())),
        _ => fs::read_dir(&threads)
            .into_iter()
            .flatten()
            .flatten()
            .map(|it| list(it.path()))
            .collect(),
    };
    lists.split_whitespace().filter_map(id_of).collect()
}

/// For kernels that list no children (`CONFIG_PROC_CHILDREN`): slower.
fn children_by_parent(pid: Pid) -> Vec<Pid> {
    let all = fs::read_dir("/proc").into_iter().flatten().flatten();
    let all = all.filter_map(|entry| id_of(entry.file_name().to_str()?));
    all.filter(|child| parent(*child) == Some(pid)).collect()
}

pub(super) fn id_of(text: &str) -> Option<Pid> {
    text.parse().ok().and_then(Pid::from_raw)
}

/// The parent, its parent, and so on.
pub(crate) fn parents() -> impl Iterator<Item = Pid> {
    successors(Some(getpid()), |pid| parent(*pid)).skip(1)
}

/// `None` if there is no such process, or no parent that this one can see.
fn parent(pid: Pid) -> Option<Pid> {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_pid())).ok()?;
    // The name, in brackets, may have spaces and brackets in it.
    let (_, after_name) = stat.rsplit_once(')')?;
    Pid::from_raw(after_name.split_whitespace().nth(1)?.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use rustix::process::getppid;

    use super::*;

    #[test]
    fn both_ways_find_the_same_children() {
        let mut child = Command::new("sleep").arg("5").spawn().unwrap();
        let pid = Pid::from_child(&child);
        assert!(children(getpid()).contains(&pid));
        assert!(children_by_parent(getpid()).contains(&pid));
        assert!(is_below(pid, getpid()));
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn a_process_that_is_not_below_this_one_gets_no_signal() {
        assert!(!is_below(getpid(), getpid()));
        let family = Family { parent: getppid().unwrap(), children: vec![getpid()] };
        assert_eq!(family.send(&[Signal::KILL]), []);
    }
}
