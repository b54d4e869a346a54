#!/usr/bin/env python3
"""Runs an unchanged Python helper without starting Python for each server. It needs Python 3.6 or later.

    helper: /usr/lib/quartermaster/preload.py [--preload=MODULE,...] /opt/helpers/helper.py --site london
    helper_protocol: provider

This process is the provider. It starts the helper's interpreter on this file as the loader, which imports the
standard library and the listed modules, and forks for each run. All other code is loaded again in each run.
"""

import _ast
import _ctypes
import _io
import _weakref
import atexit
import builtins
import gc
import marshal
import os
import sys
import time

STDLIB = os.path.dirname(os.__file__)
# A loader's arguments are this file, a mode, the listed modules, and the helper's command line. In the mode `exec`,
# each fork executes that command. The mode `profile` is like `fork`, and also reports slow imports.
MODE = sys.argv[2] if sys.argv[0] == "-c" else "provider"

# A helper must not find these loaded: it may have modules with the same names.
if MODE in ("provider", "exec"):
    sys.path.sort(key=lambda directory: not directory.startswith(STDLIB))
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
SCHEMA = {
    "name": "preloaded-helper",
    "version": "1",
    "protocol": "1",
    "actions": {"provision": {"attrs": ATTRS, "outputs": {"type": "any"}}},
    "x_extensions": {"cancel": True},
}
MAX_REPLY = (16 << 20) - 100  # The host's limit for a line, less the rest of an answer.
MAX_LINE = 500  # Bytes of the last line on standard error that a failure quotes.
GRACE = 1.0  # Seconds between SIGTERM and SIGKILL.
PIPE_GRACE = 0.2  # Seconds for which a process of the helper may finish the reply after the helper has exited.
SLOW_IMPORT = 0.02  # Seconds.
CHUNK = 16 * os.sysconf("SC_PAGESIZE")  # What a pipe holds.
PR_SET_CHILD_SUBREAPER = 36
REAL_IMPORT = builtins.__import__
# A loader's first line begins with one of these. Any other line comes from the code that it loads.
READY, FAILED = "preload:ready", "preload:failed"
# As a script, this file would leave its syntax tree for each fork to free.
LOADER = "import sys\nwith open(sys.argv[1], 'rb') as file: code = compile(file.read(), file.name, 'exec')\nexec(code)"

# The collector leaves frozen objects alone, so that a fork doesn't copy them. Python 3.6 can't freeze.
freeze = getattr(gc, "freeze", gc.collect)
unfreeze = getattr(gc, "unfreeze", gc.collect)


def read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def stamp(path: str, unchanged_since: float = float("inf")) -> object:
    """Changes with the file. With a final slash, it changes with the names of the modules in the directory."""
    try:
        status = os.stat(path)
        if path.endswith("/"):
            return status.st_ino, {name for name in os.listdir(path) if name.endswith(".py") or "." not in name}
    except NotADirectoryError:  # The path leads into a zip archive.
        return stamp(os.path.dirname(path), unchanged_since)
    except OSError:
        return None
    # A file that has changed during the load gets `False`, which matches no later stamp.
    return status.st_ctime < unchanged_since and (status.st_ino, status.st_size, status.st_ctime_ns)


def children() -> "list[int] | None":
    """The children of this process, if the kernel lists them."""
    try:
        return [int(pid) for pid in read(f"/proc/self/task/{os.getpid()}/children").split()]
    except FileNotFoundError:
        return None


def is_standard(path: str) -> bool:
    is_built_in = path in ("built-in", "frozen") or path.startswith("<frozen ")
    return is_built_in or (path.startswith(f"{STDLIB}/") and "-packages/" not in path[len(STDLIB) :])


def origin(name: str) -> str:
    """The file that an import of this module would load."""
    directories = getattr(sys.modules.get(name.rpartition(".")[0]), "__path__", None)
    specs = (finder.find_spec(name, directories) for finder in sys.meta_path if hasattr(finder, "find_spec"))
    return next((str(spec.origin) for spec in specs if spec), "")


def module_files() -> "list[str]":
    """A module that has put something else in its place in `sys.modules` can only be traced by its name."""
    files = []
    for name in set(sys.modules) - {"__main__"}:
        module = sys.modules[name]
        is_itself = type(module) is type(sys) and vars(module).get("__name__") == name
        files.append(vars(module).get("__file__") if is_itself else origin(name))
    return [file for file in files if file]


