//! The PROXY protocol, versions 1 and 2, which sends the client's address ahead of all other bytes on a connection.

use std::net::{IpAddr, SocketAddr};

/// The first bytes of a version 2 preface.
const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// The maximum length of a version 1 preface, in bytes.
const TEXT_MAX: usize = 107;

/// The error for a connection that does not begin with a valid PROXY protocol preface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MalformedPreface;

/// The client's address, and the server address that the client connected to.
pub type Ends = (SocketAddr, SocketAddr);

/// The length of a preface, and the client and server addresses if the sender knew them.
pub type Preface = (usize, Option<Ends>);

/// Reads the preface at the start of `bytes`; `None` if it is not complete yet.
pub fn read(bytes: &[u8]) -> Result<Option<Preface>, MalformedPreface> {
    let common = bytes.len().min(SIGNATURE.len());
    if bytes[..common] == SIGNATURE[..common] {
        return read_binary(bytes);
    }
    let common = bytes.len().min(6);
    if bytes[..common] != b"PROXY "[..common] {
        return Err(MalformedPreface);
    }
    let Some(end) = bytes.iter().take(TEXT_MAX).position(|&byte| byte == b'\n') else {
        return if bytes.len() < TEXT_MAX { Ok(None) } else { Err(MalformedPreface) };
    };
    let line = std::str::from_utf8(&bytes[..end]).ok().and_then(|line| line.strip_suffix('\r'));
    let words: Vec<&str> = line.ok_or(MalformedPreface)?.split(' ').collect();
    let ends = match words[1..] {
        ["UNKNOWN", ..] => None,
        [family @ ("TCP4" | "TCP6"), client, server, client_port, server_port] => {
            let end = |address: &str, port: &str| {
                let ip = address.parse().ok().filter(|ip: &IpAddr| ip.is_ipv4() == (family == "TCP4"))?;
                // A port has no sign and no leading zeros.
                let port = port.parse().ok().filter(|number: &u16| number.to_string() == port)?;
                Some(SocketAddr::new(ip, port))
            };
            Some(end(client, client_port).zip(end(server, server_port)).ok_or(MalformedPreface)?)
        }
        _ => return Err(MalformedPreface),
    };
    Ok(Some((end + 1, ends)))
}

fn read_binary(bytes: &[u8]) -> Result<Option<Preface>, MalformedPreface> {
    let Some(&[command, family, high, low]) = bytes.get(12..16) else { return Ok(None) };
    let length = 16 + usize::from(u16::from_be_bytes([high, low]));
    // The high half of this byte is the version; the low half is the command, 0 for LOCAL and 1 for PROXY.
    if command >> 4 != 2 || command & 15 > 1 {
        return Err(MalformedPreface);
    }
    let Some(data) = bytes.get(16..length) else { return Ok(None) };
    let port = |at: usize| u16::from_be_bytes([data[at], data[at + 1]]);
    // 0x11 is TCP over IPv4, 0x21 TCP over IPv6. Both addresses come first, then both ports.
    let four = |at: usize| IpAddr::from(std::array::from_fn::<u8, 4, _>(|index| data[at + index]));
    let six = |at: usize| IpAddr::from(std::array::from_fn::<u8, 16, _>(|index| data[at + index]));
    let ends = match (command & 15, family) {
        (1, 0x11) if data.len() >= 12 => Some(((four(0), port(8)).into(), (four(4), port(10)).into())),
        (1, 0x21) if data.len() >= 36 => Some(((six(0), port(32)).into(), (six(16), port(34)).into())),
        // No addresses are returned if the proxy in front is making a health check (LOCAL), or if the preface
        // uses any other address family that the specification defines.
        (0, _) | (1, 0x00 | 0x12 | 0x22 | 0x31 | 0x32) => None,
        _ => return Err(MalformedPreface),
    };
    Ok(Some((length, ends)))
}

/// Returns a preface in version 1 or 2. If `ends` is `None`, the preface describes a connection that the proxy makes
/// for itself, such as a health check.
pub fn write(version: u8, ends: Option<Ends>) -> Vec<u8> {
    let Some((client, server)) = ends else {
        let local = [&SIGNATURE[..], &[0x20, 0, 0, 0]];
        return if version == 1 { b"PROXY UNKNOWN\r\n".to_vec() } else { local.concat() };
    };
    // Both addresses must be of one family, so an IPv4 address is mapped to IPv6 if the other one is IPv6.
    let (from, to) = match (client.ip().to_canonical(), server.ip().to_canonical()) {
        (IpAddr::V6(from), IpAddr::V4(to)) => (from.into(), to.to_ipv6_mapped().into()),
        (IpAddr::V4(from), IpAddr::V6(to)) => (from.to_ipv6_mapped().into(), to.into()),
        same => same,
    };
    if version == 1 {
        let family = if from.is_ipv4() { 4 } else { 6 };
        return format!("PROXY TCP{family} {from} {to} {} {}\r\n", client.port(), server.port()).into_bytes();
    }
    let (family, length) = if from.is_ipv4() { (0x11, 12) } else { (0x21, 36) };
    let [from, to] = [from, to].map(|address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    });
    let ports = [client.port(), server.port()].map(u16::to_be_bytes);
    [&SIGNATURE[..], &[0x21, family, 0, length], &from, &to, ports.as_flattened()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_tell_the_client_and_end_where_they_should() {
        let pairs =
            [("10.1.2.3:4567", "10.0.0.1:80"), ("[2001:db8::1]:4567", "[::1]:443"), ("[::1]:1", "1.2.3.4:5")];
        for (client, server) in pairs.map(|(one, other)| (one.parse().unwrap(), other.parse().unwrap())) {
            for version in [1, 2] {
                let mut bytes = write(version, Some((client, server)));
                let length = bytes.len();
                bytes.extend_from_slice(b"GET / HTTP/1.1\r\n");
                let (read_length, ends) = read(&bytes).unwrap().unwrap();
                let (from, to) = ends.unwrap();
                assert_eq!((read_length, from), (length, client));
                assert_eq!(SocketAddr::new(to.ip().to_canonical(), to.port()), server);
                for cut in 0..length {
                    assert_eq!(read(&bytes[..cut]), Ok(None), "the first {cut} bytes of version {version}");
                }
            }
        }
    }

    #[test]
    fn a_malformed_preface_is_refused() {
        for bytes in [
            &b"GET / HTTP/1.1\r\n"[..],
            b"PROXY TCP4 1.2.3.4\r\n",
            b"PROXY TCP4 1.2.3.4 1.2.3.4 1 2\n",
            b"PROXY UDP4 1.2.3.4 1.2.3.4 1 2\r\n",
            &[b'P'; 200],
        ] {
            assert_eq!(read(bytes), Err(MalformedPreface));
        }
        assert_eq!(read(b"PROXY UNKNOWN\r\nrest"), Ok(Some((15, None))));
    }
}
