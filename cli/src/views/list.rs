//! Generic reports: a list printed as a table, and a single item printed as one field per line.

use crate::output::Report;
use crate::output::Table;
use crate::output::plural;
use serde::Serialize;

/// An item that can be printed as a table row.
pub trait Row: Serialize {
    /// With the signs of [`Table::new`].
    const HEADINGS: &'static [&'static str];
    /// The text printed for an empty list.
    const EMPTY_TEXT: &'static str = "No items found.";
    fn cells(&self) -> Vec<String>;
}

/// The items of all pages of a listing.
#[derive(Serialize)]
pub struct List<T> {
    pub items: Vec<T>,
    /// Log index at which the first page was read; later pages may be newer.
    pub revision: u64,
}

impl<T> List<T> {
    /// Sorts the items by `name`.
    #[must_use]
    pub fn sorted_by(mut self, name: impl Fn(&T) -> &String) -> Self {
        self.items.sort_by(|a, b| name(a).cmp(name(b)));
        self
    }
}

impl<T: Row> Report for List<T> {
    fn text(&self) -> String {
        if self.items.is_empty() {
            return format!("{}\n", T::EMPTY_TEXT);
        }
        table_of(&self.items).render()
    }
}

/// A table with one row per item.
pub fn table_of<T: Row>(items: &[T]) -> Table {
    let mut table = Table::new(T::HEADINGS);
    for item in items {
        table.row(item.cells());
    }
    table
}

/// A single item, printed as one field per line.
#[derive(Serialize)]
#[serde(transparent)]
pub struct Shown<T>(pub T);

impl<T: Fields> Report for Shown<T> {
    fn text(&self) -> String {
        fields_text(&self.0.fields())
    }
}

/// An item that can be printed as labelled fields.
pub trait Fields: Serialize {
    /// Labels and values, in display order.
    fn fields(&self) -> Vec<(&'static str, String)>;
}

/// A field that is shown only if it has a value.
pub fn unless_empty(label: &'static str, value: &str) -> Option<(&'static str, String)> {
    (!value.is_empty()).then(|| (label, value.to_owned()))
}

/// Renders fields with their values aligned.
pub fn fields_text(fields: &[(&'static str, String)]) -> String {
    let width = fields.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let line = |(name, value): &(&'static str, String)| {
        let line = format!("{name:width$}  {}", crate::output::one_line(value));
        line.trim_end().to_owned() + "\n"
    };
    fields.iter().map(line).collect()
}

/// A list whose table omits sdm's own objects. JSON has all items.
#[derive(Serialize)]
#[serde(transparent)]
pub struct Abridged<T> {
    list: List<T>,
    #[serde(skip)]
    omission: Option<Omission<T>>,
}

struct Omission<T> {
    noun: &'static str,
    applies: fn(&T) -> bool,
}

impl<T> List<T> {
    /// Omits the items to which `applies` applies, unless the user has asked for `all`.
    pub fn without(self, noun: &'static str, applies: fn(&T) -> bool, all: bool) -> Abridged<T> {
        Abridged { list: self, omission: (!all).then_some(Omission { noun, applies }) }
    }
}

impl<T: Row + Clone> Report for Abridged<T> {
    fn text(&self) -> String {
        let Some(Omission { noun, applies }) = &self.omission else { return self.list.text() };
        let items: Vec<T> = self.list.items.iter().filter(|item| !applies(item)).cloned().collect();
        let note = omitted_text(self.list.items.len() - items.len(), noun);
        List { items, revision: self.list.revision }.text() + &note
    }
}

pub fn omitted_text(count: usize, noun: &str) -> String {
    if count == 0 { String::new() } else { format!("--all also lists {}\n", plural(count as u64, noun)) }
}
