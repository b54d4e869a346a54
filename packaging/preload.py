#!/usr/bin/env python3
"""Runs an unchanged Python helper without starting Python for each server. It needs Python 3.6 or later.

    helper: /usr/lib/quartermaster/preload.py /opt/helpers/helper.py --site london
    helper_protocol: provider

This process answers the host. It starts the helper's interpreter on this file as the loader, which imports the
installed libraries and forks for each run. The loader is replaced when a file that it has read changes.
"""

import _ast
import _io
import _weakref
import atexit
import gc
import marshal
import os
import sys
import time

STDLIB = os.path.dirname(os.__file__)
PRELOADS = sys.argv[0] == "-c" and sys.argv[2] != ""
if not PRELOADS:  # The helper only finds built-in modules loaded, so the site's own may have any other name.
    sys.path.sort(key=lambda folder: not folder.startswith(STDLIB))
    import contextlib
    import ctypes
    import json
    import select
    import shutil
    import signal
    import subprocess
    from typing import Any

ALWAYS_SENT = ["identity", "csr", "ed25519_pubkey", "inventory", "jwt"]
TYPES = {"identity": "string", "inventory": "string", "dry_run": "bool"}
ATTRS = {name: {"type": TYPES.get(name, "any")} for name in [*ALWAYS_SENT, "machine", "dry_run"]}
SCHEMA = {"name": "preloaded-helper", "version": "1", "protocol": "1", "x_extensions": {"cancel": True},
          "actions": {"provision": {"attrs": ATTRS, "outputs": {"type": "any"}}}}
MAX_REPLY = (16 << 20) - 100  # The host's limit for a line, less the rest of an answer.
MAX_LINE = 500  # Bytes of the last line on standard error that a failure quotes.
GRACE = 1.0  # Seconds between SIGTERM and SIGKILL.
PIPE_GRACE = 0.2  # Seconds for which a process of the helper may finish the reply after the helper has exited.
CHUNK = 16 * os.sysconf("SC_PAGESIZE")  # What a pipe holds.
PR_SET_CHILD_SUBREAPER = 36
# As a script, this file would leave its syntax tree for each fork to free.
LOADER = "import sys\nwith open(sys.argv[1], 'rb') as file: code = compile(file.read(), file.name, 'exec')\nexec(code)"
# The collector leaves frozen objects alone, so that a fork doesn't copy them. Python 3.6 can't freeze.
freeze, unfreeze = getattr(gc, "freeze", gc.collect), getattr(gc, "unfreeze", gc.collect)


def read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def environment() -> "dict[bytes, bytes]":
    """The variables from before Python has changed its locale, without those that are meant for a provider."""
    pairs = [variable.partition(b"=") for variable in read("/proc/self/environ").split(b"\0")]
    return {name: value for name, _, value in pairs if name and not name.startswith(b"X_PROVIDER_")}


def stamp(path: str) -> object:
    """Changes with the file. With a final slash, it changes with the names of the modules in the folder."""
    try:
        status = os.stat(path)
        if path.endswith("/"):
            return status.st_ino, {name for name in os.listdir(path) if name.endswith(".py") or "." not in name}
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_ctime_ns


def is_installed(path: str) -> bool:
    return path.startswith((STDLIB, "<frozen ")) or "/site-packages" in path or "/dist-packages" in path


def import_libraries(path: str) -> None:
    """Runs the helper's imports, up to one of the site's own modules or a statement that does something else."""
    tree: Any = compile(read(path), path, "exec", _ast.PyCF_ONLY_AST)
    for statement in tree.body:
        value = statement.value if isinstance(statement, (_ast.Expr, _ast.Assign)) else None
        sets_only_names = all(type(target) is _ast.Name for target in vars(statement).get("targets", []))
        if sets_only_names and type(value).__name__ in ("Constant", "Str", "Num"):
            continue
        if not isinstance(statement, (_ast.Import, _ast.ImportFrom)) or vars(statement).get("level"):
            return

        for alias in statement.names:
            package = getattr(statement, "module", alias.name).partition(".")[0]
            spec = next(filter(None, (finder.find_spec(package, None) for finder in sys.meta_path)), None)
            files = [spec.origin] if spec and spec.has_location else spec and spec.submodule_search_locations
            # Before 3.8, Python doesn't tell which files a library reads, so only its own are loaded.
            if not all(is_installed(it) and (sys.version_info >= (3, 8) or "-packages" not in it) for it in map(str, files or [])):
                return
            statement.names, tree.body = [alias], [statement]
            exec(compile(tree, path, "exec"), {"__name__": "__main__"})  # noqa: S102


