//! Parses and matches label selectors such as `a=b,c!=d,e in (f,g),!h`. The `kube` crate can send a
//! selector to a server, but can neither parse one nor report which of its terms a pod fails.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

/// Maximum length of a label's name and of its value in Kubernetes.
const MAX_NAME: usize = 63;
/// Maximum length of the prefix of a label's key.
const MAX_PREFIX: usize = 253;

/// A label selector. It matches if all its terms do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selector {
    terms: Vec<Term>,
}

/// One term of a selector.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Term {
    /// Key of the tested label.
    pub key: String,
    /// Condition on the label.
    pub test: LabelCondition,
}

/// Condition on a label.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LabelCondition {
    /// The label exists and has one of these values.
    In(BTreeSet<String>),
    /// The label is missing or has none of these values.
    NotIn(BTreeSet<String>),
    /// The label exists.
    Exists,
    /// The label is missing.
    Missing,
}

/// Error for a text that is not a valid selector.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{term:?} {reason}; write terms such as a=b, a!=b, a in (b,c), a notin (b,c), a or !a, separated by commas"
)]
pub struct SelectorError {
    term: String,
    reason: String,
}

impl Selector {
    /// Returns whether the labels pass all terms.
    #[must_use]
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.terms.iter().all(|term| term.matches(labels))
    }

    /// Returns the terms that the labels fail.
    pub fn failing<'a>(
        &'a self,
        labels: &'a BTreeMap<String, String>,
    ) -> impl Iterator<Item = &'a Term> {
        self.terms.iter().filter(|term| !term.matches(labels))
    }

    /// Returns all terms in the order in which they were written.
    #[must_use]
    pub fn terms(&self) -> &[Term] {
        &self.terms
    }
}

impl Term {
    /// Returns whether the labels pass this term.
    #[must_use]
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        let value = labels.get(&self.key);
        match &self.test {
            LabelCondition::In(values) => value.is_some_and(|value| values.contains(value)),
            LabelCondition::NotIn(values) => value.is_none_or(|value| !values.contains(value)),
            LabelCondition::Exists => value.is_some(),
            LabelCondition::Missing => value.is_none(),
        }
    }
}

impl FromStr for Selector {
    type Err = SelectorError;

    fn from_str(text: &str) -> Result<Self, SelectorError> {
        let terms: Result<Vec<Term>, _> = split(text)?.into_iter().map(term).collect();
        Ok(Self { terms: terms? })
    }
}

