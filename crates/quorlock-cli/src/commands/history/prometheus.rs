//! Formats the jobs in the Prometheus text format.
//!
//! The job's label is `name`, because Prometheus reserves `job` for the scrape target.

use jiff::Timestamp;

use crate::job::timeline::Summary;

/// A gauge's name after `quorlock_job_`, its help, and its value for one job.
type Gauge = (&'static str, &'static str, fn(&Summary) -> Option<f64>);

/// The only gauge that also has an `outcome` label.
const LAST_OUTCOME: &str = "last_outcome";

const GAUGES: [Gauge; 6] = [
    ("last_success_timestamp_seconds", "When the job last succeeded.", |job| {
        Some(job.last_success.as_ref()?.finished?.as_second() as f64)
    }),
    (LAST_OUTCOME, "The outcome of the latest attempt or run that is over.", |job| {
        job.last_ended.as_ref().map(|_| 1.0)
    }),
    ("last_duration_seconds", "How long the latest finished attempt took.", |job| {
        job.last_duration.map(|took| took.as_millis() as f64 / 1e3)
    }),
    ("running", "The number of attempts that are running.", |job| Some(job.running as f64)),
    ("missed_runs", "The number of recent scheduled runs that no host started.", |job| {
        job.plan.as_ref().map(|_| job.missed as f64)
    }),
    ("overdue", "Whether a scheduled run is overdue.", |job| {
        job.plan.as_ref().and(job.is_overdue).map(f64::from)
    }),
];

/// `total` is the number of jobs in the history, including those that are not among `jobs`.
pub(super) fn text(
    jobs: &[(&str, Summary)],
    total: usize,
    damaged: usize,
    now: Timestamp,
) -> String {
    let header = |name: &str, help| format!("# HELP {name} {help}\n# TYPE {name} gauge\n");
    let mut text = String::new();
    for (suffix, help, value) in GAUGES {
        let metric = format!("quorlock_job_{suffix}");
        text += &header(&metric, help);
        for (name, job) in jobs {
            let Some(value) = value(job) else { continue };
            let outcome = job.last_ended.as_ref().filter(|_| suffix == LAST_OUTCOME);
            let outcome = outcome.map(|row| format!(",outcome=\"{}\"", row.state.name()));
            // A job's name has no line breaks, so these are the only characters to escape.
            let name = name.replace('\\', "\\\\").replace('"', "\\\"");
            text +=
                &format!("{metric}{{name=\"{name}\"{}}} {value}\n", outcome.unwrap_or_default());
        }
    }
    let metric = "quorlock_history_jobs";
    text += &header(metric, "The number of jobs in the history.");
    text += &format!("{metric} {total}\n");
    let metric = "quorlock_history_damaged_jobs";
    text += &header(metric, "The number of jobs whose history contains data that cannot be used.");
    text += &format!("{metric} {damaged}\n");
    let metric = "quorlock_history_read_timestamp_seconds";
    text + &header(metric, "When these metrics were read from the nodes.")
        + &format!("{metric} {}\n", now.as_second())
}
