//! Shows a table to SQLite: hands its conditions down, and indexes it for joins.
//!
//! SQLite reads the inner table of a join again for each outer row, and makes no index of a virtual
//! table. So the second read by the same plan keeps the rows, by the values that have changed.
//! Invariant: a cursor gives at least the rows that match. SQLite checks every condition again.

use std::borrow::Cow;
use std::ffi::{CStr, CString, c_int};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::types::Value;
use rusqlite::vtab::{Context, Filters, IndexConstraintOp, IndexInfo, Module, VTab, VTabConnection, VTabCursor};
use rusqlite::{Connection, ffi};

use super::{StatementContext, times};
use crate::error::Result;
use crate::schema::{INTEGER, SchemaTable, TEXT};
use crate::tables::{RowPage, RowPages, TableRequest};

/// The rows that the planner is told to expect. Only the ratios matter.
const ESTIMATED_ROWS: i64 = 1_000_000;

type TableSource = AssertUnwindSafe<(&'static SchemaTable, Arc<StatementContext>)>;

pub(super) fn register(
    connection: &Connection,
    table: &'static SchemaTable,
    context: &Arc<StatementContext>,
) -> rusqlite::Result<()> {
    const MODULE: Module<VirtualTable> = Module::eponymous_only_module();
    connection.create_module(table.name, &MODULE, Some(AssertUnwindSafe((table, context.clone()))))
}

#[derive(Clone, Copy, PartialEq)]
enum ConditionKind {
    Equal,
    AtLeast,
    AtMost,
    /// The argument of the table.
    Argument,
}

/// One use of a table in a statement.
struct TablePlan {
    used: Vec<&'static str>,
    /// The column and comparison of each value that SQLite passes.
    conditions: Vec<(usize, ConditionKind)>,
    /// The values of the last read, and which of them have ever changed.
    last: Option<Vec<Value>>,
    varies: Vec<bool>,
    index: Option<Arc<JoinIndex>>,
}

/// The rows that meet the constant conditions, sorted by a hash of the columns that are joined.
struct JoinIndex {
    pages: Vec<Arc<dyn RowPage>>,
    rows: Vec<(u64, u32, u32)>,
}

#[repr(C)]
struct VirtualTable {
    base: ffi::sqlite3_vtab,
    table: &'static SchemaTable,
    context: Arc<StatementContext>,
    plans: Mutex<Vec<TablePlan>>,
}

// SAFETY: only SQLite uses the pointers in `base`, on the thread that has the connection.
unsafe impl Send for VirtualTable {}

// SAFETY: the struct is `repr(C)` and begins with `sqlite3_vtab`.
unsafe impl VTab for VirtualTable {
    type Aux = TableSource;
    type Cursor<'a> = TableCursor<'a>;

    fn connect(
        _: &mut VTabConnection,
        source: Option<&TableSource>,
        _: &str,
        _: &str,
        _: &str,
        _: &[&str],
    ) -> rusqlite::Result<(Cow<'static, CStr>, VirtualTable)> {
        let (table, context) = source.expect("`register` gives a source").0.clone();
        let mut columns: Vec<String> =
            table.columns.iter().map(|(name, kind, _)| format!("\"{name}\" {kind}")).collect();
        columns.extend(table.argument.map(|name| format!("{name} HIDDEN")));
        let declaration = CString::new(format!("CREATE TABLE x({})", columns.join(",")))?;
        Ok((declaration.into(), VirtualTable { base: Default::default(), table, context, plans: Mutex::default() }))
    }

    fn best_index(&self, info: &mut IndexInfo) -> rusqlite::Result<bool> {
        let mut chosen = Vec::new();
        let mut awaits_argument = false;
        for (at, constraint) in info.constraints().enumerate() {
            let Ok(column) = usize::try_from(constraint.column()) else { continue };
            let is_argument = column >= self.table.columns.len();
            use IndexConstraintOp::*;
            let comparison = match constraint.operator() {
                SQLITE_INDEX_CONSTRAINT_EQ if is_argument => ConditionKind::Argument,
                // Each value of an IN would be a read of its own.
                _ if is_argument || info.is_in_constraint(at)? || info.collation(at)? != "BINARY" => continue,
                SQLITE_INDEX_CONSTRAINT_EQ => ConditionKind::Equal,
                SQLITE_INDEX_CONSTRAINT_GE | SQLITE_INDEX_CONSTRAINT_GT => ConditionKind::AtLeast,
                SQLITE_INDEX_CONSTRAINT_LE | SQLITE_INDEX_CONSTRAINT_LT => ConditionKind::AtMost,
                _ => continue,
            };
            awaits_argument |= is_argument && !constraint.is_usable();
            chosen.extend(constraint.is_usable().then_some((at, (column, comparison))));
        }
        let count = |wanted| chosen.iter().filter(|(_, (_, comparison))| *comparison == wanted).count();
        if let Some(argument) = self.table.argument.filter(|_| count(ConditionKind::Argument) == 0) {
            let name = self.table.name;
            let example = if argument == "path" { "PATH" } else { "NAME" };
            let missing = rusqlite::Error::ModuleError(format!("{name} needs a {argument}, as in {name}('{example}')"));
            return if awaits_argument { Ok(false) } else { Err(missing) };
        }
        // No plan costs less than half of another, so SQLite never splits an OR into two reads.
        let equalities = count(ConditionKind::Equal).min(3) as u32;
        info.set_estimated_cost(ESTIMATED_ROWS as f64 * (0.55 + 0.45 / f64::from(1 + equalities)));
        info.set_estimated_rows(ESTIMATED_ROWS / 100_i64.pow(equalities));
        for (number, (at, (_, comparison))) in (1..).zip(&chosen) {
            let mut usage = info.constraint_usage(*at);
            usage.set_argv_index(number);
            usage.set_omit(*comparison == ConditionKind::Argument);
        }
        let used = self.table.columns.iter().enumerate().filter(|(at, _)| info.col_used() >> at & 1 == 1);
        let (used, varies) = (used.map(|(_, column)| column.0).collect(), vec![false; chosen.len()]);
        let mut plans = self.plans.lock();
        info.set_idx_num(plans.len() as c_int);
        let conditions = chosen.into_iter().map(|(_, condition)| condition).collect();
        plans.push(TablePlan { used, conditions, last: None, varies, index: None });
        Ok(true)
    }

    fn open(&self) -> rusqlite::Result<TableCursor<'_>> {
        Ok(TableCursor { base: Default::default(), table: self, rows: CursorRows::Ended, argument: Value::Null })
    }
}

