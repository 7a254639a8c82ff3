//! Finds the commands that a container runs, without running anything.
//!
//! Manifests wrap engines in shell scripts that compute ports and ranks from variables. This module
//! interprets the subset of shell syntax that they use: quotes, variables, arrays, arithmetic, `if`
//! with `test`, `eval` and `sh -c`. Every other value, such as a command's output, contains
//! [`UNKNOWN`].

mod arithmetic;
mod words;

use std::collections::BTreeMap;

use words::{Assignment, LIST_SEPARATOR, Scanner, Separator, split_assignment};

/// Marks an unknown value. If the value comes from a variable, the variable's name follows the
/// marker.
pub(crate) const UNKNOWN: char = '\u{e000}';
/// Maximum total bytes that the variables of one container may expand to. Once it is exceeded,
/// every expansion yields an unknown value.
const MAX_EXPANDED_BYTES: usize = 1 << 20;
/// Maximum nesting of scripts, of expansions and of parentheses.
const MAX_DEPTH: usize = 8;

/// The variables of a container.
#[derive(Debug, Clone, Default)]
pub(crate) struct Variables {
    values: BTreeMap<String, String>,
    /// The prefix of each `envFrom` source, which may set any variable whose name begins with it.
    hidden_prefixes: Vec<String>,
    expanded_bytes: usize,
}

impl Variables {
    /// Sets a variable; `None` is an unknown value.
    pub(crate) fn set(&mut self, name: &str, value: Option<String>) {
        let value = value.filter(|value| value.strip_prefix(UNKNOWN) != Some(""));
        self.values
            .insert(name.to_owned(), value.unwrap_or_else(|| unknown(name)));
    }

    /// Returns the value of a variable that is set.
    pub(crate) fn get(&mut self, name: &str) -> Option<String> {
        let value = self.values.get(name)?;
        self.expanded_bytes = self.expanded_bytes.saturating_add(value.len());
        Some(if self.expanded_bytes > MAX_EXPANDED_BYTES {
            unknown(name)
        } else {
            value.clone()
        })
    }

    /// Records a source of variables whose names are unknown, except for their prefix.
    pub(crate) fn add_hidden_source(&mut self, prefix: &str) {
        self.hidden_prefixes.push(prefix.to_owned());
    }

    /// Like [`Self::get`], but returns an unknown value if a hidden source may set the variable.
    fn get_or_hidden(&mut self, name: &str) -> Option<String> {
        let is_parameter = name.starts_with(|first: char| first == '@' || first.is_ascii_digit());
        let mut prefixes = self.hidden_prefixes.iter();
        let may_be_set = !is_parameter && prefixes.any(|prefix| name.starts_with(prefix));
        self.get(name).or_else(|| may_be_set.then(|| unknown(name)))
    }

    /// Returns a variable's value. An unset variable counts as unknown, because the image or
    /// `envFrom` may set it.
    fn value(&mut self, name: &str) -> String {
        self.get(name).unwrap_or_else(|| unknown(name))
    }

    /// Replaces `$(NAME)` and `$$` as Kubernetes does in commands, arguments and the values of
    /// variables.
    pub(crate) fn substitute(&mut self, mut text: &str) -> String {
        let mut result = String::new();
        while let Some((before, after)) = text.split_once('$') {
            result.push_str(before);
            let reference = after.strip_prefix('(').map(words::split_name);
            if let Some((name, rest)) =
                reference.filter(|(name, rest)| !name.is_empty() && rest.starts_with(')'))
            {
                result.push_str(&self.value(name));
                text = &rest[1..];
            } else {
                result.push('$');
                text = after.strip_prefix('$').unwrap_or(after);
            }
        }
        result + text
    }
}

fn unknown(name: &str) -> String {
    format!("{UNKNOWN}{name}")
}

/// A program with its arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ShellCommand {
    pub(crate) words: Vec<String>,
    /// False if a condition with an unknown result decides whether the command runs.
    pub(crate) is_certain: bool,
}

