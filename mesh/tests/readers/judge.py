"""Makes cases, has the test on its standard streams answer them, and judges the answers with independent readers.

Usage: judge.py edits FORMAT SEED COUNT | secrets FORMAT | newlines | plain | debian. A request is a line of JSON; the last line is the verdict.
"""

import json
import os
import random
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from generate import Writer
from readers import read_all

SECRETS = ["plain", "ab #cd", "#abc", "&abc", "a;b", "a ; b", 'pa"ss', "it's", "a\\b", "C:\\new\\", "$HOME", "${HOME}", "0123", "12345",
           "1e3", "yes", "null", "true", " edge ", "a: b", "a=b==", "é€", "", "50%", "%n", "a|b", "x!", "(a)", "[a]", '"q"', "'q'", "~",
           "`id`", "a\tb", "one\ntwo", 'a"\nb', "*a", "-a", "1:30", "2001-01-01", "E_ALL", "a\\\"b", "\x7f\u0085", "😀"]
PLACES = {"json": '{"k": @, "z": 1}\n', "toml": "k = @\nz = 1\n", "yaml": "k: @\nz: 1\n", "env": "k=@\nz=1\n",
          "properties": "k=@\nz=1\n", "systemd": "[Service]\nEnvironment=k=@\nUtmpIdentifier=z\n"}
# Each package with the files that are edited, and their reader.
PACKAGES = {
    "mariadb-server": [("*.cnf", "mysql"), ("*.service", "unit")], "mariadb-client": [("*.cnf", "mysql")],
    "php8.2-common": [("php.ini-production", "php")], "php8.2-fpm": [("www.conf", "php"), ("*.service", "unit")],
    "fail2ban": [("jail.conf", "python"), ("fail2ban.conf", "python"), ("sshd.conf", "python"), ("iptables.conf", "python")],
    "supervisor": [("supervisord.conf", "python")], "samba-common": [("smb.conf", "python")],
    "cloud-init": [("cloud.cfg", "yaml"), ("05_logging.cfg", "yaml"), ("*.service", "unit")],
    "prometheus": [("prometheus.yml", "yaml"), ("default/prometheus", "env")], "prometheus-alertmanager": [("alertmanager.yml", "yaml")],
    "netplan.io": [("examples/[bds]*.yaml", "yaml")], "docker-registry": [("config.yml", "yaml")],
    "containerd": [("config.toml", "toml"), ("*.service", "unit")], "influxdb": [("influxdb.conf", "toml")],
    "golang-github-containers-common": [("policy.json", "json"), ("shortnames.conf", "toml")],
    "transmission-daemon": [("settings.json", "json")], "openssh-server": [("*.service", "unit"), ("default/ssh", "env")],
    "nginx-common": [("*.service", "unit")], "ufw": [("default/ufw", "env"), ("ufw.conf", "env")],
    "tomcat10": [("logging.properties", "properties"), ("catalina.properties", "properties")],
    "zookeeper": [("zoo.cfg", "properties"), ("log4j.properties", "properties")], "grub2-common": [("default/grub", "env")],
}


def ask(**request):
    """Bytes travel as Latin-1."""
    print(json.dumps(request, default=lambda data: data.decode("latin-1")), flush=True)
    answer = json.loads(sys.stdin.readline())
    return {key: value if key == "error" else value.encode("latin-1") for key, value in answer.items()}


def overlaid(old, new):
    """The settings of a file with those of a fragment. An empty table is gone once it has a key."""
    return {key: value for key, value in old.items() if not any(other[: len(key)] == key for other in new)} | new