impl VirtualTable {
    fn start(&self, plan: usize, values: Vec<Value>) -> Result<CursorRows> {
        // No comparison with NULL is true.
        if values.contains(&Value::Null) {
            return Ok(CursorRows::Ended);
        }
        let plan = &mut self.plans.lock()[plan];
        for ((column, _), value) in plan.conditions.iter().zip(&values) {
            if let Some((name, _, _)) = self.table.columns.get(*column) {
                times::check_condition(name, value)?;
            }
        }
        let Some(last) = plan.last.replace(values.clone()) else { return self.stream(plan, &values) };
        let mut is_same_argument = true;
        for at in (0..values.len()).filter(|at| last[*at] != values[*at]) {
            if plan.conditions[at].1 == ConditionKind::Argument {
                (plan.index, is_same_argument) = (None, false);
            } else if !plan.varies[at] {
                (plan.index, plan.varies[at]) = (None, true);
            }
        }
        if !is_same_argument {
            return self.stream(plan, &values);
        }
        let is_key = |at: &usize| plan.varies[*at] && plan.conditions[*at].1 == ConditionKind::Equal;
        let keys: Vec<_> = (0..values.len())
            .filter(is_key)
            .map(|at| (self.table.columns[plan.conditions[at].0], &values[at]))
            .collect();
        let index = match plan.index.clone() {
            Some(index) => index,
            None => {
                let names: Vec<&str> = keys.iter().map(|(column, _)| column.0).collect();
                let index = JoinIndex::build(self.read(plan, &values)?, &names)?;
                plan.index.insert(Arc::new(index)).clone()
            }
        };
        // SQLite converts a value of another type before it compares, so any row may match.
        let (mut at, mut end) = (0, index.rows.len());
        if keys
            .iter()
            .all(|(column, value)| matches!((column.1, value), (INTEGER, Value::Integer(_)) | (TEXT, Value::Text(_))))
        {
            let key = hash(keys.iter().map(|(_, value)| (*value).clone()));
            (at, end) = (index.rows.partition_point(|row| row.0 < key), index.rows.partition_point(|row| row.0 <= key));
        }
        Ok(if at < end { CursorRows::Indexed { index, at, end } } else { CursorRows::Ended })
    }

    fn stream(&self, plan: &TablePlan, values: &[Value]) -> Result<CursorRows> {
        CursorRows::from_pages(self.read(plan, values)?)
    }

    /// Reads the table under the conditions that have never changed.
    fn read(&self, plan: &TablePlan, values: &[Value]) -> Result<RowPages> {
        let mut request = TableRequest { used: plan.used.clone(), ..TableRequest::default() };
        for (((column, comparison), value), _) in
            plan.conditions.iter().zip(values).zip(&plan.varies).filter(|(_, varies)| !**varies)
        {
            let (name, kind, _) = self.table.columns.get(*column).copied().unwrap_or_default();
            let (low, high) = match (comparison, kind, value) {
                (ConditionKind::Argument, _, value) => {
                    request.argument = argument_text(value);
                    continue;
                }
                (ConditionKind::Equal, TEXT, Value::Text(text)) => {
                    request.texts.insert(name, text.clone());
                    continue;
                }
                (_, INTEGER, Value::Integer(number)) => (*number, *number),
                (_, INTEGER, Value::Real(number)) => (number.floor() as i64, number.ceil() as i64),
                _ => continue,
            };
            let range = request.ranges.entry(name).or_insert((i64::MIN, i64::MAX));
            range.0 = if *comparison == ConditionKind::AtMost { range.0 } else { range.0.max(low) };
            range.1 = if *comparison == ConditionKind::AtLeast { range.1 } else { range.1.min(high) };
        }
        self.context.tables.read(self.table.name, &request)
    }
}

