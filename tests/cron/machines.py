"""Starts and kills the nodes and hosts of the cron test."""

import os
import re
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from scenario import HOSTS, SUCCESS, TIME_LIMIT, TTL, Job, Uptime, utc

HERE = Path(__file__).resolve().parent
MANUAL = HERE.parents[1] / "docs/servers.md"
# The kernel kills these processes if the test dies without cleaning up.
DIE_WITH_PARENT = ["setpriv", "--pdeathsig", "KILL"]
UNSHARE = ["unshare", "--uts", "--pid", "--mount", "--mount-proc", "--fork", "--kill-child"]
# Hides this machine's own crontabs and cron's PID file, starts the services, and then makes cron the
# init process.
BOOT = """
hostname "$1"
for directory in /run /dev/shm /var/spool/cron/crontabs; do mount -t tmpfs tmpfs "$directory"; done
mount --bind "$2/cron.d" /etc/cron.d
mount --bind "$2/empty" /etc/crontab
sh "$2/services" "$3"
exec cron -f
"""

T = TypeVar("T")


class SetupError(Exception):
    """The test could not create the situation that it is meant to check."""


def wait_for(what: str, find: Callable[[], T | None], seconds: float = 30) -> T:
    deadline = time.monotonic() + seconds
    while not (found := find()):
        if time.monotonic() > deadline:
            raise SetupError(f"timed out waiting for {what}")
        time.sleep(0.2)
    return found


def from_manual(pattern: str) -> str:
    match = re.search(pattern, MANUAL.read_text(), re.DOTALL)
    if not match:
        raise SetupError(f"{MANUAL} has nothing that matches {pattern}")
    return match[1]


class Node:
    """A Redis server with the settings and the ACL user from the manual."""

    def __init__(self, directory: Path, password: str) -> None:
        self.data, self.config = directory / "data", directory / "redis.conf"
        self.process: subprocess.Popen[bytes] | None = None
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.port: int = listener.getsockname()[1]
        directory.mkdir()
        settings = from_manual(r"### A new, dedicated server.*?```text\n(.*?)```")
        self.url = f"redis://quorlock:{password}@127.0.0.1:{self.port}"
        permissions = from_manual(r"rights='(.*?)'")
        self.config.write_text(
            f"{settings}bind 127.0.0.1\nport {self.port}\ndir {self.data}\n"
            f"logfile {directory}/log\nuser default off ~* &* +@all\n"
            f"user quorlock on >{password} {permissions}\n"
        )

    def start(self) -> None:
        self.data.mkdir(exist_ok=True)
        command = [*DIE_WITH_PARENT, "redis-server", str(self.config)]
        self.process = subprocess.Popen(command, start_new_session=True)
        wait_for(f"the node on port {self.port}", self.is_listening)

    def is_listening(self) -> bool:
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", self.port)) == 0

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def erase(self) -> None:
        shutil.rmtree(self.data)


def create_nodes(directory: Path) -> list[Node]:
    """Configures three nodes, and writes the `quorlock.toml` for their clients."""
    password = secrets.token_hex(32)
    nodes = [Node(directory / f"node-{number}", password) for number in (1, 2, 3)]
    urls = ", ".join(f'"redis://127.0.0.1:{node.port}"' for node in nodes)
    (directory / "quorlock.toml").write_text(
        f'nodes = [{urls}]\nusername = "quorlock"\npassword = "{password}"\n'
        f'ttl = "{TTL}s"\ntime_limit = "{TIME_LIMIT}s"\n'
    )
    return nodes


