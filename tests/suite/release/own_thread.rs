//! Tests that a handle's own thread lives until its last release has been sent, and no longer.

#![expect(clippy::unwrap_used, reason = "the helpers in this file are test code too")]

use std::cell::RefCell;
use std::sync::Mutex;
use std::thread;

use quorlock::{Builder, Event, Observer};
use quorlock_testkit::embedded::EmbeddedNode;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::support::embedded::cut;
use crate::support::{BOUND, MINUTE, MS, pipes};

/// An observer that moves a sender to the handle's thread, which drops it when it exits.
struct ExitSignal(Mutex<Option<oneshot::Sender<()>>>);

impl Observer for ExitSignal {
    fn observe(&self, _: &Event) {
        thread_local! {
            static SENDER: RefCell<Option<oneshot::Sender<()>>> = const { RefCell::new(None) };
        }
        if thread::current().name() == Some("quorlock")
            && let Some(sender) = self.0.lock().unwrap().take()
        {
            SENDER.set(Some(sender));
        }
    }
}

impl Drop for ExitSignal {
    /// Fails the test if the sender never reached the thread, which would look like an exit.
    fn drop(&mut self) {
        if let Some(sender) = self.0.get_mut().unwrap().take() {
            let _ = sender.send(());
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Api {
    Async,
    Blocking,
}

/// Returns a guard together with its only handle, and a receiver that fails when their thread exits.
async fn hold(api: Api, builder: Builder) -> (Box<dyn Send>, oneshot::Receiver<()>) {
    let (sender, exit) = oneshot::channel();
    let builder = builder.observer(ExitSignal(Mutex::new(Some(sender))));
    match api {
        Api::Async => {
            let redlock = builder.build_with_own_thread().unwrap();
            let guard = redlock.lock("a").await.unwrap();
            (Box::new((guard, redlock)), exit)
        }
        Api::Blocking => {
            let redlock = builder.build_blocking().unwrap();
            let held = spawn_blocking(move || (redlock.lock("a").acquire().unwrap(), redlock));
            (Box::new(held.await.unwrap()), exit)
        }
    }
}

#[tokio::test]
async fn g4_a_guard_that_is_dropped_with_the_last_handle_is_released() {
    for api in [Api::Async, Api::Blocking] {
        for is_disconnected in [false, true] {
            let (nodes, net, builder) = pipes(1);
            let (held, exit) = hold(api, builder.ttl(MINUTE)).await;
            if is_disconnected {
                cut(&net, &nodes[0]);
            }
            drop(held);
            sleep(50 * MS).await;
            net.repair(&nodes[0].name());
            timeout(BOUND, exit).await.expect("the thread should exit").unwrap_err();
            assert!(nodes[0].keys().is_empty(), "{api:?}, disconnected: {is_disconnected}");
        }
    }
}

#[tokio::test]
async fn the_thread_exits_although_its_server_is_dead_or_frozen() {
    let mut exits = Vec::new();
    for api in [Api::Async, Api::Blocking] {
        for fault in [EmbeddedNode::crash, EmbeddedNode::pause] {
            let (nodes, _net, builder) = pipes(1);
            let (held, exit) = hold(api, builder).await;
            fault(&nodes[0]);
            drop(held);
            exits.push((nodes, exit));
        }
    }
    for (_nodes, exit) in exits {
        timeout(BOUND, exit).await.expect("the thread should exit").unwrap_err();
    }
}
