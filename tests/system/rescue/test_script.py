"""What the script decides, and what it leaves behind."""

import itertools
import os
import subprocess
import unittest

from model import BROKER, CLOSED, DAY, DOWN, NOW, PROGRAMS, UP, Broker, Machine

NO_STATUS = "plugin.choria.status_file_path=status"

RESCUED = {
    "never connected": {"own": DOWN},
    "status of the last configuration": {"link": "with the last configuration"},
    "second broker of a list": {"image": {"chu": f"nats://{DOWN}, tls://{UP}"}},
    "extensions like claims": {"image": {"extensions": {"exp": 1, "chpd": False}}},
    "crash": {"unit": "crashed"},
    "crashes after connecting": {"unit": "restarting", "link": "brief"},
    "crash without a status": {"unit": "crashed", "extra": NO_STATUS},
    "expired without a status": {"day": 91, "extra": NO_STATUS, "SYNCHRONIZED": "yes"},
    "token expired": {"link": "down", "day": 91},
    "signer expired": {"link": "down", "token": {"issexp": NOW - 1}},
    "certificate expired": {"link": "down", "days": 30, "day": 31},
    "certificate expired after 2050": {"link": "down", "days": 15000, "day": 15001},
    "certificate of another provider": {"link": "down", "day": 91, "extra": "plugin.security.provider=puppet"},
    "expired while off": {"link": "before the boot", "days": 30, "day": 31},
    "expired, and brokers renamed": {"link": "down", "day": 91, "own": DOWN, "SYNCHRONIZED": "yes"},
}
LEFT_ALONE = {
    "outage with a token": {"link": "down", "day": 89},
    "outage with a certificate": {"link": "down", "days": 30, "day": 29},
    "boot during an outage": {"link": "before the boot"},
    "outage, clock ahead": {"link": "down", "day": 900, "own": DOWN},
    "outage, clock behind": {"link": "down", "day": -9000},
    "expired but connected": {"link": "up", "day": 91},
    "has just connected": {"link": "brief"},
    "no provisioning broker": {"image": {"chu": DOWN}},
    "only a load balancer": {"image": {"chu": Broker(b"").address}},
    "stopped or shut down": {"unit": "stopped"},
    "stopped before it connected": {"unit": "stopped with an error"},
    "disabled after a crash": {"unit": "disabled"},
    "called back": {"extra": "plugin.choria.server.provision=1"},
    "Choria has removed its token": {"extra": "plugin.security.choria.token_file=/nonexistent/server.jwt"},
    "status is written seldom": {"extra": "plugin.choria.status_update_interval=600"},
}
ERRORS = {
    "Set plugin.choria.status_file_path": {"extra": NO_STATUS},
    "Cannot tell whether Choria connects": {"day": 91, "extra": NO_STATUS},
    "status.json writable": {"unit": "unprivileged"},
    "Make /nonexistent/status writable": {"extra": "plugin.choria.status_file_path=/nonexistent/status"},
    "lacks --default": {"image": {"chpd": False}},
    "provisioning.jwt has expired": {"image": {"exp": NOW - 1}},
    "is missing": {"QM_RESCUE_JWT": "/nonexistent/provisioning.jwt"},
    "numbers of checks": {"QM_RESCUE_AFTER": "10m"},
    "There is no choria-server.service": {"unit": "missing"},
}


class Decisions(unittest.TestCase):
    def test_rescued(self):
        for name, case in RESCUED.items():
            with self.subTest(name):
                machine = Machine(**case)
                assert machine.checks_until_change(2), machine.log
                assert machine.was_restarted()

    def test_left_alone(self):
        for name, case in LEFT_ALONE.items():
            with self.subTest(name):
                machine = Machine(**case)
                assert machine.checks_until_change(2) is None, machine.log
                assert not machine.was_restarted()

    def test_errors(self):
        for message, case in ERRORS.items():
            with self.subTest(message):
                machine = Machine(**case)
                assert machine.run() == 1 and message in machine.log, machine.log
                assert machine.config.exists() and not machine.was_restarted()


