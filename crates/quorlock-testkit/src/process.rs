//! A node that is a server process on loopback.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::time::{Instant, sleep};

use crate::entrance::{
    self, Entrance, NEWER_RIGHTS, PORT_TRIES, READY_WITHIN, USER, ask, free_loopback,
};
use crate::error::Error;
use crate::platform;
use crate::reaper::Run;

const SERVERS: [&str; 2] = ["redis-server", "valkey-server"];
const POLL_EVERY: std::time::Duration = std::time::Duration::from_millis(2);

/// Writes the process id to a file before the process becomes a server: so the reaper finds every
/// server.
const LAUNCHER: &str = r#"cd "$1" && echo $$ > pid && shift && exec "$@""#;

/// The server program: that of `QUORLOCK_REDIS_SERVER`, or the first on `PATH`. The error says why
/// there is none.
pub(crate) fn find_server() -> Result<PathBuf, String> {
    platform::has_servers()?;
    let named = std::env::var_os("QUORLOCK_REDIS_SERVER").filter(|value| !value.is_empty());
    if let Some(server) = named.map(PathBuf::from) {
        let problem = match Command::new(&server).arg("--version").output() {
            Ok(output) if output.status.success() => return Ok(server),
            Ok(output) => output.status.to_string(),
            Err(error) => error.to_string(),
        };
        return Err(format!("QUORLOCK_REDIS_SERVER={} does not run: {problem}", server.display()));
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    SERVERS
        .iter()
        .flat_map(|name| std::env::split_paths(&path).map(move |folder| folder.join(name)))
        .find(|candidate| candidate.is_file())
        .ok_or_else(|| {
            "neither redis-server nor valkey-server is on PATH, install one or name it in QUORLOCK_REDIS_SERVER"
                .to_owned()
        })
}

#[derive(Debug)]
pub(crate) struct ProcessNode {
    server: PathBuf,
    folder: PathBuf,
    pub(crate) addr: SocketAddr,
    pub(crate) entrance: Entrance,
    /// Rights to commands that only newer servers know, as far as this one does.
    more: Vec<String>,
    child: Mutex<Option<Child>>,
}

impl ProcessNode {
    /// Starts a server on a free port and waits until it answers.
    pub(crate) async fn start(server: &Path, entrance: Entrance) -> Result<Self, Error> {
        let folder = Run::current()?.new_folder()?;
        let mut node = Self {
            server: server.to_owned(),
            folder,
            addr: ([127, 0, 0, 1], 0).into(),
            entrance,
            more: Vec::new(),
            child: Mutex::new(None),
        };
        for _ in 0..PORT_TRIES {
            node.addr =
                free_loopback().ok_or_else(|| node.not_ready("no loopback port is free"))?;
            if node.try_start().await? {
                node.give_newer_rights().await;
                return Ok(node);
            }
        }
        Err(node.not_ready("every port that was tried was taken by somebody else"))
    }

    pub(crate) fn socket(&self) -> PathBuf {
        entrance::socket(&self.folder)
    }

    /// Its URL for the test kit, with all rights.
    pub(crate) fn url(&self) -> String {
        self.entrance.own_url(self.addr, &self.folder)
    }

    /// Finds out which of the newer commands this server knows, and grants the right to them. A
    /// server does not start with a right to an unknown command, so later starts use only the
    /// rights that this one has accepted.
    async fn give_newer_rights(&mut self) {
        if !matches!(self.entrance, Entrance::LeastRights) {
            return;
        }
        for right in NEWER_RIGHTS {
            let give = ["ACL", "SETUSER", USER, right];
            if ask(&self.url(), &give, READY_WITHIN).await.is_ok() {
                self.more.push(right.to_owned());
            }
        }
    }

    pub(crate) fn place(&self) -> String {
        match self.child().as_ref() {
            Some(child) => format!("{}, process {}", self.addr, child.id()),
            None => format!("{}, no process", self.addr),
        }
    }

    /// Kills the process and returns when it has ended.
    pub(crate) fn crash(&self) -> Result<(), Error> {
        let Some(mut child) = self.child().take() else { return Ok(()) };
        child.kill().and_then(|()| child.wait()).map_err(Error::io(&self.server))?;
        // The file is missing if the server never started.
        let _ = fs::remove_file(self.folder.join("pid"));
        Ok(())
    }

    /// Starts the server again on its port. Waits if another program uses the port for a moment.
    pub(crate) async fn restart(&self) -> Result<(), Error> {
        let deadline = Instant::now() + READY_WITHIN;
        while !self.try_start().await? {
            if Instant::now() >= deadline {
                return Err(self.not_ready("somebody else took its port"));
            }
            sleep(POLL_EVERY).await;
        }
        Ok(())
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.log_file()).unwrap_or_else(|error| format!("no log: {error}"))
    }

    /// Starts the server and waits until it answers. Returns `false` if its port is taken.
    async fn try_start(&self) -> Result<bool, Error> {
        let old_length = fs::metadata(self.log_file()).map_or(0, |log| log.len());
        let pid = self.launch()?;
        let deadline = Instant::now() + READY_WITHIN;
        loop {
            if self.has_ended()? {
                let log = self.log();
                let output = log.get(usize::try_from(old_length).unwrap_or(0)..);
                let is_taken = output.is_some_and(|it| it.contains("Address already in use"));
                self.crash()?;
                return if is_taken {
                    Ok(false)
                } else {
                    Err(self.not_ready("the server ended at once"))
                };
            }
            if self.answers_as(pid).await {
                return Ok(true);
            }
            if Instant::now() > deadline {
                return Err(self.not_ready(&format!("no answer within {READY_WITHIN:?}")));
            }
            sleep(POLL_EVERY).await;
        }
    }

    fn launch(&self) -> Result<u32, Error> {
        let log = File::options().create(true).append(true).open(self.log_file());
        let log = log.map_err(Error::io(self.log_file()))?;
        let errors = log.try_clone().map_err(Error::io(self.log_file()))?;
        let file = self.folder.join("conf");
        let text = self.entrance.configuration(self.addr, &self.folder, &self.more);
        fs::write(&file, text).map_err(Error::io(&file))?;
        // Ctrl-C in a terminal ends the tests, and they end the server.
        let child = platform::apart(&mut Command::new("sh"))
            .args(["-c", LAUNCHER, "sh"])
            .arg(&self.folder)
            .arg(&self.server)
            .arg(&file)
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(errors)
            .spawn()
            .map_err(Error::io("sh"))?;
        let pid = child.id();
        *self.child() = Some(child);
        Ok(pid)
    }

    /// Whether this process answers on the port, and not another server.
    async fn answers_as(&self, pid: u32) -> bool {
        let answer = ask(&self.url(), &["INFO", "server"], READY_WITHIN).await;
        let info = answer.and_then(|value| Ok(redis::from_redis_value::<String>(value)?));
        info.is_ok_and(|info| info.lines().any(|line| line == format!("process_id:{pid}")))
    }

    fn has_ended(&self) -> Result<bool, Error> {
        match self.child().as_mut() {
            Some(child) => Ok(child.try_wait().map_err(Error::io(&self.server))?.is_some()),
            None => Ok(true),
        }
    }

    /// Freezes or thaws the server.
    pub(crate) fn tell(&self, order: fn(u32) -> std::io::Result<()>) -> Result<(), Error> {
        let told = self.child().as_ref().map_or(Ok(()), |child| order(child.id()));
        told.map_err(Error::io(&self.server))
    }

    fn log_file(&self) -> PathBuf {
        self.folder.join("log")
    }

    fn not_ready(&self, problem: &str) -> Error {
        Error::NotReady { node: self.place(), problem: problem.to_owned(), log: self.log() }
    }

    fn child(&self) -> MutexGuard<'_, Option<Child>> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ProcessNode {
    fn drop(&mut self) {
        // After an error the reaper kills the server and removes the folder.
        let _ = self.crash();
        let _ = fs::remove_dir_all(&self.folder);
    }
}
