//! Tests servers whose facts are made to exhaust the memory.

use std::fs;

use super::site::Steps;
use crate::support::eventually;
use crate::support::site::PATIENCE;

#[tokio::test]
async fn huge_numbers_fail_only_their_servers() {
    let steps = Steps::new();
    let config = fs::read_to_string(&steps.site.files.config).unwrap();
    let config = config
        .replace("    - name: inventory\n", "    - name: inventory\n      when: ${server.facts != null}\n");
    fs::write(&steps.site.files.config, config).unwrap();
    let mut process = steps.site.run();
    process.ready().await;
    // 28 MB of digits from a short message. With a long one, the retries of eight servers keep a core busy.
    let facts = format!(r#"{{"a":[{}1]}}"#, "1e4000,".repeat(7_000));
    let _hostile = steps.site.servers("bad", 8, |settings| settings.facts = facts).await;
    let healthy = steps.site.servers("web", 1, |_| {}).await;
    healthy.wait_until(PATIENCE, |stats| stats.provisioned == 1).await.unwrap();
    let is_refused = |number| {
        process
            .log()
            .lines()
            .any(|line| line.contains(&format!("bad{number}.")) && line.contains("numbers whose exponents"))
    };
    eventually("all eight are refused", || (1..=8).all(is_refused)).await;
    steps.assert_complete("web1.example.net");
    let status = fs::read_to_string(format!("/proc/{}/status", process.pid())).unwrap();
    let peak = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    assert!(peak.unwrap() < 300 << 10, "{peak:?} KiB");
}
