"""Reads configuration files with programs that are not ours. Each reader returns a flat dict, or None if it refuses the file."""

import configparser
import json
import os
import re
import subprocess
import tomllib
from pathlib import Path

import yaml

HERE = Path(__file__).parent


def run(*command, **options):
    done = subprocess.run(command, capture_output=True, check=False, **options)
    return done.stdout.decode(errors="surrogateescape") if done.returncode == 0 else None


def flat(value, path=()):
    if isinstance(value, dict) and value:
        return {inner: leaf for key, item in value.items() for inner, leaf in flat(item, (*path, str(key))).items()}
    return {path: value}


def each(read):
    def guarded(path):
        try:
            return read(path)
        except (ValueError, yaml.YAMLError, configparser.Error):
            return None

    return lambda paths: [guarded(path) for path in paths]


def listed(pairs):
    found = {}
    for key, value in pairs:
        found.setdefault(key, []).append(value)
    return {key: values[0] if len(values) == 1 else values for key, values in found.items()}


def python(path, text=None, **options):
    parser = configparser.RawConfigParser(allow_no_value=True, default_section="\0", **options)
    if text is None:
        parser.read(path, encoding="utf-8-sig")
    else:
        parser.optionxform = str
        parser.read_string(text)
    return {(section, key): value for section in parser.sections() for key, value in parser.items(section)}


def git(path):
    out = run("git", "config", "--null", "--list", "--file", path)
    if out is None:
        return None
    entries = (entry.partition("\n") for entry in out.split("\0")[:-1])
    return listed((tuple(key.rsplit(".", 1)), value if has else None) for key, has, value in entries)


def mysql(path):
    text = path.read_bytes().decode(errors="replace")
    own = path.with_suffix(".cnf")
    own.write_bytes(re.sub(rb"(?m)^!include.*", b"", path.read_bytes()))
    pairs = []
    for group in {name.lower() for name in re.findall(r"(?m)^\s*\[([^]]+)\]", text)}:
        out = run(os.environ["MY_PRINT_DEFAULTS"], f"--defaults-file={own}", group)
        if out is None:
            return None
        options = (option.partition("=") for option in re.split(r"\n(?=--[a-z])", out[:-1]) if option)
        pairs += [((group, key[2:].replace("_", "-")), value if has else None) for key, has, value in options]
    return listed(pairs)


def env(path):
    out = run("sh", "-c", 'set -a; . "$0" >/dev/null; /usr/bin/env -0', path, env={"PATH": "/none"}, executable="/bin/sh")
    entries = (entry.partition("=") for entry in (out or "").split("\0")[:-1])
    return out and {("", key): value for key, _, value in entries if key != "PWD" and value != "/none"}


def php(paths):
    script = "foreach (array_slice($argv, 1) as $f) echo json_encode(@parse_ini_file($f, true), 0x200000), PHP_EOL;"
    found = map(json.loads, run(os.environ["PHP"], "-n", "-r", script, "--", *paths).splitlines())
    return [None if one is False else {key: value for key, value in flat(one).items() if value != []} for one in found]


def properties(paths):
    found = map(json.loads, run("java", HERE / "Properties.java", *paths).splitlines())
    return [one if one is None else {("", key): value for key, value in one.items()} for one in found]


def systemd(paths):
    """Only a few settings, from the dump of each service."""
    units = [path.with_suffix(".service") for path in paths]
    for path, unit in zip(paths, units):
        unit.write_bytes(path.read_bytes() + b"\n\n[Service]\nExecStart=/bin/true\n")
    command = ["systemd-analyze", "verify", "--man=no", *units]
    done = subprocess.run(command, capture_output=True, check=False, env={**os.environ, "SYSTEMD_LOG_LEVEL": "debug"})
    dumps = dict(re.findall(r"(?s)\t-> Unit (\S+):\n(.*?)(?=\t-> Unit |\Z)", done.stdout.decode(errors="replace")))
    names = {"Description": "Unit", "Documentation": "Unit", "Environment": "Service", "UtmpIdentifier": "Service"}

    def settings(unit):
        found = re.findall(r"(?s)\t\t(\w+): (.*?)\n(?=\t\t[A-Z-])", dumps[unit.name])
        return listed(((names[key], key), value) for key, value in found if key in names and value != unit.name)

    return [settings(unit) for unit in units]


def unit_syntax(path):
    """Any key of a unit, which systemd has no command to list: configparser after joining the continuation lines."""
    text = re.sub(r"(?m)^\s*[#;].*\n", "", path.read_text()).replace("\\\n", " ")
    return python(path, re.sub(r"(?m)^\s+", "", text), strict=False, delimiters="=")


READERS = {
    "json": each(lambda path: flat(json.loads(path.read_bytes()))),
    "toml": each(lambda path: flat(tomllib.loads(path.read_bytes().decode("utf-8-sig")))),
    "yaml": each(lambda path: flat(yaml.safe_load(path.read_bytes()))),
    "python": each(python),
    "git": each(git),
    "mysql": each(mysql),
    "env": each(env),
    "php": php,
    "properties": properties,
    "systemd": systemd,
    "unit": each(unit_syntax),
}


def read_all(reader, texts, folder):
    """Reads each of these texts once."""
    texts = list(dict.fromkeys(texts))
    paths = [Path(folder) / f"{reader}{number}.conf" for number in range(len(texts))]
    for path, text in zip(paths, texts):
        path.write_bytes(text)
    return dict(zip(texts, READERS[reader](paths)))
