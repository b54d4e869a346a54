//! The DNS resolver for SRV records, which name the brokers, and for PTR records, which give the name of an address.
//! The link uses [`SystemResolver`] to find its brokers.
//!
//! Lookups follow the same order as in Go programs such as Choria: each name of the search list, at one name server
//! after the other. Nothing is cached. Host names are resolved to addresses by the C library instead.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use hickory_resolver::config::{NameServerConfig, ResolverOpts};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::xfer::{DnsHandle as _, FirstAnswer as _};
use hickory_resolver::net::{DnsError, NetError, NoRecords};
use hickory_resolver::proto::op::{DnsRequestOptions, Query, ResponseCode};
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use hickory_resolver::{NameServerPool, PoolContext, TlsConfig};

use super::resolv_conf::ResolvConf;
use super::servers::{SrvError, SrvResolver, SrvTarget};

/// Uses the name servers in `/etc/resolv.conf`. The file is read again for each query, because the network
/// may be configured after this process starts. Nothing is cached.
#[derive(Debug, Clone, Default)]
pub struct SystemResolver {
    /// Used instead of the file.
    fixed_conf: Option<ResolvConf>,
    /// Finds this machine's domain, in which the link looks for SRV records if no domain is configured.
    find_domain: Option<fn() -> Option<String>>,
}

impl SystemResolver {
    /// `find_domain` returns the domain of this machine, and may block.
    pub const fn with_domain(find_domain: fn() -> Option<String>) -> Self {
        Self { fixed_conf: None, find_domain: Some(find_domain) }
    }

    /// Uses only this name server.
    #[cfg(test)]
    pub fn asking(server: SocketAddr) -> Self {
        let mut conf = ResolvConf::parse("options timeout:2", "");
        conf.servers = vec![server];
        Self { fixed_conf: Some(conf), find_domain: None }
    }

    /// The first name of an address.
    pub async fn name_of(&self, address: IpAddr) -> Option<String> {
        let records = self.records(&Name::from(address).to_ascii(), RecordType::PTR).await.ok()?;
        records.iter().find_map(|record| match record {
            RData::PTR(name) => Some(host_name(&name.0)),
            _ => None,
        })
    }

    /// The records of the first name of the search list that has some. Fails if there are none and a query got no
    /// response.
    async fn records(&self, name: &str, kind: RecordType) -> Result<Vec<RData>, String> {
        let conf = self.fixed_conf.clone().unwrap_or_else(ResolvConf::of_system);

        let mut result = Ok(Vec::new());
        for candidate in conf.names(name) {
            let Ok(name) = Name::from_ascii(&candidate) else { continue };
            match ask_name_servers(&conf, &name, kind).await {
                Ok(records) if records.is_empty() => {}
                Ok(records) => return Ok(records),
                Err(reason) => result = Err(reason),
            }
        }
        result
    }
}

/// Asks one name server after the other, and returns the first answer or the last error.
async fn ask_name_servers(conf: &ResolvConf, name: &Name, kind: RecordType) -> Result<Vec<RData>, String> {
    let mut reason = String::new();
    for _ in 0..conf.attempts {
        for server in &conf.servers {
            reason = match tokio::time::timeout(conf.timeout, ask(conf, *server, name, kind)).await {
                Ok(Ok(records)) => return Ok(records),
                Ok(Err(error)) => format!("name server {}: {error}", server.ip()),
                Err(_) => format!("name server {} did not respond in time", server.ip()),
            };
        }
    }

    Err(reason)
}

/// Asks one name server. This uses the layer below hickory's resolver, because the resolver loses SRV records
/// behind a CNAME.
async fn ask(
    conf: &ResolvConf,
    server: SocketAddr,
    name: &Name,
    kind: RecordType,
) -> Result<Vec<RData>, NetError> {
    let mut config = if conf.uses_tcp {
        NameServerConfig::tcp(server.ip())
    } else {
        NameServerConfig::udp_and_tcp(server.ip())
    };
    for connection in &mut config.connections {
        connection.port = server.port();
    }

    let mut options = ResolverOpts::default();
    options.timeout = conf.timeout;
    let context = Arc::new(PoolContext::new(options, TlsConfig::new()?));
    let pool = NameServerPool::from_config([config], context, TokioRuntimeProvider::default());

    let query = Query::query(name.clone(), kind);
    match pool.lookup(query, DnsRequestOptions::default()).first_answer().await {
        Ok(found) => {
            let records = found.answers.iter().filter(|record| record.record_type() == kind);
            Ok(records.map(|record| record.data.clone()).collect())
        }
        // A referral doesn't mean that there are no records, so the next name server has to be asked.
        Err(NetError::Dns(DnsError::NoRecordsFound(NoRecords {
            response_code: ResponseCode::NoError,
            soa: None,
            ns: Some(_),
            ..
        }))) => Err(NetError::Message("the name server returned a referral instead of an answer")),
        Err(error) if error.is_no_records_found() => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

impl SrvResolver for SystemResolver {
    fn srv(&self, name: String) -> BoxFuture<'static, Result<Vec<SrvTarget>, SrvError>> {
        let resolver = self.clone();
        async move {
            match resolver.records(&name, RecordType::SRV).await {
                Ok(records) => Ok(records.iter().filter_map(srv_target).collect()),
                Err(reason) => Err(SrvError { name, reason }),
            }
        }
        .boxed()
    }

    fn own_domain(&self) -> BoxFuture<'static, Option<String>> {
        let find_domain = self.find_domain;
        async move {
            let lookup = tokio::task::spawn_blocking(find_domain?);
            lookup.await.ok()?
        }
        .boxed()
    }
}

fn host_name(name: &Name) -> String {
    name.to_ascii().trim_end_matches('.').to_owned()
}

fn srv_target(data: &RData) -> Option<SrvTarget> {
    let RData::SRV(srv) = data else { return None };

    // The target `.` means that the service is not available (RFC 2782).
    let host = host_name(&srv.target);
    if host.is_empty() {
        return None;
    }

    Some(SrvTarget { host, port: srv.port, priority: srv.priority, weight: srv.weight })
}
