//! Tables with aligned columns.

use super::escape_controls;

/// Formats rows as a table, with its columns two spaces apart. The first row has the column heads.
/// Control characters are escaped, so each row is one line.
pub(crate) fn table(rows: &[impl AsRef<[String]>]) -> String {
    Columns::default().format(rows)
}

/// The column widths of a table that is printed page by page. A later page can widen a column.
#[derive(Default)]
pub(crate) struct Columns {
    widths: Vec<usize>,
}

impl Columns {
    /// Formats the next rows of the [`table()`].
    pub(crate) fn format(&mut self, rows: &[impl AsRef<[String]>]) -> String {
        let rows: Vec<Vec<String>> = rows.iter().map(|row| escape_cells(row.as_ref())).collect();
        for row in &rows {
            self.widths.resize(self.widths.len().max(row.len()), 0);
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = cell.chars().count().max(*width);
            }
        }
        let mut text = String::new();
        for row in &rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&self.widths) {
                line.push_str(cell);
                line.push_str(&" ".repeat(width - cell.chars().count() + 2));
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

fn escape_cells(row: &[String]) -> Vec<String> {
    row.iter().map(|cell| escape_controls(cell).replace('\n', "\\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_single_lines_and_align_across_pages() {
        let row = |cells: [&str; 2]| cells.map(str::to_owned);
        let mut columns = Columns::default();
        let first = columns.format(&[row(["name", "lag"]), row(["a\nb\t", "7"])]);
        assert_eq!(first, "name    lag\na\\nb\\t  7\n");
        assert_eq!(columns.format(&[row(["c", "8"]), row(["d", ""])]), "c       8\nd\n");
    }
}
