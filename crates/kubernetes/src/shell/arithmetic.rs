//! Evaluates the integer arithmetic of `$(( … ))`: `+`, `-`, `*`, `/`, `%`, parentheses and
//! variables.

use super::words::split_name;
use super::{MAX_DEPTH, Variables};

/// Returns the value of an expression; `None` if it has another operator or an unknown value, or
/// overflows.
pub(super) fn evaluate(text: &str, variables: &mut Variables) -> Option<i64> {
    let mut expression = Expression {
        rest: text,
        variables,
    };
    expression
        .sum(0)
        .filter(|_| expression.rest.trim().is_empty())
}

struct Expression<'a> {
    rest: &'a str,
    variables: &'a mut Variables,
}

impl Expression<'_> {
    fn sum(&mut self, depth: usize) -> Option<i64> {
        let mut value = self.product(depth)?;
        while let Some(operator) = self.take("+-") {
            let right = self.product(depth)?;
            value = if operator == '+' {
                value.checked_add(right)?
            } else {
                value.checked_sub(right)?
            };
        }
        Some(value)
    }

    fn product(&mut self, depth: usize) -> Option<i64> {
        let mut value = self.operand(depth)?;
        while let Some(operator) = self.take("*/%") {
            let right = self.operand(depth)?;
            value = match operator {
                '*' => value.checked_mul(right)?,
                '/' => value.checked_div(right)?,
                _ => value.checked_rem(right)?,
            };
        }
        Some(value)
    }

    fn operand(&mut self, depth: usize) -> Option<i64> {
        if depth < MAX_DEPTH && self.take("(").is_some() {
            let value = self.sum(depth + 1)?;
            return self.take(")").map(|_| value);
        }
        let (word, rest) = split_name(self.rest.trim_start());
        self.rest = rest;
        word.parse()
            .ok()
            .or_else(|| self.variables.get(word)?.trim().parse().ok())
    }

    /// Consumes the next character if it is one of `wanted`.
    fn take(&mut self, wanted: &str) -> Option<char> {
        let mut characters = self.rest.trim_start().chars();
        let next = characters.next().filter(|next| wanted.contains(*next))?;
        self.rest = characters.as_str();
        Some(next)
    }
}
