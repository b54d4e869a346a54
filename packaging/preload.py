#!/usr/bin/env python3
"""Runs an unchanged Python helper without starting Python for each server.

    helper: /usr/lib/quartermaster/preload.py /opt/helpers/helper.py --site london
    helper_protocol: provider

This process imports the helper's libraries and never runs the helper's own code. Each call is a fork that does.
"""

from __future__ import annotations

import ast
import atexit
import builtins
import contextlib
import ctypes
import gc
import importlib
import io
import json
import os
import select
import signal
import sys
import time
import traceback
import types
from typing import Any, NoReturn

ALWAYS_SENT = ["identity", "csr", "ed25519_pubkey", "inventory", "jwt"]
TYPES = {"identity": "string", "inventory": "string", "dry_run": "bool"}
ATTRS = {name: {"type": TYPES.get(name, "any")} for name in [*ALWAYS_SENT, "machine", "dry_run"]}
SCHEMA = {
    "name": "preloaded-helper",
    "version": "1",
    "protocol": "1",
    "actions": {"provision": {"attrs": ATTRS, "outputs": {"type": "any"}}},
    "x_extensions": {"cancel": True},
}
# The host's limit for a line, less the rest of an answer.
MAX_REPLY = (16 << 20) - 100
# Seconds between SIGTERM and SIGKILL.
GRACE = 1.0
# Seconds for which a process of the helper may finish the reply after the helper has exited.
PIPE_GRACE = 0.2
CHUNK = 1 << 16
# Bytes of the last line on standard error that a failure quotes.
MAX_LINE = 500
PR_SET_CHILD_SUBREAPER = 36


class CallError(Exception):
    """Its message never quotes the helper's standard output, which may have keys."""

    def __init__(self, message: str, code: str = "execute_failed") -> None:
        super().__init__(message)
        self.code = code


def read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def only_defines(statement: ast.stmt) -> bool:
    """Whether a statement can't change what later imports mean."""
    if isinstance(statement, (ast.FunctionDef, ast.ClassDef)):
        return True
    if isinstance(statement, ast.Assign):
        is_plain = all(isinstance(target, ast.Name) for target in statement.targets)
        return is_plain and not any(isinstance(node, ast.Call) for node in ast.walk(statement))
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def import_libraries(source: bytes, seen: set[str]) -> bool:
    """Imports up to the first statement that does something, and returns False if there is one."""
    for statement in ast.parse(source).body:
        if isinstance(statement, ast.Import):
            names = [alias.name for alias in statement.names]
        elif isinstance(statement, ast.ImportFrom) and statement.module and not statement.level:
            names = [statement.module]
        elif only_defines(statement):
            continue
        else:
            return False

        if not all(import_library(name, seen) for name in names):
            return False
    return True


def import_library(name: str, seen: set[str]) -> bool:
    """Modules beside the helper may keep state or be replaced, so only their libraries are imported."""
    package = os.path.join(sys.path[0], name.partition(".")[0])
    if os.path.isdir(package):
        # Its modules could do anything.
        return False

    path = f"{package}.py"
    if not os.path.isfile(path):
        importlib.import_module(name)
    elif path not in seen:
        seen.add(path)
        return import_libraries(read(path), seen)
    return True


class Helper:
    """The helper's file, compiled again whenever it differs."""

    def __init__(self, path: str) -> None:
        self.path = os.path.abspath(path)
        self.source: bytes | None = None
        self.code: types.CodeType | None = None

    def refresh(self) -> None:
        try:
            source = read(self.path)
        except OSError as error:
            raise CallError(f"could not read {self.path}: {error.strerror}") from error
        if source == self.source:
            return

        sys.path[0] = os.path.dirname(os.path.realpath(self.path))
        importlib.invalidate_caches()
        self.source, self.code = source, None
        # The run meets the same error, and reports it.
        with contextlib.suppress(Exception, SystemExit):
            self.code = compile(source, self.path, "exec", dont_inherit=True)
            import_libraries(source, set())

        sys.stdout.flush()
        # Otherwise the collector of each fork would touch, and so copy, all that is loaded.
        gc.freeze()

    def run(self) -> int:
        """Runs it as the main program, and returns its exit status."""
        main = sys.modules["__main__"] = types.ModuleType("__main__")
        main.__dict__.update(__file__=self.path, __builtins__=builtins)
        try:
            exec(self.code or compile(self.source or b"", self.path, "exec", dont_inherit=True), main.__dict__)  # noqa: S102
        except SystemExit as ended:
            if ended.code is None or isinstance(ended.code, int):
                return (ended.code or 0) & 0xFF
            print(ended.code, file=sys.stderr)
            return 1
        except BaseException:  # noqa: BLE001
            traceback.print_exc()
            return 1
        return 0