def is_constant(statement: "_ast.stmt") -> bool:
    """Whether it is a docstring, or gives a name to a constant."""
    if not isinstance(statement, (_ast.Expr, _ast.Assign)):
        return False

    sets_only_names = all(type(target) is _ast.Name for target in vars(statement).get("targets", []))
    return sets_only_names and type(statement.value).__name__ in ("Constant", "Str", "Num")


def import_standard_library(path: str) -> None:
    """Runs the helper's imports, up to one from outside the standard library, or any other statement."""
    tree: Any = compile(read(path), path, "exec", _ast.PyCF_ONLY_AST)
    for statement in (statement for statement in tree.body if not is_constant(statement)):
        if vars(statement).get("level") or not isinstance(statement, (_ast.Import, _ast.ImportFrom)):
            return

        for alias in statement.names:
            module = getattr(statement, "module", alias.name)
            if not is_standard(origin(module.partition(".")[0])):
                return
            __import__(module, fromlist=[alias.name] if isinstance(statement, _ast.ImportFrom) else [])


def load(path: str, listed: "list[str]") -> "dict[str, object]":
    """Returns the stamps of the code that it has loaded. Fails if a fork would not be like a new process."""
    started = time.time()
    descriptors = os.listdir("/proc/self/fd")
    # Outside of Python's own directories, a helper may create files. Only a new module matters there.
    directories = [it if it.startswith((sys.prefix, sys.base_prefix)) else f"{it}/" for it in sys.path]
    stamps = {directory: stamp(directory) for directory in directories}

    for name in listed:
        __import__(name)
    import_standard_library(path)
    if len(os.listdir("/proc/self/task")) > 1 or children() or os.listdir("/proc/self/fd") != descriptors:
        raise ImportError("a preloaded module keeps a thread, process, file or connection open")
    if not os.read(0, 1):
        raise ImportError("a preloaded module reads standard input")

    mappings = os.fsdecode(read("/proc/self/maps")).splitlines()
    shared_libraries = [line[line.index("/") :] for line in mappings if " /" in line]
    files = [sys.executable, *shared_libraries, *module_files()]
    return {**stamps, **{file: stamp(file, unchanged_since=started) for file in files}}


def timed_import(name: str, globals: "Any" = None, locals: "Any" = None, fromlist: "Any" = (), level: int = 0) -> "Any":
    """Like `__import__`, and reports slow modules, except when a package imports its own parts."""
    candidates = [it for it in [name, *(f"{name}.{part}" for part in fromlist or ())] if it not in sys.modules]
    started = time.monotonic()
    module = REAL_IMPORT(name, globals, locals, fromlist, level)
    took = time.monotonic() - started

    new = ",".join(it for it in candidates if it in sys.modules)
    is_own_part = level or name.partition(".")[0] == (globals or {}).get("__name__", "").partition(".")[0]
    if new and took >= SLOW_IMPORT and not is_own_part:
        advice = f"If it is a library that reads none of your files, add --preload={new} before the helper"
        os.write(2, f"[INFO] Importing {new} takes {took * 1000:.0f} ms for each server. {advice}\n".encode())
    return module


def fork_runs(orders: int, stamps: str) -> None:
    """Reports the stamps, and then the ID and status of each run. Returns in each fork, with the pipes of its run."""
    print(READY, stamps, file=sys.__stdout__, flush=True)
    freeze()
    while True:
        pipes = os.read(orders, 4096).split()
        if not pipes:
            os._exit(0)

        pid = os.fork()
        if pid == 0:
            break
        _, status = os.waitpid(pid, 0)
        os.write(1, b"%10d" % (os.WEXITSTATUS(status) or -os.WTERMSIG(status)))

    os.setpgid(0, 0)
    os.write(1, b"%10d" % os.getpid())
    os.close(orders)
    for number, pipe in enumerate(pipes):
        descriptor = os.open(pipe, os.O_WRONLY if number else os.O_RDONLY)
        os.dup2(descriptor, number)
        os.close(descriptor)


def has_finalizers() -> bool:
    """Whether an object that is not frozen would run code when Python frees it."""
    objects = gc.get_objects()
    callbacks = [getattr(it.__callback__, "__code__", None) for it in objects if type(it) is _weakref.ref]
    if any(code and not is_standard(code.co_filename) for code in callbacks):
        return True

    kinds = {kind for kind in set(map(type, objects)) if hasattr(kind, "__del__") and kind is not Ending}
    finalized = [it for it in objects if type(it) in kinds]
    return not all(isinstance(it, _io._IOBase) and it.closed for it in finalized)


