//! Key bindings.

use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use super::view::View;

/// Key bindings, as shown in the help.
pub(super) const HELP: [(&str, &str); 9] = [
    ("q, Ctrl-C", "quit"),
    ("s / S", "sort by the next column / reverse the order"),
    ("/", "filter by id, model, tenant or trust"),
    ("p, space", "pause or resume updates"),
    (
        "1 / 2 / 3",
        "show or hide event streams / shards / hot prefixes",
    ),
    (
        "j / k, arrows",
        "next or previous row; its details are shown below",
    ),
    ("PgDn / PgUp", "ten rows"),
    ("g / G", "first or last row"),
    ("? or h", "this help"),
];

/// Whether to quit after a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyOutcome {
    Continue,
    Quit,
}

/// Applies a key to the view.
pub(super) fn handle_key(key: KeyEvent, view: &mut View) -> KeyOutcome {
    if key.modifiers.contains(KeyModifiers::CONTROL) {
        return if key.code == KeyCode::Char('c') {
            KeyOutcome::Quit
        } else {
            KeyOutcome::Continue
        };
    }
    if view.typing {
        edit_filter(key.code, view);
        return KeyOutcome::Continue;
    }
    match key.code {
        // While the help is open, these keys only close it, instead of quitting or clearing the
        // filter.
        KeyCode::Char('q') | KeyCode::Esc if view.help => view.help = false,
        KeyCode::Char('q') => return KeyOutcome::Quit,
        KeyCode::Esc => view.filter.clear(),
        KeyCode::Char('?' | 'h') => view.help = !view.help,
        KeyCode::Char('s') => view.sort = view.sort.next(),
        KeyCode::Char('S') => view.reversed = !view.reversed,
        KeyCode::Char('/') => view.typing = true,
        KeyCode::Char('p' | ' ') => view.paused = !view.paused,
        KeyCode::Char('1') => view.shows_workers = !view.shows_workers,
        KeyCode::Char('2') => view.shows_shards = !view.shows_shards,
        KeyCode::Char('3') => view.shows_hot = !view.shows_hot,
        KeyCode::Char('j') | KeyCode::Down => view.cursor.select_next(),
        KeyCode::Char('k') | KeyCode::Up => view.cursor.select_previous(),
        KeyCode::PageDown => view.cursor.scroll_down_by(10),
        KeyCode::PageUp => view.cursor.scroll_up_by(10),
        KeyCode::Char('g') | KeyCode::Home => view.cursor.select_first(),
        KeyCode::Char('G') | KeyCode::End => view.cursor.select_last(),
        _ => {}
    }
    KeyOutcome::Continue
}

/// Applies a key while a filter is entered.
fn edit_filter(code: KeyCode, view: &mut View) {
    match code {
        KeyCode::Enter => view.typing = false,
        KeyCode::Esc => {
            view.typing = false;
            view.filter.clear();
        }
        KeyCode::Backspace => {
            view.filter.pop();
        }
        // Worker, model and tenant names cannot exceed this length.
        KeyCode::Char(c) if view.filter.len() < kvindex_core::limits::MAX_NAME_BYTES => {
            view.filter.push(c);
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::super::view::Column;
    use super::*;

    fn press(view: &mut View, keys: &str) -> KeyOutcome {
        let mut wish = KeyOutcome::Continue;
        for c in keys.chars() {
            let code = match c {
                '\n' => KeyCode::Enter,
                '\u{1b}' => KeyCode::Esc,
                '\u{8}' => KeyCode::Backspace,
                c => KeyCode::Char(c),
            };
            wish = handle_key(KeyEvent::new(code, KeyModifiers::NONE), view);
        }
        wish
    }

    #[test]
    fn keys_change_what_is_shown() {
        let mut view = View::new(Column::Engine, String::new());
        assert_eq!(press(&mut view, "sSp123"), KeyOutcome::Continue);
        assert_eq!(
            (view.sort, view.reversed, view.paused),
            (Column::Model, true, true)
        );
        assert_eq!(
            (view.shows_workers, view.shows_shards, view.shows_hot),
            (false, false, false)
        );
        assert_eq!(
            press(&mut view, "p123?q"),
            KeyOutcome::Continue,
            "q closes the help first"
        );
        assert_eq!(press(&mut view, "q"), KeyOutcome::Quit);
    }

    #[test]
    fn a_filter_takes_every_letter_until_enter() {
        let mut view = View::new(Column::Engine, String::new());
        assert_eq!(press(&mut view, "/qps\u{8}\n"), KeyOutcome::Continue);
        assert_eq!(
            (view.filter.as_str(), view.typing, view.paused),
            ("qp", false, false)
        );
        press(&mut view, "/x\u{1b}");
        assert_eq!((view.filter.as_str(), view.typing), ("", false));
        let mut control = |c| {
            handle_key(
                KeyEvent::new(KeyCode::Char(c), KeyModifiers::CONTROL),
                &mut view,
            )
        };
        assert_eq!(
            (control('s'), control('c')),
            (KeyOutcome::Continue, KeyOutcome::Quit)
        );
    }
}
