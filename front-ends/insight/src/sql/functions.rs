//! The functions that statements have beside SQLite's own, and that need no server.

use regex_lite::Regex;
use rusqlite::functions::{Aggregate, Context, FunctionFlags};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Error, Result};

use crate::text;

const PURE: FunctionFlags = FunctionFlags::SQLITE_DETERMINISTIC;

/// The name of a function of one number, and the function.
type NamedFunction = (&'static str, fn(f64) -> f64);

/// As in an SQLite that is built with its mathematical functions.
const OF_ONE_NUMBER: [NamedFunction; 6] = [
    ("ln", f64::ln),
    ("log", f64::log10),
    ("log10", f64::log10),
    ("log2", f64::log2),
    ("sqrt", f64::sqrt),
    ("exp", f64::exp),
];
const ROUNDING: [NamedFunction; 2] = [("floor", f64::floor), ("ceil", f64::ceil)];

pub(super) fn add(connection: &Connection) -> Result<()> {
    connection.create_scalar_function("ancestor", 3, PURE, |call| {
        let path: Option<String> = call.get(0)?;
        let top: Option<String> = call.get(1)?;
        let levels = call.get::<i64>(2)?.max(0) as usize;
        Ok(path.zip(top).and_then(|(path, top)| text::ancestor(&path, &top, levels).map(str::to_owned)))
    })?;
    for (name, function) in OF_ONE_NUMBER {
        connection
            .create_scalar_function(name, 1, PURE, move |call| Ok(number(call, 0).map(function).and_then(finite)))?;
    }
    for (name, function) in ROUNDING {
        connection.create_scalar_function(name, 1, PURE, move |call| {
            Ok(call.get_raw(0).as_i64().ok().or_else(|| number(call, 0).map(|number| function(number) as i64)))
        })?;
    }
    connection.create_scalar_function("pow", 2, PURE, |call| {
        Ok(number(call, 0).zip(number(call, 1)).and_then(|(base, exponent)| finite(base.powf(exponent))))
    })?;
    connection.create_scalar_function("regexp", 2, PURE, |call| {
        let Ok(subject) = call.get_raw(1).as_str() else { return Ok(None) };
        let compile = |pattern: ValueRef<'_>| Regex::new(pattern.as_str().unwrap_or_default());
        Ok(Some(call.get_or_create_aux(0, compile)?.is_match(subject)))
    })?;
    connection
        .create_scalar_function("group_name", 1, PURE, |call| Ok(call.get::<Option<u32>>(0)?.map(text::group_name)))?;
    connection.create_scalar_function("refuse", 1, FunctionFlags::SQLITE_UTF8, |call| -> Result<bool> {
        Err(Error::UserFunctionError(call.get::<String>(0)?.into()))
    })?;
    connection.create_aggregate_function("median", 1, PURE, Median)
}

fn number(call: &Context<'_>, at: usize) -> Option<f64> {
    match call.get_raw(at) {
        ValueRef::Integer(number) => Some(number as f64),
        ValueRef::Real(number) => Some(number),
        _ => None,
    }
}

/// NULL stands for a result that is no number, like the logarithm of the size of an empty file.
fn finite(number: f64) -> Option<f64> {
    number.is_finite().then_some(number)
}

struct Median;

impl Aggregate<Vec<f64>, Option<f64>> for Median {
    fn init(&self, _: &mut Context<'_>) -> Result<Vec<f64>> {
        Ok(Vec::new())
    }

    fn step(&self, call: &mut Context<'_>, numbers: &mut Vec<f64>) -> Result<()> {
        numbers.extend(number(call, 0));
        Ok(())
    }

    fn finalize(&self, _: &mut Context<'_>, numbers: Option<Vec<f64>>) -> Result<Option<f64>> {
        let Some(mut numbers) = numbers.filter(|numbers| !numbers.is_empty()) else { return Ok(None) };
        numbers.sort_unstable_by(f64::total_cmp);
        Ok(Some(numbers[(numbers.len() - 1) / 2].midpoint(numbers[numbers.len() / 2])))
    }
}
