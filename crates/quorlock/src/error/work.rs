//! Describes the failure of the application's work.

use std::any::Any;
use std::panic::AssertUnwindSafe;

use futures::{FutureExt, TryFutureExt};

/// Returns the future's output, or the message of its panic.
pub(crate) fn catch_panic<F: Future>(future: F) -> impl Future<Output = Result<F::Output, String>> {
    AssertUnwindSafe(future).catch_unwind().map_err(|panic| panic_message(&*panic))
}

pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> String {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let literal = panic.downcast_ref::<&str>().copied();
    formatted.or(literal).unwrap_or("the panic has no message").to_owned()
}

/// Escapes the control characters in `message`, so that it cannot forge a line of a log.
pub(super) fn on_one_line(message: &str) -> String {
    let mut line = String::new();
    for char in message.chars() {
        if char.is_control() {
            line.extend(char.escape_debug());
        } else {
            line.push(char);
        }
    }
    line
}