def finish_like_python() -> None:
    """What a program can notice of the interpreter's exit. The rest takes longer than most helpers."""
    if "threading" in sys.modules:
        sys.modules["threading"]._shutdown()
    atexit._run_exitfuncs()

    # A stream of the helper's own making may need its variables.
    flush([sys.stdout, sys.stderr])

    # This closes the files that it has left open, and deletes its temporary ones.
    sys.modules["__main__"].__dict__.clear()
    files = [it for it in gc.get_objects() if isinstance(it, (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom))]
    flush([*files, sys.stdout, sys.__stdout__, sys.stderr])


def flush(streams: list[Any]) -> None:
    for stream in streams:
        # It may be closed or detached.
        with contextlib.suppress(Exception):
            stream.flush()


def kill_leftovers() -> None:
    """Kills all children. As the subreaper, this process inherits those that a run has left behind."""
    with contextlib.suppress(ChildProcessError):
        while True:
            os.waitpid(-1, os.WNOHANG)
            for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
                # This fails for the processes that are no children.
                with contextlib.suppress(OSError):
                    if os.waitpid(pid, os.WNOHANG) == (0, 0):
                        os.kill(pid, signal.SIGKILL)
                        os.waitpid(pid, 0)


def parse_reply(output: bytes) -> dict[str, Any]:
    if not output.strip():
        raise CallError("zero bytes received from the helper")
    try:
        reply = json.loads(output.decode())
    except (ValueError, RecursionError):
        reply = None
    if not isinstance(reply, dict):
        raise CallError("the reply is not one JSON object: write only the reply to stdout, and logs to stderr")
    return reply


def read_available(stdout: io.FileIO, output: bytearray) -> bool:
    """Returns False at the end of the file."""
    while chunk := stdout.read(CHUNK):
        output += chunk
        if len(output) > MAX_REPLY:
            raise CallError(f"the helper wrote more than {MAX_REPLY} bytes to standard output")
    return chunk is None


def read_rest(stdout: io.FileIO, output: bytearray) -> None:
    deadline = time.monotonic() + PIPE_GRACE
    while read_available(stdout, output):
        with contextlib.suppress(CallError):
            parse_reply(bytes(output))
            return
        left = deadline - time.monotonic()
        if left <= 0 or not select.select([stdout], [], [], left)[0]:
            return


class Log:
    """Passes the standard error of a run on, and keeps its end."""

    def __init__(self, pipe: io.FileIO) -> None:
        os.set_blocking(pipe.fileno(), False)
        self.pipe = pipe
        self.end = b""

    def pass_on(self) -> bool:
        """Returns False at the end of the file."""
        chunk = self.pipe.read(CHUNK)
        if chunk:
            sys.stderr.buffer.write(chunk)
            sys.stderr.buffer.flush()
            self.end = (self.end + chunk)[-CHUNK:]
        return chunk != b""

    def explain(self, error: CallError) -> CallError:
        self.pass_on()
        line = self.end.rstrip().rpartition(b"\n")[2][:MAX_LINE].decode(errors="replace")
        return CallError(f"{error}; last line on standard error: {line}", error.code) if line else error