def load(path: str) -> "dict[str, object]":
    """Returns the stamps of all that was read. Fails if a fork would not be like a new process."""
    started, descriptors, is_loading = time.time(), os.listdir("/proc/self/fd"), True
    stamps = {it: stamp(it) for it in (folder if is_installed(folder) else f"{folder}/" for folder in sys.path)}

    def note(event: str, arguments: "tuple[Any, ...]") -> None:
        file = os.fsdecode(arguments[0]) if is_loading and event in ("open", "os.mkdir") and type(arguments[0]) is not int else ""
        if file and "/__pycache__" not in file and not file.startswith(("/proc/", "/dev/")):
            stamps.setdefault(file, stamp(file))

    getattr(sys, "addaudithook", id)(note)
    import_libraries(path)
    is_loading = False

    modules = [vars(module) for module in sys.modules.values() if type(module) is type(sys)]
    sources = {module["__file__"] for module in modules if module.get("__file__")} - {path}
    children = f"/proc/self/task/{os.getpid()}/children"
    is_alone = len(os.listdir("/proc/self/task")) == 1 and not (os.path.exists(children) and read(children))
    if not (is_alone and os.listdir("/proc/self/fd") == descriptors and os.read(0, 1) and all(map(is_installed, sources))):
        raise ImportError("a library keeps a thread, process or file open, reads the input, or imports one of your modules")

    mapped = {os.fsdecode(line[line.index(b"/") :]) for line in read("/proc/self/maps").splitlines() if b" /" in line}
    for file in filter(os.path.exists, sources | mapped | {sys.executable}):
        stamps[file] = os.stat(file).st_ctime < started and stamp(file)
    # What has changed meanwhile matches no later stamp.
    return {file: old if stamp(file) == old else False for file, old in stamps.items()}


