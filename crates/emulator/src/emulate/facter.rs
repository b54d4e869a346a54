//! Invents about 9 kB of facts in the shape that Facter gives them on a Linux server.
//!
//! Names, addresses, serial numbers, host keys and usage differ between servers, as they do in a real fleet,
//! so these facts compress no better than real ones.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus;
use serde_json::{Map, Value, json};

use super::network::seeded_rng;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// Path, device, type, options and size.
const MOUNTS: [(&str, &str, &str, &str, u64); 13] = [
    ("/", "/dev/mapper/system-root", "xfs", "rw,relatime,attr2,inode64,noquota", 40 * GIB),
    ("/boot", "/dev/vda2", "ext4", "rw,relatime", GIB),
    ("/boot/efi", "/dev/vda1", "vfat", "rw,relatime,fmask=0077,dmask=0077", 500 * MIB),
    ("/dev", "devtmpfs", "devtmpfs", "rw,nosuid,size=4096k,mode=755,inode64", 4 * MIB),
    ("/dev/hugepages", "hugetlbfs", "hugetlbfs", "rw,relatime,pagesize=2M", 0),
    ("/dev/mqueue", "mqueue", "mqueue", "rw,nosuid,nodev,noexec,relatime", 0),
    ("/dev/pts", "devpts", "devpts", "rw,nosuid,noexec,relatime,gid=5,mode=620", 0),
    ("/dev/shm", "tmpfs", "tmpfs", "rw,nosuid,nodev,inode64", 4 * GIB),
    ("/run/lock", "tmpfs", "tmpfs", "rw,nosuid,nodev,noexec,relatime,size=5120k,inode64", 5 * MIB),
    ("/run/user/1000", "tmpfs", "tmpfs", "rw,nosuid,nodev,relatime,mode=700,inode64", 800 * MIB),
    ("/run", "tmpfs", "tmpfs", "rw,nosuid,nodev,mode=755,inode64", 1_500 * MIB),
    ("/run/user/0", "tmpfs", "tmpfs", "rw,nosuid,nodev,relatime,mode=700,inode64", 750 * MIB),
    ("/var", "/dev/mapper/system-var", "xfs", "rw,relatime,attr2,inode64,noquota", 55 * GIB),
];

/// Name, type, number in SSHFP records, and bytes of the key.
const HOST_KEYS: [(&str, &str, u8, usize); 3] =
    [("ecdsa", "ecdsa-sha2-nistp256", 3, 104), ("ed25519", "ssh-ed25519", 4, 51), ("rsa", "ssh-rsa", 1, 407)];

