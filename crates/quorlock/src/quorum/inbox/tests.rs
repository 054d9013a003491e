//! Tests for the delivery of replies through an inbox.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures::task::{ArcWake, waker};

use crate::lock::scripted::request;
use crate::quorum::message::Verb;

use super::*;

#[derive(Default)]
struct WakeCounter(AtomicUsize);

impl ArcWake for WakeCounter {
    fn wake_by_ref(counter: &Arc<Self>) {
        counter.0.fetch_add(1, Ordering::SeqCst);
    }
}

/// Returns, for each reply, whether it wakes a task that drains the inbox every time it is woken.
fn woken(count: usize, wake: WakePolicy, replies: &[Reply]) -> Vec<bool> {
    let inbox = Arc::new(Inbox::new(request(Verb::Acquire), count, wake));
    let counter = Arc::new(WakeCounter::default());
    let wakes = waker(Arc::clone(&counter));
    let cx = Context::from_waker(&wakes);
    let take_all = || while let Poll::Ready(Some(_)) = inbox.poll_next(&cx) {};
    take_all();
    let woken = replies.iter().enumerate().map(|(index, reply)| {
        ReplyTo::inbox(&inbox, index).send(reply.clone());
        let is_woken = counter.0.swap(0, Ordering::SeqCst) > 0;
        if is_woken {
            take_all();
        }
        is_woken
    });
    woken.collect()
}

#[test]
fn the_task_is_woken_only_when_the_replies_may_decide_the_round() {
    let decided = WakePolicy::Decided { needed: 3 };
    let yes = || Reply::Granted;
    let no = || Reply::Denied;
    assert_eq!(woken(5, decided, &[yes(), yes(), yes(), yes()]), [false, false, true, true]);
    assert_eq!(woken(5, decided, &[no(), yes(), yes(), no()]), [false; 4]);
    assert_eq!(woken(5, decided, &[no(), no(), no(), yes()]), [false, false, true, true]);
    assert!(woken(5, decided, &[yes(), no(), no(), yes(), no()])[4]);
    assert_eq!(
        woken(2, decided, &[yes(), yes()]),
        [false, true],
        "`needed` is capped at the node count"
    );
    assert_eq!(woken(5, WakePolicy::Each, &[no(), yes()]), [true, true]);
}

#[test]
fn a_reply_is_available_even_if_it_did_not_wake_the_task() {
    let inbox = Arc::new(Inbox::new(request(Verb::Acquire), 2, WakePolicy::Decided { needed: 2 }));
    let cx = Context::from_waker(Waker::noop());
    assert!(inbox.poll_next(&cx).is_pending());
    ReplyTo::inbox(&inbox, 1).send(Reply::Granted);
    assert!(matches!(inbox.poll_next(&cx), Poll::Ready(Some((1, Reply::Granted)))));
    assert!(inbox.poll_next(&cx).is_pending());
    drop(ReplyTo::inbox(&inbox, 0));
    let failed = inbox.poll_next(&cx);
    assert!(matches!(failed, Poll::Ready(Some((0, Reply::Failed(_))))), "{failed:?}");
    assert!(matches!(inbox.poll_next(&cx), Poll::Ready(None)));
    let another = Arc::new(inbox.for_follow_up(request(Verb::Certify)));
    assert!(!inbox.is_done() && inbox.poll_next(&cx).is_pending());
    ReplyTo::inbox(&another, 1).send(Reply::Granted);
    assert!(matches!(inbox.poll_next(&cx), Poll::Ready(Some((1, Reply::Granted)))));
    assert!(inbox.is_done());
}

#[test]
fn a_handler_receives_all_replies_and_is_freed_after_the_last() {
    let inbox = Arc::new(Inbox::new(request(Verb::Extend), 3, WakePolicy::Each));
    let counter = Arc::new(WakeCounter::default());
    let wakes = waker(Arc::clone(&counter));
    assert!(inbox.poll_next(&Context::from_waker(&wakes)).is_pending());
    ReplyTo::inbox(&inbox, 2).send(Reply::Granted);
    counter.0.store(0, Ordering::SeqCst);
    let notes = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&notes);
    inbox.forward_to(Arc::new(move |index, _| lock(&noted).push(index)));
    inbox.close(None);
    assert_eq!(*lock(&notes), [2]);
    ReplyTo::inbox(&inbox, 0).send(Reply::Granted);
    assert_eq!(Arc::strong_count(&notes), 2);
    drop(ReplyTo::inbox(&inbox, 1));
    assert_eq!(*lock(&notes), [2, 0, 1], "a dropped request counts as a reply");
    assert_eq!(Arc::strong_count(&notes), 1);
    assert_eq!(counter.0.load(Ordering::SeqCst), 0, "the task must not be woken");
}
