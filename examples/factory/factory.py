"""Factory: starts a node, three workers and four gateways, each with a token for only the rights that it needs."""

import os
import re
import secrets
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Any

from multibeam import sign_token

HERE = Path(__file__).resolve().parent
BINARY = os.environ.get("MULTIBEAM", HERE.parents[1] / "target/debug/multibeam")


class Factory(ExitStack):
    """Starts processes, and stops them in reverse order at the end of a `with` block."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self.database = folder / "readings.db"
        self.secret = secrets.token_urlsafe(32)
        self.server = ""

    def start_node(self) -> None:
        key = self.folder / "secret.key"
        key.write_text(self.secret)
        files = ["--config", HERE / "multibeam.toml", "--token-key", key, "--data-dir", self.folder]
        ports = ["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"]
        node = self.start([BINARY, "serve", *files, *ports, "--log-level", "warn"], stdout=subprocess.PIPE)
        for line in node.stdout or ():
            if found := re.match(r"\s*clients +(\S+)", line):
                self.server = found[1]
                return
        raise RuntimeError("the node exited before it was ready")

    def start_gateway(self, name: str, script: str = "gateway.py") -> subprocess.Popen[str]:
        token = self.token(name, publish=["telemetry.${sub}"], subscribe=["command.${sub}"])
        return self.start([sys.executable, "-u", HERE / script, self.server, name], token)

    def start_worker(self, name: str, stdout: IO[str] | None = None) -> subprocess.Popen[str]:
        token = self.token(name, publish=["command.*"], subscribe=["telemetry.*", "$group.workers"])
        return self.start([sys.executable, "-u", HERE / "worker.py", self.server, name, self.database], token, stdout)

    def token(self, name: str, publish: list[str], subscribe: list[str]) -> str:
        return sign_token(self.secret, name, publish=publish, subscribe=subscribe, lifetime=24 * 3600)

    def start(self, command: list[Any], token: str = "", stdout: IO[str] | int | None = None) -> subprocess.Popen[str]:
        # With a process group of its own, the process does not get the Ctrl-C of the terminal.
        environment = {**os.environ, "MULTIBEAM_TOKEN": token}
        process = subprocess.Popen(command, env=environment, stdout=stdout, text=True, process_group=0)
        self.enter_context(process)
        self.callback(process.terminate)
        return process


def main() -> None:
    for stop in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(stop, signal.default_int_handler)
    with suppress(KeyboardInterrupt), tempfile.TemporaryDirectory() as folder, Factory(Path(folder)) as factory:
        factory.start_node()
        workers = [factory.start_worker(f"worker-{number}") for number in (1, 2, 3)]
        for name in ("press", "lathe", "oven"):
            factory.start_gateway(name)
        factory.start_gateway("mill", "mqtt_gateway.py")
        print(f"The readings are stored in {factory.database}. Ctrl-C stops everything.")
        print(f"To see the other workers take over from worker-1, run: kill -9 {workers[0].pid}", flush=True)
        signal.pause()


if __name__ == "__main__":
    main()
