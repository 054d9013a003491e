//! An adapter for PostgreSQL's session-level advisory locks.
//!
//! A lock belongs to a session, and waiting for a lock blocks that session. Each client therefore
//! has its own connection, which it reuses along with two prepared statements.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use tokio::task::JoinSet;
use tokio_postgres::{Config, NoTls, Statement};

use super::{Client, Contender, Settings, only};
use crate::Outcome;

#[derive(Clone)]
pub(crate) struct Postgres(Config);

pub(crate) struct PostgresClient {
    config: Config,
    /// The session, which the first acquisition opens during the warm-up.
    session: Option<Session>,
    held: Option<i64>,
}

struct Session {
    client: tokio_postgres::Client,
    lock: Statement,
    unlock: Statement,
    /// The task that drives the connection. Dropping it closes the socket.
    _connection: JoinSet<Result<(), tokio_postgres::Error>>,
}

impl Contender for Postgres {
    type Client = PostgresClient;

    async fn connect(settings: &Settings) -> Outcome<Self> {
        Ok(Self(settings.urls.first().ok_or("PostgreSQL needs a URL")?.parse()?))
    }

    fn client(&self) -> PostgresClient {
        PostgresClient { config: self.0.clone(), session: None, held: None }
    }
}

impl Client for PostgresClient {
    async fn acquire(&mut self, resources: &[String]) -> Outcome {
        // Advisory locks are identified by a number.
        let key =
            BuildHasherDefault::<DefaultHasher>::new().hash_one(only(resources)?).cast_signed();
        // Take the session, so that it closes if this future is dropped. Otherwise, the server
        // would grant the lock later and nobody would release it.
        let session = match self.session.take() {
            Some(session) => session,
            None => Session::open(&self.config).await?,
        };
        session.client.execute(&session.lock, &[&key]).await?;
        (self.session, self.held) = (Some(session), Some(key));
        Ok(())
    }

    async fn release(&mut self) -> Outcome {
        let (Some(session), Some(key)) = (&self.session, self.held.take()) else { return Ok(()) };
        let was_held: bool =
            session.client.query_one(&session.unlock, &[&key]).await?.try_get(0)?;
        if was_held { Ok(()) } else { Err("the session did not hold the advisory lock".into()) }
    }
}

impl Session {
    async fn open(config: &Config) -> Outcome<Self> {
        let (client, connection) = config.connect(NoTls).await?;
        let mut task = JoinSet::new();
        task.spawn(connection);
        let lock = client.prepare("SELECT pg_advisory_lock($1)").await?;
        let unlock = client.prepare("SELECT pg_advisory_unlock($1)").await?;
        Ok(Self { client, lock, unlock, _connection: task })
    }
}
