#!/usr/bin/env python3
"""Signs the server's certificate with a CA on this machine (OpenSSL 3), and returns action policies.

It is only for networks with certificates.

    helper: /opt/helpers/x509.py --ca /etc/choria/ca --domain example.net --brokers nats://broker.example.net:4222
    helper_dry_run: true
"""
import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile

# The name comes from the environment. Inside this text, a comma in the name would add further names to the certificate.
EXTENSIONS = """
basicConstraints = critical, CA:FALSE
keyUsage = critical, digitalSignature, keyEncipherment
extendedKeyUsage = clientAuth
subjectAltName = @names
[names]
DNS.1 = $ENV::SERVER_NAME
"""


def openssl(*arguments, text=None, name=""):
    done = subprocess.run(["openssl", *arguments], input=text, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
                          universal_newlines=True, check=False, env={**os.environ, "SERVER_NAME": name})
    if done.returncode != 0 and arguments[0] == "x509":
        version = openssl("version").strip()
        if version.startswith("OpenSSL 1."):
            sys.exit(f"x509.py needs OpenSSL 3 or later, and this machine has {version}.")
    if done.returncode != 0:
        # Standard error is logged. The exit status fails this server, which is retried later.
        sys.exit(f"openssl {arguments[0]}: {done.stderr.strip()}")
    return done.stdout


def certify(ca, identity, csr):
    """A certificate for `identity`. Only the key is taken from the request, which may ask for any name."""
    with tempfile.TemporaryDirectory() as work:
        key, extensions = os.path.join(work, "key.pem"), os.path.join(work, "extensions")
        with open(key, "w", encoding="utf-8") as out:
            out.write(openssl("req", "-noout", "-pubkey", text=csr))
        with open(extensions, "w", encoding="utf-8") as out:
            out.write(EXTENSIONS)
        return openssl(
            "x509", "-new", "-force_pubkey", key, "-subj", f"/CN={identity}", "-extfile", extensions,
            "-CA", os.path.join(ca, "ca.pem"), "-CAkey", os.path.join(ca, "ca.key"), "-sha256", "-days", "365",
            # Several helpers run at once, so don't use a shared counter for serial numbers.
            "-set_serial", "0x" + os.urandom(16).hex(), name=identity,
        )


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--ca", required=True, help="directory with ca.pem and ca.key")
    parser.add_argument("--domain", required=True, help="domain of the servers; no other name gets a certificate")
    parser.add_argument("--brokers", required=True)
    parser.add_argument("--renewer", default="choria=quartermaster.mcollective choria=provisioner.mcollective",
                        help="caller IDs of the provisioner, separated by spaces")
    options = parser.parse_args()

    if not shutil.which("openssl"):
        sys.exit("x509.py needs the program openssl, which is not in the PATH.")

    server = json.load(sys.stdin)
    if server["csr"] is None and (server["jwt"] or {}).get("v2"):
        sys.exit("x509.py signs certificates, but this network uses tokens: use another sample, such as decide.py")
    if server["csr"] is None:
        sys.exit("no CSR in the input: is features.pki on?")
    # Servers choose their names themselves.
    identity = server["identity"]
    if not re.fullmatch(r"[a-z0-9-]+\." + re.escape(options.domain), identity):
        sys.exit(f"{identity!r} is not a host name in {options.domain}")
    ssldir = server["csr"]["ssldir"]
    with open(os.path.join(options.ca, "ca.pem"), encoding="utf-8") as file:
        ca = file.read()

    reply = {
        # A dry run signs too, for a throwaway key, so that a broken CA shows before a server is called back.
        "certificate": certify(options.ca, identity, server["csr"]["csr"]),
        "ca": ca,
        "ssldir": ssldir,
        # Every value is a string, numbers and booleans too.
        "configuration": {
            "identity": identity,
            "registerinterval": "300",
            "plugin.choria.middleware_hosts": options.brokers,
            "plugin.choria.server.provision": "false",
            "plugin.security.provider": "file",
            "plugin.security.file.certificate": f"{ssldir}/certificate.pem",
            "plugin.security.file.key": f"{ssldir}/private.pem",
            "plugin.security.file.ca": f"{ssldir}/ca.pem",
        },
        # File name on the server, and content.
        "action_policies": {
            # Without it, the server can never be renewed.
            "choria_provision.policy": f"policy default deny\nallow\t{options.renewer}\treprovision\t*\t*\n",
            # These replace all policies of the server, so add what your operators may do.
            "rpcutil.policy": "policy default deny\nallow\t*\tping inventory\t*\t*\n",
        },
    }
    json.dump(reply, sys.stdout)


if __name__ == "__main__":
    main()
