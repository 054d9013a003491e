//! Takes the lock and forks, again for every `fork`: the child has a copy of the handle and of the
//! guard, and says what comes of them. The lock is the parent's, who goes on with it when the child
//! has ended.

use std::process::exit;
use std::thread;
use std::time::Duration;

use fork::Fork;
use futures::FutureExt;
use quorlock::{Error, Guard, Redlock};
use tokio::time::sleep;

use crate::console::{Console, say};
use crate::hold::{close, give_back};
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
                    // It may use what this runtime listens to until it has ended.
                    let ended = fork::waitpid(child);
                    say(format_args!("child ended {}", ended.is_ok()));
                }
                Ok(Fork::Child) => {
                    be_the_child(&redlock, guard, unused, options).await;
                    // Without an end of the runtime, which would wait for threads that only the
                    // parent has.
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
                give_back(guard).await;
                break;
            }
            other => say(format_args!("error what is `{other}`?")),
        }
    }
    close(&redlock).await;
    Ok(())
}

/// Longer than the child takes.
const ENOUGH: Duration = Duration::from_secs(15);

/// `unused`: a handle that was not connected before.
async fn be_the_child(redlock: &Redlock, guard: Guard, unused: Redlock, options: &Options) {
    // Nobody else would end one that hangs.
    thread::spawn(|| {
        thread::sleep(ENOUGH);
        exit(1);
    });
    say(format_args!("child holds {}, lost {:?}", guard.is_valid(), guard.lost().now_or_never()));
    match redlock.try_lock(options.resource.as_str()).await {
        Ok(taken) => say(format_args!("child takes {}", taken.is_some())),
        Err(error) => say(format_args!("child error {error:?}")),
    }
    drop(guard);
    // What was left to be done is done meanwhile.
    sleep(Duration::from_millis(100)).await;
    let resource = format!("{}:child", options.resource);
    // On a runtime of its own: what the old one listens to is shared with the parent.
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
