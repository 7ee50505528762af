//! Tables in the layout of kubectl: left-aligned columns, three spaces apart, with no space at the end of a line.

use std::io::Write;

use tabwriter::TabWriter;

use super::printable;

/// Number of spaces between two columns.
const PADDING: usize = 3;
/// Width of the narrowest column, without padding.
const MIN_WIDTH: usize = 3;

/// Formats rows as a table. Control characters in a cell, including those of colours, become spaces.
pub fn table(rows: &[Vec<String>]) -> String {
    colored_table(rows, &|_, cell| cell.to_owned())
}

/// Formats rows as [`table`] does, but two spaces apart, as `kubectl describe` does.
pub fn compact_table(rows: &[Vec<String>]) -> String {
    align(rows, PADDING - 1, &|_, cell| cell.to_owned())
}

/// Formats rows as [`table`] does, and lets `paint` colour each cell, given the index of its column and its text.
pub fn colored_table(rows: &[Vec<String>], paint: &dyn Fn(usize, &str) -> String) -> String {
    align(rows, PADDING, paint)
}

fn align(rows: &[Vec<String>], padding: usize, paint: &dyn Fn(usize, &str) -> String) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let mut writer = TabWriter::new(Vec::new()).minwidth(MIN_WIDTH).padding(padding).ansi(true);
    for row in rows {
        // A short row is filled up, because it would otherwise end the columns that it lacks.
        let cell = |column| row.get(column).map(|cell: &String| paint(column, &printable(cell))).unwrap_or_default();
        let cells: Vec<String> = (0..columns).map(cell).collect();
        writeln!(writer, "{}", cells.join("\t")).expect("writing to memory cannot fail");
    }
    let aligned = writer.into_inner().expect("writing to memory cannot fail");
    String::from_utf8_lossy(&aligned).lines().flat_map(|line| [line.trim_end(), "\n"]).collect()
}

/// A table that is printed a few rows at a time, as by `get --watch`. A column can grow, but never shrinks.
#[derive(Debug, Default)]
pub struct StreamingTable {
    /// The widest cell so far in each column.
    widest: Vec<String>,
}

impl StreamingTable {
    /// Returns whether no row was formatted yet, so that the next rows need a header.
    pub fn is_empty(&self) -> bool {
        self.widest.is_empty()
    }

    /// Formats more rows, aligned with the earlier ones.
    pub fn format(&mut self, rows: &[Vec<String>]) -> String {
        let width = |cell: &str| console::measure_text_width(&printable(cell));
        for (column, cell) in rows.iter().flat_map(|row| row.iter().enumerate()) {
            match self.widest.get_mut(column) {
                Some(widest) if width(cell) > width(widest) => widest.clone_from(cell),
                Some(_) => {}
                None => self.widest.push(cell.clone()),
            }
        }
        let text = table(&[std::slice::from_ref(&self.widest), rows].concat());
        text.split_once('\n').map(|(_widest, rows)| rows.to_owned()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Splits `text` into rows at `;` and into cells at `,`.
    fn rows(text: &str) -> Vec<Vec<String>> {
        text.split_terminator(';').map(|row| row.split(',').map(str::to_owned).collect()).collect()
    }

    #[test]
    fn columns_are_aligned_whatever_the_cells_contain() {
        let cases = [
            ("", ""),
            ("NAME;a", "NAME\na\n"),
            ("NAME,AGE;web-1,5s;w,", "NAME    AGE\nweb-1   5s\nw\n"),
            ("ID,AGE;1,5s", "ID    AGE\n1     5s\n"),
            ("NAME,AGE;short;longest,5s", "NAME      AGE\nshort\nlongest   5s\n"),
            ("NAME,AGE;日本語,5s", "NAME     AGE\n日本語   5s\n"),
            ("NAME,AGE;a\tb\nc,5s", "NAME    AGE\na b c   5s\n"),
            ("NAME,AGE;a\x1b[1m,\u{9b}2J\r", "NAME    AGE\na [1m    2J\n"),
        ];
        for (given, expected) in cases {
            assert_eq!(table(&rows(given)), expected, "{given:?}");
        }
    }

    #[test]
    fn colour_takes_no_width() {
        let paint = |_, cell: &str| if cell == "no" { format!("\x1b[31m{cell}\x1b[0m") } else { cell.to_owned() };
        assert_eq!(colored_table(&rows("READY,AGE;no,5s"), &paint), "READY   AGE\n\x1b[31mno\x1b[0m      5s\n");
    }

    #[test]
    fn a_streamed_column_never_shrinks() {
        let mut table = StreamingTable::default();
        let batches = ["", "NAME,AGE;web-1,5s", "w,6s", "web-100,7s", "w,8s"].map(|batch| table.format(&rows(batch)));
        assert_eq!(batches, ["", "NAME    AGE\nweb-1   5s\n", "w       6s\n", "web-100   7s\n", "w         8s\n"]);
    }
}
