//! Stores and reads the history of jobs on one node.

use std::convert::identity;
use std::future::ready;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::join;
use redis::{Cmd, Value};

use crate::error::Cause;
use crate::quorum::history_store::{
    HistoryStore, JobKeys, PendingReply, ReadEntries, StoredEntry, WriteEntry,
};
use crate::redis_node::inquiry::Inquirer;
use crate::redis_node::protocol::copies::Scope;
use crate::redis_node::protocol::history_commands;
use crate::redis_node::protocol::reply::unexpected;
use crate::redis_node::protocol::values::flatten;

impl HistoryStore for Inquirer {
    fn write(self: Arc<Self>, write: &WriteEntry<'_>) -> PendingReply<()> {
        queue(self, history_commands::write(write), drop)
    }

    fn read(self: Arc<Self>, read: &ReadEntries<'_>) -> PendingReply<Vec<StoredEntry>> {
        queue(self, history_commands::read(read), history_commands::entries_in)
    }

    fn names(self: Arc<Self>, index_key: &str, limit: usize) -> PendingReply<Vec<String>> {
        let index_key = index_key.to_owned();
        let mut page =
            queue(Arc::clone(&self), history_commands::names(&index_key, limit, None), identity);
        Box::pin(async move {
            let mut names = Vec::new();
            loop {
                let reply = page.await?;
                let last = history_commands::last_name_of_full_page(&reply);
                names.extend(flatten(reply));
                let Some(last) = last.filter(|_| names.len() < limit) else { return Ok(names) };
                let command = history_commands::names(&index_key, limit, Some(&last));
                page = queue(Arc::clone(&self), command, identity);
            }
        })
    }

    fn forget(self: Arc<Self>, job: &JobKeys<'_>, latest_run_key: &str) -> PendingReply<bool> {
        let delete = redis::cmd("DEL").arg(latest_run_key).take();
        let delete = self.node.with_copies(Scope::Records, delete);
        let deleted = queue(Arc::clone(&self), delete, drop);
        let was_known = queue(self, history_commands::forget(job), history_commands::was_known);
        Box::pin(async move {
            match join(deleted, was_known).await {
                // A user without scheduled jobs needs no permission for that key.
                (Err(failure), Ok(_)) if !failure.is_caused_by(&Cause::KeyDenied) => Err(failure),
                (_, was_known) => was_known,
            }
        })
    }

    fn copy_record(self: Arc<Self>, key: &[u8]) {
        if self.node.copies().is_some_and(|it| it.scope == Scope::Ahead) {
            let read = self.node.with_copies(Scope::Ahead, redis::cmd("GET").arg(key).take());
            drop(queue(self, read, drop));
        }
    }

    fn eval(
        self: Arc<Self>,
        script: &str,
        keys: &[&[u8]],
        args: &[Vec<u8>],
    ) -> PendingReply<Vec<Vec<u8>>> {
        let command = redis::cmd("EVAL").arg(script).arg(keys.len()).arg(keys).arg(args).take();
        let reply = queue(Arc::clone(&self), command, identity);
        Box::pin(async move {
            let reply = tokio::select! {
                biased;
                reply = reply => reply?,
                failure = self.node.goes_down() => return Err(failure),
            };
            redis::from_redis_value_ref(&reply).map_err(|_| unexpected(&reply))
        })
    }
}

/// Queues `command` before returning. The future waits for the reply, and passes it to `parse`.
fn queue<T: Send + 'static>(
    inquirer: Arc<Inquirer>,
    command: Cmd,
    parse: fn(Value) -> T,
) -> PendingReply<T> {
    let mut reply = Box::pin(async move { inquirer.ask_primary(command).await.map(parse) });
    // The first poll queues the command.
    match (&mut reply).now_or_never() {
        Some(result) => Box::pin(ready(result)),
        None => reply,
    }
}
