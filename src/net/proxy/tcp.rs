//! TCP mode: forwards a client's bytes without interpreting them.

use std::io;
use std::sync::Arc;

use coterie_core::balance::RequestOutcome;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::access::{AccessRecord, NO_RESPONSE};
use super::backends::BackendDemand;
use super::endpoints::Greeting;
use super::flow::{Alarm, tunnel};
use super::preface::Ends;
use super::stream::{Stream, StreamBuffer};
use super::tls::{Identity, StartedTls};
use super::{Counted, Failure, ProxyState};

/// Connects a client with a backend.
pub(super) async fn serve(
    stream: TcpStream,
    ends: Ends,
    identity: Option<&Identity>,
    state: &ProxyState,
    newcomer: Counted<'_>,
) -> io::Result<()> {
    let settings = state.settings();
    let began = Instant::now();
    let client: Arc<str> = ends.0.ip().to_canonical().to_string().into();
    // Pause the client's TLS handshake once it has offered its ALPN protocols, so that the backend can choose one.
    let opening = match identity {
        Some(identity) => {
            Opening::Secure(state.admission.handshake(settings.timeout, identity.hello(stream)).await?)
        }
        None => Opening::Plain(Stream::plain(stream)),
    };
    let offered = if let Opening::Secure(hello) = &opening { hello.protocols() } else { Vec::new() };
    let _open = state.begin_request();
    drop(newcomer);
    let mut record = AccessRecord::new(state.log.as_ref(), Arc::clone(&client), began);
    record.line = b"TCP".to_vec();
    record.status = Some(NO_RESPONSE);
    let greeting = Greeting { ends: Some(&ends), offered: &offered };
    let mut demand = BackendDemand { key: &client, greeting, ..BackendDemand::default() };
    let route = state.route_for(None);
    let (mut open, mut backend) = match route.backends.connect(&mut demand, |_| false).await {
        Ok(connected) => connected,
        Err(failure) => {
            state.refused(&failure, &client);
            record.status = Some(failure.status);
            return Ok(());
        }
    };
    open.answered();
    // Set the status that will be logged if the client does not finish its TLS handshake.
    record.status = Some(Failure::GONE);
    record.backend = Some(Arc::clone(open.address()));
    let mut stream = match opening {
        Opening::Plain(stream) => stream,
        Opening::Secure(hello) => {
            let protocol = if backend.is_secure() { backend.protocol() } else { likeliest(&offered) };
            timeout(settings.timeout, Box::pin(hello.accept(protocol))).await??
        }
    };
    let nothing = (StreamBuffer::default(), StreamBuffer::default());
    let mut alarm = Alarm::new(settings.timeout);
    record.status = Some(200);
    let backend_ended_first = tunnel(&mut stream, &mut backend, nothing, &mut alarm, &mut record.bytes).await;
    let lacks_alpn = backend.is_secure() && offered.is_empty() && settings.backend_protocols.is_empty();
    if record.bytes == 0 && backend_ended_first && lacks_alpn && state.alpn_warnings.allows() {
        tracing::warn!(
            target: "coterie::proxy",
            "{} has closed a connection without an answer. It was offered no protocol (ALPN); for gRPC, set backend_alpn (--backend-alpn) to h2",
            open.address()
        );
    }
    open.end(RequestOutcome::Answered);
    Ok(())
}

enum Opening {
    Plain(Stream),
    Secure(StartedTls),
}

/// Guesses which of the offered protocols a backend without TLS speaks. HTTP/1.1 is preferred, because
/// browsers offer HTTP/2 to every server. A gRPC client still gets HTTP/2, as it does not offer HTTP/1.1.
fn likeliest(offered: &[Vec<u8>]) -> Option<&[u8]> {
    let named = |name: &[u8]| offered.iter().find(|protocol| *protocol == name);
    named(b"http/1.1").or_else(|| named(b"h2")).or(offered.first()).map(Vec::as_slice)
}
