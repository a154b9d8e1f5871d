//! Formats tables in Consul's column layout.

use crate::terminal;

/// Spaces between the columns of lists.
pub(crate) const LIST_GAP: usize = 2;
/// Spaces between the columns of details.
pub(crate) const DETAIL_GAP: usize = 6;

/// Pads each column to its widest cell plus `gap` spaces. Lines have no trailing spaces.
pub(crate) fn columns<const N: usize>(rows: &[[String; N]], gap: usize) -> Vec<String> {
    let rows: Vec<[String; N]> = rows.iter().map(|row| row.each_ref().map(|cell| terminal::field(cell))).collect();
    let mut widths = [0; N];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    rows.iter()
        .map(|row| {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(widths) {
                line.push_str(cell);
                line.extend(std::iter::repeat_n(' ', width + gap - cell.chars().count()));
            }
            line.truncate(line.trim_end_matches(' ').len());
            line
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_fit_widest_cell_without_trailing_spaces() {
        let rows = [["Node", "Address", "Note"], ["a-long-name", "10.0.0.1", ""], ["é", "", "x"]];
        let rows = rows.map(|row| row.map(str::to_owned));
        assert_eq!(
            columns(&rows, LIST_GAP),
            ["Node         Address   Note", "a-long-name  10.0.0.1", "é                      x"]
        );
    }

    #[test]
    fn empty_table_has_no_lines() {
        assert!(columns::<3>(&[], DETAIL_GAP).is_empty());
    }
}
