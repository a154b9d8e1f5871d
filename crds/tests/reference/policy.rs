//! `docs/reference/policy-fields.md` and `gateway-fields.md`, from the tables of fields.

use lictor_crds::policy::{Kind, Shape};
use lictor_reference::{header, row};

const INTRODUCTION: &str = "\
# Fields of policy resources

The fields of `spec`, as `kubectl explain` shows them. `[]` stands for the items of a list and `*` for the keys of a map.
[Policy resources](policy-resources.md) describes conditions, ownership and which namespace may write what.
";

pub(crate) fn page() -> String {
    let mut page = INTRODUCTION.to_owned();
    for kind in Kind::ALL {
        page.push_str(&format!("\n## {}\n\n`{}`. {}\n\n", kind.name(), kind.api_version(), kind.description()));
        page.push_str(&header(&["field", "type", "description"]));
        rows(&mut page, "", Shape::Object(kind.fields()));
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
    for kind in lictor_crds::gateways::Kind::ALL {
        page.push_str(&format!("\n## {}\n\n`{}/v1alpha1`. {}\n\n", kind.name(), kind.group(), kind.description()));
        page.push_str(&header(&["field", "type", "description"]));
        rows(&mut page, "", Shape::Object(kind.fields()));
    }
    page
}

/// Appends the fields below `path`, depth first.
fn rows(page: &mut String, path: &str, shape: Shape) {
    match shape {
        Shape::List(item) => rows(page, &format!("{path}[]"), *item),
        Shape::Map(value) => rows(page, &format!("{path}.*"), *value),
        Shape::Object(fields) => {
            for field in fields {
                let path = if path.is_empty() { field.name.to_owned() } else { format!("{path}.{}", field.name) };
                let integers = if field.takes_integers { " or integer" } else { "" };
                let required = if field.is_required { ", required" } else { "" };
                let kind = format!("{}{integers}{required}", type_of(field.shape));
                page.push_str(&row(&[&format!("`{path}`"), &kind, &field.documentation()]));
                rows(page, &path, field.shape);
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
