//! Runs one statement in an SQLite that can only read Pando's tables.
//!
//! Invariant: SQLite's authorizer decides what is allowed, never a look at the text.

mod functions;
mod times;
mod tokens;
mod virtual_table;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::config::DbConfig;
use rusqlite::functions::FunctionFlags;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Connection, ErrorCode, Statement};

use crate::error::{InsightError, Result, failed};
use crate::job::{RowCount, SqlQuery, WorkerMessage};
use crate::limits::{COUNTED_ROWS_MAX, SQL_BYTES_MAX, VALUE_BYTES_MAX};
use crate::tables::{Tables, hex};
use crate::{schema, text};

/// So that the names of the columns alone fit into an answer for a model.
const COLUMNS_MAX: i32 = 200;
/// Functions that load code or take pointers.
const REFUSED_FUNCTIONS: [&str; 2] = ["load_extension", "fts3_tokenizer"];
/// SQLite's own tables that only take values apart.
const JSON_TABLES: [&str; 2] = ["json_each", "json_tree"];
const ONLY_SELECT: &str = "only one SELECT over the tables of the schema is allowed";

type PathFunction = fn(&Tables, &str) -> Result<Option<String>>;

/// What the callbacks of one statement share.
pub(crate) struct StatementContext {
    tables: Arc<Tables>,
    /// The error behind a callback's failure, since SQLite passes on only its text.
    cause: Mutex<Option<InsightError>>,
}

impl StatementContext {
    fn fail(&self, error: InsightError) -> rusqlite::Error {
        let text = error.to_string();
        *self.cause.lock() = Some(error);
        rusqlite::Error::ModuleError(text)
    }
}

/// Also refuses a word in double quotes that is no column, which a run takes for text.
pub(crate) fn check(tables: &Arc<Tables>, query: &SqlQuery) -> Result<()> {
    let connection = open(tables).map_err(failed)?.0;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, false).map_err(failed)?;
    prepare(&connection, query).map(drop)
}

/// Sends the columns and the first `rows_max` rows.
pub(crate) fn run(
    tables: &Arc<Tables>,
    query: &SqlQuery,
    rows_max: u64,
    send: &mut dyn FnMut(WorkerMessage) -> Result<()>,
) -> Result<RowCount> {
    let (connection, context) = open(tables).map_err(failed)?;
    let (mut statement, names) = prepare(&connection, query)?;
    let columns = statement.column_count();
    send(WorkerMessage::Columns(names))?;
    let explain = |error: rusqlite::Error| match (context.cause.lock().take(), error.sqlite_error_code()) {
        (Some(cause), _) => cause,
        (None, Some(ErrorCode::OutOfMemory)) => InsightError::Memory,
        (None, _) => failed(format!("the statement failed: {error}")),
    };
    let (mut rows, mut count) = (statement.raw_query(), 0);
    while let Some(row) = rows.next().map_err(explain)? {
        if count < rows_max {
            let values = (0..columns).map(|at| row.get_ref(at).map(to_json)).collect::<rusqlite::Result<_>>();
            send(WorkerMessage::Row(values.map_err(explain)?))?;
        } else if count >= COUNTED_ROWS_MAX {
            return Ok(RowCount { rows: count, is_exact: false, is_over_limit: false });
        }
        count += 1;
    }
    Ok(RowCount { rows: count, is_exact: true, is_over_limit: false })
}

fn open(tables: &Arc<Tables>) -> rusqlite::Result<(Connection, Arc<StatementContext>)> {
    let mut connection = Connection::open_in_memory()?;
    let context = Arc::new(StatementContext { tables: tables.clone(), cause: Mutex::new(None) });
    // Sorts stay within the memory limit, and never fill a disk.
    connection.execute_batch("PRAGMA temp_store = MEMORY; PRAGMA query_only = ON")?;
    for table in schema::TABLES {
        virtual_table::register(&connection, table, &context)?;
    }
    // The first use of a table declares it, which the authorizer would refuse.
    for name in schema::TABLES.iter().map(|table| table.name).chain(JSON_TABLES) {
        connection.prepare(&format!("SELECT 1 FROM {name} WHERE 0")).ok();
    }
    add_functions(&connection, &context)?;
    connection.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 0)?;
    connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES_MAX as i32)?;
    connection.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, SQL_BYTES_MAX as i32)?;
    connection.set_limit(Limit::SQLITE_LIMIT_COLUMN, COLUMNS_MAX)?;
    connection.authorizer(Some(authorize))?;
    Ok((connection, context))
}

