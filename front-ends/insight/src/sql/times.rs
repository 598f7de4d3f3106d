//! Makes a comparison of a time with text mean what it says: a date is converted, other text fails.
//!
//! Times are numbers, and for SQLite every number is less than every text. It has no hook for a
//! comparison, so the statement is rewritten: `mtime < X` becomes `mtime < as_seconds(X)`.
//! Invariants: text is only inserted, and the authorizer checks the result like any statement.

use std::collections::HashSet;
use std::ops::Range;

use rusqlite::Connection;
use rusqlite::types::Value;

use super::tokens::{SqlTokens, TokenKind};
use crate::error::{InsightError, Result, failed};
use crate::schema;

/// The name of [`to_seconds`] in SQL.
pub(super) const FUNCTION: &str = "as_seconds";
/// The tokens after which a comparison can begin.
const BEFORE_COMPARISON: [&str; 16] = [
    "(", ",", "select", "distinct", "all", "where", "on", "having", "by", "and", "or", "not", "case", "when", "then",
    "else",
];
/// The test of the day refuses what SQLite would guess at, such as `12:00` or `2020-02-31`.
const PARSE_DATE: &str = "SELECT iif(date(substr(?1, 1, 10)) = substr(?1, 1, 10), unixepoch(?1, 'subsec'), NULL)";

/// A number as it is, and a date as seconds since 1970. `calendar` is any idle connection.
pub(super) fn to_seconds(calendar: &Connection, value: Value) -> Result<Value> {
    let refused = || {
        let text = "a time is compared with text that is not a date; write it like '2020-01-31' or '2020-01-31 14:30'";
        InsightError::Statement(text.to_owned())
    };
    let text = match &value {
        Value::Text(text) => text.trim(),
        Value::Blob(_) => return Err(refused()),
        _ => return Ok(value),
    };
    let seconds = match number_in(text) {
        // These are meant as a year, a month or a day, like '2020' and '20200131'.
        Some(_) if matches!(text.len(), 4 | 6 | 8) => None,
        // strftime('%s') gives seconds as text.
        Some(number) => Some(number),
        None => calendar.query_row(PARSE_DATE, [text], |row| row.get::<_, Option<f64>>(0)).map_err(failed)?,
    };
    let seconds = seconds.ok_or_else(refused)?;
    Ok(if seconds.fract() == 0.0 { Value::Integer(seconds as i64) } else { Value::Real(seconds) })
}

fn number_in(text: &str) -> Option<f64> {
    text.trim().parse().ok().filter(|number: &f64| number.is_finite())
}

/// Refuses text in a condition on a time column that [`convert_dates`] has not recognised.
pub(super) fn check_condition(column: &str, value: &Value) -> Result<()> {
    match value {
        Value::Text(text) if schema::is_time(column) && number_in(text).is_none() => {
            Err(InsightError::Statement(format!("{column} cannot be compared with text here; use unixepoch(TEXT)")))
        }
        _ => Ok(()),
    }
}

/// The statement, with each operand that is compared with a time passed through [`FUNCTION`].
pub(super) fn convert_dates(sql: &str) -> String {
    let tokens = SqlTokens::new(sql);
    let times = TimeNames::find(&tokens);
    let mut insertions = Vec::new();
    let mut surround = |range: Range<usize>, before: String, after: String| {
        insertions.push((tokens.0[range.start].bytes.start, before));
        insertions.push((tokens.0[range.end - 1].bytes.end, after));
    };
    for start in (1..tokens.0.len()).filter(|at| BEFORE_COMPARISON.contains(&tokens.word(at - 1))) {
        let Some(Comparison { operands, subquery }) = Comparison::parse(&tokens, start) else { continue };
        if !operands.iter().any(|operand| times.is_time(operand.clone())) {
            continue;
        }
        for operand in operands.into_iter().filter(|operand| times.may_be_text(operand.clone())) {
            surround(operand, format!(" {FUNCTION}("), ") ".to_owned());
        }
        if let Some(subquery) = subquery {
            let after = format!(" SELECT {FUNCTION}(value) FROM compared_times)");
            surround(subquery, "(WITH compared_times(value) AS ".to_owned(), after);
        }
    }
    insertions.sort_by_key(|(at, _)| *at);
    let mut converted = String::new();
    let mut copied = 0;
    for (at, text) in insertions {
        converted.extend([&sql[copied..at], &text]);
        copied = at;
    }
    converted + &sql[copied..]
}

/// The parts of one comparison, as ranges of tokens.
struct Comparison {
    operands: Vec<Range<usize>>,
    /// The SELECT after IN, with its brackets.
    subquery: Option<Range<usize>>,
}

