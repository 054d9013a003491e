//! Pays each invoice once, although one worker is killed between the charge and its record, and
//! another one is frozen there. Up to `charge` it is the program of docs/recipes.md, whose `main`
//! is `serve` here. What follows plays the operator and the bank.
//!
//! `cargo run -p quorlock-testkit --bin nodes -- 5 cargo run -p quorlock --example payment`

use std::error::Error;
use std::time::Duration;

use quorlock::{FencingToken, Redlock};
use rusqlite::{Connection, OptionalExtension, params};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

#[tokio::main]
async fn serve() -> Result<(), Box<dyn Error>> {
    let nodes = std::env::var("QUORLOCK_NODES").map_err(|_| "set QUORLOCK_NODES=URL,URL,...")?;
    let redlock = Redlock::builder([nodes]).ttl(Duration::from_secs(3)).build()?;
    let store = Connection::open("invoices.db")?;
    store.execute_batch(
        "CREATE TABLE IF NOT EXISTS invoices (id INTEGER PRIMARY KEY, cents INTEGER,
         state TEXT DEFAULT 'open', begun INTEGER, fence INTEGER DEFAULT 0)",
    )?;
    for cents in std::env::args().skip(1) {
        store.execute("INSERT INTO invoices (cents) VALUES (?1)", [cents])?;
    }
    let mut stop = signal(SignalKind::terminate())?;
    loop {
        let mut pause = Duration::from_millis(100);
        if let Err(error) = pay_next(&redlock, &store).await {
            eprintln!("{error}");
            pause = Duration::from_secs(1); // a later turn tries again
        }
        tokio::select! {
            biased;
            _ = stop.recv() => break, // never within a payment
            () = sleep(pause) => {}
        }
    }
    if let Err(undrained) = redlock.close(Duration::from_secs(5)).await {
        eprintln!("{undrained}"); // no reason to fail: all payments are recorded
    }
    Ok(())
}

async fn pay_next(redlock: &Redlock, store: &Connection) -> Result<(), Box<dyn Error>> {
    let unpaid = "SELECT id, cents FROM invoices WHERE state = 'open'
                  OR state = 'begun' AND begun > unixepoch() - 72000 ORDER BY random()";
    let next = store.query_row(unpaid, [], |row| Ok((row.get(0)?, row.get(1)?)));
    let Some((invoice, cents)) = next.optional()? else { return Ok(()) };
    // Does nothing if another worker has the lock.
    let lock = redlock.try_lock(format!("invoice:{invoice}")).fenced();
    lock.run(|token| pay(store, invoice, cents, token)).await?.transpose()?;
    Ok(())
}

async fn pay(
    store: &Connection,
    invoice: i64,
    cents: i64,
    token: FencingToken,
) -> Result<(), Box<dyn Error>> {
    let row = params![invoice, i64::try_from(token.get())?];
    let begin = "UPDATE invoices SET state = 'begun', begun = coalesce(begun, unixepoch()),
                 fence = ?2 WHERE id = ?1 AND state <> 'paid' AND fence < ?2";
    if store.execute(begin, row)? == 0 {
        return Ok(()); // paid since it was chosen, or taken over
    }
    charge(&format!("invoice:{invoice}"), cents).await?;
    let end = "UPDATE invoices SET state = 'paid' WHERE id = ?1 AND fence = ?2";
    if store.execute(end, row)? == 0 {
        return Err("another worker has taken the invoice over".into());
    }
    println!("paid invoice {invoice}");
    Ok(())
}

/// Stands for your bank, which charges once for each key, however often it is asked.
async fn charge(key: &str, cents: i64) -> std::io::Result<()> {
    println!("charge {cents} cents, key {key}");
    sleep(Duration::from_millis(300)).await; // the answer is on its way
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    if std::env::args().len() > 1 { serve() } else { rehearsal::rehearse() }
}

mod rehearsal {
    use std::collections::BTreeSet;
    use std::error::Error;
    use std::fs::File;
    use std::process::{Child, Command};
    use std::time::Duration;

    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;
    use quorlock::Redlock;
    use tokio::time::sleep;

    /// In cents. Each is one invoice.
    const AMOUNTS: [&str; 8] = ["100", "200", "300", "400", "500", "600", "700", "800"];

    #[tokio::main]
    pub(super) async fn rehearse() -> Result<(), Box<dyn Error>> {
        let folder = std::env::temp_dir().join(format!("quorlock-payment-{}", std::process::id()));
        std::fs::create_dir(&folder)?;
        let log = folder.join("log");
        File::create(&log)?;
        let worker = |amounts: &[&str]| {
            let log = File::options().append(true).open(&log)?;
            let program = std::env::current_exe()?;
            Command::new(program).args(amounts).current_dir(&folder).stdout(log).spawn()
        };
        let said = |start: &str| -> std::io::Result<Vec<String>> {
            let log = std::fs::read_to_string(&log)?;
            Ok(log.lines().filter(|line| line.starts_with(start)).map(str::to_owned).collect())
        };
        let wait_for = async |start: &str, count: usize| -> std::io::Result<()> {
            while said(start)?.len() < count {
                sleep(Duration::from_millis(10)).await;
            }
            Ok(())
        };

        let (first, others) = AMOUNTS.split_at(1);
        let mut killed = worker(first)?;
        wait_for("charge", 1).await?;
        killed.kill()?;
        killed.wait()?;
        println!("the first worker is killed after the charge, and before it records it");
        let frozen = worker(&others[..1])?;
        wait_for("charge", 2).await?;
        send(&frozen, Signal::SIGSTOP)?;
        println!("the second one is frozen at the same point");
        let others = [worker(&others[1..4])?, worker(&others[4..])?];
        wait_for("paid", AMOUNTS.len()).await?;
        println!("two others have paid everything, and the second one goes on");
        send(&frozen, Signal::SIGCONT)?;

        for mut worker in others.into_iter().chain([frozen]) {
            send(&worker, Signal::SIGTERM)?;
            assert!(worker.wait()?.success(), "it ends without an error");
        }
        let redlock = Redlock::builder([std::env::var("QUORLOCK_NODES")?]).build()?;
        let locks: Vec<_> =
            (1..=AMOUNTS.len()).map(|invoice| format!("invoice:{invoice}")).collect();
        assert!(redlock.try_lock(locks).await?.is_some(), "they have left no lock behind");
        let requests = said("charge")?;
        let charges: BTreeSet<_> = requests.iter().collect();
        println!("{} charges, by {} requests", charges.len(), requests.len());
        assert_eq!(charges.len(), AMOUNTS.len(), "the bank gets one key for each invoice");
        assert_eq!(requests.len(), AMOUNTS.len() + 2, "it is asked again for what was interrupted");
        assert_eq!(said("paid")?.len(), AMOUNTS.len(), "each is recorded once");
        Ok(std::fs::remove_dir_all(folder)?)
    }

    fn send(worker: &Child, signal: Signal) -> Result<(), Box<dyn Error>> {
        Ok(kill(Pid::from_raw(worker.id().try_into()?), signal)?)
    }
}