fn authorize(request: AuthContext<'_>) -> Authorization {
    let is_allowed = match request.action {
        AuthAction::Select | AuthAction::Recursive => true,
        // A table of a WITH clause has no database.
        AuthAction::Read { table_name, .. } => {
            let mut known = schema::TABLES.iter().map(|table| table.name).chain(JSON_TABLES);
            request.database_name.is_none() || known.any(|name| name.eq_ignore_ascii_case(table_name))
        }
        AuthAction::Function { function_name } => !REFUSED_FUNCTIONS.contains(&function_name),
        _ => false,
    };
    if is_allowed { Authorization::Allow } else { Authorization::Deny }
}

fn add_functions(connection: &Connection, context: &Arc<StatementContext>) -> rusqlite::Result<()> {
    functions::add(connection)?;
    let dates = AssertUnwindSafe((Connection::open_in_memory()?, context.clone()));
    connection.create_scalar_function(times::FUNCTION, 1, FunctionFlags::SQLITE_DETERMINISTIC, move |call| {
        let (calendar, context) = &*dates;
        times::to_seconds(calendar, call.get(0)?).map_err(|error| context.fail(error))
    })?;
    let top = AssertUnwindSafe(context.clone());
    connection.create_scalar_function("top_directory", 0, FunctionFlags::SQLITE_DETERMINISTIC, move |_| {
        top.tables.top_directory().map_err(|error| top.fail(error))
    })?;
    let of_paths: [(_, PathFunction); 3] =
        [("sha256", Tables::sha256), ("peek", Tables::peek), ("link_target", Tables::link_target)];
    for (name, function) in of_paths {
        let context = AssertUnwindSafe(context.clone());
        connection.create_scalar_function(name, 1, FunctionFlags::SQLITE_UTF8, move |call| {
            let Some(path) = call.get::<Option<String>>(0)? else { return Ok(None) };
            function(&context.tables, &path).map_err(|error| context.fail(error))
        })?;
    }
    Ok(())
}

/// The statement to run, and the names that its columns have in the statement as it was written.
fn prepare<'a>(connection: &'a Connection, query: &SqlQuery) -> Result<(Statement<'a>, Vec<String>)> {
    let names = prepare_exactly(connection, query)?.column_names().map(str::to_owned).collect();
    let converted = SqlQuery { sql: times::convert_dates(&query.sql), ..query.clone() };
    Ok((prepare_exactly(connection, &converted)?, names))
}

fn prepare_exactly<'a>(connection: &'a Connection, query: &SqlQuery) -> Result<Statement<'a>> {
    let refused = |text: &str| InsightError::Statement(text.to_owned());
    if query.sql.len() > SQL_BYTES_MAX || query.sql.contains('\0') {
        return Err(refused("the statement is longer than 64 KiB, or has a NUL; write a plain, shorter one"));
    }
    let mut statement = connection.prepare(&query.sql).map_err(|error| match (error.sqlite_error_code(), error) {
        (Some(ErrorCode::OutOfMemory), _) => InsightError::Memory,
        (Some(ErrorCode::AuthorizationForStatementDenied), _) | (_, rusqlite::Error::MultipleStatement) => {
            refused(ONLY_SELECT)
        }
        (_, rusqlite::Error::SqlInputError { msg, .. }) => {
            refused(&format!("{msg}; compare the statement with the schema"))
        }
        (_, other) => refused(&format!("{other}; compare the statement with the schema")),
    })?;
    // VACUUM and an empty statement do not ask the authorizer.
    if statement.column_count() == 0 || !statement.readonly() {
        return Err(refused(ONLY_SELECT));
    }
    for at in 1..=statement.parameter_count() {
        let name = statement.parameter_name(at).and_then(|name| name.get(1..)).unwrap_or_default().to_owned();
        let missing = || refused(&format!("the parameter :{name} has no value; write the value into the statement"));
        let value = match query.arguments.get(&name).ok_or_else(missing)? {
            serde_json::Value::String(text) => Value::Text(text.clone()),
            serde_json::Value::Bool(is_set) => Value::Integer((*is_set).into()),
            other => other.as_i64().map(Value::Integer).or(other.as_f64().map(Value::Real)).unwrap_or(Value::Null),
        };
        statement.raw_bind_parameter(at, value).map_err(failed)?;
    }
    Ok(statement)
}

fn to_json(value: ValueRef<'_>) -> serde_json::Value {
    match value {
        ValueRef::Null => serde_json::Value::Null,
        ValueRef::Integer(number) => number.into(),
        ValueRef::Real(number) => number.into(),
        ValueRef::Text(bytes) => text::of_bytes(bytes).into(),
        ValueRef::Blob(bytes) => hex(bytes).into(),
    }
}
