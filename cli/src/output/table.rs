//! Renders borderless tables with two spaces between columns and right-aligned numbers.

use super::one_line;
use comfy_table::CellAlignment;
use comfy_table::ContentArrangement;
use comfy_table::presets::NOTHING;

pub struct Table {
    table: comfy_table::Table,
    indent: usize,
}

/// Spaces between two columns.
const GAP: u16 = 2;

impl Table {
    /// Creates a table. A heading that starts with '>' marks a right-aligned column.
    #[must_use]
    pub fn new(headings: &[&str]) -> Self {
        let mut table = comfy_table::Table::new();
        // Scripts parse tables too, so the layout must not depend on whether stdout is a terminal.
        table.load_style(NOTHING).force_no_tty().set_content_arrangement(ContentArrangement::Disabled);
        table.set_header(headings.iter().map(|heading| heading.trim_start_matches('>')));
        for (column, heading) in table.column_iter_mut().zip(headings) {
            column.set_padding((0, GAP));
            if heading.starts_with('>') {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        Self { table, indent: 0 }
    }

    /// Indents every line.
    #[must_use]
    pub fn indented(mut self, spaces: usize) -> Self {
        self.indent = spaces;
        self
    }

    pub fn row<I, S>(&mut self, cells: I)
    where
        I: IntoIterator<Item = S>,
        S: AsRef<str>,
    {
        self.table.add_row(cells.into_iter().map(|cell| one_line(cell.as_ref())));
    }

    /// Renders the table. Every line ends with a line feed.
    #[must_use]
    pub fn render(&self) -> String {
        let lines = self.table.lines().map(|line| {
            let line = format!("{:indent$}{line}", "", indent = self.indent);
            line.trim_end().to_owned() + "\n"
        });
        lines.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_align_without_borders_or_trailing_spaces() {
        let mut table = Table::new(&["NAME", ">SIZE", "STATE"]).indented(2);
        table.row(["web-01", "4.0 GiB", "ok"]);
        table.row(["b", "1 B", ""]);
        assert_eq!(table.render(), "  NAME       SIZE  STATE\n  web-01  4.0 GiB  ok\n  b           1 B\n");
    }

    #[test]
    fn empty_table_prints_only_headings() {
        assert_eq!(Table::new(&["A", "B"]).render(), "A  B\n");
    }
}
