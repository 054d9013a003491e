//! The `bootstrap` mode, which lets new nodes grant locks immediately and acquires no lock itself.
//!
//! It is used by tests that do not start their nodes through the test kit.

use crate::console::say;
use crate::options::Options;

pub(crate) async fn run(options: &Options) {
    match bootstrap(options).await {
        Ok(()) => say("done"),
        Err(error) => say(format_args!("error {error:?}")),
    }
}

async fn bootstrap(options: &Options) -> Result<(), quorlock::Error> {
    options.redlock()?.bootstrap().await
}
