//! The section of `kvindex hits` that ranks the causes of lost prefixes.

use kvindex_client::v1;

use crate::printable;
use crate::wrap::wrapped;

const TITLE: &str = "What broke the cache, largest loss first:";
/// Indentation of the lines below a cause, as wide as its list number.
const INDENT: &str = "   ";

/// Formats the causes with their sources and remedies. Returns `None` if no conversation turn has
/// lost its cached prefix.
pub(crate) fn section(hits: &v1::ModelHits, width: usize) -> Option<String> {
    if hits.losses.is_empty() {
        return None;
    }
    let mut lines = vec![TITLE.to_owned()];
    for (position, loss) in hits.losses.iter().enumerate() {
        lines.push(item(&format!("{}. ", position + 1), &loss.message, width));
        for source in &loss.sources {
            lines.push(item(&format!("{INDENT}- "), &source.message, width));
        }
        lines.push(item(INDENT, &loss.remedy, width));
    }
    Some(lines.join("\n"))
}

/// Formats a list item: `marker`, then `text` wrapped with a hanging indent.
fn item(marker: &str, text: &str, width: usize) -> String {
    let lines = wrapped(&printable::name(text), width.saturating_sub(marker.len()));
    let separator = format!("\n{}", " ".repeat(marker.len()));
    format!("{marker}{}", lines.join(&separator))
}