/// Splits the text at commas outside parentheses.
fn split(text: &str) -> Result<Vec<&str>, SelectorError> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut inside = false;
    for (at, character) in text.char_indices() {
        match (character, inside) {
            ('(', false) => inside = true,
            (')', true) => inside = false,
            ('(', true) | (')', false) => return Err(error(text, "has unbalanced parentheses")),
            (',', false) => {
                parts.push(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    if inside {
        return Err(error(text, "has unbalanced parentheses"));
    }
    parts.push(&text[start..]);
    Ok(parts)
}

fn term(text: &str) -> Result<Term, SelectorError> {
    let text = text.trim();
    if text.is_empty() {
        return Err(error(text, "is empty"));
    }
    if let Some(key) = text.strip_prefix('!') {
        return term_with_key(text, key, LabelCondition::Missing);
    }
    if let Some((head, values)) = text.strip_suffix(')').and_then(|rest| rest.split_once('(')) {
        let mut words = head.split_whitespace();
        let values = parse_value_set(text, values)?;
        return match (words.next(), words.next(), words.next()) {
            (Some(key), Some("in"), None) => term_with_key(text, key, LabelCondition::In(values)),
            (Some(key), Some("notin"), None) => {
                term_with_key(text, key, LabelCondition::NotIn(values))
            }
            _ => Err(error(text, "needs `in` or `notin` before the values")),
        };
    }
    for (sign, negative) in [("!=", true), ("==", false), ("=", false)] {
        if let Some((key, value)) = text.split_once(sign) {
            let values = BTreeSet::from([checked_value(text, value.trim())?]);
            return term_with_key(
                text,
                key,
                if negative {
                    LabelCondition::NotIn(values)
                } else {
                    LabelCondition::In(values)
                },
            );
        }
    }
    term_with_key(text, text, LabelCondition::Exists)
}

fn parse_value_set(text: &str, values: &str) -> Result<BTreeSet<String>, SelectorError> {
    values
        .split(',')
        .map(|value| checked_value(text, value.trim()))
        .collect()
}

fn term_with_key(text: &str, key: &str, test: LabelCondition) -> Result<Term, SelectorError> {
    let key = key.trim();
    let (prefix, name) = key
        .split_once('/')
        .map_or((None, key), |(prefix, name)| (Some(prefix), name));
    if name.is_empty() || !is_name(name) {
        return Err(error(text, &format!("has the invalid key {key:?}")));
    }
    if prefix
        .is_some_and(|prefix| prefix.is_empty() || prefix.len() > MAX_PREFIX || !is_domain(prefix))
    {
        return Err(error(
            text,
            &format!("has the key {key:?}, whose prefix is not a domain name"),
        ));
    }
    Ok(Term {
        key: key.to_owned(),
        test,
    })
}

fn checked_value(text: &str, value: &str) -> Result<String, SelectorError> {
    if !value.is_empty() && !is_name(value) {
        let reason = format!(
            "has the value {value:?}; a label's value has at most {MAX_NAME} letters, digits, '-', '_' and '.', and \
             begins and ends with a letter or digit"
        );
        return Err(error(text, &reason));
    }
    Ok(value.to_owned())
}

fn is_name(text: &str) -> bool {
    let ends = |end: Option<char>| end.is_some_and(|character| character.is_ascii_alphanumeric());
    text.len() <= MAX_NAME
        && ends(text.chars().next())
        && ends(text.chars().next_back())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
}

fn is_domain(text: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '.'))
}

fn error(term: &str, reason: &str) -> SelectorError {
    SelectorError {
        term: term.to_owned(),
        reason: reason.to_owned(),
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |values: &BTreeSet<String>| values.iter().cloned().collect::<Vec<_>>().join(",");
        let key = &self.key;
        match &self.test {
            LabelCondition::In(values) if values.len() == 1 => write!(f, "{key}={}", list(values)),
            LabelCondition::In(values) => write!(f, "{key} in ({})", list(values)),
            LabelCondition::NotIn(values) if values.len() == 1 => {
                write!(f, "{key}!={}", list(values))
            }
            LabelCondition::NotIn(values) => write!(f, "{key} notin ({})", list(values)),
            LabelCondition::Exists => f.write_str(key),
            LabelCondition::Missing => write!(f, "!{key}"),
        }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, term) in self.terms.iter().enumerate() {
            write!(f, "{}{term}", if number > 0 { "," } else { "" })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect()
    }

    #[test]
    fn selectors_match_like_the_api_server() {
        let pod = labels(&[
            ("app", "vllm"),
            ("openfuyao.com/pdRole", "prefill"),
            ("empty", ""),
        ]);
        for (text, matches) in [
            ("app=vllm", true),
            ("app == vllm", true),
            ("app=vllm,openfuyao.com/pdRole=prefill", true),
            ("app=vllm,openfuyao.com/pdRole=decode", false),
            ("app!=vllm", false),
            ("other!=vllm", true), // a missing label passes !=
            ("app in (sglang, vllm)", true),
            ("app notin (sglang,vllm)", false),
            ("other notin (a)", true),
            ("app", true),
            ("other", false),
            ("!other", true),
            ("!app", false),
            ("empty=", true),
            ("other=", false),
        ] {
            let selector: Selector = text.parse().unwrap();
            assert_eq!(selector.matches(&pod), matches, "{text}");
            assert_eq!(selector.failing(&pod).count() == 0, matches, "{text}");
            assert_eq!(
                selector.to_string().parse::<Selector>().unwrap(),
                selector,
                "{text} printed"
            );
        }
    }

    #[test]
    fn selector_errors_name_the_invalid_term() {
        for (text, part) in [
            ("", "\"\" is empty"),
            ("a=b,", "\"\" is empty"),
            ("a=b c", "\"b c\""),
            ("a in b", "\"a in b\""),
            ("a among (b)", "`in` or `notin`"),
            ("a in (b", "parentheses"),
            ("a in ((b))", "parentheses"),
            ("-a=b", "key \"-a\""),
            ("Not A Domain/a=b", "prefix"),
            ("a=Qwen/Qwen3-8B", "value \"Qwen/Qwen3-8B\""),
        ] {
            let message = text.parse::<Selector>().unwrap_err().to_string();
            assert!(message.contains(part), "{text:?}: {message}");
        }
    }
}
