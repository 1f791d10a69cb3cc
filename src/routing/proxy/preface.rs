//! The PROXY protocol, versions 1 and 2: the address of the client, ahead of everything else on a connection.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The bytes with which version 2 begins.
const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// The greatest length of version 1.
const TEXT_MAX: usize = 107;

/// The connection does not begin with the PROXY protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MalformedPreface;

/// The client's address, if whoever has sent it knew one, and the number of bytes that told it.
pub type Preface = (usize, Option<SocketAddr>);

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
    let mut words = line.ok_or(MalformedPreface)?.split(' ').skip(1);
    match words.next() {
        Some("UNKNOWN") => return Ok(Some((end + 1, None))),
        Some("TCP4" | "TCP6") => {}
        _ => return Err(MalformedPreface),
    }
    let address: IpAddr = words.next().and_then(|word| word.parse().ok()).ok_or(MalformedPreface)?;
    // Skips the server's address, which comes between the client's address and its port.
    let port = words.nth(1).and_then(|word| word.parse().ok()).ok_or(MalformedPreface)?;
    Ok(Some((end + 1, Some(SocketAddr::new(address, port)))))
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
    let client = match (command & 15, family) {
        (1, 0x11) if data.len() >= 12 => {
            let address: [u8; 4] = std::array::from_fn(|index| data[index]);
            Some(SocketAddr::new(Ipv4Addr::from(address).into(), port(8)))
        }
        (1, 0x21) if data.len() >= 36 => {
            let address: [u8; 16] = std::array::from_fn(|index| data[index]);
            Some(SocketAddr::new(Ipv6Addr::from(address).into(), port(32)))
        }
        (1, 0x11 | 0x21) => return Err(MalformedPreface),
        _ => None, // a health check of the other proxy, or another kind of address
    };
    Ok(Some((length, client)))
}

/// Writes the preface of a connection from `client` to `server`, in version 1 or 2.
pub fn write(version: u8, client: SocketAddr, server: SocketAddr, out: &mut Vec<u8>) {
    // A preface has one family for both addresses.
    let (from, to) = match (client.ip().to_canonical(), server.ip().to_canonical()) {
        (IpAddr::V6(from), IpAddr::V4(to)) => (from.into(), to.to_ipv6_mapped().into()),
        (IpAddr::V4(from), IpAddr::V6(to)) => (from.to_ipv6_mapped().into(), to.into()),
        same => same,
    };
    if version == 1 {
        let family = if from.is_ipv4() { 4 } else { 6 };
        let text = format!("PROXY TCP{family} {from} {to} {} {}\r\n", client.port(), server.port());
        out.extend_from_slice(text.as_bytes());
        return;
    }
    out.extend_from_slice(SIGNATURE);
    let (family, length) = if from.is_ipv4() { (0x11, 12) } else { (0x21, 36) };
    out.extend_from_slice(&[0x21, family, 0, length]);
    for address in [from, to] {
        match address {
            IpAddr::V4(address) => out.extend_from_slice(&address.octets()),
            IpAddr::V6(address) => out.extend_from_slice(&address.octets()),
        }
    }
    for port in [client.port(), server.port()] {
        out.extend_from_slice(&port.to_be_bytes());
    }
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
                let mut bytes = Vec::new();
                write(version, client, server, &mut bytes);
                let length = bytes.len();
                bytes.extend_from_slice(b"GET / HTTP/1.1\r\n");
                assert_eq!(read(&bytes), Ok(Some((length, Some(client)))));
                for cut in 0..length {
                    assert_eq!(read(&bytes[..cut]), Ok(None), "the first {cut} bytes of version {version}");
                }
            }
        }
    }

    #[test]
    fn what_is_no_preface_is_refused() {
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
