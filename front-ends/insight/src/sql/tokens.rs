//! Splits a statement into tokens, and finds where an operand of a comparison ends.
//!
//! Not here: any decision on what is allowed. Invariant: SQLite has accepted the statement before,
//! so its brackets match and its depth is limited.

use std::ops::Range;

/// Longer ones come first. Any other symbol has one character.
const LONG_SYMBOLS: [&str; 10] = ["->>", "->", "||", "<<", ">>", "<=", ">=", "<>", "!=", "=="];
/// The operators that bind more tightly than comparisons.
const OPERATORS: [&str; 13] = ["+", "-", "*", "/", "%", "||", "&", "|", "<<", ">>", "->", "->>", "collate"];
/// The keywords that can stand beside an operand, and are never names.
const KEYWORDS: [&str; 22] = [
    "select", "distinct", "all", "from", "where", "on", "having", "group", "order", "limit", "as", "and", "or", "not",
    "in", "is", "between", "exists", "case", "when", "then", "else",
];

#[derive(Clone, Copy, PartialEq)]
pub(super) enum TokenKind {
    /// A keyword or a name without quotes.
    Word,
    QuotedName,
    Text,
    Number,
    Parameter,
    Symbol,
}

pub(super) struct SqlToken {
    pub kind: TokenKind,
    /// In lower case, and without quotes.
    pub text: String,
    pub bytes: Range<usize>,
}

/// The tokens of a statement, without its comments.
pub(super) struct SqlTokens(pub Vec<SqlToken>);

impl SqlTokens {
    pub fn new(sql: &str) -> SqlTokens {
        let mut tokens = Vec::new();
        let mut start = 0;
        while start < sql.len() {
            let (kind, length) = first_token(&sql[start..]);
            let bytes = start..start + length;
            start = bytes.end;
            if let Some(kind) = kind {
                let text = sql[bytes.clone()].trim_matches(['"', '`', '[', ']', '\'']).to_ascii_lowercase();
                tokens.push(SqlToken { kind, text, bytes });
            }
        }
        SqlTokens(tokens)
    }

    /// The keyword or symbol at a position. Empty for any other token, and beyond the end.
    pub fn word(&self, at: usize) -> &str {
        let token = self.0.get(at).filter(|token| matches!(token.kind, TokenKind::Word | TokenKind::Symbol));
        token.map_or("", |token| &token.text)
    }

    pub fn name(&self, at: usize) -> Option<&str> {
        let token = self.0.get(at)?;
        let is_name = matches!(token.kind, TokenKind::Word | TokenKind::QuotedName);
        (is_name && !KEYWORDS.contains(&self.word(at))).then_some(&token.text)
    }

    /// The position after the token that closes the `(` or `CASE` at `start`.
    pub fn group_end(&self, start: usize) -> Option<usize> {
        let open = self.word(start);
        let close = if open == "case" { "end" } else { ")" };
        let mut depth = 0;
        for at in start..self.0.len() {
            depth += i32::from(self.word(at) == open) - i32::from(self.word(at) == close);
            if depth == 0 {
                return Some(at + 1);
            }
        }
        None
    }

    /// The position after the value, column, call or group at `start`.
    pub fn term_end(&self, start: usize) -> Option<usize> {
        if matches!(self.word(start), "(" | "case") {
            return self.group_end(start);
        }
        if matches!(self.0.get(start)?.kind, TokenKind::Text | TokenKind::Number | TokenKind::Parameter) {
            return Some(start + 1);
        }
        self.name(start)?;
        let mut at = start + 1;
        loop {
            at = match (self.word(at), self.word(at + 1)) {
                ("(", _) => self.group_end(at)?,
                ("filter" | "over", "(") => self.group_end(at + 1)?,
                ("." | "over", _) => at + 2,
                _ => return (at <= self.0.len()).then_some(at),
            };
        }
    }

    /// The tokens of the operand at `start`: terms, with the operators between them.
    pub fn operand(&self, start: usize) -> Option<Range<usize>> {
        let mut at = start;
        loop {
            while matches!(self.word(at), "+" | "-" | "~") {
                at += 1;
            }
            at = self.term_end(at)?;
            if !OPERATORS.contains(&self.word(at)) {
                return Some(start..at);
            }
            at += 1;
        }
    }
}

/// The kind and the length of the token that a text begins with. Space and comments have no kind.
fn first_token(text: &str) -> (Option<TokenKind>, usize) {
    let through = |from: usize, end: &str| text[from..].find(end).map_or(text.len(), |at| from + at + end.len());
    match text.as_bytes() {
        [b'-', b'-', ..] => (None, through(2, "\n")),
        [b'/', b'*', ..] => (None, through(2, "*/")),
        [0xef, 0xbb, 0xbf, ..] => (None, '\u{feff}'.len_utf8()),
        [first, ..] if first.is_ascii_whitespace() => (None, 1),
        [b'\'', ..] => (Some(TokenKind::Text), quoted_length(text)),
        [b'x' | b'X', b'\'', ..] => (Some(TokenKind::Text), through(2, "'")),
        [b'"' | b'`', ..] => (Some(TokenKind::QuotedName), quoted_length(text)),
        [b'[', ..] => (Some(TokenKind::QuotedName), through(1, "]")),
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => {
            let length = text.bytes().take_while(|byte| is_in_word(*byte) || *byte == b'.').count();
            (Some(TokenKind::Number), length)
        }
        [b':' | b'@' | b'$' | b'?', ..] => (Some(TokenKind::Parameter), 1 + word_length(&text[1..])),
        [first, ..] if is_in_word(*first) => (Some(TokenKind::Word), word_length(text)),
        _ => {
            let symbol = LONG_SYMBOLS.iter().find(|symbol| text.starts_with(**symbol));
            (Some(TokenKind::Symbol), symbol.map_or(1, |symbol| symbol.len()))
        }
    }
}

fn is_in_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$') || !byte.is_ascii()
}

fn word_length(text: &str) -> usize {
    text.bytes().take_while(|byte| is_in_word(*byte)).count()
}

/// Within quotes, a doubled quote stands for one.
fn quoted_length(text: &str) -> usize {
    let quote = &text[..1];
    let mut length = 0;
    while text[length..].starts_with(quote) {
        length = text[length + 1..].find(quote).map_or(text.len(), |at| length + at + 2);
    }
    length
}
