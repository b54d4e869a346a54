#!/usr/bin/env python3
"""Measures the memory that `quartermaster run` needs for a table with 40 columns, and how often it reads it.

Usage: benches/tables.py PROGRAM [FORMAT…]

The CSV has 200,000 rows. The other formats repeat the names of the columns, and get fewer rows for about the same
size. Fails if the peak is five times the file above that with one row, or if the file is read twice. Needs Linux.
"""

import json
import re
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROWS = {"csv": 200_000, "json": 30_000, "yaml": 30_000, "ini": 60_000}
CELLS = {"site": "ams", "retired": "no"} | {f"c{number}": "x" if number < 8 else "" for number in range(37)}
RULES = """
rules:
  - {when: '${row == null || row.retired == "yes"}', defer: not in the inventory}
  - {names: ["*.example.net"], configuration: {collectives: "choria,${row.site}"}}
"""
CHANGES = 3
TIMEOUT = 900
MIB = 1 << 20


class Usage(NamedTuple):
    """All in bytes."""

    file: int
    read: int
    peak_at_start: int
    peak_after_changes: int


def lines(kind: str, rows: int) -> Iterator[str]:
    names = [f"web{number}.example.net" for number in range(rows)]
    if kind == "json":
        yield json.dumps([{"name": name} | CELLS for name in names])
        return

    header, cells = {
        "csv": ("name," + ",".join(CELLS), "," + ",".join(CELLS.values())),
        "yaml": ("---", ":" + "".join(f"\n    {column}: '{cell}'" for column, cell in CELLS.items())),
        "ini": ("[web]", "".join(f" {column}={cell}" for column, cell in CELLS.items())),
    }[kind]
    yield header
    yield from (name + cells for name in names)


def counter(pid: int, file: str, name: str) -> int:
    return int(Path(f"/proc/{pid}/{file}").read_text().split(f"{name}:")[1].split()[0])


def wait_for_log(daemon: "subprocess.Popen[str]", text: str) -> None:
    log = []
    for line in daemon.stdout or []:
        if text in line:
            return
        log.append(line)
    sys.exit(f"quartermaster ended before it logged {text!r}:\n{''.join(log[-10:])}")


def measure(program: Path, kind: str, rows: int) -> Usage:
    # The daemon keeps trying to reach its broker. This socket only reserves a port for that.
    with tempfile.TemporaryDirectory() as folder, socket.socket() as broker:
        broker.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{broker.getsockname()[1]}"
        init = ["init", "--broker", address, "--names", "*.example.net"]
        subprocess.run([program, *init], cwd=folder, check=True, capture_output=True)

        config = Path(folder, "provisioner/provisioner.yaml")
        config.write_text(re.sub(r"(?m)^(listen:|web:|  (admin|read)_token_file:).*\n", "", config.read_text()))
        table = config.with_name(f"hosts.{kind}")
        table.write_text("\n".join(lines(kind, rows)) + "\n")
        config.with_name("rules.yaml").write_text(f"lookup: {{file: {table.name}}}{RULES}")

        with subprocess.Popen(
            [program, "run"], cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as daemon:
            watchdog = threading.Timer(TIMEOUT, daemon.kill)
            watchdog.start()
            try:
                return observe(daemon, address, table)
            finally:
                watchdog.cancel()
                daemon.kill()


def observe(daemon: "subprocess.Popen[str]", broker: str, table: Path) -> Usage:
    wait_for_log(daemon, broker)
    read = counter(daemon.pid, "io", "rchar")
    at_start = counter(daemon.pid, "status", "VmHWM") * 1024

    for _ in range(CHANGES):
        table.touch()
        wait_for_log(daemon, "reloaded the rules")
    return Usage(table.stat().st_size, read, at_start, counter(daemon.pid, "status", "VmHWM") * 1024)


def main() -> None:
    kinds = sys.argv[2:] or list(ROWS)
    if not sys.argv[1:] or not Path(sys.argv[1]).is_file() or not set(kinds) <= set(ROWS):
        sys.exit(__doc__)
    program = Path(sys.argv[1]).resolve()

    idle = measure(program, "csv", 1)
    print(f"With one row: {idle.peak_at_start / MIB:.0f} MiB. Peaks above that:\n")
    print(f"| format | rows | file | times read | at the start | after {CHANGES} changes |\n|---|---|---|---|---|---|")

    missed = []
    for kind in kinds:
        used = measure(program, kind, ROWS[kind])
        readings = round((used.read - idle.read) / used.file)
        peaks = [used.peak_at_start - idle.peak_at_start, used.peak_after_changes - idle.peak_after_changes]
        shown = " | ".join(f"{peak / MIB:.0f} MiB ({peak / used.file:.1f} times)" for peak in peaks)
        print(f"| {kind} | {ROWS[kind]:,} | {used.file / MIB:.1f} MiB | {readings} | {shown} |", flush=True)
        if readings != 1 or max(peaks) >= 5 * used.file:
            missed.append(kind)

    if missed:
        sys.exit(f"above the target: {', '.join(missed)}")


if __name__ == "__main__":
    main()
