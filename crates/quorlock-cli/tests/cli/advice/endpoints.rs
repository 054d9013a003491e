//! Runs the CLI on endpoints that pass the node check, but fail some requests.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;

use super::server::{Server, quorlock, text};

/// Returns the error reply for a command, or `None` to forward it.
type Rejection = fn(&[String]) -> Option<&'static str>;

/// Starts a proxy that runs until the test process exits, and returns its URL.
fn proxy(server: &Server, rejection: Rejection) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port should be free");
    let address = listener.local_addr().expect("the listener should have an address");
    let port = server.port;
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            thread::spawn(move || forward(&client, port, rejection));
        }
    });
    format!("redis://{address}?quarantine=off")
}

/// Serves one connection. The server produces the errors, which keeps the replies in order.
fn forward(mut client: &TcpStream, port: u16, rejection: Rejection) -> io::Result<()> {
    let mut server = &TcpStream::connect(("127.0.0.1", port))?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    thread::scope(|scope| {
        scope.spawn(move || io::copy(&mut server, &mut client));
        let mut requests = BufReader::new(client);
        while let Some(mut words) = read_command(&mut requests) {
            if let Some(error) = rejection(&words) {
                words = ["EVAL", "return { err = ARGV[1] }", "0", error].map(str::to_owned).into();
            }
            server.write_all(&redis::Cmd::new().arg(words).get_packed_command())?;
        }
        server.shutdown(Shutdown::Both)
    })
}

fn read_command(reader: &mut BufReader<&TcpStream>) -> Option<Vec<String>> {
    let length = |reader: &mut BufReader<&TcpStream>| -> Option<usize> {
        reader.lines().next()?.ok()?.get(1..)?.parse().ok()
    };
    let mut words = Vec::new();
    for _ in 0..length(reader)? {
        let mut word = vec![0; length(reader)? + 2];
        reader.read_exact(&mut word).ok()?;
        words.push(String::from_utf8_lossy(word.strip_suffix(b"\r\n")?).into_owned());
    }
    Some(words)
}

#[test]
fn repeated_failures_to_read_a_completion_record_are_reported_and_end_a_limited_wait() {
    let Some(server) = Server::start("") else { return };
    let url = proxy(&server, |words| {
        words.iter().any(|word| word.starts_with("quorlock:done:")).then_some("LOADING this shard")
    });
    for option in ["--no-wait", "--wait=2s"] {
        let output =
            quorlock(&url, &["run", option, "--once", "1", "a", "--", "true"]).output().unwrap();
        let printed = text(&output);
        assert_eq!(output.status.code(), Some(69), "{printed}");
        assert_eq!(
            printed.matches("completion record, and will try again").count(),
            1,
            "{printed}"
        );
        assert!(printed.contains("LOADING this shard"), "{printed}");
    }
}
