//! Notices input whose encoding or line ends the user has probably not meant to store.

use cairnlog_replication::internals::is_utf16;

use super::input::BYTE_ORDER_MARK;

/// The warning for a batch of lines that begins with `first_line`, counted from 0.
pub(super) fn warning(first_line: u64, lines: &[&[u8]]) -> Option<String> {
    let start = lines.first().filter(|_| first_line == 0).copied().unwrap_or_default();
    if is_utf16(start) {
        let text = "the input looks like UTF-16, and is stored byte for byte, split at each byte \
                    0x0A. To store text, convert it first: iconv -f UTF-16 -t UTF-8";
        return Some(text.to_owned());
    }
    let has_mark = start.starts_with(BYTE_ORDER_MARK);
    let with_return = (first_line + 1..).zip(lines).find(|(_, line)| line.contains(&b'\r'));
    let found = match (has_mark, with_return) {
        (true, Some(_)) => "the input has a byte order mark and carriage returns".to_owned(),
        (true, None) => "the input begins with a byte order mark".to_owned(),
        (false, Some((number, _))) => format!("line {number} has a carriage return"),
        (false, None) => return None,
    };
    Some(format!(
        "{found}. The records keep these bytes, and only a line feed ends a record. To remove \
         them, convert the input first, for example with dos2unix"
    ))
}
