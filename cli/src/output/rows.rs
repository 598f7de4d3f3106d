//! Prints the rows of a query: as a table, as CSV, or as JSON.
//!
//! Invariants: CSV and JSON have all rows and exact numbers, and take little memory. No text in
//! CSV begins like a formula, unless the exact form is asked for.

use std::io::{self, IsTerminal, Write};

use pando_insight::job::SqlQuery;
use pando_insight::runner::{AnswerPart, QueryAnswer, QueryRunner};
use serde_json::Value;

use super::{Text, escape, size};

/// A table is kept in memory to align it. Nobody reads more rows than these.
const TABLE_ROWS_MAX: u64 = 10_000;
const TABLE_BYTES_MAX: usize = 64 << 20;
/// A longer cell does not widen its column.
const COLUMN_CHARACTERS_MAX: usize = 120;
/// Output is held back up to here, so that most failures leave no half answer.
const HELD_BYTES_MAX: usize = 1 << 20;
const OVER_LIMIT: &str = "the report has more rows; `pando report --limit N` shows N";
/// A spreadsheet may take a cell that begins with one of these for a formula.
const FORMULA_STARTS: [char; 6] = ['=', '+', '-', '@', '\t', '\r'];

// A doc comment here would become the help text of the verbs.
#[derive(Debug, clap::Args)]
pub struct CsvFlag {
    /// Print CSV with a header line; text that begins like a formula is prefixed with '
    #[arg(long, env = "PANDO_CSV")]
    csv: bool,
    /// Print CSV with all text unchanged, for programs; do not open it in a spreadsheet
    #[arg(long, env = "PANDO_CSV_EXACT")]
    csv_exact: bool,
}

impl CsvFlag {
    pub fn is_given(&self) -> bool {
        self.csv || self.csv_exact
    }

    /// Runs a query and prints it. `has_units` shows the sizes of a table like `1.5 GiB`.
    pub async fn print(
        &self,
        runner: &QueryRunner,
        query: &SqlQuery,
        as_json: bool,
        has_units: bool,
    ) -> anyhow::Result<()> {
        match (self.is_given(), as_json) {
            (true, true) => anyhow::bail!("--csv and --json are two output formats; give one of them"),
            (false, false) => print_table(&collect(runner, query).await?, has_units),
            _ => stream(runner, query, as_json, self.csv_exact).await,
        }
    }
}

/// The rows that fit into a table.
pub async fn collect(runner: &QueryRunner, query: &SqlQuery) -> anyhow::Result<QueryAnswer> {
    Ok(runner.collect(query, TABLE_ROWS_MAX, TABLE_BYTES_MAX).await?)
}

async fn stream(runner: &QueryRunner, query: &SqlQuery, as_json: bool, is_exact: bool) -> anyhow::Result<()> {
    let (mut held, mut separator, mut written) = (String::new(), "", Ok(()));
    let is_terminal = io::stdout().is_terminal();
    let take = |part| {
        match (part, as_json) {
            (AnswerPart::Columns(names), true) => {
                held = format!("{{\"columns\":{},\"rows\":[", escape::json(&names.into()))
            }
            (AnswerPart::Row(row), true) => {
                held.extend([std::mem::replace(&mut separator, ","), &escape::json(&row.into())])
            }
            (AnswerPart::Columns(names), false) => {
                held = csv_line(names.into_iter().map(Value::from), is_terminal, is_exact)
            }
            (AnswerPart::Row(row), false) => held += &csv_line(row.into_iter(), is_terminal, is_exact),
        }
        if held.len() >= HELD_BYTES_MAX {
            written = io::stdout().write_all(std::mem::take(&mut held).as_bytes());
        }
        written.is_ok()
    };
    let is_cut = runner.stream(query, take).await?.is_over_limit;
    if is_cut && !as_json {
        super::report(OVER_LIMIT);
    }
    let json_end = if is_cut { "],\"is_cut\":true}\n" } else { "]}\n" };
    match written {
        Ok(()) => super::print_own((held + if as_json { json_end } else { "" }).as_bytes()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn csv_line(values: impl Iterator<Item = Value>, is_terminal: bool, is_exact: bool) -> String {
    let field = |value: Value| match value {
        Value::Null => String::new(),
        Value::String(text) => {
            let mut text = if is_terminal { escape::line(&text) } else { text };
            if !is_exact && text.trim_start_matches([' ', '\n']).starts_with(FORMULA_STARTS) {
                text.insert(0, '\'');
            }
            // Some spreadsheets also begin a new cell at these characters.
            let may_be_split = !is_exact && text.contains([';', '\t']);
            if text.is_empty() || may_be_split || text.contains([',', '"', '\n', '\r']) {
                format!("\"{}\"", text.replace('"', "\"\""))
            } else {
                text
            }
        }
        number => number.to_string(),
    };
    values.map(field).collect::<Vec<_>>().join(",") + "\n"
}

/// A number of a column, with a unit if the column's name says that it is a size.
pub fn with_unit(column: &str, number: i64) -> String {
    if !matches!(column.rsplit('_').next(), Some("bytes" | "size")) {
        return number.to_string();
    }
    format!("{}{}", if number < 0 { "-" } else { "" }, size::show(number.unsigned_abs()))
}

/// Prints aligned columns, with numbers to the right.
pub fn print_table(answer: &QueryAnswer, has_units: bool) -> anyhow::Result<()> {
    let cell = |(value, column): (&Value, &String)| match (value, value.as_i64()) {
        (Value::Null, _) => "-".to_owned(),
        (Value::String(text), _) => escape::line(text),
        (_, Some(number)) if has_units => with_unit(column, number),
        (number, _) => number.to_string(),
    };
    let mut lines: Vec<Vec<String>> = vec![answer.columns.iter().map(|name| escape::line(name)).collect()];
    lines.extend(answer.rows.iter().map(|row| row.iter().zip(&answer.columns).map(cell).collect()));
    let layout = |at: usize| {
        let width = lines.iter().map(|line| line[at].chars().count()).max().unwrap_or(0);
        (width.min(COLUMN_CHARACTERS_MAX), answer.rows.iter().any(|row| row[at].is_number()))
    };
    let layouts: Vec<(usize, bool)> = (0..answer.columns.len()).map(layout).collect();
    let pad = |(cell, &(width, is_number)): (&String, &(usize, bool))| {
        if is_number { format!("{cell:>width$}") } else { format!("{cell:width$}") }
    };
    let line =
        |cells: &Vec<String>| cells.iter().zip(&layouts).map(pad).collect::<Vec<_>>().join("  ").trim_end().to_owned();
    super::print(false, &Value::Null, lines.iter().map(line).collect::<Text>())?;
    if answer.total.is_over_limit && answer.total.rows == answer.rows.len() as u64 + 1 {
        super::report(OVER_LIMIT);
    } else if answer.total.rows > answer.rows.len() as u64 {
        let (shown, total, more) =
            (answer.rows.len(), answer.total.rows, if answer.total.is_exact { "" } else { "over " });
        super::report(&format!("these are {shown} of {more}{total} rows; `pando query --csv` prints all"));
    }
    Ok(())
}