class Sequences(unittest.TestCase):
    def test_backoff_grows_until_it_connects(self):
        machine = Machine(QM_RESCUE_MAX_AFTER=3, QM_RESCUE_WAIT=2)
        self.assertEqual([machine.checks_until_change(5) for _ in range(6)], [1, 2, 2, 2, 3, 2])

        machine.link = "up"
        machine.run()
        machine.link = "never"
        machine.configure()
        assert machine.checks_until_change(5) == 1

    def test_time_starts_when_brokers_return(self):
        broker = Broker()
        machine = Machine(image={"chu": broker.address}, QM_RESCUE_AFTER=3)
        assert machine.checks_until_change(2) is None

        broker.greeting = b""
        assert machine.checks_until_change(2) is None

        broker.greeting = BROKER.greeting
        assert machine.checks_until_change(5) == 3

    def test_connection_is_remembered(self):
        machine = Machine(link="up")
        machine.run()

        machine.link = "never"
        machine.status.unlink()
        machine.reboot()
        assert machine.checks_until_change(1) is None
        machine.set_unit("crashed")
        assert machine.checks_until_change(1) is None

    def test_clock_set_back(self):
        machine = Machine(link="up", QM_RESCUE_AFTER=2)
        machine.clock -= DAY
        assert machine.checks_until_change(3) is None

    def test_new_configuration_stays(self):
        machine = Machine()
        machine.run()
        machine.half_provision()

        # It arrives while the script stops Choria to put the old one back.
        (machine.root / "arriving").write_text(machine.settings)
        assert machine.run() == 0
        assert machine.config.read_text() == machine.settings and machine.files()["server.seed"][0] == "new"
        assert machine.is_running() and not machine.is_in_rescue()

    def test_shutdown_during_rescue(self):
        machine = Machine()
        before = machine.files()
        machine.run()

        machine.half_provision()
        machine.set_unit("stopped")
        machine.run()
        assert machine.files() == before and not machine.is_running()

    def test_links_and_other_folders(self):
        machine = Machine(days=30)
        machine.write("tls/ca.pem", "old CA")
        machine.settings += f"plugin.security.file.ca={machine.etc}/tls/ca.pem"
        machine.configure()
        for file in [machine.config, machine.etc / "ssl/private.pem"]:
            file.rename(file.with_name("target"))
            file.symlink_to("target")
        before = machine.files()
        assert machine.checks_until_change(1)

        machine.half_provision()
        machine.write("tls/ca.pem", "new")
        machine.write(machine.config, "")
        machine.run()
        self.assertEqual(machine.files(), before)

    def test_unit_needs_its_configuration(self):
        machine = Machine(QM_RESCUE_WAIT=30)
        (machine.root / "needs-config").touch()

        assert machine.run() == 1 and "Cannot start" in machine.log
        assert machine.run() == 0 and machine.config.exists() and machine.is_running()

    def test_full_disk(self):
        machine = Machine()
        before = machine.files()
        full = machine.root / "disk-full"

        full.touch()
        assert machine.run() == 1 and machine.files() == before and not machine.was_restarted()
        full.unlink()
        assert machine.checks_until_change(2)

        full.touch()
        assert machine.run() == 1 and machine.is_running()
        full.unlink()
        assert machine.run() == 0 and machine.files() == before