def fork_runs(orders: int, stamps: str) -> None:
    """Reports the stamps, and then the ID and status of each run. Returns in each fork, with the pipes of its run."""
    print("ready", stamps, file=sys.__stdout__, flush=True)
    freeze()
    while True:
        pipes = os.read(orders, CHUNK // 16).split()
        pid = os.fork() if pipes else os._exit(0)
        if not pid:
            break
        status = os.waitpid(pid, 0)[1]
        os.write(1, b"%10d" % (os.WEXITSTATUS(status) or -os.WTERMSIG(status)))

    os.setpgid(0, 0)
    os.write(1, b"%10d" % os.getpid())
    for number, pipe in enumerate(pipes):
        os.dup2(os.open(pipe, os.O_WRONLY if number else os.O_RDONLY), number)
    os.closerange(3, orders + 1 + len(pipes))


def has_finalizers() -> bool:
    """Whether an object that is not frozen would run code when Python frees it."""
    objects = gc.get_objects()
    kinds = {kind for kind in set(map(type, objects)) if hasattr(kind, "__del__") and kind is not Ending}
    callbacks = [getattr(it.__callback__, "__code__", None) for it in objects if type(it) is _weakref.ref]
    has_callbacks = any(code and not is_installed(code.co_filename) for code in callbacks)
    return has_callbacks or any(not (isinstance(it, _io._IOBase) and it.closed) for it in objects if type(it) in kinds)


class Ending:
    """Python drops this after the threads and exit handlers of a successful run, and goes on to free all objects.
    That takes twice as long as the rest of the run, so it is left out if there is nothing to close or finalize."""

    def __del__(self) -> None:
        try:
            has_own_streams = sys.stdout is not sys.__stdout__ or sys.stderr is not sys.__stderr__
            if not has_own_streams and max(map(int, os.listdir("/proc/self/fd"))) <= 3 and not has_finalizers():
                sys.stdout.flush()
                sys.stderr.flush()
                os._exit(0)
        except (OSError, ValueError, AttributeError):
            pass  # Python decides whether this is an error.
        unfreeze()


def new_main(path: str) -> "dict[str, Any]":
    main = sys.modules["__main__"] = type(sys)("__main__")
    loader = sys.modules["_frozen_importlib_external"].SourceFileLoader("__main__", path)
    vars(main).update(__file__=path, __cached__=None, __loader__=loader, __builtins__=__builtins__, __annotations__={})
    return vars(main)


def run_helper() -> None:
    """Is the loader, and in each fork the helper."""
    orders, (stdin, probe) = os.dup(0), os.pipe()
    os.write(probe, b"\n")  # A library that reads the input takes this away.
    os.dup2(stdin, 0)
    os.closerange(stdin, probe + 1)

    del sys.argv[:2]
    path = os.path.join(os.getcwd(), sys.argv[0]) if sys.version_info >= (3, 9) else sys.argv[0]
    sys.path[0] = sys.path[0] or os.path.dirname(os.path.realpath(path))
    new_main(path)
    freeze()
    try:
        code, stamps = compile(read(path), path, "exec"), marshal.dumps(load(path), 2).hex()
    except BaseException as error:  # noqa: BLE001
        os.write(1, f"failed {error}\n".encode(errors="replace"))
        os._exit(1)

    may_end_early = not has_finalizers()
    fork_runs(orders, stamps)
    if "random" in sys.modules and not hasattr(os, "register_at_fork"):
        sys.modules["random"].seed()
    try:
        exec(code, new_main(path))  # noqa: S102
        vars(sys.modules["__main__"]).pop("__file__", None)
    except BaseException as error:
        may_end_early &= isinstance(error, SystemExit) and repr(error.code) in ("None", "0")
        # The hook gets the traceback without the loader's frames.
        hook, frames = sys.excepthook, error.__traceback__ and error.__traceback__.tb_next
        sys.excepthook = lambda kind, it, _: hook(kind, it.with_traceback(frames), frames)
        raise
    finally:
        atexit.register(id, Ending()) if may_end_early else unfreeze()


def failure(message: str, code: str = "execute_failed") -> "dict[str, Any]":
    return {"error": {"code": code, "message": message}}


def interpreter(helper: str) -> "tuple[list[str], bool]":
    """The command that runs the helper, and whether it is Python."""
    ours = [sys.executable, *os.fsdecode(read("/proc/self/cmdline")).split("\0")[1 : -len(sys.argv) - 1]]
    first = os.fsdecode(read(helper).partition(b"\n")[0])
    line = first[2:].strip() if first.startswith("#!") and os.access(helper, os.X_OK) else ""
    words = line.split()
    place = next((place for place, word in enumerate(words) if os.path.basename(word).startswith("python")), None)
    if words and ours == [shutil.which("python3")] and shutil.which(words[place or 0]):
        return line.split(None, 1), place is not None
    return ours + ([] if place is None else words[place + 1 :]), True


def kill_children(spared: int = 0) -> None:
    """As the subreaper, this process inherits what a run leaves behind, one generation at a time."""
    listing, has_more = f"/proc/self/task/{os.getpid()}/children", True
    while has_more:
        names, has_more = read(listing).decode().split() if os.path.exists(listing) else os.listdir("/proc"), False
        for pid in {int(name) for name in names if name.isdigit()} - {spared}:
            with contextlib.suppress(OSError):  # It is no child, or belongs to another user.
                if os.waitpid(pid, os.WNOHANG) == (0, 0):
                    os.kill(pid, signal.SIGKILL)
                    os.waitpid(pid, 0)
                has_more = True


class Loader:
    """The process that forks the runs. If it can't preload, each fork starts the interpreter."""

    def __init__(self, helper: str) -> None:
        self.place, self.stamps = os.path.realpath(helper), {helper: stamp(helper)}
        self.process: Any = None
        command, is_python = interpreter(helper)
        self.obstacle = self.start(command, sys.argv[1:]) if is_python else "its first line names no Python"
        if self.obstacle:
            print(f"[WARN] {helper} is started anew for each server: {self.obstacle}", file=sys.stderr, flush=True)
            self.start([sys.executable, "-I"], ["", *command, *sys.argv[1:]])

    def start(self, command: "list[str]", arguments: "list[str]") -> "str | None":
        """Returns what has kept it from loading."""
        kill_children()
        line, pipe = [*command, "-c", LOADER, __file__, *arguments], subprocess.PIPE
        self.process = subprocess.Popen(line, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, env=environment())
        word, _, rest = self.process.stdout.readline().strip().partition(b" ")
        if word != b"ready":
            return os.fsdecode(rest) if word == b"failed" and rest else "something prints or warns while it loads"
        self.stamps = {**marshal.loads(bytes.fromhex(rest.decode())), **self.stamps}
        return None

    def is_current(self, helper: str) -> bool:
        is_same = os.path.realpath(helper) == self.place and all(stamp(it) == old for it, old in self.stamps.items())
        return is_same and self.process.poll() is None

    def report(self) -> int:
        return int(self.process.stdout.raw.read(10) or -signal.SIGKILL)


class Run:
    """One fork, with its input and output."""

    def __init__(self, loader: Loader, text: bytes) -> None:
        (its_stdin, stdin), (self.stdout, its_stdout), (self.stderr, its_stderr) = os.pipe(), os.pipe(), os.pipe()
        os.set_blocking(stdin, False)
        self.loader, self.its_pipes, self.stdin = loader, [its_stdin, its_stdout, its_stderr], [stdin]
        self.text, self.output, self.log = text, bytearray(), b""
        self.status: int | None = None
        self.reply: Any = None
        loader.process.stdin.raw.write(b" ".join(b"/proc/%s/fd/%d" % (os.readlink(b"/proc/self"), it) for it in self.its_pipes))
        self.pid = loader.report()

    def exchange(self, others: "list[int]", seconds: "float | None") -> "list[Any]":
        """Waits until a pipe or one of the others is ready, serves the pipes, and returns what was readable."""
        reports = [self.loader.process.stdout] if self.status is None else []
        readable, writable, _ = select.select([self.stdout, self.stderr, *reports, *others], self.stdin, [], seconds)
        if writable:
            self.text = self.text[os.write(writable[0], self.text) :]
            if not self.text:
                os.close(self.stdin.pop())
        if self.stderr in readable:
            chunk = os.read(self.stderr, CHUNK)
            os.write(2, chunk)
            self.log = (self.log + chunk)[-CHUNK:]
        if self.stdout in readable:
            self.output += os.read(self.stdout, CHUNK)[: MAX_REPLY + 1 - len(self.output)]
        if self.loader.process.stdout in readable:
            self.status = self.loader.report()
        return readable

    def has_reply(self) -> bool:
        with contextlib.suppress(ValueError, RecursionError):
            self.reply = json.loads(self.output.decode())
        return isinstance(self.reply, dict)

    def finish(self) -> None:
        """Gives the run some time to end, or its processes to complete the reply. Then it kills them."""
        deadline = time.monotonic() + (GRACE if self.status is None else PIPE_GRACE)
        if self.status is None:
            with contextlib.suppress(OSError):
                os.killpg(self.pid, signal.SIGTERM)
        self.exchange([], 0)
        while time.monotonic() < deadline and not self.status and not (self.status == 0 and self.has_reply()):
            self.exchange([], PIPE_GRACE)

        kill_children(spared=0 if self.status is None else self.loader.process.pid)
        self.exchange([], 0)
        if self.log[-1:] not in b"\n":
            os.write(2, b"\n")  # The next line is about another server.
        for descriptor in [*self.stdin, self.stdout, self.stderr, *self.its_pipes]:
            os.close(descriptor)

    def fault(self) -> "str | None":
        if len(self.output) > MAX_REPLY:
            return f"the helper wrote more than {MAX_REPLY} bytes to standard output"
        if self.status:
            return f"the helper {'exited with status' if self.status > 0 else 'was killed by signal'} {abs(self.status)}"
        if not self.output.strip():
            return "zero bytes received from the helper"
        return None if isinstance(self.reply, dict) else "the reply is not one JSON object: write only the reply to stdout, and logs to stderr"


class Provider:
    """Answers one call at a time. Its errors never quote the helper's standard output, which may have keys."""

    def __init__(self, helper: str) -> None:
        self.helper, self.unread, self.is_open = helper, b"", True
        self.requests: list[dict[str, Any]] = []
        self.loader: Loader | None = None
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)

    def receive(self) -> None:
        chunk = os.read(0, CHUNK)
        self.is_open = bool(chunk)
        *lines, self.unread = (self.unread + chunk).split(b"\n")
        self.requests.extend(json.loads(line) for line in lines if line.strip())

    def serve(self) -> None:
        while self.is_open or self.requests:
            if not self.requests:
                self.receive()
            request = self.requests.pop(0) if self.requests else {}
            if "id" in request:
                sys.stdout.buffer.write(self.answer(request) + b"\n")
                sys.stdout.buffer.flush()
            if request.get("method") == "shutdown":
                break
        kill_children()

    def answer(self, request: "dict[str, Any]") -> bytes:
        try:
            outcome = self.outcome(request.get("method"), request["id"], request.get("params"))
            return json.dumps({"id": request["id"], **outcome}, ensure_ascii=False, allow_nan=False).encode()
        except OSError as error:
            outcome = failure(f"could not run {self.helper}: {error.strerror}")
        except ValueError:
            outcome = failure("the reply has a value that JSON does not allow")
        return json.dumps({"id": request["id"], **outcome}).encode()

    def outcome(self, method: object, call: int, params: "Any") -> "dict[str, Any]":
        if method in ("describe", "configure", "shutdown"):
            return {"result": {"schema": SCHEMA} if method == "describe" else {}}
        if method != "execute":
            return failure("no such method", "unknown_method")
        if not isinstance(params, dict) or not isinstance(params.get("attrs"), dict):
            return failure("`params` should be an object with `attrs`", "invalid_request")
        if params.get("action") != "provision":
            return failure("the only action is `provision`", "unknown_action")

        server = {**dict.fromkeys(ALWAYS_SENT), **params["attrs"]}
        return self.run_once(call, json.dumps(server, ensure_ascii=False, separators=(",", ":")).encode())

    def is_cancelled(self, call: int) -> bool:
        return not self.is_open or any(it.get("method") == "x/cancel" and it["params"]["id"] == call for it in self.requests)

    def run_once(self, call: int, text: bytes) -> "dict[str, Any]":
        loader = self.loader if self.loader and self.loader.is_current(self.helper) else Loader(self.helper)
        run = Run(loader, text)
        while run.status is None and len(run.output) <= MAX_REPLY and not self.is_cancelled(call):
            if 0 in run.exchange([0], None):
                self.receive()
        is_cancelled = run.status is None and self.is_cancelled(call)
        run.finish()
        # What has kept a failing helper from loading may be repaired by the next call.
        self.loader = None if run.status and loader.obstacle else loader

        fault = "the helper was stopped" if is_cancelled else run.fault()
        if not fault:
            return {"result": {"outputs": run.reply}}
        line = run.log.rstrip().rpartition(b"\n")[2][:MAX_LINE].decode(errors="replace")
        quote = f"; last line on standard error: {line}" if line else ""
        return failure(fault + quote, "cancelled" if is_cancelled else "execute_failed")


if PRELOADS:
    run_helper()
elif sys.argv[0] == "-c":  # A loader without libraries. After an empty argument, it has the command for each fork.
    fork_runs(os.dup(0), marshal.dumps({}).hex())
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    os.execvpe(sys.argv[3], sys.argv[3:], environment())
elif sys.argv[-1] == "schema":
    print(json.dumps(SCHEMA))
elif len(sys.argv) < 2 or sys.stdin.isatty():
    sys.exit(__doc__)
else:
    Provider(sys.argv[1]).serve()
