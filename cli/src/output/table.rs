//! Renders borderless tables with two spaces between columns and right-aligned numbers. Without `--verbose`, a table
//! fits 100 columns unless its names are too long.

use super::is_verbose;
use super::one_line;
use comfy_table::CellAlignment;
use comfy_table::ContentArrangement;
use comfy_table::presets::NOTHING;

pub struct Table {
    columns: Vec<Column>,
    rows: Vec<Vec<String>>,
    indent: usize,
}

/// Spaces between two columns.
const GAP: u16 = 2;

/// Scripts parse tables too, so the layout must not depend on the terminal.
const WIDTH_MAX: usize = 100;

/// A shorter text would say nothing.
const SHORTENED_WIDTH_MIN: usize = 16;

const ELLIPSIS: &str = "...";

/// How a column appears without `--verbose`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Display {
    Whole,
    Hidden,
    /// Its cells lose their ends if the table is too wide.
    Shortened,
    /// A cell that has a value gets a line below its row. This is for causes and remedies, which must not be shortened.
    Below,
}

struct Column {
    heading: String,
    display: Display,
    is_right_aligned: bool,
}

impl Column {
    fn parse(heading: &str) -> Self {
        let (display, rest) = match heading.split_at_checked(1) {
            Some(("+", rest)) => (Display::Hidden, rest),
            Some(("~", rest)) => (Display::Shortened, rest),
            Some(("!", rest)) => (Display::Below, rest),
            _ => (Display::Whole, heading),
        };
        Self { heading: rest.trim_start_matches('>').to_owned(), display, is_right_aligned: rest.starts_with('>') }
    }

    fn is_in_row(&self) -> bool {
        matches!(self.display, Display::Whole | Display::Shortened)
    }
}

impl Table {
    /// Creates a table. A heading can start with a sign for its [`Display`]: `+` hidden, `~` shortened or `!` below the
    /// row. A `>` then marks a right-aligned column.
    #[must_use]
    pub fn new(headings: &[&str]) -> Self {
        let mut columns: Vec<Column> = headings.iter().map(|heading| Column::parse(heading)).collect();
        if is_verbose() {
            for column in &mut columns {
                column.display = Display::Whole;
            }
        }
        Self { columns, rows: Vec::new(), indent: 0 }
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
        let mut cells: Vec<String> = cells.into_iter().map(|cell| one_line(cell.as_ref())).collect();
        cells.resize(self.columns.len(), String::new());
        self.rows.push(cells);
    }

    /// Renders the table. Every line ends with a line feed.
    #[must_use]
    pub fn render(&self) -> String {
        let indent = " ".repeat(self.indent);
        let mut text = String::new();
        let rows = std::iter::once(&[][..]).chain(self.rows.iter().map(Vec::as_slice));
        for (line, cells) in self.aligned().lines().zip(rows) {
            text += format!("{indent}{line}").trim_end();
            text.push('\n');
            for (column, cell) in self.columns.iter().zip(cells) {
                let has_value = !["", "-", "none"].contains(&cell.as_str());
                if column.display == Display::Below && has_value {
                    text += &format!("{indent}  {}: {cell}\n", column.heading.to_lowercase());
                }
            }
        }
        text
    }

    fn aligned(&self) -> comfy_table::Table {
        let shown = || self.columns.iter().filter(|column| column.is_in_row());
        let mut table = comfy_table::Table::new();
        table.load_style(NOTHING).force_no_tty().set_content_arrangement(ContentArrangement::Disabled);
        table.set_header(shown().map(|column| &column.heading));
        for (target, column) in table.column_iter_mut().zip(shown()) {
            target.set_padding((0, GAP));
            if column.is_right_aligned {
                target.set_cell_alignment(CellAlignment::Right);
            }
        }
        let widths = self.widths();
        for row in &self.rows {
            let cells = row.iter().zip(&widths).filter_map(|(cell, width)| Some(shortened(cell, (*width)?)));
            table.add_row(cells);
        }
        table
    }

    /// The characters that each column may have, or `None` for one that is not in the row.
    fn widths(&self) -> Vec<Option<usize>> {
        let mut widths = Vec::new();
        for (position, column) in self.columns.iter().enumerate() {
            let cells = self.rows.iter().map(|row| row[position].chars().count());
            widths.push(column.is_in_row().then(|| cells.fold(column.heading.len(), usize::max)));
        }
        let gap = usize::from(GAP);
        let total = self.indent + widths.iter().flatten().map(|width| width + gap).sum::<usize>();
        for _ in WIDTH_MAX + gap..total {
            let shortenable = widths.iter_mut().zip(&self.columns).filter(|(_, it)| it.display == Display::Shortened);
            match shortenable.filter_map(|(width, _)| width.as_mut()).max() {
                Some(widest) if *widest > SHORTENED_WIDTH_MIN => *widest -= 1,
                Some(_) | None => break,
            }
        }
        widths
    }
}

fn shortened(cell: &str, width: usize) -> String {
    if cell.chars().count() <= width {
        return cell.to_owned();
    }
    cell.chars().take(width - ELLIPSIS.len()).collect::<String>() + ELLIPSIS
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

    #[test]
    fn wide_table_keeps_its_names_and_causes_whole() {
        let (name, cause) = ("n".repeat(60), "c".repeat(200));
        let mut table = Table::new(&["NAME", "+ID", "~SUMMARY", "!LAST ERROR"]);
        table.row([&name, "id", &"ü".repeat(200), &cause]);
        table.row(["b", "id", "short", "-"]);
        let summary = "ü".repeat(35);
        let expected = format!("{:62}SUMMARY\n{name}  {summary}...\n  last error: {cause}\n{:62}short\n", "NAME", "b");
        assert_eq!(table.render(), expected);
    }
}
