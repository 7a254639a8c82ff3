//! Splits a script into commands and words, and expands their variables.

use super::{MAX_DEPTH, UNKNOWN, Variables, arithmetic};

/// Separates the elements of an array in a variable's value, and the words that one expansion
/// yields.
pub(super) const LIST_SEPARATOR: &str = "\u{e001}";

/// The control operator after a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Separator {
    /// The next command runs in any case.
    Sequence,
    And,
    Or,
}

/// A tokenizer for a shell script.
pub(super) struct Scanner<'a> {
    rest: &'a str,
    /// The delimiter that ends the here-document starting on the next line.
    document_end: Option<String>,
    /// Nesting depth of the expansions that enclose this text.
    depth: usize,
}

impl<'a> Scanner<'a> {
    pub(super) fn new(script: &'a str) -> Self {
        Self {
            rest: script,
            document_end: None,
            depth: 0,
        }
    }

    /// Returns the words of the next command, without redirections. Returns `None` at the end of
    /// the script.
    pub(super) fn next_command(
        &mut self,
        variables: &mut Variables,
    ) -> Option<(Vec<String>, Separator)> {
        self.peek()?;
        let mut words = Vec::new();
        loop {
            self.skip_blanks();
            let unnumbered = self.rest.strip_prefix(['1', '2']).unwrap_or(self.rest);
            if unnumbered.starts_with(['<', '>']) {
                self.rest = unnumbered;
                self.skip_redirection(variables);
            } else if self.peek().is_none_or(ends_word) {
                return Some((words, self.separator()));
            } else {
                words.extend(self.word(variables));
            }
        }
    }

    fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    fn advance(&mut self) -> Option<char> {
        let next = self.peek()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    fn take(&mut self, prefix: &str) -> bool {
        self.rest
            .strip_prefix(prefix)
            .inspect(|rest| self.rest = rest)
            .is_some()
    }

    /// Returns the text before `end`, and advances past `end`.
    fn take_until(&mut self, end: char) -> &'a str {
        let (text, rest) = self.rest.split_once(end).unwrap_or((self.rest, ""));
        self.rest = rest;
        text
    }

    /// Returns the text up to the matching closing bracket, and advances past that bracket. The
    /// opening bracket is already consumed.
    fn take_bracketed(&mut self, open: char, close: char) -> &'a str {
        let mut level = 1_usize;
        let end = self.rest.find(|next| {
            level = level + usize::from(next == open) - usize::from(next == close);
            level == 0
        });
        let (text, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        self.rest = rest;
        self.advance();
        text
    }

    /// Skips spaces, continued lines and a comment.
    fn skip_blanks(&mut self) {
        while self.take(" ") || self.take("\t") || self.take("\\\n") {}
        if self.rest.starts_with('#') {
            self.rest = self.rest.trim_start_matches(|next| next != '\n');
        }
    }

    fn skip_redirection(&mut self, variables: &mut Variables) {
        let is_document = self.rest.starts_with("<<") && !self.rest.starts_with("<<<");
        self.rest = self.rest.trim_start_matches(['<', '>', '&', '-', ' ']);
        let target = self.word(variables).concat();
        if is_document {
            self.document_end = Some(target);
        }
    }

    fn separator(&mut self) -> Separator {
        if self.take("&&") {
            return Separator::And;
        }
        if self.take("||") {
            return Separator::Or;
        }
        if self.advance() == Some('\n')
            && let Some(end) = self.document_end.take()
        {
            while !self.rest.is_empty() && self.take_until('\n').trim() != end {}
        }
        Separator::Sequence
    }

    /// Reads one word, which may expand to several words or to none.
    fn word(&mut self, variables: &mut Variables) -> Vec<String> {
        let Some(Assignment { appends, value, .. }) = split_assignment(self.rest) else {
            return self.fields(variables);
        };
        let mut assignment = self.rest[..self.rest.len() - value.len()].to_owned();
        self.rest = value;
        if self.take("(") {
            assignment.push_str(if appends { LIST_SEPARATOR } else { "" });
            assignment.push_str(&self.array(variables).join(LIST_SEPARATOR));
        } else {
            assignment.push_str(&self.unquote(variables, ends_word, " "));
        }
        vec![assignment]
    }

    fn fields(&mut self, variables: &mut Variables) -> Vec<String> {
        let is_quoted = self.rest.starts_with(['"', '\'']);
        let text = self.unquote(variables, ends_word, LIST_SEPARATOR);
        if text.is_empty() && is_quoted {
            return vec![text];
        }
        text.split(LIST_SEPARATOR)
            .filter(|field| !field.is_empty())
            .map(str::to_owned)
            .collect()
    }

    fn array(&mut self, variables: &mut Variables) -> Vec<String> {
        let mut elements = Vec::new();
        loop {
            self.skip_blanks();
            if !self.peek().is_none_or(ends_word) {
                elements.extend(self.fields(variables));
            } else if self.advance() != Some('\n') {
                return elements;
            }
        }
    }