def judge_edits(reader, cases, folder):
    """A case is a format, a file and fragments, which are merged one after the other. Returns the faults and the refusals."""
    answers = [ask(format=form, target=target, fragments=fragments) for form, target, fragments in cases]
    texts = [text for (_, target, fragments), answer in zip(cases, answers) for text in (target, fragments[-1], answer.get("merged", target))]
    read, faults, refusals = read_all(reader, texts, folder), [], []
    for (form, target, fragments), answer in zip(cases, answers):
        shown = f"{form}: {target[:600]!r} + {fragments!r}"
        # Git allows no comment after a key without a value.
        flags = len(re.findall(rb"(?m)^\s*\w+\r?$", b"".join(fragments))) * (form == "git")
        if read[target] is None or read[fragments[-1]] is None:
            faults.append(f"{shown}: the case itself is invalid")
        elif "merged" not in answer:
            refusals.append(f"{shown}: {answer['error']}")
        elif read[answer["merged"]] != (wanted := overlaid(read[target], read[fragments[-1]])):
            found = read[answer["merged"]] or {}
            wrong = {key: (wanted.get(key), found.get(key)) for key in wanted | found if wanted.get(key) != found.get(key)}
            faults.append(f"{shown} = {answer['merged'][:900]!r}, which reads differently: {wrong}")
        elif answer["again"] != answer["merged"]:
            faults.append(f"{shown}: the next round writes {answer['again'][:900]!r}")
        elif answer["withdrawn"] != target and not (repeats(form, target, read[target]) and sorted(answer["withdrawn"].split()) == sorted(target.split())):
            faults.append(f"{shown}: not given back: {difference(target, answer['withdrawn'])}")
        elif form != "ini" and len(re.findall(rb"note\d+\.", target)) - len(re.findall(rb"note\d+\.", answer["merged"])) > repeats(form, target, read[target]) + flags:
            faults.append(f"{shown}: comments are lost in {answer['merged']!r}")
    return faults, refusals


def difference(old, new):
    start = max(len(os.path.commonprefix([old, new])) - 40, 0)
    return old[start : start + 100], new[start : start + 100]


def repeats(form, text, settings):
    """The further lines of a repeated key may go with their comments, and return at another place in their section."""
    if form == "systemd":
        return sum(max(text.count(name) - 1, 0) for name in (b"Environment", b"UtmpIdentifier"))
    return sum(len(value) - 1 for value in settings.values() if isinstance(value, list) and form in ("git", "mysql", "php", "ini"))


def edits(folder, form, seed, count):
    cases = []
    for number in range(int(count)):
        chance = random.Random(f"{seed}/{number}")
        target, *fragments = (Writer(chance, form, at == 0).text() for at in range(chance.choice([2, 3])))
        cases.append((form, target, fragments))
    faults, refusals = judge_edits(form, cases, folder)
    if form not in ("json", "toml", "yaml"):
        faults += judge_edits(form, [("ini", *case[1:]) for case in cases if b"y " not in case[2][-1] + case[1]], folder)[0]
    return len(cases), faults, refusals


def secrets(folder, form):
    place, cases = PLACES.get(form, "[PHP]\nk = @\nz = 1\n" if form == "php" else "[s]\nk = @\nz = 1\n"), []
    for named in [form] if form in ("json", "toml", "yaml") else [form, "ini"]:
        ways = ["${secret:v}", f"${{secret:v|{form}}}", f"{{{{ secret.v | {form} }}}}", "{{ secret.v }}"]
        ways += ['"${secret:v}"', "'${secret:v}'", "${secret:v|json}", "${secret:v|shell}"] * (named == form and form not in ("python", "properties"))
        ways = [way for way in ways if form != "git" or not way.startswith("'")]
        cases += [(named, way, secret) for way in ways for secret in SECRETS]
    answers = [ask(format=named, template=place.replace("@", way), secret=secret.encode()) for named, way, secret in cases]
    read = read_all(form, [answer["filled"] for answer in answers if "filled" in answer], folder)
    faults, refusals = [], []
    for (named, way, secret), answer in zip(cases, answers):
        if "filled" in answer:
            values = list((read[answer["filled"]] or {}).values())
            is_syntax = form in ("json", "toml") and way in ("${secret:v}", "{{ secret.v }}")
            if len(values) != 2 or not (is_syntax or {secret, f"k={secret}"} & {value for value in values if isinstance(value, str)}):
                faults.append(f"{named}: {answer['filled']!r} reads as {values!r}, not {secret!r}")
        elif "filter" not in answer["error"] and "the new content is not" not in answer["error"]:
            faults.append(f"{named}: {way} with {secret!r} names no filter: {answer['error']}")
        elif named == form and way.replace(" ", "").rstrip("}").endswith(f"|{form}") and not (form == "python" and secret != secret.strip()):
            refusals.append(f"{named}: {way} with {secret!r}: {answer['error']}")
    return len(cases), faults, refusals


