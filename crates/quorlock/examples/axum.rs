//! Handles repeated payment requests in an axum service that runs on two hosts.
//!
//! Each order has its own lock. A customer submits a payment, disconnects while the bank is
//! processing it, and then submits it six more times. The first request still completes the charge.
//! The others wait for the lock, and then find that the order is already paid.
//! A crash or a lost lock can still repeat the charge, which the `payment` example prevents.
//!
//! ```sh
//! cargo run -p quorlock-testkit --bin nodes -- 5 \
//!     cargo run -p quorlock --features config --example axum
//! ```

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use axum::extract::{Path, State};
use axum::{Router, http::StatusCode, routing::post};
use futures::future::try_join_all;
use quorlock::{Builder, Error as LockError, Redlock};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// A stand-in for the bank, and for a database that both hosts share.
#[derive(Default)]
struct Ledger {
    is_paid: AtomicBool,
    charges: AtomicU32,
}

type AppState = (Redlock, Arc<Ledger>);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let ledger = Arc::new(Ledger::default());
    let (mut servers, mut hosts) = (JoinSet::new(), Vec::new());
    for _ in 0..2 {
        let redlock = Builder::from_env()?.ttl(Duration::from_secs(10)).build()?;
        let state: AppState = (redlock, Arc::clone(&ledger));
        let service = Router::new().route("/orders/{id}/pay", post(pay)).with_state(state);
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        hosts.push(listener.local_addr()?);
        servers.spawn(axum::serve(listener, service).into_future());
    }
    // The first request is abandoned while the bank is still processing it.
    let abandoned = timeout(Duration::from_millis(100), submit_payment(hosts[0])).await;
    println!("the customer disconnected before the response: {}", abandoned.is_err());
    for response in try_join_all(hosts.iter().cycle().take(6).copied().map(submit_payment)).await? {
        println!("{}", response.lines().last().unwrap_or_default());
        assert!(response.starts_with("HTTP/1.1 200"), "the order should be paid: {response}");
    }
    assert_eq!(ledger.charges.load(Relaxed), 1, "the order should be charged exactly once");
    Ok(())
}

/// Handles a payment request.
///
/// axum drops this future if the customer disconnects. The payment therefore runs in a spawned
/// task, which keeps holding the lock until the payment is recorded.
///
/// Lock errors can contain the names of your nodes. A real service should log them instead of
/// sending them to the customer.
#[expect(clippy::disallowed_methods, reason = "this lint only applies to the library's code")]
async fn pay(
    State((redlock, ledger)): State<AppState>,
    Path(order): Path<u32>,
) -> Result<&'static str, (StatusCode, String)> {
    let lock = redlock.lock(format!("order:{order}")).wait_for(Duration::from_secs(5));
    let (status, text) = match tokio::spawn(lock.run(charge(ledger))).await {
        Ok(Ok(Ok(charged))) => return Ok(charged),
        Ok(Ok(Err(bank))) => (StatusCode::BAD_GATEWAY, bank.to_string()),
        Ok(Err(held @ LockError::Held { .. })) => (StatusCode::CONFLICT, held.to_string()),
        Ok(Err(error)) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
        Err(panicked) => (StatusCode::INTERNAL_SERVER_ERROR, panicked.to_string()),
    };
    Err((status, text))
}

/// Charges the order unless it is already paid. The caller must hold the order's lock.
async fn charge(ledger: Arc<Ledger>) -> std::io::Result<&'static str> {
    if ledger.is_paid.load(Relaxed) {
        return Ok("already paid");
    }
    ledger.charges.fetch_add(1, Relaxed);
    // This simulates a request to the bank. A real one could fail.
    sleep(Duration::from_millis(300)).await;
    ledger.is_paid.store(true, Relaxed);
    Ok("charged")
}

/// Sends a payment request to `host` and returns the raw HTTP response.
async fn submit_payment(host: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(host).await?;
    let head = "Host: localhost\r\nContent-Length: 0\r\nConnection: close";
    stream.write_all(format!("POST /orders/42/pay HTTP/1.1\r\n{head}\r\n\r\n").as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}
