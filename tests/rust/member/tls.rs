//! Mutual TLS: only certificates from the same authority are accepted.

use std::assert_matches;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};

use coterie_core::base::wire::VERSION;
use coterie_core::replica::Consistency;
use coterie_net::node::{Certificates, Config, Member, SecretSource, StartError};
use coterie_net::rpc::{Authority, HandshakeError, Pem, Protection, Tls, dial_in};
use tokio::runtime::Builder;

use crate::client::{hello, refused};
use crate::group::{Group, eventually, get, put};

fn certificates(authority: &Authority, names: &[&str]) -> Certificates {
    let names: Vec<String> = names.iter().map(ToString::to_string).collect();
    let issued = authority.issue("a test", &names).expect("a certificate");
    let pem = |text: &str| Pem::Bytes(text.as_bytes().to_vec());
    Certificates {
        certificate: pem(&issued.certificate),
        key: pem(&issued.key),
        authority: pem(authority.certificate()),
    }
}

fn encrypted(authority: &Authority) -> Group {
    let mut group = Group::prepare(3);
    let own = certificates(authority, &["127.0.0.1"]);
    group.change = Box::new(move |config: &mut Config| {
        config.tls = Some(own.clone());
        config.secret = SecretSource::None;
    });
    group.start_all();
    group
}

/// Connects as a client with these certificates. Returns the member's name, or the error.
fn dial(address: &str, certificates: &Certificates) -> Result<String, String> {
    let tls: Tls = certificates.load().expect("certificates");
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let stream = Protection::Certificates(&tls, None).connect(address).await;
        let mut stream = stream.map_err(|error| error.to_string())?;
        let hello = dial_in(&mut stream, &hello("coterie"), VERSION, None).await;
        let hello = hello.map_err(|error| error.to_string())?.hello;
        Ok(hello.name)
    })
}

#[test]
fn only_certificates_from_the_same_authority_are_accepted() {
    let authority = Authority::new().expect("an authority");
    let group = encrypted(&authority);
    let leader = group.leader();
    let member = &group.members[&leader];
    put(member, "x", "1").expect("written");
    let read = get(&group.members[&group.follower()], "x", Consistency::Linearizable);
    assert_eq!(read.expect("read").as_deref(), Some("1"));

    let address = &group.peers[&leader];
    assert_eq!(dial(address, &certificates(&authority, &[])), Ok(leader.clone()));
    // The same authority, restored from its certificate and its key.
    let again = Authority::from_pem(authority.certificate(), authority.key()).expect("the same");
    assert_eq!(dial(address, &certificates(&again, &[])), Ok(leader.clone()));
    // An unknown authority: neither end accepts the other's certificate.
    let other = Authority::new().expect("an authority");
    dial(address, &certificates(&other, &[])).expect_err("a stranger");
    // The client accepts the member's certificate, but presents one from the other authority.
    let mut mixed = certificates(&other, &[]);
    mixed.authority = Pem::Bytes(authority.certificate().as_bytes().to_vec());
    dial(address, &mixed).expect_err("a stranger");
    // A client that does not speak TLS at all.
    let mut plain = TcpStream::connect(address).expect("a connection");
    plain.write_all(b"coterie\x01 and what follows it, in the clear").expect("sent");
    let mut answered = Vec::new();
    let _ = plain.read_to_end(&mut answered);
    assert!(!answered.starts_with(b"coterie"));
    let strangers = || refused(&member.status().network).values().sum::<u64>();
    eventually("that they are counted", || (strangers() >= 3).then_some(()));
    put(member, "x", "2").expect("the cluster goes on");
}

/// A member may be killed, or the network may fail, during the TLS handshake. The error must not say that the
/// certificate was refused, because the next attempt may succeed.
#[test]
fn a_reset_during_the_handshake_is_not_reported_as_a_certificate_error() {
    let authority = Authority::new().expect("an authority");
    let tls = certificates(&authority, &["127.0.0.1"]).load().expect("certificates");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let breaks = std::thread::spawn(move || {
        for _ in 0..2 {
            let (mut stream, _) = listener.accept().expect("a connection");
            // The stream is dropped with unread bytes in its buffer, so the connection ends with a reset.
            stream.read_exact(&mut [0; 5]).expect("how TLS begins");
        }
    });
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
    for _ in 0..2 {
        let outcome = runtime.block_on(Protection::Certificates(&tls, None).connect(&address));
        let Err(HandshakeError::Network(error)) = outcome else { panic!("no network error: {outcome:?}") };
        // Wine reports a reset as the end of the stream.
        assert_matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof, "{error}");
    }
    breaks.join().expect("it ended");
}

#[test]
fn a_member_off_loopback_needs_certificates_or_the_insecure_setting() {
    let group = Group::prepare(1);
    let mut config = group.config("a");
    config.listen = "0.0.0.0:0".to_owned();
    config.peers.clear();
    config.secret = SecretSource::Automatic;
    let Err(StartError::Config(error)) = Member::start(&config) else { panic!("it started") };
    assert!(error.to_string().contains("is not on loopback: give certificates"), "{error}");
    config.insecure = true;
    let member = Member::start(&config).expect("a member that nobody protects");
    put(&member, "x", "1").expect("written");
    member.close();
    config.insecure = false;
    config.tls = Some(certificates(&Authority::new().expect("an authority"), &["localhost"]));
    let member = Member::start(&config).expect("a member with certificates");
    put(&member, "x", "2").expect("written");
}

#[test]
fn invalid_certificates_are_refused_at_startup() {
    let authority = Authority::new().expect("an authority");
    let valid = certificates(&authority, &["127.0.0.1"]);
    let refusal = |tls: Certificates| {
        let group = Group::prepare(1);
        let mut config = group.config("a");
        config.tls = Some(tls);
        match Member::start(&config) {
            Err(StartError::Config(error)) => error.to_string(),
            other => panic!("{other:?}"),
        }
    };
    let nothing = Pem::File("/nowhere/at/all.pem".into());
    assert!(refusal(Certificates { certificate: nothing, ..valid.clone() }).contains("all.pem"));
    let empty = Pem::Bytes(b"no certificate".to_vec());
    assert!(
        refusal(Certificates { authority: empty, ..valid.clone() })
            .contains("the file contains no certificate")
    );
    let other = certificates(&authority, &["127.0.0.1"]);
    assert!(refusal(Certificates { key: other.key, ..valid }).starts_with("tls: "));
}