def newline_answers(form, named):
    """Yields the answer for each secret with a final line break, and the text that the program must read."""
    place = PLACES.get(form, "[s]\nk = @\nz = 1\n")
    bare = place.replace("@", '"@"') if form in ("json", "toml") else place
    for ending in ("\n", "\r\n", "\n\n"):
        for way in ("${secret:v}", "{{ secret.v }}"):
            yield ask(format=named, template=bare.replace("@", way), secret=f"Secret123{ending}"), "Secret123"
            yield ask(format=named, template=bare.replace("@", f"u-{way}-x"), secret=f"Secret123{ending}"), "u-Secret123-x"
        if named == "ini":
            continue

        # The filter that the refusal names must give the right password.
        hard = "#a\"b\\q 'c"
        answer = ask(format=named, template=bare.replace("@", "${secret:v}"), secret=hard + ending)
        if "filled" in answer:
            yield answer, hard
            continue
        advice = re.search(r"use the filter `(.*?)`", answer["error"])[1]
        for way in (f"${{secret:v|{advice}}}", f"{{{{ secret.v|{advice} }}}}"):
            yield ask(format=named, template=place.replace("@", way), secret=hard + ending), hard

    if named not in ("ini", "python"):
        pem = "-----BEGIN KEY-----\nYWJj\n-----END KEY-----\n"
        for filters, secret in ((form, pem), (f"chomp|{form}", pem), (form, "kept\n")):
            yield ask(format=named, template=place.replace("@", f"${{secret:v|{filters}}}"), secret=secret), secret


def newlines(folder):
    count, faults, refusals = 0, [], []
    for form in ("json", "toml", "yaml", "systemd", "mysql", "php", "git", "python", "env", "properties"):
        files = []
        for named in [form] if form in ("json", "toml", "yaml") else [form, "ini"]:
            target = PLACES.get(form, "[s]\nk = @\nz = 1\n").replace("@", "0")
            for owned, wanted in newline_answers(form, named):
                managed = ask(format=named, target=target, fragments=[owned["filled"]]) if "filled" in owned else owned
                if "error" in managed:
                    refusals.append(f"{form} as {named}, {wanted!r}: {managed['error']}")
                else:
                    files += [(owned["filled"], wanted), (managed["merged"], wanted)]

        read = read_all(form, [text for text, _ in files], folder)
        for text, wanted in files:
            values = list((read[text] or {}).values())
            if len(values) != 2 or not (wanted in values or f"k={wanted}" in values):
                faults.append(f"{form}: {text!r} reads as {values!r}, not {wanted!r}")
        count += len(files)
    return count, faults, refusals