class Ending:
    """Python drops this after the threads and exit handlers of a successful run, and goes on to free all objects.

    That takes twice as long as the rest of the run, so it is left out if there is nothing to close or finalize.
    """

    # Unlike `os._exit`, it flushes the streams of C and calls its exit handlers. That adds up to a fifth to a run.
    C_EXIT = _ctypes.dlsym(_ctypes.dlopen(None), "exit")  # type: ignore[arg-type]
    # The number of loaded modules, if none of them has other code in C than that of the standard library.
    plain_modules = 0

    def __del__(self) -> None:
        try:
            has_own_streams = sys.stdout is not sys.__stdout__ or sys.stderr is not sys.__stderr__
            has_open_files = max(map(int, os.listdir("/proc/self/fd"))) > 3  # The listing has 3.
            if not (has_own_streams or has_open_files or has_finalizers()):
                sys.stdout.flush()
                sys.stderr.flush()
                if len(sys.modules) == self.plain_modules:
                    os._exit(0)
                _ctypes.call_function(self.C_EXIT, (0,))
        except (OSError, ValueError, AttributeError):
            pass  # Python decides whether this is an error.
        unfreeze()


def new_main(path: str) -> "dict[str, Any]":
    main = sys.modules["__main__"] = type(sys)("__main__")
    loader = sys.modules["_frozen_importlib_external"].SourceFileLoader("__main__", path)
    vars(main).update(__file__=path, __loader__=loader, __builtins__=__builtins__, __annotations__={})
    if sys.version_info < (3, 15):
        vars(main)["__cached__"] = None
    return vars(main)


def run_main(code: "Any", main: "dict[str, Any]", may_end_early: bool) -> None:
    """Runs the helper, and leaves its exception or exit to the interpreter."""
    if "random" in sys.modules and not hasattr(os, "register_at_fork"):
        sys.modules["random"].seed()

    is_success = True
    try:
        exec(code, main)  # noqa: S102
        main.pop("__file__", None)
    except SystemExit as ended:
        is_success = ended.code is None or (type(ended.code) is int and ended.code == 0)
        raise
    except BaseException as error:
        is_success = False
        hook = sys.excepthook
        its_frames = error.__traceback__ and error.__traceback__.tb_next
        sys.excepthook = lambda kind, value, _: hook(kind, value.with_traceback(its_frames), its_frames)
        raise
    finally:
        if is_success and may_end_early:
            atexit.register(id, Ending())
        else:
            unfreeze()


def preload() -> None:
    """Is the loader, and in each fork the helper."""
    orders = os.dup(0)
    stdin, probe = os.pipe()
    os.write(probe, b"\n")  # A library that reads standard input takes this away.
    os.dup2(stdin, 0)
    os.close(stdin)
    os.close(probe)

    listed = sys.argv[3].split()
    del sys.argv[:4]
    path = os.path.join(os.getcwd(), sys.argv[0]) if sys.version_info >= (3, 9) else sys.argv[0]
    if sys.path[0] == "":
        sys.path[0] = os.path.dirname(os.path.realpath(path))

    main = new_main(path)
    freeze()
    try:
        code = compile(read(path), path, "exec")
        # While the stamps are kept as objects, each fork copies more pages of memory.
        stamps = marshal.dumps(load(path, listed), 2).hex()
    except BaseException as error:  # noqa: BLE001
        os.write(1, f"{FAILED} {error}\n".encode(errors="replace"))
        os._exit(1)

    has_extensions = any(file.endswith(".so") and not is_standard(file) for file in module_files())
    if not has_extensions and "ctypes" not in sys.modules:
        Ending.plain_modules = len(sys.modules)

    may_end_early = not has_finalizers()
    fork_runs(orders, stamps)
    if MODE == "profile":
        vars(builtins)["__import__"] = timed_import
    run_main(code, main, may_end_early)


def environment() -> "dict[bytes, bytes]":
    """The variables from before Python has changed its locale, without those that are meant for a provider."""
    pairs = [variable.partition(b"=") for variable in read("/proc/self/environ").split(b"\0")]
    return {name: value for name, _, value in pairs if name and not name.startswith(b"X_PROVIDER_")}


def interpreter(helper: str, shebang: str) -> "tuple[list[str], bool]":
    """The command that runs the helper, and whether it is Python."""
    command_line = os.fsdecode(read("/proc/self/cmdline")).split("\0")[: -len(sys.argv) - 1]
    # Quartermaster says whether the command names an interpreter, unless a script or `sudo` is in between.
    source = os.environ.get("X_PROVIDER_INTERPRETER", "script" if command_line == ["python3"] else "command")

    words = shebang.split()
    # `env` also takes variables, such as PYTHONPATH=/opt/python.
    names = [os.path.basename(word) if "=" not in word.partition("/")[0] else "" for word in words]
    place = next((place for place, name in enumerate(names) if name.startswith("python")), None)
    if source == "script" and words and shutil.which(words[place or 0]):
        return shebang.split(None, 1), place is not None  # The kernel passes the rest of the line as one argument.

    if source == "script":
        warn(f"{helper} runs with {sys.executable}, because it has no #! line with an installed interpreter")
    return [sys.executable, *command_line[1:], *([] if place is None else words[place + 1 :])], True


