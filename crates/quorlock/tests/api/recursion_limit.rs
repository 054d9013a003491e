//! Tests that a deeply instrumented program can spawn a schedule within the compiler's default
//! recursion limit. If it cannot, this file does not compile.

#![expect(
    clippy::disallowed_methods,
    reason = "the rule applies to the library, not to its callers"
)]

use quorlock::{Error, Redlock};
use tracing::{Instrument, Span};

async fn run_schedule(redlock: &Redlock) -> Result<(), Error> {
    let job = redlock.lock("job").schedule("* * * * *")?;
    job.run_until(async {}, async |_| Ok::<(), Error>(()), drop).await;
    Ok(())
}

/// Defines functions that each call the previous one, with the futures that `#[instrument]` generates.
macro_rules! instrumented {
    ($outermost:ident) => {};
    ($inner:ident $outer:ident $($rest:ident)*) => {
        async fn $outer(redlock: &Redlock) -> Result<(), Error> {
            let body = async move { $inner(redlock).await };
            body.instrument(Span::none()).await
        }
        instrumented!($outer $($rest)*);
    };
}

instrumented!(run_schedule first second third fourth fifth sixth);

#[tokio::test(start_paused = true)]
async fn a_schedule_can_be_spawned_inside_six_instrumented_functions() {
    let redlock = Redlock::in_memory();
    tokio::spawn(async move { sixth(&redlock).await }).await.unwrap().unwrap();
}
