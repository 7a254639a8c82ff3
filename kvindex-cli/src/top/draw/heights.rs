//! Divides the lines of a terminal among the tables.

/// Minimum height of a table: its title, its headings and one row.
const MIN_LINES: u16 = 3;
/// Maximum number of lines that each table receives in the first pass, before the rest is shared.
/// This is enough for a small fleet on an 80 × 24 terminal.
const FIRST_LINES: u16 = 7;

/// Divides `free` lines among the tables and returns their heights. `wanted` lists the full
/// heights, most important table first. If all tables fit, each also receives a blank line below
/// it.
pub(super) fn divide<const N: usize>(wanted: [u16; N], mut free: u16) -> [u16; N] {
    let mut given = [0; N];
    for (given, wanted) in given.iter_mut().zip(wanted) {
        if free >= MIN_LINES {
            *given = wanted.min(FIRST_LINES).min(free);
            free -= *given;
        }
    }
    let mut has_grown = true;
    while has_grown {
        has_grown = false;
        for (given, wanted) in given.iter_mut().zip(wanted) {
            if free > 0 && (1..wanted).contains(&*given) {
                *given += 1;
                free -= 1;
                has_grown = true;
            }
        }
    }
    let shown = given.iter().filter(|lines| **lines > 0).count();
    if usize::from(free) < shown {
        return given;
    }
    given.map(|lines| if lines > 0 { lines + 1 } else { 0 })
}

#[cfg(test)]
mod tests {
    use super::divide;

    #[test]
    fn important_tables_come_first_and_none_is_a_stump() {
        assert_eq!(divide([6, 7, 6, 0], 13), [6, 7, 0, 0]);
        assert_eq!(divide([6, 7, 6, 0], 15), [7, 8, 0, 0]);
        assert_eq!(divide([200, 200, 0, 4], 30), [13, 13, 0, 4]);
        assert_eq!(divide([4, 0, 5, 3], 50), [5, 0, 6, 4]);
        assert_eq!(divide([4, 5, 0, 0], 2), [0; 4]);
    }
}