class Interruptions(unittest.TestCase):
    def interrupt_each_step(self, is_putting_back, reboots):
        for step in itertools.count(1):
            machine = Machine()
            before = machine.files()
            if is_putting_back:
                machine.run()
                machine.half_provision()
            if machine.run(kill_at=step) == 0:
                assert step > 10
                return

            if machine.config.exists():
                self.assertEqual(machine.files(), before, step)
            if reboots:
                machine.reboot()
            if machine.is_running() and not machine.config.exists():
                machine.half_provision()

            machine.link = "up"
            assert machine.run() == 0, machine.log
            self.assertEqual(machine.files(), before, step)
            assert machine.is_running() and not list(machine.root.glob("state/saved*")), step

    def test_each_step(self):
        for is_putting_back, reboots in itertools.product([False, True], repeat=2):
            with self.subTest(is_putting_back=is_putting_back, reboots=reboots):
                self.interrupt_each_step(is_putting_back, reboots)


class FailingCommands(unittest.TestCase):
    def fail_each(self, is_putting_back=False, **case):
        def check(place):
            machine = Machine(**case)
            before = machine.files()
            if is_putting_back:
                machine.run()
                machine.half_provision()

            machine.log = ""
            machine.variables.update(FAIL_AT=place, PROGRAMS=PROGRAMS)
            code = machine.run()
            del machine.variables["FAIL_AT"]
            return machine, before, code

        healthy, _, code = check("nowhere")
        places = set((healthy.root / "calls").read_text().splitlines())
        assert code == 0 and len(places) > 15, healthy.log

        for place in sorted(places - self.tried):
            # systemd refuses this for a unit that it has unloaded.
            if place.startswith("systemctl-reset-failed"):
                continue
            with self.subTest(place):
                machine, before, code = check(place)
                assert code == 1 and ("has failed" in machine.log or "Cannot" in machine.log), (code, machine.log)
                assert healthy.was_restarted() or not machine.was_restarted()

                if machine.is_in_rescue() or not machine.is_running():
                    machine.link = "up"
                    assert machine.run() == 0, machine.log
                assert machine.files() == before and machine.is_running()
        self.tried |= places

    def test_each_call(self):
        self.tried = set()
        self.fail_each(link="up")
        self.fail_each(link="down", day=89)
        self.fail_each(link="down", days=30, day=29)
        self.fail_each(image={"chsrv": "example.test"})
        self.fail_each(is_putting_back=True)


class SrvRecords(unittest.TestCase):
    def test_brokers_from_dnsmasq(self):
        # On 127.0.0.1, the caller holds this UDP port as its reservation.
        port = os.environ["DNS_PORT"]
        # A label of ten characters puts a line feed into the query. Thirty records don't fit into a packet.
        records = [("tenletters", BROKER), ("down", CLOSED), *[("many", CLOSED)] * 30, ("many", BROKER)]
        options = [f"--srv-host=_choria-provisioner._tcp.{name}.test,localhost,{to.port}" for name, to in records]
        options.append(f"--srv-host=_x-puppet-mcollective._tcp.own.test,localhost,{BROKER.port}")
        options.append("--cname=_choria-provisioner._tcp.alias.test,_choria-provisioner._tcp.tenletters.test")
        options += f"-d -C /dev/null --no-resolv --no-hosts --bind-interfaces -a 127.0.0.2 -p {port}".split()

        dnsmasq = subprocess.Popen([os.environ["DNSMASQ"], *options], stderr=subprocess.PIPE, text=True)
        self.addCleanup(dnsmasq.communicate)
        self.addCleanup(dnsmasq.kill)
        self.assertIn("started", dnsmasq.stderr.readline())

        servers = f"127.0.0.1/{CLOSED.port} 127.0.0.2/{port}"
        for name, checks in {"tenletters": 1, "many": 1, "alias": 1, "down": None, "unknown": None}.items():
            with self.subTest(name):
                machine = Machine(image={"chu": "", "chsrv": f"{name}.test"}, QM_RESCUE_DNS=servers)
                assert machine.checks_until_change(1) == checks, machine.log

        expired = Machine(link="down", day=91, own="", extra="plugin.choria.srv_domain=own.test", QM_RESCUE_DNS=servers)
        assert expired.checks_until_change(1), expired.log


if __name__ == "__main__":
    unittest.main()