/// The facts of a server, with the fields of `extra` added. They are the same for the same seed and name.
pub(super) fn facter_facts(seed: u64, name: &str, extra: &str) -> String {
    let mut invent = FactInventor(seeded_rng(seed, &format!("facts of {name}")));
    let uptime = invent.random_below(3_600);
    let release = json!({"full": "9.6", "major": "9", "minor": "6"});
    let processor = "Example Server Processor 9000 with 64 cores";

    let facts = json!({
        "aio_agent_version": "8.10.0",
        "augeas": {"version": "1.14.1"},
        "disks": {"vda": {
            "serial": invent.hex(10), "size": size_text(100 * GIB), "size_bytes": 100 * GIB, "type": "ssd",
            "vendor": "0x1af4",
        }},
        "dmi": {
            "bios": {"release_date": "04/01/2024", "vendor": "Example Firmware", "version": "1.16.3"},
            "board": {"manufacturer": "Example Systems", "product": "Virtual", "serial_number": invent.hex(6)},
            "chassis": {"type": "Other"},
            "manufacturer": "Example Systems",
            "product": {"name": "Virtual Machine", "serial_number": invent.uuid(), "uuid": invent.uuid()},
        },
        "facterversion": "4.10.0",
        "filesystems": "ext2,ext3,ext4,vfat,xfs",
        "fips_enabled": false,
        "hypervisors": {"kvm": {}},
        "identity": {"gid": 0, "group": "root", "privileged": true, "uid": 0, "user": "root"},
        "is_virtual": true,
        "kernel": "Linux",
        "kernelmajversion": "5.14",
        "kernelrelease": "5.14.0-570.el9.x86_64",
        "kernelversion": "5.14.0",
        "load_averages": {"15m": invent.load(), "1m": invent.load(), "5m": invent.load()},
        "memory": {"swap": invent.usage(4 * GIB, "total"), "system": invent.usage(8 * GIB, "total")},
        "mountpoints": invent.mountpoints(),
        "networking": invent.networking(name),
        "os": {
            "architecture": "x86_64", "family": "RedHat", "hardware": "x86_64", "name": "Example",
            "distro": {"codename": "Slate", "description": "Example Linux 9.6", "id": "Example", "release": release},
            "release": release, "selinux": {"enabled": false},
        },
        "partitions": invent.partitions(),
        "path": "/opt/puppetlabs/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin",
        "processors": {
            "cores": 2, "count": 2, "isa": "x86_64", "models": [processor, processor], "physicalcount": 1,
            "speed": "2.45 GHz", "threads": 1,
        },
        "puppetversion": "8.10.0",
        "ruby": {"platform": "x86_64-linux", "sitedir": "/usr/local/share/ruby/site_ruby", "version": "3.2.5"},
        "ssh": invent.host_keys(),
        "system_uptime": {"days": 0, "hours": 0, "seconds": uptime, "uptime": format!("0:{:02} hours", uptime / 60)},
        "timezone": "UTC",
        "virtual": "kvm",
    });
    merged(facts, serde_json::from_str(extra).unwrap_or_default()).to_string()
}

fn merged(mut first: Value, second: Value) -> Value {
    if let (Some(members), Value::Object(more)) = (first.as_object_mut(), second) {
        members.extend(more);
    }
    first
}

fn size_text(bytes: u64) -> String {
    match bytes {
        0 => "0 bytes".to_owned(),
        1..GIB => format!("{:.2} MiB", bytes as f64 / MIB as f64),
        _ => format!("{:.2} GiB", bytes as f64 / GIB as f64),
    }
}

struct FactInventor(Xoshiro256PlusPlus);

impl FactInventor {
    fn random_below(&mut self, limit: u64) -> u64 {
        self.0.random_range(0..limit.max(1))
    }

    fn bytes(&mut self, count: usize) -> Vec<u8> {
        (0..count).map(|_| self.0.random()).collect()
    }

    fn hex(&mut self, bytes: usize) -> String {
        hex::encode(self.bytes(bytes))
    }

    fn uuid(&mut self) -> String {
        uuid::Builder::from_random_bytes(self.0.random()).into_uuid().to_string()
    }

    fn load(&mut self) -> f64 {
        self.random_below(200) as f64 / 100.0
    }

    /// `total` is Facter's name for the size, which differs between memory and file systems.
    fn usage(&mut self, nominal: u64, total: &str) -> Value {
        let size = nominal - self.random_below(nominal / 50 / 4_096) * 4_096;
        let used = self.random_below(size / 2 / 4_096) * 4_096;
        let capacity = used as f64 * 100.0 / size.max(1) as f64;

        json!({
            "available": size_text(size - used), "available_bytes": size - used,
            "capacity": format!("{capacity:.2}%"),
            total: size_text(size), format!("{total}_bytes"): size,
            "used": size_text(used), "used_bytes": used,
        })
    }

    fn mountpoints(&mut self) -> Map<String, Value> {
        let mut mounts = Map::new();
        for (path, device, filesystem, options, size) in MOUNTS {
            let options: Vec<_> = options.split(',').collect();
            let mount = json!({"device": device, "filesystem": filesystem, "options": options});
            mounts.insert(path.to_owned(), merged(mount, self.usage(size, "size")));
        }
        mounts
    }

