//! Runs a node as a local server process on the loopback interface.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::time::{Instant, sleep};

use crate::cluster::access::{
    self, Access, NEWER_RIGHTS, PORT_TRIES, READY_TIMEOUT, USER, free_loopback, query,
};
use crate::cluster::reaper::Run;
use crate::error::Error;
use crate::platform;

const SERVERS: [&str; 2] = ["redis-server", "valkey-server"];
const POLL_EVERY: std::time::Duration = std::time::Duration::from_millis(2);

/// A shell script that writes its PID to a file and then executes the server. Writing the file
/// first ensures that the reaper finds every server.
const LAUNCHER: &str = r#"cd "$1" && echo $$ > pid && shift && exec "$@""#;

/// Returns the server executable from `QUORLOCK_REDIS_SERVER`, or otherwise the first one found on
/// `PATH`. The error explains why no server is available.
pub(crate) fn find_server() -> Result<PathBuf, String> {
    platform::check_server_support()?;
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
        .flat_map(|name| std::env::split_paths(&path).map(move |directory| directory.join(name)))
        .find(|candidate| candidate.is_file())
        .ok_or_else(|| {
            "neither redis-server nor valkey-server is on PATH; install one or name it in QUORLOCK_REDIS_SERVER"
                .to_owned()
        })
}

/// Starts `server` in `directory`, with the configuration file in that directory, such that the
/// reaper can find it.
pub(crate) fn launch(server: &Path, directory: &Path, args: &[&str]) -> Result<Child, Error> {
    let log = File::options().create(true).append(true).open(log_file(directory));
    let log = log.map_err(Error::io(log_file(directory)))?;
    let errors = log.try_clone().map_err(Error::io(log_file(directory)))?;
    // Keep Ctrl-C from reaching the server. It only stops the tests, whose cleanup then stops the
    // server.
    platform::apart(&mut Command::new("sh"))
        .args(["-c", LAUNCHER, "sh"])
        .args([directory, server, &configuration_file(directory)])
        .args(args)
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors)
        .spawn()
        .map_err(Error::io("sh"))
}

/// Kills a server that was [launched](launch) in `directory`, and waits for it to exit.
pub(crate) fn kill(mut child: Child, directory: &Path) -> std::io::Result<()> {
    child.kill().and_then(|()| child.wait())?;
    // The file is missing if the server never started.
    let _ = fs::remove_file(directory.join("pid"));
    Ok(())
}

pub(crate) fn configuration_file(directory: &Path) -> PathBuf {
    directory.join("conf")
}

pub(crate) fn read_log(directory: &Path) -> String {
    fs::read_to_string(log_file(directory)).unwrap_or_else(|error| format!("no log: {error}"))
}

fn log_file(directory: &Path) -> PathBuf {
    directory.join("log")
}

#[derive(Debug)]
pub(crate) struct ProcessNode {
    server: PathBuf,
    directory: PathBuf,
    pub(crate) addr: SocketAddr,
    pub(crate) access: Access,
    /// The rules from [`NEWER_RIGHTS`] that this server has accepted.
    extra_rules: Vec<String>,
    child: Mutex<Option<Child>>,
}

impl ProcessNode {
    /// Starts a server on a free port and waits until it responds.
    pub(crate) async fn start(server: &Path, access: Access) -> Result<Self, Error> {
        let directory = Run::current()?.new_directory()?;
        let mut node = Self {
            server: server.to_owned(),
            directory,
            addr: ([127, 0, 0, 1], 0).into(),
            access,
            extra_rules: Vec::new(),
            child: Mutex::new(None),
        };
        for _ in 0..PORT_TRIES {
            node.addr =
                free_loopback().ok_or_else(|| node.not_ready("no loopback port is free"))?;
            if node.try_start().await? {
                node.grant_newer_commands().await;
                return Ok(node);
            }
        }
        Err(node.not_ready("every port that was tried was already in use"))
    }

    pub(crate) fn socket(&self) -> PathBuf {
        access::socket(&self.directory)
    }

    /// Returns the URL that the test kit itself uses, with full permissions.
    pub(crate) fn url(&self) -> String {
        self.access.admin_url(self.addr, &self.directory)
    }

    /// Grants permission for each of the newer commands that this server supports.
    ///
    /// A server refuses to start if its configuration has an ACL rule for an unknown command. The
    /// rules are therefore tried at run time, and only the accepted ones are used for restarts.
    async fn grant_newer_commands(&mut self) {
        if matches!(self.access, Access::Open) {
            return;
        }
        for rule in NEWER_RIGHTS {
            let grant = ["ACL", "SETUSER", USER, rule];
            if query(&self.url(), &grant, READY_TIMEOUT).await.is_ok() {
                self.extra_rules.push(rule.to_owned());
            }
        }
    }

