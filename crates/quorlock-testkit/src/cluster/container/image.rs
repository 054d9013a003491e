//! Finds or pulls the image that containers run.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::engine::{last_line, run, run_within};
use crate::error::Error;
use crate::{notice, platform};

const ENGINE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a pull, which is long enough to download the image at about 200 kbit/s. The
/// engine reports an unreachable registry much sooner.
const PULL_TIMEOUT: Duration = Duration::from_mins(30);
/// The delay before a pull is announced, so that a pull that fails immediately prints nothing.
const ANNOUNCE_PULL_AFTER: Duration = Duration::from_secs(1);
const REPORT_PULL_EVERY: Duration = Duration::from_secs(30);

/// The official image, from the engine's default registry.
const PUBLIC: &str = "redis:8";
/// The image that `docker/node-image` builds.
const LOCAL: &str = "quorlock-node:local";

/// Returns the image to run, pulling it if necessary.
///
/// `QUORLOCK_REDIS_IMAGE` takes precedence. Otherwise, this uses the official image if it is
/// present, then the locally built image, and finally tries to pull the official image. The error
/// explains why no image is available and how to get one.
pub(crate) async fn find_image() -> Result<String, String> {
    platform::check_server_support()?;
    check_engine().await?;
    let image = std::env::var("QUORLOCK_REDIS_IMAGE").unwrap_or_default();
    if !image.is_empty() {
        if !is_present(&image).await {
            let pulled = pull(&image).await;
            pulled.map_err(|why| {
                format!("no image: QUORLOCK_REDIS_IMAGE={image} is not present and {why}")
            })?;
        }
        return Ok(image);
    }
    for image in [PUBLIC, LOCAL] {
        if is_present(image).await {
            return Ok(image.to_owned());
        }
    }
    match pull(PUBLIC).await {
        Ok(()) => Ok(PUBLIC.to_owned()),
        Err(why) => Err(format!(
            "no image: {PUBLIC} is not present and {why}; set QUORLOCK_REDIS_IMAGE, or run docker/node-image to build {LOCAL}"
        )),
    }
}

async fn check_engine() -> Result<(), String> {
    let args = ["version", "--format", "{{.Server.Version}}"];
    match run_within(&args, ENGINE_TIMEOUT).await {
        Ok(_) => Ok(()),
        Err(Error::Io { .. }) => Err("no docker command on PATH".to_owned()),
        Err(Error::Engine { output, .. }) => {
            Err(format!("cannot reach the container engine: {}", last_line(&output)))
        }
        Err(error) => Err(error.to_string()),
    }
}

async fn is_present(image: &str) -> bool {
    run(&["image", "inspect", "--format", "{{.Id}}", image]).await.is_ok()
}

async fn pull(image: &str) -> Result<(), String> {
    let args = ["pull", "--quiet", image];
    match with_progress(image, run_within(&args, PULL_TIMEOUT), notice).await {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pull_that_takes_five_minutes_is_reported_and_finishes() {
        let mut reports = Vec::new();
        let pull = timeout(PULL_TIMEOUT, tokio::time::sleep(Duration::from_mins(5)));
        with_progress("image", pull, |line| reports.push(line.to_owned())).await.unwrap();
        assert_eq!(reports.len(), 10, "{reports:?}");
        assert!(reports[0].starts_with("pulling image (1 s so far)"), "{reports:?}");
    }
}