impl Comparison {
    fn parse(tokens: &SqlTokens, start: usize) -> Option<Comparison> {
        let skip = |at: usize, word: &str| at + usize::from(tokens.word(at) == word);
        let left = tokens.operand(start)?;
        let operator = skip(left.end, "not");
        let mut comparison = Comparison { operands: vec![left], subquery: None };
        let next = operator + 1;
        match tokens.word(operator) {
            "<" | "<=" | ">" | ">=" | "=" | "==" | "!=" | "<>" => comparison.operands.push(tokens.operand(next)?),
            "is" => comparison.operands.push(tokens.operand(skip(skip(skip(next, "not"), "distinct"), "from"))?),
            "between" => {
                let low = tokens.operand(next).filter(|low| tokens.word(low.end) == "and")?;
                let high = tokens.operand(low.end + 1)?;
                comparison.operands.extend([low, high]);
            }
            "in" if tokens.word(next) != "(" => return None,
            "in" if matches!(tokens.word(next + 1), "select" | "with" | "values") => {
                comparison.subquery = Some(next..tokens.group_end(next)?);
            }
            "in" => {
                let mut at = next;
                while matches!(tokens.word(at), "(" | ",") {
                    let item = tokens.operand(at + 1)?;
                    at = item.end;
                    comparison.operands.push(item);
                }
            }
            _ => return None,
        }
        Some(comparison)
    }
}

/// The names that stand for times in one statement.
struct TimeNames<'a> {
    tokens: &'a SqlTokens,
    /// The aliases of times.
    aliases: HashSet<&'a str>,
    /// The names that the statement gives to other values, as in `date(mtime, ...) AS mtime`.
    redefined: HashSet<&'a str>,
}

impl<'a> TimeNames<'a> {
    fn find(tokens: &'a SqlTokens) -> TimeNames<'a> {
        let mut names = TimeNames { tokens, aliases: HashSet::new(), redefined: HashSet::new() };
        let mut definitions = Vec::new();
        for at in 0..tokens.0.len() {
            if matches!(tokens.word(at), "select" | "distinct" | "all" | ",")
                && let Some(value) = tokens.operand(at + 1)
                && let Some(alias) = tokens.name(value.end + usize::from(tokens.word(value.end) == "as"))
            {
                definitions.push((value, alias));
            }
            // The columns of a table of a WITH clause.
            if tokens.word(at) == "("
                && let Some(end) = tokens.group_end(at)
                && tokens.word(end) == "as"
                && matches!(tokens.word(end + 1), "(" | "not" | "materialized")
            {
                names.redefined.extend((at..end).filter_map(|column| tokens.name(column)));
            }
        }
        // An alias can be used before the subquery that defines it.
        while let Some(at) = definitions.iter().position(|(value, _)| names.is_time(value.clone())) {
            names.aliases.insert(definitions.swap_remove(at).1);
        }
        names.redefined.extend(definitions.into_iter().map(|(_, alias)| alias));
        names
    }

    /// Whether an operand is a time column, or is made from one in a way that keeps it a time.
    fn is_time(&self, operand: Range<usize>) -> bool {
        let tokens = self.tokens;
        let start = operand.start;
        if tokens.word(start) == "+" {
            return self.is_time(start + 1..operand.end);
        }
        let Some(end) = tokens.term_end(start) else { return false };
        if tokens.0[start].kind == TokenKind::Number {
            // As in `7 * 86400 + mtime`.
            let rest = (start..operand.end)
                .find(|at| tokens.0[*at].kind != TokenKind::Number && !matches!(tokens.word(*at), "+" | "-" | "*"));
            return rest.is_some_and(|at| tokens.word(at - 1) == "+" && self.is_time(at..operand.end));
        }
        if end < operand.end && !matches!(tokens.word(end), "+" | "-") {
            return false;
        }
        let is_time_before = |at: usize, followers: &[&str]| {
            tokens.operand(at).is_some_and(|inner| followers.contains(&tokens.word(inner.end)) && self.is_time(inner))
        };
        match (tokens.word(start), tokens.word(start + 1)) {
            ("(", "select") => is_time_before(start + 2, &["from"]),
            ("(", _) => is_time_before(start + 1, &[")"]),
            ("min" | "max", "(") => is_time_before(start + 2, &[",", ")"]),
            ("coalesce" | "ifnull", "(") => {
                let has_text = tokens.0[start..end].iter().any(|token| token.kind == TokenKind::Text);
                !has_text && is_time_before(start + 2, &[","])
            }
            ("case", _) | (_, "(") => false,
            _ => tokens.name(end - 1).is_some_and(|name| schema::is_time(name) || self.aliases.contains(name)),
        }
    }

    /// A plain time column stays as it is, so that the servers can apply the condition.
    fn may_be_text(&self, operand: Range<usize>) -> bool {
        if self.is_time(operand.clone()) {
            return operand.filter_map(|at| self.tokens.name(at)).any(|name| self.redefined.contains(name));
        }
        let is_constant = self.tokens.0[operand.start].kind == TokenKind::Number
            || matches!(self.tokens.word(operand.start), "null" | "true" | "false");
        operand.len() > 1 || !is_constant
    }
}
