//! Width and colours of the terminal.

use std::io::IsTerminal;

use rustix::termios::tcgetwinsize;

/// Fallback for an unknown terminal width.
const DEFAULT_WIDTH: u16 = 80;

/// Limits of the width, for readable output.
const WIDTH_RANGE: std::ops::RangeInclusive<u16> = 40..=160;

/// Colour or style of a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Colour {
    Green,
    Yellow,
    Red,
    Blue,
    Magenta,
    Dim,
    Bold,
}

/// Width and colour support of the output.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OutputStyle {
    /// Width in columns.
    pub(crate) width: usize,
    /// Whether to use colours.
    pub(crate) colours: bool,
}

impl OutputStyle {
    /// Detects the width and colour support of standard output.
    pub(crate) fn for_stdout() -> Self {
        let is_terminal = std::io::stdout().is_terminal();
        let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
        let colours = is_terminal
            && set("NO_COLOR").is_none()
            && set("TERM").is_none_or(|term| term != "dumb");
        Self {
            width: usize::from(stdout_width().clamp(*WIDTH_RANGE.start(), *WIDTH_RANGE.end())),
            colours,
        }
    }

    /// Wraps `text` in ANSI colour codes, or returns it unchanged if colours are disabled.
    pub(crate) fn coloured(&self, colour: Colour, text: &str) -> String {
        if !self.colours || text.is_empty() {
            return text.to_owned();
        }
        let code = match colour {
            Colour::Green => "32",
            Colour::Yellow => "33",
            Colour::Red => "31",
            Colour::Blue => "34",
            Colour::Magenta => "35",
            Colour::Dim => "2",
            Colour::Bold => "1",
        };
        format!("\x1b[{code}m{text}\x1b[0m")
    }
}

/// Returns the terminal's width, or the value of `COLUMNS` for a pipe.
fn stdout_width() -> u16 {
    let from_terminal = tcgetwinsize(std::io::stdout()).ok().map(|size| size.ws_col);
    let from_env = || std::env::var("COLUMNS").ok()?.parse().ok();
    from_terminal
        .filter(|columns| *columns > 0)
        .or_else(from_env)
        .unwrap_or(DEFAULT_WIDTH)
}
