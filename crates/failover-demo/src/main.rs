//! Runs a scripted sequence of node failures while several worker processes compete for one lock.

mod attached;
mod client;
mod comparison;
mod controls;
mod demo;
mod ledger;
mod live;
mod nodes;
mod options;
mod outcome;
mod page;
mod record;
mod report;
mod screen;
mod script;
mod sentinel;
mod single;
mod steps;
mod workers;

use std::process::ExitCode;

use futures::future::OptionFuture;
use quorlock_testkit::platform::Interrupt;

use crate::{
    demo::Demo,
    options::{Compared, Options},
    page::{Page, Timeline},
    report::Report,
    single::Single,
};

/// Any error. The demo prints it and exits with status 2.
pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;
pub(crate) type Result<T> = std::result::Result<T, Error>;

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::from_arguments();
    let ended = if options.is_worker() {
        workers::work().await.map(|()| ExitCode::SUCCESS)
    } else {
        run(options).await
    };
    ended.unwrap_or_else(|error| {
        eprintln!("failover-demo: {error}");
        ExitCode::from(2)
    })
}

async fn run(options: Options) -> Result<ExitCode> {
    let page = options.report.as_deref().map(Page::open).transpose()?;
    let mut interrupt = Interrupt::new()?;
    let mut demo = tokio::select! {
        biased;
        () = interrupt.heard() => return Ok(report_interrupt()),
        demo = Demo::start(&options) => demo?,
    };
    let quit = demo.screen.quit();
    let play = async {
        let single = OptionFuture::from(Single::start_if_requested(&demo).await.map(Single::play));
        let sentinel = (options.compare == Some(Compared::Sentinel))
            .then(|| sentinel::play(demo.nodes.replica_backend(), demo.clock));
        let (played, single, sentinel) =
            tokio::join!(script::play(&mut demo), single, OptionFuture::from(sentinel));
        (played, single.or(sentinel))
    };
    let played = tokio::select! {
        biased;
        () = interrupt.heard() => None,
        () = quit.notified() => None,
        played = play => Some(played),
    };
    let results = demo.finish().await?;
    let Some((played, compared)) = played else { return Ok(report_interrupt()) };
    let timeline = Timeline::new(&played, &results, compared.as_ref());
    let report = Report::new(&played, results, compared.map(|compared| compared.summary));
    report.print();
    if let Some(page) = page {
        page.write(&report, &timeline)?;
    }
    if let Some(path) = options.json {
        report.write_json(&path)?;
    }
    Ok(if report.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn report_interrupt() -> ExitCode {
    eprintln!("failover-demo: interrupted; all nodes were restored and the demo has cleaned up");
    ExitCode::from(130)
}