fn argument_text(value: &Value) -> String {
    match value {
        Value::Text(name) => name.clone(),
        Value::Integer(number) => number.to_string(),
        Value::Real(number) => number.to_string(),
        Value::Null | Value::Blob(_) => String::new(),
    }
}

fn hash(values: impl Iterator<Item = Value>) -> u64 {
    let mut hasher = DefaultHasher::new();
    for value in values {
        match value {
            Value::Integer(number) => number.hash(&mut hasher),
            Value::Text(text) => text.hash(&mut hasher),
            Value::Null | Value::Real(_) | Value::Blob(_) => {}
        }
    }
    hasher.finish()
}

impl JoinIndex {
    fn build(pages: RowPages, keys: &[&str]) -> Result<JoinIndex> {
        let (pages, mut rows) = (pages.collect::<Result<Vec<_>>>()?, Vec::new());
        for (number, page) in (0..).zip(&pages) {
            let key = |row| hash(keys.iter().map(|column| page.cell(row, column)));
            rows.extend((0..page.rows()).map(|row| (key(row), number, row as u32)));
        }
        rows.sort_unstable();
        Ok(JoinIndex { pages, rows })
    }
}

enum CursorRows {
    Streamed { rest: RowPages, page: Arc<dyn RowPage>, at: usize },
    Indexed { index: Arc<JoinIndex>, at: usize, end: usize },
    Ended,
}

impl CursorRows {
    fn from_pages(mut rest: RowPages) -> Result<CursorRows> {
        while let Some(page) = rest.next().transpose()? {
            if page.rows() > 0 {
                return Ok(CursorRows::Streamed { rest, page, at: 0 });
            }
        }
        Ok(CursorRows::Ended)
    }

    fn advance(&mut self) -> Result<()> {
        match self {
            CursorRows::Streamed { page, at, .. } if *at + 1 < page.rows() => *at += 1,
            CursorRows::Indexed { at, end, .. } if *at + 1 < *end => *at += 1,
            _ => {
                if let CursorRows::Streamed { rest, .. } = std::mem::replace(self, CursorRows::Ended) {
                    *self = CursorRows::from_pages(rest)?;
                }
            }
        }
        Ok(())
    }
}

#[repr(C)]
struct TableCursor<'a> {
    base: ffi::sqlite3_vtab_cursor,
    table: &'a VirtualTable,
    rows: CursorRows,
    argument: Value,
}

// SAFETY: the struct is `repr(C)` and begins with `sqlite3_vtab_cursor`.
unsafe impl VTabCursor for TableCursor<'_> {
    fn filter(&mut self, plan: c_int, _: Option<&CStr>, values: &Filters<'_>) -> rusqlite::Result<()> {
        let values = (0..values.len()).map(|at| values.get(at)).collect::<rusqlite::Result<Vec<Value>>>()?;
        let is_argument = |condition: &(usize, ConditionKind)| condition.1 == ConditionKind::Argument;
        let argument = self.table.plans.lock()[plan as usize].conditions.iter().position(is_argument);
        self.argument = argument.map_or(Value::Null, |at| values[at].clone());
        self.rows = self.table.start(plan as usize, values).map_err(|error| self.table.context.fail(error))?;
        Ok(())
    }

    fn next(&mut self) -> rusqlite::Result<()> {
        self.rows.advance().map_err(|error| self.table.context.fail(error))
    }

    fn eof(&self) -> bool {
        matches!(self.rows, CursorRows::Ended)
    }

    fn column(&self, result: &mut Context, column: c_int) -> rusqlite::Result<()> {
        result.set_result(match (&self.rows, self.table.table.columns.get(column as usize)) {
            (CursorRows::Streamed { page, at, .. }, Some(column)) => page.cell(*at, column.0),
            (CursorRows::Indexed { index, at, .. }, Some(column)) => {
                let (_, page, row) = index.rows[*at];
                index.pages[page as usize].cell(row as usize, column.0)
            }
            _ => self.argument.clone(),
        })
    }

    fn rowid(&self) -> rusqlite::Result<i64> {
        // A RIGHT JOIN must recognise a row in another read, which has another order.
        let (page, row) = match &self.rows {
            CursorRows::Streamed { page, at, .. } => (page, *at),
            CursorRows::Indexed { index, at, .. } => {
                let (_, page, row) = index.rows[*at];
                (&index.pages[page as usize], row as usize)
            }
            CursorRows::Ended => return Ok(0),
        };
        Ok(page.row_id(row))
    }
}
