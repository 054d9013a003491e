//! An axum service on two machines, with one lock for each order. A customer presses the button
//! several times, and hangs up once. The first request charges the order, although its customer has
//! hung up. The others wait, and then see that the order is paid.
//!
//! `cargo run -p quorlock-testkit --bin nodes -- 5 cargo run -p quorlock --example axum`

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use axum::extract::{Path, State};
use axum::{Router, http::StatusCode, routing::post};
use futures::future::try_join_all;
use quorlock::{Error as LockError, Redlock};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Stands for a database that both machines use, and for a bank.
#[derive(Default)]
struct Books {
    is_paid: AtomicBool,
    charges: AtomicU32,
}

type Machine = (Redlock, Arc<Books>);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let nodes = std::env::var("QUORLOCK_NODES").map_err(|_| "set QUORLOCK_NODES=URL,URL,...")?;
    let books = Arc::new(Books::default());
    let (mut servers, mut machines) = (JoinSet::new(), Vec::new());
    for _ in 0..2 {
        let redlock = Redlock::builder([&nodes]).ttl(Duration::from_secs(10)).build()?;
        let machine: Machine = (redlock, Arc::clone(&books));
        let service = Router::new().route("/orders/{id}/pay", post(pay)).with_state(machine);
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        machines.push(listener.local_addr()?);
        servers.spawn(axum::serve(listener, service).into_future());
    }
    // This customer hangs up while the bank works.
    let impatient = timeout(Duration::from_millis(100), press(machines[0])).await;
    println!("hung up: {}", impatient.is_err());
    for answer in try_join_all(machines.iter().cycle().take(6).copied().map(press)).await? {
        println!("{}", answer.lines().last().unwrap_or_default());
        assert!(answer.starts_with("HTTP/1.1 200"), "the order is paid: {answer}");
    }
    assert_eq!(books.charges.load(Relaxed), 1, "the order is charged once");
    Ok(())
}

/// If the customer hangs up, axum drops this handler. The spawned task goes on, and holds the lock
/// until the payment is recorded.
#[expect(clippy::disallowed_methods, reason = "a rule for the library, not for its users")]
async fn pay(
    State((redlock, books)): State<Machine>,
    Path(order): Path<u32>,
) -> Result<&'static str, (StatusCode, String)> {
    let lock = redlock.lock(format!("order:{order}")).wait_for(Duration::from_secs(5));
    let (status, text) = match tokio::spawn(lock.run(charge(books))).await {
        Ok(Ok(Ok(charged))) => return Ok(charged),
        Ok(Ok(Err(bank))) => (StatusCode::BAD_GATEWAY, bank.to_string()),
        Ok(Err(held @ LockError::Held { .. })) => (StatusCode::CONFLICT, held.to_string()),
        Ok(Err(error)) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
        Err(panicked) => (StatusCode::INTERNAL_SERVER_ERROR, panicked.to_string()),
    };
    Err((status, text))
}

async fn charge(books: Arc<Books>) -> std::io::Result<&'static str> {
    if books.is_paid.load(Relaxed) {
        return Ok("paid before");
    }
    books.charges.fetch_add(1, Relaxed);
    // Stands for a request to the bank, which may fail.
    sleep(Duration::from_millis(300)).await;
    books.is_paid.store(true, Relaxed);
    Ok("charged")
}

async fn press(machine: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(machine).await?;
    let head = "Host: localhost\r\nContent-Length: 0\r\nConnection: close";
    stream.write_all(format!("POST /orders/42/pay HTTP/1.1\r\n{head}\r\n\r\n").as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}
