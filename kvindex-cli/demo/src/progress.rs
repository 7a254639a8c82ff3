//! Shows the progress of long commands.

use indicatif::{ProgressBar, ProgressStyle};

/// Returns a progress bar on standard error, which is visible only on a terminal.
pub fn progress_bar(total: u64, unit: &str) -> ProgressBar {
    let bar = ProgressBar::new(total);
    let template = [
        "{bar:40} {human_pos}/{human_len} ",
        unit,
        "  {elapsed}  {msg}",
    ]
    .concat();
    match ProgressStyle::with_template(&template) {
        Ok(style) => bar.with_style(style),
        // Happens only if the template is invalid. The default style is sufficient.
        Err(_) => bar,
    }
}

/// Returns a spinner with the elapsed time and a message, for work of unknown length. It is visible
/// only on a terminal.
pub fn spinner() -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} {elapsed}  {msg}");
    ProgressBar::new_spinner()
        .with_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()))
}