class Provider:
    """Answers one call at a time."""

    def __init__(self, helper: Helper) -> None:
        self.helper = helper
        self.unread = b""
        self.requests: list[dict[str, Any]] = []
        self.is_open = True

        # Whatever a library prints must not reach the host as an answer.
        self.input, self.output = os.dup(0), open(os.dup(1), "wb")  # noqa: SIM115
        with open(os.devnull) as nothing:
            os.dup2(nothing.fileno(), 0)
        os.dup2(2, 1)

        self.exits, self.exits_writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self.exits_writer, warn_on_full_buffer=False)
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)

    def receive(self) -> None:
        chunk = os.read(self.input, CHUNK)
        self.is_open = bool(chunk)
        *lines, self.unread = (self.unread + chunk).split(b"\n")
        self.requests.extend(json.loads(line) for line in lines if line.strip())

    def serve(self) -> None:
        while self.is_open or self.requests:
            if not self.requests:
                self.receive()
                continue

            request = self.requests.pop(0)
            if "id" in request:
                self.output.write(self.answer(request) + b"\n")
                self.output.flush()
            if request.get("method") == "shutdown":
                return

    def answer(self, request: dict[str, Any]) -> bytes:
        try:
            result = self.result(request)
            return json.dumps({"id": request["id"], "result": result}, ensure_ascii=False, allow_nan=False).encode()
        except CallError as failure:
            error = {"code": failure.code, "message": str(failure)}
        except ValueError:
            error = {"code": "execute_failed", "message": "the reply has a value that JSON does not allow"}
        return json.dumps({"id": request["id"], "error": error}).encode()

    def result(self, request: dict[str, Any]) -> dict[str, Any]:
        method, params = request.get("method"), request.get("params")
        if method == "describe":
            return {"schema": SCHEMA}
        if method in ("configure", "shutdown"):
            return {}
        if method != "execute":
            raise CallError("no such method", "unknown_method")
        if not isinstance(params, dict) or not isinstance(params.get("attrs"), dict):
            raise CallError("`params` should be an object with `attrs`", "invalid_request")
        if params.get("action") != "provision":
            raise CallError("the only action is `provision`", "unknown_action")

        server = {**dict.fromkeys(ALWAYS_SENT), **params["attrs"]}
        text = json.dumps(server, ensure_ascii=False, separators=(",", ":")).encode()
        return {"outputs": self.run_once(request["id"], text)}

    def run_once(self, call: int, text: bytes) -> dict[str, Any]:
        self.helper.refresh()
        its_stdin, stdin = os.pipe()
        stdout, its_stdout = os.pipe()
        stderr, its_stderr = os.pipe()
        its_pipes = [its_stdin, its_stdout, its_stderr]
        pid = os.fork()
        if pid == 0:
            self.become_helper(its_pipes, [stdin, stdout, stderr])

        for descriptor in its_pipes:
            os.close(descriptor)
        with io.FileIO(stdin, "w") as writer, io.FileIO(stdout) as reader, io.FileIO(stderr) as errors:
            log = Log(errors)
            try:
                return parse_reply(self.follow(call, pid, text, (writer, reader), log))
            except CallError as error:
                raise log.explain(error) from None
            finally:
                kill_leftovers()
                log.pass_on()

    def become_helper(self, pipes: list[int], others: list[int]) -> NoReturn:
        status = 1
        try:
            os.setpgid(0, 0)
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            for number, pipe in enumerate(pipes):
                os.dup2(pipe, number)
            for descriptor in [*pipes, *others, self.input, self.output.fileno(), self.exits, self.exits_writer]:
                os.close(descriptor)

            returned = self.helper.run()
            finish_like_python()
            status = returned
        finally:
            os._exit(status)

    def is_cancelled(self, call: int) -> bool:
        cancelled = [request["params"]["id"] for request in self.requests if request.get("method") == "x/cancel"]
        return call in cancelled or not self.is_open

    def follow(self, call: int, pid: int, text: bytes, pipes: tuple[io.FileIO, io.FileIO], log: Log) -> bytes:
        """Gives the run its input, and returns its output once it has exited with status 0."""
        stdin, stdout = pipes
        os.set_blocking(stdin.fileno(), False)
        os.set_blocking(stdout.fileno(), False)
        output = bytearray()
        sources: list[Any] = [stdout, log.pipe, self.exits, self.input]

        while True:
            if self.is_cancelled(call):
                self.stop(pid)
                raise CallError("the helper was stopped", "cancelled")

            readable, writable, _ = select.select(sources, [] if stdin.closed else [stdin], [])
            if self.input in readable:
                self.receive()
            if writable:
                try:
                    text = text[stdin.write(text) or 0 :]
                except BrokenPipeError:
                    text = b""
                if not text:
                    stdin.close()

            if stdout in readable and not read_available(stdout, output):
                sources.remove(stdout)
            if log.pipe in readable and not log.pass_on():
                sources.remove(log.pipe)

            ended, status = self.poll(pid) if self.exits in readable else (0, 0)
            if not ended:
                continue
            if os.WIFSIGNALED(status):
                raise CallError(f"the helper was killed by signal {os.WTERMSIG(status)}")
            if status:
                raise CallError(f"the helper exited with status {os.WEXITSTATUS(status)}")
            read_rest(stdout, output)
            return bytes(output)

    def poll(self, pid: int) -> tuple[int, int]:
        os.read(self.exits, CHUNK)
        return os.waitpid(pid, os.WNOHANG)

    def stop(self, pid: int) -> None:
        """Gives the run some time to end by itself."""
        with contextlib.suppress(OSError):
            os.killpg(pid, signal.SIGTERM)

        deadline = time.monotonic() + GRACE
        while select.select([self.exits], [], [], max(0, deadline - time.monotonic()))[0]:
            ended, _ = self.poll(pid)
            if ended:
                return


def main() -> None:
    del sys.argv[0]
    if sys.argv[-1:] == ["schema"]:
        print(json.dumps(SCHEMA))
        return
    if not sys.argv or sys.stdin.isatty():
        sys.exit(__doc__)

    for name in [name for name in os.environ if name.startswith("X_PROVIDER_")]:
        del os.environ[name]
    Provider(Helper(sys.argv[0])).serve()


if __name__ == "__main__":
    # The forks replace `__main__`, and this module must outlive that.
    sys.modules["quartermaster_preload"] = sys.modules["__main__"]
    main()