    pub(crate) fn location(&self) -> String {
        match self.child().as_ref() {
            Some(child) => format!("{}, process {}", self.addr, child.id()),
            None => format!("{}, no process", self.addr),
        }
    }

    /// Kills the process and waits for it to exit.
    pub(crate) fn crash(&self) -> Result<(), Error> {
        let Some(child) = self.child().take() else { return Ok(()) };
        kill(child, &self.directory).map_err(Error::io(&self.server))
    }

    /// Restarts the server on the same port, retrying if another program is briefly using the port.
    pub(crate) async fn restart(&self) -> Result<(), Error> {
        // A canceled restart may have left a server on the port.
        self.crash()?;
        let deadline = Instant::now() + READY_TIMEOUT;
        while !self.try_start().await? {
            if Instant::now() >= deadline {
                return Err(self.not_ready("cannot restart: another process is using the port"));
            }
            sleep(POLL_EVERY).await;
        }
        self.restore_extra_rules().await
    }

    /// Grants the newer commands again to a TLS server that has restarted.
    ///
    /// Such a server loads its users from the manual's ACL file, which lacks those rules. Other
    /// servers find them in their configuration.
    async fn restore_extra_rules(&self) -> Result<(), Error> {
        if !matches!(self.access, Access::Tls(_)) {
            return Ok(());
        }
        for rule in &self.extra_rules {
            let reply = query(&self.url(), &["ACL", "SETUSER", USER, rule], READY_TIMEOUT).await;
            reply.map_err(|error| self.not_ready(&format!("cannot grant `{rule}`: {error}")))?;
        }
        Ok(())
    }

    pub(crate) fn log(&self) -> String {
        read_log(&self.directory)
    }

    /// Starts the server and waits until it responds. Returns `false` if the port is in use.
    async fn try_start(&self) -> Result<bool, Error> {
        let old_length = fs::metadata(log_file(&self.directory)).map_or(0, |log| log.len());
        let pid = self.launch()?;
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            if self.has_exited()? {
                let log = self.log();
                let output = log.get(usize::try_from(old_length).unwrap_or(0)..);
                let is_taken = output.is_some_and(|it| it.contains("Address already in use"));
                self.crash()?;
                return if is_taken {
                    Ok(false)
                } else {
                    Err(self.not_ready("the server exited during startup"))
                };
            }
            if self.is_serving(pid).await {
                return Ok(true);
            }
            if Instant::now() > deadline {
                return Err(self.not_ready(&format!("no reply within {READY_TIMEOUT:?}")));
            }
            sleep(POLL_EVERY).await;
        }
    }

    fn launch(&self) -> Result<u32, Error> {
        let file = configuration_file(&self.directory);
        let text = self.access.configuration(self.addr, &self.directory, &self.extra_rules);
        fs::write(&file, text).map_err(Error::io(&file))?;
        let child = launch(&self.server, &self.directory, &[])?;
        let pid = child.id();
        *self.child() = Some(child);
        Ok(pid)
    }

    /// Returns whether the process `pid`, rather than some other server, is responding on the port.
    async fn is_serving(&self, pid: u32) -> bool {
        let reply = query(&self.url(), &["INFO", "server"], READY_TIMEOUT).await;
        let info = reply.and_then(|value| Ok(redis::from_redis_value::<String>(value)?));
        info.is_ok_and(|info| info.lines().any(|line| line == format!("process_id:{pid}")))
    }

    fn has_exited(&self) -> Result<bool, Error> {
        match self.child().as_mut() {
            Some(child) => Ok(child.try_wait().map_err(Error::io(&self.server))?.is_some()),
            None => Ok(true),
        }
    }

    /// Pauses or resumes the server by calling `send_signal` with its PID.
    pub(crate) fn signal(&self, send_signal: fn(u32) -> std::io::Result<()>) -> Result<(), Error> {
        let sent = self.child().as_ref().map_or(Ok(()), |child| send_signal(child.id()));
        sent.map_err(Error::io(&self.server))
    }

    fn not_ready(&self, problem: &str) -> Error {
        Error::NotReady { node: self.location(), problem: problem.to_owned(), log: self.log() }
    }

    fn child(&self) -> MutexGuard<'_, Option<Child>> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ProcessNode {
    fn drop(&mut self) {
        // If either step fails, the reaper kills the server and removes the directory later.
        let _ = self.crash();
        let _ = fs::remove_dir_all(&self.directory);
    }
}
