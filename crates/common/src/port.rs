//! Finds free TCP ports for the processes that tests, demos and benchmarks start and that can't choose a port
//! themselves. Concurrent callers never get the same port, even in different processes.

use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};

/// A free TCP port of this machine. It is below the range for outgoing connections, so none of these takes it
/// before its program starts. A UDP socket reserves its number among all callers until this process ends.
pub fn free_port() -> io::Result<u16> {
    let reserve = |port: &u16| {
        let address = (Ipv4Addr::LOCALHOST, *port);
        UdpSocket::bind(address).map(std::mem::forget).is_ok() && TcpListener::bind(address).is_ok()
    };
    (rand::random_range(20_000..32_000)..32_768).find(reserve).ok_or_else(|| io::ErrorKind::AddrInUse.into())
}
