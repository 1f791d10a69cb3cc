//! Requests, responses and PROXY protocol headers as a proxy may receive them. Forwarded messages must be
//! unambiguous.

use bolero::TypeGenerator;
use coterie_net::proxy::body::{Body, Recoding};
use coterie_net::proxy::head::{self, Peer};
use coterie_net::proxy::{normalized, preface};

/// Fragments from which requests are built, so that many of them are nearly valid.
const PARTS: [&str; 28] = [
    "GET / HTTP/1.1\r\n",
    "POST /a?b HTTP/1.1\r\n",
    "OPTIONS * HTTP/1.0\r\n",
    "Host: a\r\n",
    "Content-Length: 4\r\n",
    "Content-Length: ",
    "Transfer-Encoding: chunked\r\n",
    "Transfer-Encoding: ",
    "Connection: close\r\n",
    "Connection: Upgrade, Content-Length, X-A\r\n",
    "Connection: keep-alive\r\n",
    "Upgrade: websocket\r\n",
    "Upgrade: h2c\r\n",
    "X-Forwarded-For: 1.2.3.4\r\n",
    "X_Forwarded_For: 1.2.3.4\r\n",
    "X-A: 1\r\n",
    "X-B:",
    "\r\n",
    "\n",
    "\r",
    " ",
    "\t",
    ":",
    "4",
    "4\r\nWiki\r\n",
    "0\r\n\r\n",
    "chunked",
    "identity, ",
];

#[derive(Clone, Debug, TypeGenerator)]
struct Input {
    #[generator(bolero::produce::<Vec<u8>>().with().len(0usize..14))]
    parts: Vec<u8>,
    /// The offset at which the body is split.
    cut: u8,
}

#[test]
fn forwarded_requests_are_unambiguous() {
    bolero::check!().with_type::<Input>().for_each(|input| {
        let bytes: Vec<u8> =
            input.parts.iter().flat_map(|part| PARTS[usize::from(*part) % PARTS.len()].bytes()).collect();
        if bytes.is_empty() {
            return;
        }
        let Ok(Some(request)) = head::request(&bytes) else { return };
        let mut passed = Vec::new();
        request.pass_on(&bytes, &Peer::new("10.0.0.9", false, false), None, &mut passed);
        let text = String::from_utf8(passed.clone()).expect("the parts are text");
        let again = head::request(&passed).unwrap_or_else(|refusal| panic!("{refusal:?}: {text:?}"));
        let again = again.unwrap_or_else(|| panic!("incomplete: {text:?}"));
        assert_eq!(again.length, passed.len(), "{text:?}");
        assert_eq!(format!("{:?}", again.body), format!("{:?}", request.body), "{text:?}");
        assert_eq!(text.matches("\r\nX-Forwarded-For: ").count(), 1, "{text:?}");
        assert!(!text.contains("\r\nX_Forwarded"), "{text:?}");

        let rest = &bytes[request.length..];
        let cut = usize::from(input.cut).min(rest.len());
        let (mut whole, mut body): (Body, Body) = (request.body.clone(), request.body);
        let in_pieces = body.take(&rest[..cut]).and_then(|one| Ok(one + body.take(&rest[cut..])?));
        assert_eq!(whole.take(rest), in_pieces);
        assert_eq!(whole.is_over(), body.is_over());
    });
}

/// The beginnings of responses, which are followed by [`PARTS`].
const STATUS_LINES: [&str; 7] = [
    "HTTP/1.1 200 OK\r\n",
    "HTTP/1.0 200\n",
    "\r\nHTTP/1.1 200 \r\n",
    "\nHTTP/1.1 426 Upgrade Required\r\n",
    "HTTP/1.1 304 Not Modified\r\n",
    "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n",
    "HTTP/1.0 200 OK\r\n\r\n",
];

/// Returns the data of a body, and whether it is complete; `None` if it is malformed.
fn decoded(mut body: Body, bytes: &[u8]) -> Option<(Vec<u8>, bool)> {
    let mut data = bytes.to_vec();
    let (_, length) = body.decode(&mut data).ok()?;
    data.truncate(length);
    Some((data, body.is_over()))
}

#[test]
fn responses_keep_their_data_for_each_client() {
    bolero::check!().with_type::<(u8, bool, Input)>().for_each(|(line, is_old, input)| {
        let parts = input.parts.iter().map(|part| PARTS[usize::from(*part) % PARTS.len()]);
        let text: String =
            [STATUS_LINES[usize::from(*line) % STATUS_LINES.len()]].into_iter().chain(parts).collect();
        let bytes = text.as_bytes();
        let Ok(Some(response)) = head::response(bytes, false) else { return };
        let rest = &bytes[response.length..];
        let Some((data, is_over)) = decoded(response.body.clone(), rest) else { return };
        let request = format!("GET / HTTP/1.{}\r\nHost: a\r\n\r\n", u8::from(!is_old));
        let recoding = response.recoding(&head::request(request.as_bytes()).unwrap().unwrap());

        let (mut passed, mut body) = (Vec::new(), response.body.clone());
        response.pass_on(bytes, !is_old, recoding, &mut passed);
        for piece in <[_; 2]>::from(rest.split_at(usize::from(input.cut).min(rest.len()))) {
            let start = passed.len();
            passed.extend_from_slice(piece);
            recoding.apply(&mut body, &mut passed, start, &mut Vec::new()).expect("it was read as a whole");
        }
        let again = head::response(&passed, false).expect(&text).expect(&text);
        let (got, looks_complete) = decoded(again.body.clone(), &passed[again.length..]).expect(&text);
        assert_eq!((again.start, again.status, got), (0, response.status, data), "{text:?}");
        assert!(is_over || !looks_complete, "{text:?}");
        assert!(!(*is_old && matches!(again.body, Body::Chunked(_))), "{text:?}");
        assert!(recoding != Recoding::IntoChunks || matches!(again.body, Body::Chunked(_)), "{text:?}");
    });
}

#[test]
fn any_bytes_are_read_or_refused() {
    const STARTS: [&[u8]; 6] = [
        b"G",
        b"GET http://",
        b"GET / HTTP/1.1\r\nHost: ",
        b"HTTP/1.1 ",
        b"PROXY TCP4 ",
        b"\r\n\r\n\0\r\nQUIT\n",
    ];
    bolero::check!().with_type::<(u8, Vec<u8>)>().for_each(|(start, middle)| {
        let bytes =
            [STARTS[usize::from(*start) % STARTS.len()], middle, b" HTTP/1.1\r\nA: b\r\n\r\n"].concat();
        if let Ok(Some(request)) = head::request(&bytes) {
            request.destination(&bytes);
            request.pass_on(&bytes, &Peer::new("::1", true, true), Some(0), &mut Vec::new());
        }
        if let Ok(Some(response)) = head::response(&bytes, false) {
            response.pass_on(&bytes, true, Recoding::Unchanged, &mut Vec::new());
        }
        if let Ok(Some((length, _))) = preface::read(&bytes) {
            assert_eq!(preface::read(&bytes[..length - 1]), Ok(None));
        }
        decoded(Body::chunked(), middle);
        let path = normalized(middle);
        assert!(path.starts_with(b"/") && !path.split(|&byte| byte == b'/').any(|segment| segment == b".."));
    });
}
