//! Finds or pulls the image that containers run.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::engine::{run, run_within};
use crate::error::Error;
use crate::{notice, platform};

const ENGINE_ANSWERS_WITHIN: Duration = Duration::from_secs(10);
/// Enough to download the image at about 200 kbit/s. The engine reports an unreachable registry
/// long before this.
const PULL_WITHIN: Duration = Duration::from_secs(30 * 60);
/// A pull is announced after this delay, so that one that fails at once prints nothing.
const ANNOUNCE_PULL_AFTER: Duration = Duration::from_secs(1);
const REPORT_PULL_EVERY: Duration = Duration::from_secs(30);

/// The official image, from the engine's default registry.
const PUBLIC: &str = "redis:8";
/// The image that `docker/node-image` builds.
const LOCAL: &str = "quorlock-node:local";

/// Returns the image of `QUORLOCK_REDIS_IMAGE`, or the first of these that can be had: the public
/// image if it is present, the local one if it is present, the public one from its registry. The
/// error says why there is none, and what to do about it.
pub(crate) async fn find_image() -> Result<String, String> {
    platform::has_servers()?;
    engine_answers().await?;
    let image = std::env::var("QUORLOCK_REDIS_IMAGE").unwrap_or_default();
    if !image.is_empty() {
        if !is_here(&image).await {
            let pulled = pull(&image).await;
            pulled.map_err(|why| format!("no image: QUORLOCK_REDIS_IMAGE={image}: {why}"))?;
        }
        return Ok(image);
    }
    for image in [PUBLIC, LOCAL] {
        if is_here(image).await {
            return Ok(image.to_owned());
        }
    }
    match pull(PUBLIC).await {
        Ok(()) => Ok(PUBLIC.to_owned()),
        Err(why) => Err(format!(
            "no image: QUORLOCK_REDIS_IMAGE is not set, {PUBLIC} is not here and {why}; docker/node-image makes {LOCAL}"
        )),
    }
}

async fn engine_answers() -> Result<(), String> {
    let question = ["version", "--format", "{{.Server.Version}}"];
    match run_within(&question, ENGINE_ANSWERS_WITHIN).await {
        Ok(_) => Ok(()),
        Err(Error::Io { .. }) => Err("no docker command on PATH".to_owned()),
        Err(Error::Engine { output, .. }) => {
            Err(format!("no engine answers: {}", last_line(&output)))
        }
        Err(error) => Err(error.to_string()),
    }
}

async fn is_here(image: &str) -> bool {
    run(&["image", "inspect", "--format", "{{.Id}}", image]).await.is_ok()
}

async fn pull(image: &str) -> Result<(), String> {
    let args = ["pull", "--quiet", image];
    match with_progress(image, run_within(&args, PULL_WITHIN), notice).await {
        Ok(_) => Ok(()),
        Err(Error::Engine { output, .. }) => {
            Err(format!("cannot be pulled ({})", last_line(&output)))
        }
        Err(error) => Err(error.to_string()),
    }
}

/// Waits for a pull, and regularly reports that it is still in progress.
async fn with_progress<T>(
    image: &str,
    pull: impl Future<Output = T>,
    mut report: impl FnMut(&str),
) -> T {
    let (started, mut pull) = (Instant::now(), pin!(pull));
    let mut delay = ANNOUNCE_PULL_AFTER;
    loop {
        if let Ok(result) = timeout(delay, &mut pull).await {
            return result;
        }
        report(&format!(
            "pulling {image} ({} s so far); to run without containers, set QUORLOCK_BACKEND to \
             processes or embedded",
            started.elapsed().as_secs()
        ));
        delay = REPORT_PULL_EVERY;
    }
}

fn last_line(output: &str) -> &str {
    output.lines().last().unwrap_or("it said nothing")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pull_that_takes_five_minutes_is_reported_and_finishes() {
        let mut reports = Vec::new();
        let pull = timeout(PULL_WITHIN, tokio::time::sleep(Duration::from_secs(300)));
        with_progress("image", pull, |line| reports.push(line.to_owned())).await.unwrap();
        assert_eq!(reports.len(), 10, "{reports:?}");
        assert!(reports[0].starts_with("pulling image (1 s so far)"), "{reports:?}");
    }
}
