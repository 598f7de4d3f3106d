//! The reports: SQL texts from the folder `reports`, whose first comment lines describe them.
//!
//! The first line is the summary. `-- :NAME = DEFAULT  MEANING` declares a parameter, whose default
//! is a number, `false`, `NULL`, or `?` for a text that must be given. `-- chart: LABEL VALUE`
//! names the columns of its bars. A user's own statement may have the same lines.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::error::{InsightError, Result};
use crate::job::SqlQuery;

macro_rules! reports {
    ($($name:literal),+) => {
        &[$(SqlReport { name: $name, sql: include_str!(concat!("../reports/", $name, ".sql")) }),+]
    };
}

/// All reports, in the order in which they are listed.
pub const REPORTS: &[SqlReport] = reports![
    "owners",
    "extensions",
    "directories",
    "growth",
    "largest",
    "cold",
    "duplicates",
    "checkpoints",
    "hot",
    "formats",
    "models",
    "datasets",
    "runs",
    "heat",
    "cleanup"
];

/// A statement with a name.
#[derive(Debug, Clone, Copy)]
pub struct SqlReport {
    pub name: &'static str,
    pub sql: &'static str,
}

/// A parameter that a statement's comments declare.
#[derive(Debug, Clone)]
pub struct SqlParameter<'a> {
    pub name: &'a str,
    /// `None` if a value must be given.
    pub default: Option<Value>,
    pub meaning: &'a str,
}

impl SqlParameter<'_> {
    /// Its type in a JSON schema.
    pub(crate) fn kind(&self) -> &'static str {
        match self.default {
            Some(Value::Number(_)) => "integer",
            Some(Value::Bool(_)) => "boolean",
            _ => "string",
        }
    }

    fn accepts(&self, value: &Value) -> bool {
        match self.default {
            Some(Value::Number(_)) => value.as_i64().is_some_and(|number| number >= 0),
            Some(Value::Bool(_)) => value.is_boolean(),
            _ => value.is_string(),
        }
    }
}

/// The parameters that the comments of a statement declare.
pub fn parameters(sql: &str) -> Vec<SqlParameter<'_>> {
    let declared = sql.lines().filter_map(|line| line.trim().strip_prefix("-- :")?.split_once('='));
    let parsed = declared.filter_map(|(name, rest)| {
        let (default, meaning) = rest.trim().split_once(' ').unwrap_or((rest.trim(), ""));
        let json = if default.starts_with('"') { default.to_owned() } else { default.to_lowercase() };
        let default = if default == "?" { None } else { Some(serde_json::from_str(&json).ok()?) };
        Some(SqlParameter { name: name.trim(), default, meaning: meaning.trim() })
    });
    parsed.collect()
}

/// A statement with the given values, and the declared defaults for the others.
pub fn with_defaults(sql: &str, mut arguments: BTreeMap<String, Value>) -> SqlQuery {
    for SqlParameter { name, default, .. } in parameters(sql) {
        if let Some(default) = default {
            arguments.entry(name.to_owned()).or_insert(default);
        }
    }
    SqlQuery { sql: sql.to_owned(), arguments }
}

/// For a report: its limit, and the query with one more row, which shows whether it is cut.
pub(crate) fn with_one_more_row(query: &SqlQuery) -> Option<(u64, SqlQuery)> {
    REPORTS.iter().find(|report| report.sql == query.sql)?;
    let limit = query.arguments.get("limit")?.as_i64().filter(|limit| (0..i64::MAX).contains(limit))?;
    let mut longer = query.clone();
    longer.arguments.insert("limit".into(), (limit + 1).into());
    Some((limit as u64, longer))
}

impl SqlReport {
    pub fn named(name: &str) -> Result<SqlReport> {
        REPORTS.iter().find(|report| report.name == name).copied().ok_or_else(|| {
            let names: Vec<&str> = REPORTS.iter().map(|report| report.name).collect();
            InsightError::Statement(format!("there is no report '{name}'; choose one of {}", names.join(", ")))
        })
    }

    pub fn summary(&self) -> &'static str {
        self.sql.lines().next().unwrap_or_default().trim_start_matches("-- ")
    }

    /// The columns with the labels and the lengths of its bars.
    pub fn chart(&self) -> Option<(&'static str, &'static str)> {
        self.sql.lines().find_map(|line| line.strip_prefix("-- chart: ")?.split_once(' '))
    }

    /// Checks the arguments, and adds the defaults. A null counts as not given.
    pub fn query(&self, mut arguments: BTreeMap<String, Value>) -> Result<SqlQuery> {
        arguments.retain(|_, value| !value.is_null());
        let declared = parameters(self.sql);
        let refused = |text: String| Err(InsightError::Statement(format!("the report {} {text}", self.name)));
        for (name, value) in &arguments {
            match declared.iter().find(|parameter| parameter.name == name) {
                Some(parameter) if parameter.accepts(value) => {}
                Some(parameter) => {
                    return refused(format!("needs for '{name}' a value of type {}, not below 0", parameter.kind()));
                }
                None => {
                    let names: Vec<&str> = declared.iter().map(|parameter| parameter.name).collect();
                    return refused(format!("does not take '{name}'; it takes {}", names.join(", ")));
                }
            }
        }
        match declared.iter().find(|parameter| parameter.default.is_none() && !arguments.contains_key(parameter.name)) {
            Some(missing) => refused(format!("needs '{}': {}", missing.name, missing.meaning)),
            None => Ok(with_defaults(self.sql, arguments)),
        }
    }

    /// The JSON schema of its arguments.
    pub(crate) fn schema(&self) -> Value {
        let declared = parameters(self.sql);
        let property = |parameter: &SqlParameter<'_>| {
            let mut property = json!({ "type": parameter.kind(), "description": parameter.meaning });
            if let Some(default) = parameter.default.clone().filter(|default| !default.is_null()) {
                property["default"] = default;
            }
            (parameter.name.to_owned(), property)
        };
        let properties: serde_json::Map<_, _> = declared.iter().map(property).collect();
        let required: Vec<&str> = declared.iter().filter(|one| one.default.is_none()).map(|one| one.name).collect();
        json!({ "type": "object", "properties": properties, "required": required, "additionalProperties": false })
    }
}