def warn(message: str) -> None:
    print(f"[WARN] {message}", file=sys.stderr, flush=True)


def kill_children(spared: int = 0) -> None:
    """As the subreaper, this process inherits what a run leaves behind, one generation at a time."""
    candidates = children()
    if candidates is None:
        candidates = [int(name) for name in os.listdir("/proc") if name.isdigit()]

    has_found_any = False
    for pid in set(candidates) - {spared}:
        with contextlib.suppress(OSError):  # It is no child, or belongs to another user.
            if os.waitpid(pid, os.WNOHANG) == (0, 0):
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
            has_found_any = True
    if has_found_any:
        kill_children(spared)


class Loader:
    """The process that forks the runs. If it can't preload, each fork starts the interpreter."""

    process: "Any"

    def __init__(self, listed: str, words: "list[str]") -> None:
        self.helper = helper = words[0]
        self.place = os.path.realpath(helper)
        self.stamps = {helper: stamp(helper)}
        line = os.fsdecode(read(helper).partition(b"\n")[0])
        shebang = line[2:].strip() if line.startswith("#!") else ""
        programs = [*shebang.split()[:1], *map(shutil.which, shebang.split())]  # Also what `env` finds in the PATH.
        self.stamps.update((program, stamp(program)) for program in programs if program)
        command, is_python = interpreter(helper, shebang)

        mode = "profile" if "X_PROVIDER_PROFILE" in os.environ else "fork"
        self.obstacle = self.start(command, [mode, listed, *words]) if is_python else "its first line names no Python"
        if self.obstacle:
            warn(f"{helper} is started anew for each server: {self.obstacle}")
            self.start([sys.executable, "-I"], ["exec", "", *command, *words])

    def start(self, command: "list[str]", arguments: "list[str]") -> "str | None":
        """Returns what has kept it from loading."""
        kill_children()
        self.process = subprocess.Popen(
            [*command, "-c", LOADER, __file__, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environment(),
        )

        word, _, rest = os.fsdecode(self.process.stdout.readline()).strip().partition(" ")
        if word == FAILED and rest:
            return rest
        if word != READY:
            return "something prints or warns while it loads"

        self.stamps = {**marshal.loads(bytes.fromhex(rest)), **self.stamps}
        return None

    def is_current(self) -> bool:
        has_same_files = all(stamp(path) == old for path, old in self.stamps.items())
        return has_same_files and os.path.realpath(self.helper) == self.place and self.process.poll() is None

    def fork(self, pipes: "list[int]") -> int:
        """Starts a run with these descriptors of this process, and returns its ID."""
        directory = f"/proc/{os.readlink('/proc/self')}/fd"
        self.process.stdin.raw.write(" ".join(f"{directory}/{pipe}" for pipe in pipes).encode())
        return self.report()

    def report(self) -> int:
        """If the loader is gone, its run counts as killed."""
        return int(self.process.stdout.raw.read(10) or -signal.SIGKILL)


class Run:
    """One fork, with its input and output."""

    def __init__(self, loader: Loader, text: bytes) -> None:
        self.loader = loader
        self.unsent = text
        self.output = bytearray()
        self.log = b""
        self.status: int | None = None  # Negative for a signal.
        self.reply: Any = None

        its_stdin, self.stdin = os.pipe()
        self.stdout, its_stdout = os.pipe()
        self.stderr, its_stderr = os.pipe()
        os.set_blocking(self.stdin, False)
        self.its_pipes = [its_stdin, its_stdout, its_stderr]
        self.pid = loader.fork(self.its_pipes)

    def is_active(self) -> bool:
        return self.status is None and len(self.output) <= MAX_REPLY

    def exchange(self, others: "list[int]", seconds: "float | None") -> "list[Any]":
        """Waits until a pipe or one of the others is ready, serves the pipes, and returns what was readable."""
        reports = [self.loader.process.stdout] if self.status is None else []
        sinks = [self.stdin] if self.unsent else []
        readable, writable, _ = select.select([self.stdout, self.stderr, *reports, *others], sinks, [], seconds)

        if writable:
            written = os.write(self.stdin, self.unsent)
            self.unsent = self.unsent[written:]
            if not self.unsent:
                os.close(self.stdin)

        if self.stderr in readable:
            chunk = os.read(self.stderr, CHUNK)
            os.write(2, chunk)
            self.log = (self.log + chunk)[-CHUNK:]
        if self.stdout in readable:
            self.output += os.read(self.stdout, CHUNK)
            del self.output[MAX_REPLY + 1 :]
        if self.loader.process.stdout in readable:
            self.status = self.loader.report()
        return readable

    def is_complete(self) -> bool:
        if self.status != 0:
            return self.status is not None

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
        while not self.is_complete() and time.monotonic() < deadline:
            self.exchange([], PIPE_GRACE)

        kill_children(spared=0 if self.status is None else self.loader.process.pid)
        self.exchange([], 0)
        if self.log and not self.log.endswith(b"\n"):
            os.write(2, b"\n")  # The next line is about another server.

        if self.unsent:
            os.close(self.stdin)
        for descriptor in [self.stdout, self.stderr, *self.its_pipes]:
            os.close(descriptor)

    def fault(self) -> "str | None":
        if len(self.output) > MAX_REPLY:
            return f"the helper wrote more than {MAX_REPLY} bytes to standard output"
        if self.status and self.status < 0:
            return f"the helper was killed by signal {-self.status}"
        if self.status:
            return f"the helper exited with status {self.status}"
        if not self.output.strip():
            return "zero bytes received from the helper"
        if not isinstance(self.reply, dict):
            return "the reply is not one JSON object: write only the reply to stdout, and logs to stderr"
        return None

    def quote(self) -> str:
        line = self.log.rstrip().rpartition(b"\n")[2][:MAX_LINE].decode(errors="replace")
        return f"; last line on standard error: {line}" if line else ""


def failure(message: str, code: str = "execute_failed") -> "dict[str, Any]":
    return {"error": {"code": code, "message": message}}


class Provider:
    """Answers one call at a time. Its errors never quote the helper's standard output, which may have keys."""

    def __init__(self, words: "list[str]") -> None:
        self.listed = ""
        while len(words) > 1 and words[0].startswith("--preload="):
            self.listed += words.pop(0).partition("=")[2].replace(",", " ") + " "
        self.helper, self.words = words[0], words
        self.loader: Loader | None = None
        self.unread = b""
        self.requests: list[dict[str, Any]] = []
        self.is_open = True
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
                continue

            request = self.requests.pop(0)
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
        if method == "describe":
            return {"result": {"schema": SCHEMA}}
        if method in ("configure", "shutdown"):
            return {"result": {}}
        if method != "execute":
            return failure("no such method", "unknown_method")
        if not isinstance(params, dict) or not isinstance(params.get("attrs"), dict):
            return failure("`params` should be an object with `attrs`", "invalid_request")
        if params.get("action") != "provision":
            return failure("the only action is `provision`", "unknown_action")

        server = {**dict.fromkeys(ALWAYS_SENT), **params["attrs"]}
        text = json.dumps(server, ensure_ascii=False, separators=(",", ":")).encode()
        return self.run_once(call, text)

    def is_cancelled(self, call: int) -> bool:
        cancelled = [request["params"]["id"] for request in self.requests if request.get("method") == "x/cancel"]
        return call in cancelled or not self.is_open

    def run_once(self, call: int, text: bytes) -> "dict[str, Any]":
        if not self.loader or not self.loader.is_current():
            self.loader = Loader(self.listed, self.words)

        run = Run(self.loader, text)
        while run.is_active() and not self.is_cancelled(call):
            if 0 in run.exchange([0], None):
                self.receive()

        is_cancelled = run.is_active()
        run.finish()
        if is_cancelled:
            return failure(f"the helper was stopped{run.quote()}", "cancelled")

        fault = run.fault()
        if not fault:
            return {"result": {"outputs": run.reply}}
        if self.loader.obstacle:
            self.loader = None  # What has kept a failing helper from loading may be repaired by the next call.
        return failure(fault + run.quote())


if MODE in ("fork", "profile"):
    preload()
elif MODE == "exec":
    fork_runs(os.dup(0), marshal.dumps({}).hex())
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    os.execvpe(sys.argv[4], sys.argv[4:], environment())
elif sys.argv[-1] == "schema":
    print(json.dumps(SCHEMA))
elif len(sys.argv) < 2 or sys.stdin.isatty():
    sys.exit(__doc__)
else:
    Provider(sys.argv[1:]).serve()
