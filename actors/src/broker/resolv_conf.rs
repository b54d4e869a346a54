//! Parses `/etc/resolv.conf` for `resolver.rs`, with the same rules as Go's standard library. Choria is written in
//! Go, and Quartermaster should find the same brokers as Choria does.
//!
//! Parsing never fails: unknown lines and options are skipped. DNS libraries reject files that the system accepts,
//! such as a file without a name server or with an unusual search domain.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use quartermaster_common::file::{SMALL_FILE, read_any_text};

const PORT: u16 = 53;
/// Further name servers are ignored.
const MAX_SERVERS: usize = 3;
/// The highest value of the option `ndots`.
const MAX_DOTS: u16 = 15;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ResolvConf {
    pub servers: Vec<SocketAddr>,
    /// The domains that are appended to a name without a final dot.
    search: Vec<String>,
    /// A name with fewer dots is tried in the search domains first.
    ndots: u16,
    /// Timeout of one query to one name server.
    pub timeout: Duration,
    /// How often each name server is queried.
    pub attempts: u16,
    pub uses_tcp: bool,
}

impl ResolvConf {
    /// A file that can't be read counts as empty.
    pub(crate) fn of_system() -> Self {
        let text = read_any_text("/etc/resolv.conf", SMALL_FILE).unwrap_or_default();
        Self::parse(&text, &rustix::system::uname().nodename().to_string_lossy())
    }

    /// Without search domains in `text`, the domain of `hostname` is searched.
    pub(super) fn parse(text: &str, hostname: &str) -> Self {
        let mut conf = Self {
            servers: Vec::new(),
            search: Vec::new(),
            ndots: 1,
            timeout: Duration::from_secs(5),
            attempts: 2,
            uses_tcp: false,
        };
        for line in text.lines() {
            conf.read_line(line);
        }

        conf.servers.truncate(MAX_SERVERS);
        if conf.servers.is_empty() {
            conf.servers = vec![(Ipv4Addr::LOCALHOST, PORT).into(), (Ipv6Addr::LOCALHOST, PORT).into()];
        }

        conf.search.retain(|domain| domain != ".");
        if conf.search.is_empty()
            && let Some((_, domain)) = hostname.split_once('.')
        {
            conf.search.push(domain.to_owned());
        }

        conf
    }

    fn read_line(&mut self, line: &str) {
        let mut words = line.split_ascii_whitespace();
        match words.next() {
            Some("nameserver") => self.servers.extend(words.next().and_then(parse_name_server)),
            Some("domain") => self.search = words.take(1).map(str::to_owned).collect(),
            Some("search") => self.search = words.map(str::to_owned).collect(),
            Some("options") => {
                for option in words {
                    self.set_option(option);
                }
            }
            _ => {}
        }
    }

    /// Reads `name` or `name:value`. Only the leading digits of the value count.
    fn set_option(&mut self, option: &str) {
        let (name, value) = option.split_once(':').unwrap_or((option, ""));
        let digits = value.split(|c: char| !c.is_ascii_digit()).next().unwrap_or_default();
        let number: u16 = digits.parse().unwrap_or_default();

        match name {
            "ndots" => self.ndots = number.min(MAX_DOTS),
            "timeout" => self.timeout = Duration::from_secs(number.max(1).into()),
            "attempts" => self.attempts = number.max(1),
            "use-vc" | "usevc" | "tcp" => self.uses_tcp = true,
            _ => {}
        }
    }

    /// The complete names to try for `name`, in order, each with a final dot.
    pub(super) fn names(&self, name: &str) -> Vec<String> {
        if name.ends_with('.') {
            return vec![name.to_owned()];
        }

        let mut names: Vec<String> =
            self.search.iter().map(|domain| format!("{name}.{}.", domain.trim_end_matches('.'))).collect();

        let absolute = format!("{name}.");
        let has_enough_dots = name.matches('.').count() >= usize::from(self.ndots);
        if has_enough_dots {
            names.insert(0, absolute);
        } else {
            names.push(absolute);
        }
        names
    }
}

fn parse_name_server(word: &str) -> Option<SocketAddr> {
    // The DNS library has no way to name the interface after `%`.
    let without_interface = word.split('%').next()?;
    let address: IpAddr = without_interface.parse().ok()?;

    Some(SocketAddr::new(address, PORT))
}