class Host:
    """A set of namespaces with its own host name, crontab and cron daemon."""

    def __init__(self, name: str, directory: Path, jobs: list[Job], nodes: list[Node]) -> None:
        self.name, self.directory = name, directory / name
        self.process: subprocess.Popen[bytes] | None = None
        self.uptimes: list[Uptime] = []
        (self.directory / "cron.d").mkdir(parents=True)
        (self.directory / "empty").touch()
        lines = ["TZ=UTC", 'MAILTO=""', f"QUORLOCK_CONFIG={directory}/quorlock.toml"]
        lines += [line for job in jobs for line in self.crontab_lines(job, directory)]
        (self.directory / "cron.d/jobs").write_text("\n".join(lines) + "\n")
        services = [self.service_line(job, directory, nodes) for job in jobs if job.is_shared]
        (self.directory / "services").write_text("\n".join(services) + "\n")

    def service_line(self, job: Job, directory: Path, nodes: list[Node]) -> str:
        """Returns a shell command that starts a service. `$1` is its catch-up limit."""
        # The final `exit` keeps the shell alive, so that the service is the job's grandparent.
        command = (
            "QUORLOCK_SCHEDULED_AT=$(date -ud @$DUE +%FT%TZ) "
            f"{directory}/job {directory}/jobs.log {job.name} {job.seconds} "
            "exit:$((DUE / 60 % 2 * 5)); exit $?"
        )
        words = [f"{directory}/service", "schedule", *(node.url for node in nodes)]
        words += ["--resource", job.name, "--label", self.name, "--schedule", job.schedule]
        words += ["--ttl", f"{TTL}000", "--time-limit", f"{TIME_LIMIT}000", "--command", command]
        return f'{shlex.join(words)} --catch-up "$1" >>{self.directory}/output 2>&1 &'

    def crontab_lines(self, job: Job, directory: Path) -> list[str]:
        is_spared = job.bad_host not in (None, self.name)
        options = f'--schedule "{job.schedule}"' if job.is_scheduled else "--no-wait"
        command = (
            f"{'sleep 3; ' if is_spared else ''}{directory}/quorlock run {options} {job.name} -- "
            f"{directory}/job {directory}/jobs.log {job.name} {job.seconds} "
            f"{SUCCESS if is_spared else job.ending} >>{self.directory}/output 2>&1"
        )
        triggers = [job.schedule]
        if job.is_daily:
            # This later start must find that the day's run is done.
            triggers.append(utc(3600 * int(job.hour) + 60 * (int(job.minute) + 3), "%M %H * * *"))
        return [f"{trigger} root {command}" for trigger in triggers]

    def boot(self) -> None:
        if self.process:
            return
        # At the first boot, the latest run was due before the test began.
        catch_up = "60000" if self.uptimes else "0"
        script = ["sh", "-ec", BOOT, "boot", self.name, str(self.directory), catch_up]
        environment = {"PATH": os.environ["PATH"], "TZ": "UTC"}
        command = [*DIE_WITH_PARENT, *UNSHARE, *script]
        with (self.directory / "console").open("a") as console:
            self.process = subprocess.Popen(
                command, env=environment, stdout=console, stderr=console, start_new_session=True
            )
        wait_for(f"cron on {self.name}", self.has_cron)
        self.uptimes.append(Uptime(self.name, time.time()))

    def init_pid(self) -> int | None:
        if not self.process or self.process.poll() is not None:
            return None
        found = subprocess.run(["pgrep", "-P", str(self.process.pid)], capture_output=True)
        return int(found.stdout) if found.stdout else None

    def has_cron(self) -> bool:
        pid = self.init_pid()
        return pid is not None and Path(f"/proc/{pid}/comm").read_text() == "cron\n"

    def kill(self) -> None:
        """Kills the init process, which makes the kernel send SIGKILL to all the others."""
        if not self.process:
            return
        if pid := self.init_pid():
            os.kill(pid, signal.SIGKILL)
        else:
            self.process.kill()
        if self.uptimes:
            self.uptimes[-1].killed = min(self.uptimes[-1].killed, time.time())
        self.process.wait()
        self.process = None


def create_hosts(directory: Path, jobs: list[Job], nodes: list[Node]) -> dict[str, Host]:
    shutil.copy(HERE / "job", directory)
    (directory / "jobs.log").touch()
    return {name: Host(name, directory, jobs, nodes) for name in HOSTS}
