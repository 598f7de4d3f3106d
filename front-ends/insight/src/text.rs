//! Names and paths as SQL sees them, and text that is safe to show to a model or in a chart.

use std::fmt::Write;

/// A name as text. A byte that is not UTF-8 becomes `\xNN`.
pub(crate) fn of_name(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// Undoes the escapes of [`of_name`].
pub(crate) fn to_name(text: &str) -> Vec<u8> {
    let mut parts = text.split("\\x");
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()).filter(|byte| !byte.is_ascii()) {
            Some(byte) => bytes.extend([&[byte], &part.as_bytes()[2..]].concat()),
            None => bytes.extend([b"\\x", part.as_bytes()].concat()),
        }
    }
    bytes
}

pub(crate) fn join(directory: &str, name: &str) -> String {
    [directory, if directory == "/" { "" } else { "/" }, name].concat()
}

/// The part after the last dot, in lower case. A leading dot does not count.
pub(crate) fn extension(name: &[u8]) -> String {
    let dot = name.iter().rposition(|byte| *byte == b'.').filter(|at| *at > 0);
    let mut text = dot.map_or_else(String::new, |at| of_name(&name[at + 1..]));
    text.make_ascii_lowercase();
    text
}

/// `path`, cut to at most `levels` names below `top`. `None` if it is not in `top`.
pub(crate) fn ancestor<'a>(path: &'a str, top: &str, levels: usize) -> Option<&'a str> {
    let top = top.trim_end_matches('/');
    let rest = path.strip_prefix(top).filter(|rest| rest.is_empty() || rest.starts_with('/'))?;
    let end = rest.match_indices('/').nth(levels).map_or(path.len(), |(at, _)| top.len() + at);
    Some(if end == 0 { "/" } else { &path[..end] })
}

/// Writes control characters and invisible marks like `\u{1b}`.
pub(crate) fn visible(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for character in text.chars() {
        let is_mark = matches!(character, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' | '\u{e0000}'..='\u{e01ef}');
        if character.is_control() || is_mark {
            write!(safe, "{}", character.escape_default()).expect("a string takes any text");
        } else {
            safe.push(character);
        }
    }
    safe
}

/// At most `bytes_max` bytes of a text, and a mark if that is not all.
pub(crate) fn shorten(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max { text.into() } else { format!("{}...", &text[..text.floor_char_boundary(bytes_max)]) }
}