/// Returns the commands that a container with these arguments may run, in order.
pub(crate) fn commands(arguments: Vec<String>, variables: &mut Variables) -> Vec<ShellCommand> {
    let mut shell = Shell {
        variables,
        commands: Vec::new(),
        depth: 0,
    };
    match arguments.as_slice() {
        // A single argument with whitespace is a script for an image whose entry point is a shell.
        [script] if script.contains(char::is_whitespace) => shell.run_script(script, Some(true)),
        _ => shell.run_program(arguments, Some(true)),
    }
    shell.commands
}

/// The result of a condition; `None` if it is unknown.
type Truth = Option<bool>;

fn both(a: Truth, b: Truth) -> Truth {
    if a == Some(false) || b == Some(false) {
        Some(false)
    } else {
        a.and(b)
    }
}

fn not(a: Truth) -> Truth {
    a.map(|a| !a)
}

fn either(a: Truth, b: Truth) -> Truth {
    not(both(not(a), not(b)))
}

struct Shell<'a> {
    variables: &'a mut Variables,
    commands: Vec<ShellCommand>,
    depth: usize,
}

impl Shell<'_> {
    fn run_script(&mut self, script: &str, runs: Truth) {
        if self.depth == MAX_DEPTH {
            return;
        }
        self.depth += 1;
        let mut scanner = Scanner::new(script);
        let mut flow = ControlFlow {
            runs,
            blocks: Vec::new(),
            status: None,
            is_reached: Some(true),
        };
        while let Some((words, separator)) = scanner.next_command(self.variables) {
            if words.is_empty() && separator == Separator::Sequence {
                continue;
            }
            let mut words = words.as_slice();
            while let Some(rest) = flow.take_keyword(words, self.variables) {
                words = rest;
            }
            self.run_builtin(words, both(flow.runs, flow.is_reached));
            flow.end_command(test(words), separator);
        }
        self.depth -= 1;
    }

    fn run_builtin(&mut self, words: &[String], runs: Truth) {
        let Some((first, arguments)) = words.split_first().filter(|_| runs != Some(false)) else {
            return;
        };
        match first.as_str() {
            "eval" => self.run_script(&arguments.join(" "), runs),
            "export" | "declare" | "local" | "readonly" => self.assign(arguments, runs),
            "set" if arguments.first().is_some_and(|word| word == "--") => {
                self.variables
                    .set("@", runs.map(|_| arguments[1..].join(LIST_SEPARATOR)));
            }
            "echo" | "printf" | "cat" | "grep" => {}
            _ => {
                self.assign(words, runs);
                let program = words
                    .iter()
                    .skip_while(|word| split_assignment(word).is_some());
                self.run_program(program.cloned().collect(), runs);
            }
        }
    }

    fn assign(&mut self, words: &[String], runs: Truth) {
        let words = words.iter().skip_while(|word| word.starts_with('-'));
        for Assignment {
            name,
            appends,
            value,
        } in words.map_while(|word| split_assignment(word))
        {
            let before = if appends {
                self.variables.get(name).unwrap_or_default()
            } else {
                String::new()
            };
            self.variables.set(name, runs.map(|_| before + value));
        }
    }

    fn run_program(&mut self, words: Vec<String>, runs: Truth) {
        match find_script(&words) {
            Some([script, parameters @ ..]) => {
                let parameters = parameters.get(1..).unwrap_or_default();
                self.variables
                    .set("@", Some(parameters.join(LIST_SEPARATOR)));
                self.run_script(script, runs);
            }
            _ if words.is_empty() => {}
            _ => self.commands.push(ShellCommand {
                words,
                is_certain: runs.is_some(),
            }),
        }
    }
}

/// Returns the script of `sh -c SCRIPT`, followed by its parameters from `$0` on.
fn find_script(words: &[String]) -> Option<&[String]> {
    let is_shell = |word: &String| {
        matches!(
            word.rsplit('/').next(),
            Some("sh" | "bash" | "ash" | "dash" | "zsh")
        )
    };
    let is_script_option =
        |word: &String| word.starts_with('-') && !word.starts_with("--") && word.contains('c');
    // A leading `-c` means that the shell is the image's entry point.
    let shell = if words.first()? == "-c" {
        0
    } else {
        words.iter().position(is_shell)?
    };
    let mut options = words[shell..].iter().take_while(|word| !word.contains('.'));
    let rest = &words[shell + options.position(is_script_option)?..];
    Some(&rest[rest.iter().position(|word| !word.starts_with('-'))?..])
}