    fn partitions(&mut self) -> Map<String, Value> {
        let mut partitions = Map::new();
        for (path, device, filesystem, _, size) in MOUNTS.into_iter().filter(|mount| mount.1.starts_with('/'))
        {
            let partition = json!({
                "filesystem": filesystem, "mount": path, "partuuid": self.uuid(), "size": size_text(size),
                "size_bytes": size, "uuid": self.uuid(),
            });
            partitions.insert(device.to_owned(), partition);
        }
        partitions
    }

    fn networking(&mut self, name: &str) -> Value {
        let subnet = format!("10.{}.{}", self.random_below(256), self.random_below(256));
        let address = format!("{subnet}.{}", 2 + self.random_below(250));
        let address6 = format!("fe80::5054:ff:fe{}:{}", self.hex(1), self.hex(2));
        let mac = format!("52:54:00:{}:{}:{}", self.hex(1), self.hex(1), self.hex(1));

        let network = format!("{subnet}.0");
        let ipv4 = [address.as_str(), "255.255.255.0", &network];
        let ipv6 = [address6.as_str(), "ffff:ffff:ffff:ffff::", "fe80::", "link"];
        let extra = json!({"dhcp": format!("{subnet}.1"), "mac": mac, "mtu": 1_500});
        let primary = merged(addresses(ipv4, ipv6), extra);
        let link = json!({"duplex": "full", "operational_state": "up", "physical": true, "speed": 10_000});

        let local4 = ["127.0.0.1", "255.0.0.0", "127.0.0.0"];
        let local6 = ["::1", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", "::1", "host"];
        let local = json!({"mtu": 65_536, "operational_state": "unknown", "physical": false});

        let (hostname, domain) = name.split_once('.').unwrap_or((name, ""));
        let interfaces = json!({
            "eth0": merged(merged(primary.clone(), bindings(ipv4, ipv6)), link),
            "lo": merged(merged(addresses(local4, local6), bindings(local4, local6)), local),
        });
        let names = json!({
            "domain": domain, "fqdn": name, "hostname": hostname, "interfaces": interfaces, "primary": "eth0",
        });
        merged(primary, names)
    }

    fn host_keys(&mut self) -> Map<String, Value> {
        let mut keys = Map::new();
        for (name, kind, number, length) in HOST_KEYS {
            let fingerprints = json!({
                "sha1": format!("SSHFP {number} 1 {}", self.hex(20)),
                "sha256": format!("SSHFP {number} 2 {}", self.hex(32)),
            });
            let key = STANDARD.encode(self.bytes(length));
            keys.insert(name.to_owned(), json!({"fingerprints": fingerprints, "key": key, "type": kind}));
        }
        keys
    }
}

fn addresses([ip, netmask, network]: [&str; 3], [ip6, netmask6, network6, scope6]: [&str; 4]) -> Value {
    json!({
        "ip": ip, "ip6": ip6, "netmask": netmask, "netmask6": netmask6, "network": network, "network6": network6,
        "scope6": scope6,
    })
}

fn bindings([ip, netmask, network]: [&str; 3], [ip6, netmask6, network6, scope6]: [&str; 4]) -> Value {
    json!({
        "bindings": [{"address": ip, "netmask": netmask, "network": network}],
        "bindings6": [
            {"address": ip6, "flags": ["permanent"], "netmask": netmask6, "network": network6, "scope6": scope6},
        ],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_server_has_facts_of_its_own() {
        let text = |name| facter_facts(1, name, r#"{"role":"web"}"#);
        let [one, other] = ["web1.example.net", "web2.example.net"].map(text);
        assert_eq!(one, text("web1.example.net"));
        assert!((8_500..9_500).contains(&one.len()), "{} bytes", one.len());

        let [one, other] = [one, other].map(|text| serde_json::from_str::<Value>(&text).unwrap());
        assert_eq!([&one["role"], &one["networking"]["hostname"]], ["web", "web1"]);
        for place in ["/ssh/rsa/key", "/networking/mac", "/dmi/product/uuid", "/mountpoints/~1var/used_bytes"]
        {
            assert_ne!(one.pointer(place).unwrap(), other.pointer(place).unwrap(), "{place}");
        }
    }
}
