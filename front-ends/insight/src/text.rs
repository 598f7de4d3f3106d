//! Names and paths as SQL sees them, and text that is safe to show to a model or in a chart.

use std::fmt::Write;

/// A name as text. A byte that is not UTF-8 becomes `\xNN`. So does a backslash that would look
/// like such an escape, so that two names never have the same text.
pub(crate) fn of_name(bytes: &[u8]) -> String {
    if !bytes.contains(&b'\\') {
        return of_bytes(bytes);
    }
    let mut parts = bytes.split(|byte| *byte == b'\\').map(of_bytes);
    let first = parts.next().unwrap_or_default();
    parts.fold(first, |text, part| {
        let looks_escaped = part.strip_prefix('x').and_then(escaped_byte).is_some();
        text + if looks_escaped { "\\x5c" } else { "\\" } + &part
    })
}

/// Any bytes as text. One that is not UTF-8 becomes `\xNN`.
pub(crate) fn of_bytes(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// The byte that the digits after a `\x` stand for, if [`of_name`] ever escapes it.
fn escaped_byte(digits: &str) -> Option<u8> {
    u8::from_str_radix(digits.get(..2)?, 16).ok().filter(|byte| !byte.is_ascii() || *byte == b'\\')
}

/// Undoes the escapes of [`of_name`].
pub(crate) fn to_name(text: &str) -> Vec<u8> {
    let mut parts = text.split("\\x");
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match escaped_byte(part) {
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

/// The name of a user on this machine, or else the number.
pub(crate) fn user_name(uid: u32) -> String {
    nix::unistd::User::from_uid(uid.into()).ok().flatten().map_or(uid.to_string(), |user| user.name)
}

/// The name of a group on this machine, or else the number.
pub(crate) fn group_name(gid: u32) -> String {
    nix::unistd::Group::from_gid(gid.into()).ok().flatten().map_or(gid.to_string(), |group| group.name)
}

fn is_invisible(character: char) -> bool {
    let is_mark = matches!(character, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
        | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' | '\u{e0000}'..='\u{e01ef}');
    character.is_control() || is_mark
}

/// Writes control characters and invisible marks like `\u{1b}`.
pub(crate) fn visible(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for character in text.chars() {
        if is_invisible(character) {
            write!(safe, "{}", character.escape_default()).expect("a string takes any text");
        } else {
            safe.push(character);
        }
    }
    safe
}

/// JSON with its own escapes for all that is invisible. A name that is sent back stays the same.
pub(crate) fn visible_json(value: &serde_json::Value) -> String {
    let mut safe = String::new();
    for character in value.to_string().chars() {
        if !is_invisible(character) {
            safe.push(character);
            continue;
        }
        for unit in character.encode_utf16(&mut [0; 2]) {
            write!(safe, "\\u{unit:04x}").expect("a string takes any text");
        }
    }
    safe
}

/// At most `bytes_max` bytes of a text, and a mark if that is not all.
pub(crate) fn shorten(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max { text.into() } else { format!("{}...", &text[..text.floor_char_boundary(bytes_max)]) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_comes_back_from_its_text() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..20_000 {
            let name: Vec<u8> = (0..random.usize(..9)).map(|_| *random.choice(b"\\\\xxf5c\xff").unwrap()).collect();
            assert_eq!(to_name(&of_name(&name)), name);
        }
        assert_eq!(of_name(br"a\b\x41"), r"a\b\x41");
    }
}
