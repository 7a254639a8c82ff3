//! The result format of all benchmarks, which `bench/README.md` describes and `bench/report.py`
//! renders.

use std::collections::BTreeMap;

use serde_json::Value;

/// The conditions and tables of one run.
#[derive(Debug, Default)]
pub struct Results {
    /// Settings of the run and properties of the machine.
    pub conditions: Row,
    tables: BTreeMap<&'static str, Vec<Row>>,
}

impl Results {
    /// Appends an empty row to a table and returns the row.
    pub fn row(&mut self, table: &'static str) -> &mut Row {
        let rows = self.tables.entry(table).or_default();
        rows.push(Row::default());
        rows.last_mut().expect("a row was just added")
    }

    /// Prints the results as JSON, with one row per line for readable diffs. Prints nothing if
    /// there is no table.
    pub fn print(&self) {
        let tables: Vec<_> = self
            .tables
            .iter()
            .map(|(name, rows)| {
                let rows: Vec<_> = rows.iter().map(Row::to_json).collect();
                format!("{}: [\n{}\n]", Value::from(*name), rows.join(",\n"))
            })
            .collect();
        if !tables.is_empty() {
            let conditions = self.conditions.to_json();
            let tables = tables.join(",\n");
            println!("{{\"conditions\": {conditions}, \"tables\": {{\n{tables}\n}}}}");
        }
    }
}

/// Named values in the order in which they were set.
#[derive(Debug, Clone, Default)]
pub struct Row(Vec<(String, Value)>);

impl Row {
    /// Sets a column. `None` and numbers that are not finite become `null`.
    pub fn set(&mut self, column: &str, value: impl Into<Value>) -> &mut Self {
        self.0.retain(|(name, _)| name != column);
        self.0.push((column.to_owned(), value.into()));
        self
    }

    /// Sets `column` to the median of the values, and `column (min)` and `column (max)` to their
    /// range.
    pub fn spread(&mut self, column: &str, values: impl IntoIterator<Item = f64>) -> &mut Self {
        let values: Vec<_> = values.into_iter().collect();
        let values = || values.iter().copied();
        self.set(column, median(values()))
            .set(&format!("{column} (min)"), values().reduce(f64::min))
            .set(&format!("{column} (max)"), values().reduce(f64::max))
    }

    fn to_json(&self) -> String {
        let fields = self
            .0
            .iter()
            .map(|(name, value)| format!("{}: {value}", Value::from(name.as_str())));
        format!("{{{}}}", fields.into_iter().collect::<Vec<_>>().join(", "))
    }
}

/// Returns the middle value, the upper one of two, or NaN if there are no values.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<_> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
