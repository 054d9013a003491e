//! The `fork` mode, which acquires a lock and then forks once per `fork` command.
//!
//! The child process tries to use its copies of the handle and the guard, and reports the results.
//! The lock still belongs to the parent, which continues after the child has exited.

use std::process::exit;
use std::thread;
use std::time::Duration;

use fork::Fork;
use futures::FutureExt;
use quorlock::{Error, Guard, Redlock};
use tokio::time::sleep;

use crate::console::{Console, say};
use crate::hold::{close, release};
use crate::options::Options;

pub(crate) async fn run(options: &Options, console: &mut Console) {
    if let Err(error) = serve(options, console).await {
        say(format_args!("error {error:?}"));
    }
}

async fn serve(options: &Options, console: &mut Console) -> Result<(), Error> {
    let (redlock, unused) = (options.redlock()?, options.redlock()?);
    let mut guard = redlock.lock(options.resource.as_str()).await?;
    say("acquired");
    while let Some(line) = console.next().await {
        match line.as_str() {
            "fork" => match fork::fork() {
                Ok(Fork::Parent(child)) => {
                    // Block until the child has exited, because it shares this runtime's file
                    // descriptors.
                    let exited = fork::waitpid(child);
                    say(format_args!("child ended {}", exited.is_ok()));
                }
                Ok(Fork::Child) => {
                    run_child(&redlock, guard, unused, options).await;
                    // Exit without shutting down the runtime, which would wait for threads that
                    // exist only in the parent.
                    exit(0);
                }
                Err(error) => say(format_args!("error {error}")),
            },
            "extend" => match guard.extend().await {
                Ok(()) => say("extended"),
                Err(error) => say(format_args!("error {error:?}")),
            },
            "again" => {
                drop(guard);
                guard = redlock.lock(options.resource.as_str()).await?;
                say("acquired");
            }
            "release" => {
                release(guard).await;
                break;
            }
            other => say(format_args!("error unknown request `{other}`")),
        }
    }
    close(&redlock).await;
    Ok(())
}

/// How long the child process may run before it is considered hung.
const CHILD_TIMEOUT: Duration = Duration::from_secs(15);

/// Uses the inherited handle and guard in the child process, and reports the results.
///
/// `unused` is a handle that had not connected before the fork.
async fn run_child(redlock: &Redlock, guard: Guard, unused: Redlock, options: &Options) {
    // The child needs its own watchdog, because no other process would kill it if it hung.
    thread::spawn(|| {
        thread::sleep(CHILD_TIMEOUT);
        exit(1);
    });
    say(format_args!("child holds {}, lost {:?}", guard.is_valid(), guard.lost().now_or_never()));
    match redlock.try_lock(options.resource.as_str()).await {
        Ok(taken) => say(format_args!("child takes {}", taken.is_some())),
        Err(error) => say(format_args!("child error {error:?}")),
    }
    drop(guard);
    // Give any background work that the drop has started time to run.
    sleep(Duration::from_millis(100)).await;
    let resource = format!("{}:child", options.resource);
    // Use a new runtime, because the old one shares its file descriptors with the parent.
    let own = thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let taken = unused.lock(resource).await.map_err(std::io::Error::other)?;
            taken.release().await.map_err(std::io::Error::other)
        })
    });
    let taken = own.join().is_ok_and(|taken| taken.is_ok());
    say(format_args!("child with its own handle {taken}"));
}
