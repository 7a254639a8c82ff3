//! Label and field selectors with the API server's semantics. Implemented separately from kvindex's
//! own, so that they do not share bugs.

use serde_json::Value;

use crate::labels::{is_key, is_value};
use crate::objects::text;

/// The objects that a request selects.
#[derive(Debug, Clone, Default)]
pub(crate) struct Selection {
    labels: Vec<(String, Op)>,
    fields: Vec<FieldTerm>,
    pub(crate) namespace: Option<String>,
}

/// One term of a field selector.
#[derive(Debug, Clone)]
struct FieldTerm {
    /// JSON pointer to the field.
    pointer: String,
    /// False for `!=`.
    must_equal: bool,
    value: String,
}

#[derive(Debug, Clone)]
enum Op {
    In(Vec<String>),
    NotIn(Vec<String>),
    Exists,
    Missing,
}

impl Selection {
    pub(crate) fn parse(
        labels: &str,
        fields: &str,
        namespace: Option<String>,
    ) -> Result<Self, String> {
        let labels: Result<Vec<_>, _> = requirements(labels)
            .iter()
            .map(|text| requirement(text))
            .collect();
        let fields: Result<Vec<_>, _> = fields
            .split(',')
            .filter(|text| !text.is_empty())
            .map(field)
            .collect();
        Ok(Self {
            labels: labels?,
            fields: fields?,
            namespace,
        })
    }

    /// Returns true if there are no selectors.
    pub(crate) fn is_all(&self) -> bool {
        self.labels.is_empty() && self.fields.is_empty()
    }

    pub(crate) fn matches(&self, object: &Value) -> bool {
        self.namespace
            .as_deref()
            .is_none_or(|namespace| namespace == text(object, "/metadata/namespace"))
            && self.labels.iter().all(|(key, op)| passes(object, key, op))
            && self
                .fields
                .iter()
                .all(|term| (text(object, &term.pointer) == term.value) == term.must_equal)
    }
}

fn passes(object: &Value, key: &str, op: &Op) -> bool {
    let value = object
        .get("metadata")
        .and_then(|m| m.get("labels")?.get(key)?.as_str());
    match op {
        Op::In(values) => value.is_some_and(|value| values.iter().any(|v| v == value)),
        Op::NotIn(values) => value.is_none_or(|value| values.iter().all(|v| v != value)),
        Op::Exists => value.is_some(),
        Op::Missing => value.is_none(),
    }
}

/// Splits at commas outside of parentheses.
fn requirements(text: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut depth = 0_i32;
    for character in text.chars() {
        match character {
            '(' => depth += 1,
            ')' => depth -= 1,
            ',' if depth == 0 => {
                parts.push(String::new());
                continue;
            }
            _ => {}
        }
        if let Some(part) = parts.last_mut() {
            part.push(character);
        }
    }
    parts
        .into_iter()
        .map(|part| part.trim().to_owned())
        .filter(|part| !part.is_empty())
        .collect()
}

fn requirement(text: &str) -> Result<(String, Op), String> {
    let list = |text: &str| {
        text.split(',')
            .map(|value| value.trim().to_owned())
            .collect()
    };
    let op = if let Some((head, values)) =
        text.strip_suffix(')').and_then(|text| text.split_once('('))
    {
        match head.trim().rsplit_once(' ') {
            Some((key, "in")) => Some((key, Op::In(list(values)))),
            Some((key, "notin")) => Some((key, Op::NotIn(list(values)))),
            _ => None,
        }
    } else if let Some((key, value)) = text.split_once("!=") {
        Some((key, Op::NotIn(list(value))))
    } else if let Some((key, value)) = text.split_once("==").or_else(|| text.split_once('=')) {
        Some((key, Op::In(list(value))))
    } else if let Some(key) = text.strip_prefix('!') {
        Some((key, Op::Missing))
    } else {
        Some((text, Op::Exists))
    };
    match op {
        Some((key, op))
            if is_key(key.trim()) && op.values().iter().all(|value| is_value(value)) =>
        {
            Ok((key.trim().to_owned(), op))
        }
        _ => Err(format!("unable to parse requirement: {text}")),
    }
}

impl Op {
    fn values(&self) -> &[String] {
        match self {
            Self::In(values) | Self::NotIn(values) => values,
            Self::Exists | Self::Missing => &[],
        }
    }
}

fn field(text: &str) -> Result<FieldTerm, String> {
    let (path, equal, value) = match text.split_once("!=") {
        Some((path, value)) => (path, false, value),
        None => match text.split_once("==").or_else(|| text.split_once('=')) {
            Some((path, value)) => (path, true, value),
            None => return Err(format!("invalid field selector: {text}")),
        },
    };
    match path {
        "metadata.name" | "metadata.namespace" | "spec.nodeName" | "status.phase" => {
            Ok(FieldTerm {
                pointer: format!("/{}", path.replace('.', "/")),
                must_equal: equal,
                value: value.to_owned(),
            })
        }
        _ => Err(format!("field label not supported: {path}")),
    }
}
