//! `docs/reference/policy-fields.md` and `gateway-fields.md`, from the tables of fields.

use lictor_crds::policy::{Kind, Shape};

use crate::tables::{Row, Tables};

const INTRODUCTION: &str = "\
# Fields of policy resources

The fields of `spec`, as `kubectl explain` shows them. `[]` stands for the items of a list and `*` for the keys of a map.
[Policy resources](policy-resources.md) describes conditions, ownership and which namespace may write what.
";

pub(crate) fn page() -> String {
    let mut page = INTRODUCTION.to_owned();
    let mut tables = Tables::default();
    for kind in Kind::ALL {
        page.push_str(&format!("\n## {}\n\n`{}`. {}\n\n", kind.name(), kind.api_version(), kind.description()));
        page.push_str(&table(&mut tables, kind.name(), Shape::Object(kind.fields())));
    }
    page
}

const GATEWAY_INTRODUCTION: &str = "\
# Fields of gateway resources

The fields of `spec`, as `kubectl explain` shows them. `[]` stands for the items of a list and `*` for the keys of a map.
[Gateway API](gateway-api.md) describes how these resources attach, and their conditions.
";

pub(crate) fn gateway_page() -> String {
    let mut page = GATEWAY_INTRODUCTION.to_owned();
    let mut tables = Tables::default();
    for kind in lictor_crds::gateways::Kind::ALL {
        page.push_str(&format!("\n## {}\n\n`{}/v1alpha1`. {}\n\n", kind.name(), kind.group(), kind.description()));
        page.push_str(&table(&mut tables, kind.name(), Shape::Object(kind.fields())));
    }
    page
}

fn table(tables: &mut Tables, kind: &str, spec: Shape) -> String {
    let mut rows = Vec::new();
    add_rows(&mut rows, "", spec);
    tables.render(kind, &["field", "type", "description"], &rows)
}

/// Appends the fields below `path`, depth first.
fn add_rows(rows: &mut Vec<Row>, path: &str, shape: Shape) {
    match shape {
        Shape::List(item) => add_rows(rows, &format!("{path}[]"), *item),
        Shape::Map(value) => add_rows(rows, &format!("{path}.*"), *value),
        Shape::Object(fields) => {
            for field in fields {
                let path = if path.is_empty() { field.name.to_owned() } else { format!("{path}.{}", field.name) };
                let integers = if field.takes_integers { " or integer" } else { "" };
                let required = if field.is_required { ", required" } else { "" };
                let kind = format!("{}{integers}{required}", type_of(field.shape));
                rows.push((path.clone(), vec![kind, field.documentation()]));
                add_rows(rows, &path, field.shape);
            }
        }
        _ => {}
    }
}

fn type_of(shape: Shape) -> String {
    match shape {
        Shape::Text | Shape::OneOf(_) => "string".to_owned(),
        Shape::Duration => "duration".to_owned(),
        Shape::Integer => "integer".to_owned(),
        Shape::Number => "number".to_owned(),
        Shape::Boolean => "boolean".to_owned(),
        Shape::Free | Shape::Object(_) => "object".to_owned(),
        Shape::List(item) => format!("list of {}", type_of(*item)),
        Shape::Map(value) => format!("map of {}", type_of(*value)),
    }
}
