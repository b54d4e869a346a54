//! Tests the packages built by `make package`: installs, starts and uses each on a minimal system. `PROFILE=release` optimises
//! the programs like in a release, which takes longer to build.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;

use quartermaster_test_support::require;

use super::machine::Machine;
use super::service::{Installed, SERVERS};
use super::shipped::{BINARY, REPOSITORY, only_file, packages, run, text_of};
use crate::support::site::{PATIENCE, Site};

/// The directory with all packages.
fn released() -> PathBuf {
    let profile = std::env::var("PROFILE").unwrap_or_else(|_| "dev".to_owned());
    packages("released", "PROFILE", &profile)
}

/// The path of the package with this extension.
fn package(extension: &str) -> String {
    only_file(&released(), extension).display().to_string()
}

/// A directory with a minimal Debian that includes rpm.
fn debian() -> String {
    let folder = Path::new(REPOSITORY).join(".cache/debian-12");
    let lock = File::create(folder.with_extension("lock")).unwrap();
    lock.lock().unwrap();
    if !folder.exists() {
        let tool = require::debian_tool("mmdebstrap", "mmdebstrap", &[]);
        let unfinished = folder.with_extension("new");
        let _ = fs::remove_dir_all(&unfinished);
        let arguments = ["--variant=apt", "--dpkgopt=force-unsafe-io", "--include=systemd,rpm", "bookworm"];
        text_of(&run(tool, &[&arguments[..], &[unfinished.to_str().unwrap()]].concat()));
        fs::rename(unfinished, &folder).unwrap();
    }
    folder.display().to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: builds the packages and a clean Debian"]
async fn the_deb_works_on_a_clean_machine() {
    works_on_a_clean_machine("deb", "dpkg --install", "dpkg --purge").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: builds the packages and a clean Debian"]
async fn the_rpm_works_on_a_clean_machine() {
    // Debian's rpm has no database of installed packages, so dependencies can't be checked.
    let upgrade = "rpm --upgrade --replacepkgs --force-debian --nodeps";
    works_on_a_clean_machine("rpm", upgrade, "rpm --erase --force-debian --nodeps").await;
}

async fn works_on_a_clean_machine(extension: &str, install: &str, remove: &str) {
    let (package, debian) = (package(extension), debian());
    let machine = Machine::boot_from(&debian);
    let install = format!("{install} {}", machine.bring(package));
    machine.must(&install);
    let installed = Installed::on(machine);
    let machine = &installed.machine;
    machine.must("systemctl enable --now quartermaster");
    let fleet = installed.servers().await;
    fleet.wait_until(PATIENCE, |stats| stats.provisioned == SERVERS as u64).await.unwrap();
    let before = machine.property("MainPID");
    machine.must(&install);
    assert_ne!(machine.property("MainPID"), before, "an upgrade restarts the service");
    assert_eq!(machine.property("ActiveState"), "active");
    assert!(machine.must("choria-provisioner --version").starts_with("choria-provisioner "));
    machine.must(&format!("{remove} quartermaster"));
    assert_ne!(machine.property("ActiveState"), "active");
    assert_eq!(machine.must("ls /usr/bin /usr/sbin | grep -e quartermaster -e choria || true"), "");
}

#[test]
#[ignore = "long: builds the packages"]
fn the_rpm_depends_on_systemd_alone() {
    let (package, debian) = (package("rpm"), debian());
    let script = "cat > /tmp/rpm && rpm --query --requires --package /tmp/rpm | grep -v rpmlib";
    let required = run("sh", &["-c", &format!("chroot '{debian}' sh -c '{script}' < '{package}'")]);
    assert_eq!(text_of(&required), "systemd\n");
}

#[test]
#[ignore = "long: builds the packages"]
fn the_tarballs_programs_need_no_libraries_and_find_brokers_by_dns() {
    let tarball = package("gz");
    let root = tempfile::tempdir().unwrap();
    let unpack = format!("tar -xzf '{tarball}' && mkdir dev && cp --archive /dev/random /dev/urandom dev");
    text_of(&Command::new("sh").args(["-c", &unpack]).current_dir(root.path()).output().unwrap());
    // Name services that are shared libraries, which a static program can't load.
    let sources = "hosts: mdns4_minimal [NOTFOUND=return] resolve [!UNAVAIL=return] files dns\n";
    fs::write(root.path().join("etc/nsswitch.conf"), sources).unwrap();
    fs::write(root.path().join("etc/resolv.conf"), "nameserver 127.0.0.77\n").unwrap();
    let names = UdpSocket::bind("127.0.0.77:53").unwrap();
    std::thread::spawn(move || answer_names(&names));

    let broker = TcpListener::bind("127.0.0.1:0").unwrap();
    let server = format!("broker.example.net:{}", broker.local_addr().unwrap().port());
    let (connected, connections) = mpsc::channel();
    std::thread::spawn(move || {
        // Send first: closing the connection ends the program.
        while let Ok(_connection) = broker.accept() {
            connected.send(()).unwrap();
        }
    });
    let ended = Command::new("chroot")
        .arg(root.path())
        .args(["/usr/bin/quartermaster", "status", "--server", &server])
        .output()
        .unwrap();
    assert!(connections.try_recv().is_ok(), "{}", String::from_utf8_lossy(&ended.stderr));
}

/// A DNS server that returns 127.0.0.1 for every name, and no other records.
fn answer_names(names: &UdpSocket) {
    let mut query = [0; 512];
    while let Ok((length, client)) = names.recv_from(&mut query) {
        let mut answer = query[..length].to_vec();
        let is_for_address = answer[length - 4..] == [0, 1, 0, 1];
        answer[2..8].copy_from_slice(&[0x81, 0x80, 0, 1, 0, is_for_address.into()]);
        if is_for_address {
            answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 127, 0, 0, 1]);
        }
        names.send_to(&answer, client).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: builds the packages, a clean Debian and the image"]
async fn the_image_provisions() {
    require::programs(&["buildah"]);
    let (packages, debian, site) = (released(), debian(), Site::new());
    let folder = tempfile::tempdir().unwrap();
    let script = Path::new(REPOSITORY).join("tests/system/packaging/image.sh");
    let image = |arguments: &[&str]| {
        let mut command = Command::new("sh");
        command.arg(&script).arg(folder.path()).args(arguments);
        command
    };
    text_of(&image(&["build", &debian, packages.to_str().unwrap()]).output().unwrap());
    let (config, choria) = (site.files.config.to_str().unwrap(), site.files.choria_config.to_str().unwrap());
    let files = site.files.dir.to_str().unwrap();
    let mut provisioner =
        image(&["run", files, "run", "--config", config, "--choria-config", choria]).spawn().unwrap();
    let fleet = site.servers("web", SERVERS, |_| ()).await;
    let all = fleet.wait_until(PATIENCE, |stats| stats.provisioned == SERVERS as u64).await;
    text_of(&run(BINARY, &["drain", "--all", "--reason", "test", "--server", &site.broker.url()]));
    assert!(provisioner.wait().unwrap().success());
    all.unwrap();
}

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/helm/quartermaster");

/// Runs the `helm` in the `PATH`, or else builds one.
fn helm(arguments: &[&str]) -> String {
    let built = || run("go", &[&["run", "helm.sh/helm/v4/cmd/helm@v4.3.2"], arguments].concat());
    text_of(&Command::new("helm").args(arguments).output().unwrap_or_else(|_| built()))
}

#[test]
#[ignore = "long: builds helm"]
fn helm_renders_a_service_account_only_on_request() {
    let with = |values| helm(&["template", "site", CHART, "--set", values]);

    // `helm upgrade --reuse-values` from an earlier chart lacks the key.
    for unset in [helm(&["template", "site", CHART]), with("serviceAccount=null")] {
        assert!(unset.contains("\n      automountServiceAccountToken: false\n"), "{unset}");
        assert!(!unset.contains("kind: ServiceAccount") && !unset.contains("serviceAccountName"), "{unset}");
    }

    for (values, name, is_created) in [
        ("serviceAccount.create=true", "site", true),
        ("serviceAccount.create=true,serviceAccount.name=signer", "signer", true),
        ("serviceAccount.name=20261231", "\"20261231\"", false),
    ] {
        let rendered = with(values);
        let pod = format!("\n      serviceAccountName: {name}\n      automountServiceAccountToken: true\n");
        let account = format!("\nkind: ServiceAccount\nmetadata:\n  name: {name}\n");

        assert!(rendered.contains(&pod), "{values}: {rendered}");
        assert_eq!(rendered.contains(&account), is_created, "{values}: {rendered}");
        assert!(!rendered.contains("rbac.authorization.k8s.io"), "{values}: {rendered}");
    }
}

#[test]
#[ignore = "long: builds helm"]
fn helm_renders_a_startup_probe_of_thirty_minutes() {
    let rendered = helm(&["template", "site", CHART]);

    let (_, probe) = rendered.split_once("\n          startupProbe:\n").expect(&rendered);
    let probe: Vec<_> = probe.lines().take(3).map(str::trim).collect();
    assert_eq!(probe, ["httpGet: {path: /healthz, port: http}", "periodSeconds: 5", "failureThreshold: 360"]);
}

#[test]
#[ignore = "long: builds helm"]
fn helm_accepts_the_chart() {
    helm(&["lint", "--strict", CHART]);
    let rendered = helm(&["template", "site", CHART, "--set", "storage.class=fast,secret=files"]);
    let image = concat!("image: \"quartermaster:", env!("CARGO_PKG_VERSION"), "\"");
    for expected in [image, "storageClassName: fast", "secretName: files", "podManagementPolicy: Parallel"] {
        assert!(rendered.contains(expected), "{expected}: {rendered}");
    }

    let ordered = helm(&["template", "site", CHART, "--set", "podManagementPolicy=OrderedReady"]);
    assert!(ordered.contains("\n  podManagementPolicy: OrderedReady\n"), "{ordered}");

    // An earlier chart's values lack the key. A second budget beside the operator's own would block evictions.
    let with = |values| helm(&["template", "site", CHART, "--set", values]);
    assert!(!rendered.contains("PodDisruptionBudget"), "{rendered}");
    assert_eq!(with("storage.class=fast,secret=files,podDisruptionBudget=null"), rendered);

    for (values, expected) in [
        ("podDisruptionBudget.enabled=true,podDisruptionBudget.maxUnavailable=0", "\n  maxUnavailable: 0\n"),
        ("podDisruptionBudget.enabled=true,podDisruptionBudget.minAvailable=50%", "\n  minAvailable: 50%\n"),
        ("nodeSelector.pool=a", "\n      nodeSelector:\n        pool: a\n"),
        ("tolerations[0].key=a", "\n      tolerations:\n        - key: a\n"),
        ("envFrom[0].secretRef.name=a", "\n          envFrom:\n            - secretRef:\n"),
    ] {
        assert!(with(values).contains(expected), "{values}");
    }

    // Numbers in JSON are floats, like those of a values file.
    for (value, expected) in [
        ("image.tag=20261231", "image: \"quartermaster:20261231\""),
        ("image.tag=20261231.5", "image: \"quartermaster:20261231.5\""),
        ("secret=20261231", "secretName: \"20261231\""),
        ("storage.class=\"no\"", "storageClassName: \"no\""),
        ("storage.size=2000000000", "storage: 2000000000"),
    ] {
        assert!(helm(&["template", "site", CHART, "--set-json", value]).contains(expected), "{value}");
    }
}

#[test]
#[ignore = "long: builds actionlint"]
fn the_workflows_are_valid() {
    let tool = "github.com/rhysd/actionlint/cmd/actionlint@v1.7.12";
    for name in ["ci.yml", "release.yml"] {
        let workflow = Path::new(REPOSITORY).join(".github/workflows").join(name);
        text_of(&run("go", &["run", tool, workflow.to_str().unwrap()]));
    }
}

#[test]
#[ignore = "long: builds the packages"]
fn the_bill_of_materials_lists_what_is_compiled_in() {
    let packages = released();
    let bill = fs::read_to_string(packages.join("quartermaster.cdx.json")).unwrap();
    assert!(!bill.contains(REPOSITORY), "it names a folder of the machine that built it");
    let bill: serde_json::Value = serde_json::from_str(&bill).unwrap();
    assert_eq!(bill["metadata"]["component"]["version"], env!("CARGO_PKG_VERSION"));
    let components = bill["components"].as_array().unwrap();
    let purls: BTreeSet<_> = components.iter().filter_map(|component| component["purl"].as_str()).collect();
    let locked = fs::read_to_string(Path::new(REPOSITORY).join("Cargo.lock")).unwrap();
    for (name, compiled_in) in [("async-nats", true), ("rustls", true), ("proptest", false)] {
        let after = locked.split(&format!("name = \"{name}\"\nversion = \"")).nth(1).unwrap();
        let purl = format!("pkg:cargo/{name}@{}", after.split('"').next().unwrap());
        assert_eq!(purls.contains(purl.as_str()), compiled_in, "{purl}");
    }
}
