"""A folder that stands for a machine with Choria, on which the real script runs."""

import base64
import functools
import json
import os
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
SCRIPT = HERE.parents[2] / "src/site/init/image/quartermaster-rescue"
DAY = 86400
NOW = int(time.time())
ROOT = tempfile.TemporaryDirectory()

# The script finds no other programs.
PROGRAMS = "base64 bash cat cp cut date dd flock grep head mkdir mv od realpath rm sed sha256sum sort tail timeout touch tr"
for program in PROGRAMS.split():
    Path(ROOT.name, program).symlink_to(shutil.which(program))

FAILED = "ActiveState=failed ExecMainExitTimestampMonotonic=20"
UNITS = {
    "running": "ActiveState=active",
    "unprivileged": "ActiveState=active User=choria",
    "stopped": "ActiveState=inactive",
    "stopped with an error": f"{FAILED} ActiveExitTimestampMonotonic=19",
    "crashed": f"{FAILED} ActiveExitTimestampMonotonic=21",
    "disabled": f"{FAILED} ActiveExitTimestampMonotonic=21 UnitFileState=disabled",
    "restarting": "ActiveState=activating SubState=auto-restart",
    "missing": "ActiveState=inactive LoadState=not-found",
}


class Broker:
    """Without a greeting it is a load balancer, and with None its port is closed."""

    def __init__(self, greeting=b"INFO {}\r\n"):
        self.greeting = greeting
        self.socket = socket.socket()
        self.socket.bind(("127.0.0.1", 0))
        self.port = self.socket.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        if greeting is not None:
            self.socket.listen()
            threading.Thread(target=self.serve, daemon=True).start()

    def serve(self):
        while True:
            with self.socket.accept()[0] as client:
                client.sendall(self.greeting)


BROKER = Broker()
CLOSED = Broker(None)
UP = BROKER.address
DOWN = CLOSED.address


def jwt(claims):
    return "e30." + base64.urlsafe_b64encode(json.dumps(claims).encode()).decode().rstrip("=") + ".c2ln"


@functools.cache
def certificate(days):
    command = f"openssl req -x509 -newkey ed25519 -nodes -keyout key.pem -subj /CN=991231235959Z -days {days}"
    return subprocess.run(command.split(), cwd=ROOT.name, capture_output=True, text=True, check=True).stdout


class Machine:
    """Its credentials last 90 days, and its clock is `day` days ahead. `link` is what Choria's connection does."""

    def __init__(self, link="never", unit="running", day=0, own=UP, days=None, token=(), image=(), extra="", **variables):
        self.root = Path(tempfile.mkdtemp(dir=ROOT.name))
        self.etc = self.root / "etc choria"
        self.config = self.etc / "server.conf"
        self.status = self.root / "status.json"
        self.link = link
        self.day = day
        self.variables = variables
        self.clock = NOW
        self.log = ""
        self.set_unit(unit)

        self.write("provisioning.jwt", jwt({"cht": '{"?>>\\', "chpd": True, "chu": UP, **dict(image)}))
        self.write("policies/default.policy", "old policy")
        if days:
            self.write("ssl/certificate.pem", certificate(days) + certificate(20000))
            self.write("ssl/private.pem", "old key")
            security = f"provider=file\nplugin.security.file.certificate={self.etc}/ssl/certificate.pem"
        else:
            self.write("server.jwt", jwt({"exp": NOW + 90 * DAY, **dict(token)}))
            self.write("server.seed", "old key")
            security = f"provider=choria\nplugin.security.choria.token_file={self.etc}/server.jwt"

        self.settings = (
            f"plugin.choria.server.provision=false\nplugin.choria.middleware_hosts={own}\n"
            f" plugin.choria.status_file_path = {self.status} \nplugin.security.{security}\n{extra}"
        )
        if link == "with the last configuration":
            self.report(UP)
        self.configure()
        if link == "before the boot":
            self.report(UP)

    def write(self, name, text):
        file = self.etc / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(0o640)
        self.clock += 30
        os.utime(file, (self.clock, self.clock))

    def configure(self):
        self.write(self.config, f"# written at {self.clock}\n{self.settings}")

    def report(self, broker, uptime=600):
        status = {"uptime": uptime, "connected_server": broker, "provisioning_mode": False, "stats": {"total": 0}}
        status["certificate_expires"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(NOW + 90 * DAY))
        self.write(self.status, json.dumps(status))

    def half_provision(self):
        (self.etc / "server.jwt").unlink(missing_ok=True)
        for name in ["server.seed", "ssl/private.pem", "ssl/csr.pem", "ssl/certificate.pem", "policies/new.policy"]:
            self.write(name, "new")

    def set_unit(self, state):
        (self.root / "unit").write_text(UNITS[state].replace(" ", "\n"))

    def is_running(self):
        return (self.root / "unit").read_text().strip() == UNITS["running"]

    def was_restarted(self):
        return (self.root / "starts").exists()

    def is_in_rescue(self):
        return (self.root / "state/saved").exists()

    def reboot(self):
        shutil.rmtree(self.root / "run", ignore_errors=True)
        self.set_unit("running")

    def files(self):
        files = filter(Path.is_file, self.etc.rglob("*"))
        return {str(file.relative_to(self.etc)): (file.read_text(), file.lstat().st_mode) for file in files}

    def run(self, kill_at=0):
        """One check. Returns its exit code."""
        if self.config.exists() and self.link in ("up", "down", "brief"):
            self.report("" if self.link == "down" else UP, 0 if self.link == "brief" else 600)

        environment = {
            "PATH": ROOT.name,
            "BASH_ENV": HERE / "stand-ins.bash",
            "MACHINE": self.root,
            "KILL_AT": kill_at,
            "NOW": NOW + self.day * DAY,
            "SYNCHRONIZED": "no",
            "QM_RESCUE_CONFIG": self.config,
            "QM_RESCUE_STATE": self.root / "state",
            "QM_RESCUE_RUNTIME": self.root / "run",
            "QM_RESCUE_DNS": DOWN.replace(":", "/"),
            "QM_RESCUE_AFTER": 1,
            "QM_RESCUE_WAIT": 1,
            **self.variables,
        }
        environment = {name: str(value) for name, value in environment.items()}
        done = subprocess.run([SCRIPT], env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        self.log += done.stderr
        assert "command not found" not in done.stderr and "unbound variable" not in done.stderr, done.stderr
        return done.returncode

    def checks_until_change(self, most):
        """The number of checks until the configuration goes or comes back, or None."""
        had_config = self.config.exists()
        for number in range(1, most + 1):
            assert self.run() == 0, self.log
            if self.config.exists() != had_config:
                return number
        return None
