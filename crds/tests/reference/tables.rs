//! Renders tables of fields, in which a group of fields that a page has shown is only referred to.

use std::collections::BTreeMap;

use lictor_reference::{header, row};

/// A smaller group is shorter than a reference to it.
const GROUP_FIELDS_MIN: usize = 3;

/// A field's path, and its further cells, of which the last is the description.
pub(crate) type Row = (String, Vec<String>);

/// The tables of one page.
#[derive(Default)]
pub(crate) struct Tables {
    /// The kind and path of the field that has each group, whose paths are relative.
    groups: BTreeMap<Vec<Row>, (String, String)>,
}

impl Tables {
    /// Renders the `rows` of `kind`, which are in depth-first order.
    pub(crate) fn render(&mut self, kind: &str, columns: &[&str], mut rows: &[Row]) -> String {
        let mut table = header(columns);
        while let Some(((path, cells), rest)) = rows.split_first() {
            let mut cells = cells.clone();
            rows = rest;

            let group = group_below(path, rest);
            if let Some((first_kind, first_path)) = self.groups.get(&group) {
                let owner = if first_kind == kind { String::new() } else { format!(" in {first_kind}") };
                cells
                    .last_mut()
                    .expect("a description")
                    .push_str(&format!(" Has the fields of `{first_path}`{owner}."));
                rows = &rest[group.len()..];
            } else if group.len() >= GROUP_FIELDS_MIN {
                self.groups.insert(group, (kind.to_owned(), path.clone()));
            }

            cells.insert(0, format!("`{path}`"));
            table.push_str(&row(&Vec::from_iter(cells.iter().map(String::as_str))));
        }

        table
    }
}

/// The first `rows` that are below `parent`, with paths relative to it.
fn group_below(parent: &str, rows: &[Row]) -> Vec<Row> {
    let relative = |(path, cells): &Row| {
        let rest = path.strip_prefix(parent).filter(|rest| rest.starts_with(['.', '[']))?;
        Some((rest.trim_start_matches("[]").to_owned(), cells.clone()))
    };
    rows.iter().map_while(relative).collect()
}
