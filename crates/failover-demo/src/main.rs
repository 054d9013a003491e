//! The failover demo: five nodes, several worker processes, one lock, and a script of faults that
//! it has to survive.

mod attached;
mod client;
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
mod single;
mod steps;
mod workers;

use std::process::ExitCode;

use futures::future::OptionFuture;
use quorlock_testkit::platform::Interrupt;

use crate::{
    demo::Demo,
    options::Options,
    page::{Page, TimeLine},
    report::Report,
    single::Single,
};

/// Whatever went wrong, as text for the person who runs the demo.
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
        () = interrupt.heard() => return Ok(was_interrupted()),
        demo = Demo::start(&options) => demo?,
    };
    let quit = demo.screen.quit();
    let play = async {
        let compared = OptionFuture::from(Single::beside(&demo).await.map(Single::play));
        tokio::join!(script::play(&mut demo), compared)
    };
    let played = tokio::select! {
        biased;
        () = interrupt.heard() => None,
        () = quit.notified() => None,
        played = play => Some(played),
    };
    let results = demo.finish().await?;
    let Some((played, compared)) = played else { return Ok(was_interrupted()) };
    let time_line = TimeLine::new(&played, &results, compared.as_ref());
    let report = Report::new(&played, results, compared.map(|compared| compared.summary));
    report.print();
    if let Some(page) = page {
        page.write(&report, &time_line)?;
    }
    if let Some(path) = options.json {
        report.write_json(&path)?;
    }
    Ok(if report.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn was_interrupted() -> ExitCode {
    eprintln!("failover-demo: interrupted; everything is healed and cleaned up");
    ExitCode::from(130)
}
