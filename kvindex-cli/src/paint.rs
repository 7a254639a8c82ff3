//! Width and colours of the terminal.

use anstream::{AutoStream, ColorChoice};
use clap::builder::styling::{AnsiColor, Style};
use terminal_size::terminal_size_of;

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
        Self {
            width: usize::from(stdout_width().clamp(*WIDTH_RANGE.start(), *WIDTH_RANGE.end())),
            colours: AutoStream::choice(&std::io::stdout()) != ColorChoice::Never,
        }
    }

    /// Wraps `text` in ANSI colour codes, or returns it unchanged if colours are disabled.
    pub(crate) fn coloured(&self, colour: Colour, text: &str) -> String {
        if !self.colours || text.is_empty() {
            return text.to_owned();
        }
        let style = match colour {
            Colour::Green => AnsiColor::Green.on_default(),
            Colour::Yellow => AnsiColor::Yellow.on_default(),
            Colour::Red => AnsiColor::Red.on_default(),
            Colour::Blue => AnsiColor::Blue.on_default(),
            Colour::Magenta => AnsiColor::Magenta.on_default(),
            Colour::Dim => Style::new().dimmed(),
            Colour::Bold => Style::new().bold(),
        };
        format!("{style}{text}{style:#}")
    }
}

/// Returns the terminal's width, or the value of `COLUMNS` for a pipe.
fn stdout_width() -> u16 {
    let from_terminal = terminal_size_of(std::io::stdout()).map(|(width, _)| width.0);
    let from_env = || std::env::var("COLUMNS").ok()?.parse().ok();
    from_terminal.or_else(from_env).unwrap_or(DEFAULT_WIDTH)
}
