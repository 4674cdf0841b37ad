//! Warns of invisible bytes that are probably in the input by mistake: a zero byte in the first
//! line, which suggests UTF-16, or a carriage return without a line feed.

/// The warning for a batch of lines that begins with `first_line`, counted from 0.
pub(super) fn warning(first_line: u64, lines: &[&[u8]]) -> Option<String> {
    if first_line == 0 && lines.first().is_some_and(|line| line.contains(&0)) {
        let text = "line 1 has a zero byte, which its record keeps. If the input is UTF-16 without \
                    a byte order mark, save it as UTF-8. For binary lines, use --verbatim";
        return Some(text.to_owned());
    }
    let (number, _) = (first_line + 1..).zip(lines).find(|(_, line)| line.contains(&b'\r'))?;
    Some(format!(
        "line {number} has a carriage return without a line feed, which its record keeps. To end a \
         line there, convert the input first: tr '\\r' '\\n'. For binary lines, use --verbatim"
    ))
}
