//! PEM files as people save and join them.

use encoding_rs::UTF_8;

/// Returns the contents of a PEM file as the parser needs them: in UTF-8, and with each section at the start of a
/// line. The parser would skip a section that `cat` has put behind another file's last line, or behind a
/// byte-order mark.
pub(crate) fn normalize(contents: &[u8]) -> Vec<u8> {
    let (text, ..) = UTF_8.decode(contents);
    text.replace('\u{feff}', "\n").replace("----------BEGIN", "-----\n-----BEGIN").into_bytes()
}