/// Tracks whether the commands of a script run.
struct ControlFlow {
    /// Whether the current block runs.
    runs: Truth,
    blocks: Vec<ShellBlock>,
    /// Whether the last command succeeded.
    status: Truth,
    /// Whether `&&` or `||` lets the next command run.
    is_reached: Truth,
}

/// An open `if`, loop, `case` or `{`.
struct ShellBlock {
    /// Whether the enclosing block runs.
    outer: Truth,
    /// Whether an earlier branch of the `if` has run.
    is_taken: Truth,
}

impl ControlFlow {
    /// Applies the keyword with which `words` begin, and returns the words after it. Returns `None`
    /// without a keyword.
    fn take_keyword<'a>(
        &mut self,
        words: &'a [String],
        variables: &mut Variables,
    ) -> Option<&'a [String]> {
        let (keyword, rest) = words.split_first()?;
        match keyword.as_str() {
            "if" | "{" => self.open(self.is_reached),
            "while" | "until" | "case" => self.open(None),
            "for" => {
                variables.set(rest.first().map_or("", String::as_str), None);
                self.open(None);
            }
            "then" => self.branch(self.status),
            "else" => self.branch(Some(true)),
            "fi" | "done" | "esac" | "}" => self.runs = self.blocks.pop()?.outer,
            "function" => return rest.get(1..),
            "elif" | "do" => {}
            _ => return None,
        }
        Some(rest)
    }

    fn open(&mut self, runs: Truth) {
        self.blocks.push(ShellBlock {
            outer: self.runs,
            is_taken: not(runs),
        });
        self.runs = both(self.runs, runs);
    }

    fn branch(&mut self, condition: Truth) {
        let Some(block) = self.blocks.last_mut() else {
            return;
        };
        self.runs = both(block.outer, both(not(block.is_taken), condition));
        block.is_taken = either(block.is_taken, condition);
    }

    fn end_command(&mut self, result: CommandResult, separator: Separator) {
        // Assume that a program before `&&` succeeds. Scripts chain their steps this way, and the
        // engine runs only if all succeed.
        let (result, goes_on) = match result {
            CommandResult::Test(result) => (result, result),
            CommandResult::Program => (None, Some(true)),
        };
        let merge = |own: Truth| match self.is_reached {
            Some(true) => own,
            Some(false) => self.status,
            None => None,
        };
        let status = merge(result);
        let goes_on = merge(goes_on);
        self.status = status;
        self.is_reached = match separator {
            Separator::Sequence => Some(true),
            Separator::And => goes_on,
            Separator::Or => not(status),
        };
    }
}

/// The exit status of a command, which is evaluated only for tests.
#[derive(Clone, Copy)]
enum CommandResult {
    Test(Truth),
    Program,
}

/// Evaluates `test`, `[` and `[[`.
fn test(words: &[String]) -> CommandResult {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    // Also accept either half of `[[ … ]]`, because the scanner splits it into several commands at
    // `&&` and `||`.
    let (["[" | "[[", operands @ .., "]" | "]]"]
    | ["test" | "[[", operands @ ..]
    | [operands @ .., "]]"]) = words.as_slice()
    else {
        return CommandResult::Program;
    };
    CommandResult::Test(compare(operands))
}

fn compare(operands: &[&str]) -> Truth {
    if operands
        .iter()
        .any(|operand| operand.contains([UNKNOWN, '*']))
    {
        return None;
    }
    match *operands {
        ["-n", text] => Some(!text.is_empty()),
        ["-z", text] => Some(text.is_empty()),
        [left, "=" | "==", right] => Some(left == right),
        [left, "!=", right] => Some(left != right),
        [left, operator, right] => {
            let order = left.parse::<i64>().ok()?.cmp(&right.parse().ok()?);
            match operator {
                "-eq" => Some(order.is_eq()),
                "-ne" => Some(order.is_ne()),
                "-lt" => Some(order.is_lt()),
                "-le" => Some(order.is_le()),
                "-gt" => Some(order.is_gt()),
                "-ge" => Some(order.is_ge()),
                _ => None,
            }
        }
        _ => None,
    }
}

#[cfg(test)]
#[path = "shell_test.rs"]
mod tests;