def plain(folder):
    """Edits that plain `ini` must make. Each is judged by all readers whose file it could be."""
    comments = (" ; why", " # why", "\t; a = b", " ; one # two", " ;why ")
    edited = [(f"[s]\na = {old}{comment}\nb = 2{comment}\n", "[s]\na = new\n") for comment in comments for old in ("old", "new", '"x y"', "")]
    edited.append(("[s]\na = 1 ; one\nb = 2 # two\n", "[s]\na = 3\nb = 4\n"))
    cases = {reader: list(edited) for reader in ("python", "php", "git", "mysql")}
    cases["env"] = [("A=1 # why\nB=2\n", "A=3\n"), ('A="x y"\t# why\n', 'A="z"\n'), ("[ -f /none ] && B=1\nA=1\n", "A=2\n")]
    cases["env"] += [("export A=1\n", "A=2\n"), ("A=1\n", "export A=2\n"), ("A= # why\n", "A=2\n"), ("A=1;\n", "A=2\n")]
    cases["python"] += [("[s]\na =; why\n", "[s]\na = 1\n"), ("[s]\ndir = \\\\host\\share\\\nb = 1\n", "[s]\nb = 2\n")]
    cases["python"] += [("[s]\ndir = C:\\data\\\nb = 1\n", fragment) for fragment in ("[s]\nb = 2\n", "[s]\ndir = D:\\new\\\n")]
    cases["php"] += [("log=/var/log/a ; the main log\nb=1\n", "log=/srv/b\n")]
    cases["git"] += [
        ("[user]\nname = a\n\temail = b\n", "[user]\nemail = c\n"),
        ("[user]\nname = a\n", "[user]\nname = b\n  email = c\n"),
        ('[remote "up"]\nurl = a\n\tfetch = b\n', '[remote "up"]\nurl = c\n'),
        ("[Main]\na = 1\n[Other]\nb = 1\n[Main]\nc = 1\n", "[Main]\na = 2\nd = 3\n"),
    ]
    cases["mysql"] += [
        ("[mysqld]\nmax-connections = 1\n", "[mysqld]\nmax_connections = 2\n"),
        ("[mysqld]\nx = 1\n  skip-networking\n  port = 1\n", "[mysqld]\nx = 2\n"),
    ]

    count, faults, refusals = 0, [], []
    for reader, pairs in cases.items():
        endings = ["\n", "\r\n"] if reader in ("python", "php") else ["\n"]
        own = [("ini", target.replace("\n", ending).encode(), [fragment.encode()]) for target, fragment in pairs for ending in endings]
        found = judge_edits(reader, own, folder)
        count += len(own)
        faults += [f"{reader}: {fault}" for fault in found[0]]
        refusals += found[1]
    return count, faults, refusals


def fragment(form, path):
    """Sets one key to a new value."""
    if form in ("json", "yaml"):
        value = "changed"
        for name in reversed(path):
            value = {name: value}
        return json.dumps(value).encode()
    if form == "toml":
        return (".".join(map(json.dumps, path)) + ' = "changed"\n').encode()
    return (f"[{path[0]}]\n" * bool(path[0]) + f"{path[1]}=changed\n").encode()


def debian(folder):
    subprocess.run(["apt-get", "download", "-qq", *PACKAGES], cwd=folder, check=True, stdout=sys.stderr)
    count, faults, refusals = 0, [], []
    for package, patterns in PACKAGES.items():
        tree = Path(folder) / package
        subprocess.run(["dpkg-deb", "-x", *Path(folder).glob(f"{package}_*.deb"), tree], check=True)
        for pattern, reader in patterns:
            texts = [path.read_bytes() for path in sorted(tree.rglob(pattern)) if path.is_file() and not path.is_symlink()]
            faults += [f"{package} has no {pattern}"] * (not texts)
            form, read = "systemd" if reader == "unit" else reader, read_all(reader, texts, folder)
            cases = [(form, text, [fragment(form, path)]) for text in texts for path, value in (read[text] or {}).items() if path and value != {}]
            found = judge_edits(reader, cases, folder)
            count, faults, refusals = count + len(cases), faults + found[0], refusals + found[1]
            if form not in ("json", "toml", "yaml"):
                faults += judge_edits(reader, [("ini", *case[1:]) for case in cases], folder)[0]
    return count, faults, refusals


with tempfile.TemporaryDirectory() as scratch:
    total, all_faults, all_refusals = {"edits": edits, "secrets": secrets, "newlines": newlines, "plain": plain, "debian": debian}[sys.argv[1]](scratch, *sys.argv[2:])
print(json.dumps({"count": total, "faults": all_faults, "refusals": all_refusals}))