    /// Reads up to an unquoted character for which `is_end` holds. `blank` replaces white space in
    /// unquoted expansions.
    fn unquote(
        &mut self,
        variables: &mut Variables,
        is_end: fn(char) -> bool,
        blank: &str,
    ) -> String {
        let mut text = String::new();
        let mut is_quoted = false;
        while let Some(next) = self.peek().filter(|next| is_quoted || !is_end(*next)) {
            self.advance();
            match next {
                '"' => is_quoted = !is_quoted,
                '\'' if !is_quoted => text.push_str(self.take_until('\'')),
                '\\' if is_quoted && !self.rest.starts_with(['"', '\\', '$', '`', '\n']) => {
                    text.push(next);
                }
                '\\' => text.extend(self.advance().filter(|escaped| *escaped != '\n')),
                '`' => {
                    self.take_until('`');
                    text.push(UNKNOWN);
                }
                '$' if is_quoted => text.push_str(&self.expansion(variables)),
                '$' => text.push_str(
                    &self
                        .expansion(variables)
                        .replace(char::is_whitespace, blank),
                ),
                _ => text.push(next),
            }
        }
        text
    }

    /// Reads what follows a `$`, and returns its value.
    fn expansion(&mut self, variables: &mut Variables) -> String {
        let value = if self.take("(") {
            let inner = self.take_bracketed('(', ')');
            let expression = inner
                .strip_prefix('(')
                .and_then(|inner| inner.strip_suffix(')'));
            let expression = expression.and_then(|expression| self.nested(expression, variables));
            expression
                .and_then(|text| arithmetic::evaluate(&text, variables))
                .map(|value| value.to_string())
        } else if self.take("{") {
            let inner = self.take_bracketed('{', '}');
            self.parameter(inner, variables)
        } else if self.take("@") || self.take("*") {
            Some(variables.value("@"))
        } else {
            let (name, rest) = split_name(self.rest);
            self.rest = rest;
            Some(if name.is_empty() {
                "$".into()
            } else {
                variables.value(name)
            })
        };
        value.unwrap_or_else(|| UNKNOWN.into())
    }

    /// Returns the value of `${inner}`; `None` if its operator is not supported.
    fn parameter(&self, inner: &str, variables: &mut Variables) -> Option<String> {
        let (name, operation) = inner
            .strip_prefix('@')
            .map_or_else(|| split_name(inner), |rest| ("@", rest));
        let operation = operation
            .trim_start_matches("[@]")
            .trim_start_matches("[*]");
        if operation.is_empty() {
            return Some(variables.value(name));
        }
        // `${HOSTNAME##*-}` is the ordinal of a StatefulSet's pod, and `${HOSTNAME%-*}` the set's
        // name.
        if let Some(separator) = operation.strip_prefix("##*") {
            return Some(
                known(variables.get(name)?)?
                    .rsplit(separator)
                    .next()?
                    .to_owned(),
            );
        }
        if let Some(separator) = operation
            .strip_prefix('%')
            .and_then(|pattern| pattern.strip_suffix('*'))
        {
            return Some(
                known(variables.get(name)?)?
                    .rsplit_once(separator)?
                    .0
                    .to_owned(),
            );
        }
        let value = variables
            .get_or_hidden(name)
            .filter(|value| !(value.is_empty() && operation.starts_with(':')));
        let (operator, operand) = operation.trim_start_matches(':').split_at_checked(1)?;
        match (operator, value) {
            ("-" | "=" | "?", Some(value)) => Some(value),
            ("+", None) => Some(String::new()),
            ("+", Some(value)) => known(value).and_then(|_| self.nested(operand, variables)),
            ("-", None) => self.nested(operand, variables),
            ("=", None) => self
                .nested(operand, variables)
                .inspect(|value| variables.set(name, Some(value.clone()))),
            _ => None,
        }
    }

    /// Expands text inside an expansion.
    fn nested(&self, text: &str, variables: &mut Variables) -> Option<String> {
        let mut scanner = Scanner {
            depth: self.depth + 1,
            ..Scanner::new(text)
        };
        (self.depth < MAX_DEPTH).then(|| scanner.unquote(variables, |_| false, " "))
    }
}

fn known(value: String) -> Option<String> {
    (!value.contains(UNKNOWN)).then_some(value)
}

fn ends_word(next: char) -> bool {
    " \t\n;&|()<>".contains(next)
}

/// Splits text after the letters, digits and underscores with which it begins.
pub(super) fn split_name(text: &str) -> (&str, &str) {
    text.split_at(
        text.find(|next: char| !next.is_ascii_alphanumeric() && next != '_')
            .unwrap_or(text.len()),
    )
}

/// The parts of `NAME=VALUE` or `NAME+=VALUE`.
pub(super) struct Assignment<'a> {
    pub(super) name: &'a str,
    /// Whether the operator is `+=`.
    pub(super) appends: bool,
    pub(super) value: &'a str,
}

/// Parses `NAME=VALUE` or `NAME+=VALUE`. Returns `None` for any other text.
pub(super) fn split_assignment(text: &str) -> Option<Assignment<'_>> {
    let (name, rest) = split_name(text);
    if name.is_empty() {
        return None;
    }
    let value = rest.strip_prefix("+=").or(rest.strip_prefix('='))?;
    Some(Assignment {
        name,
        appends: rest.starts_with('+'),
        value,
    })
}
