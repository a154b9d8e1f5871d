//! `docs/reference/crd.md` and `backup-resources.md`, from the OpenAPI schemas of the CRDs.

use lictor_reference::{header, row};
use serde_json::Value;

use crate::tables::Tables;
use crate::{code, properties, type_of};

const INTRODUCTION: &str = "\
# ConsulDatacenter

API version `lictor.dev/v1`, namespaced, short name `cdc`.
`spec: {}` is valid and selects every default. `kubectl explain consuldatacenter.spec` shows the same descriptions.

`lictor.dev/v1alpha1` has the same fields, and [other defaults](../consul/profiles.md#api-versions) for `profile`, `membership` and `sourceAddress`.

[Install](../manual/install.md) has an example and lists the objects that the operator creates.
[Conditions](conditions.md) lists their reasons.
";

const BACKUP_INTRODUCTION: &str = "\
# Backup resources

API version `lictor.dev/v1alpha1`, in the namespace of their ConsulDatacenter.
[Back up](../manual/backup.md) and [Restore](../manual/restore.md) have examples, and
[Backups](backups.md) has the rules.
";

/// Its items are Kubernetes' standard `Condition`, whose fields the page omits.
const CONDITIONS: &str = "status.conditions";

/// One field of the resource, at any depth.
struct Field<'a> {
    path: String,
    schema: &'a Value,
    is_required: bool,
}

pub(crate) fn page() -> String {
    INTRODUCTION.to_owned() + &sections(&mut Tables::default(), "ConsulDatacenter", &lictor_crds::yaml(), "##")
}

pub(crate) fn backup_page() -> String {
    let (mut page, files) = (BACKUP_INTRODUCTION.to_owned(), lictor_crds::files());
    let mut tables = Tables::default();
    for kind in ["ConsulBackup", "ConsulBackupSchedule", "ConsulRestore"] {
        let name = format!("lictor.dev_{}s.yaml", kind.to_lowercase());
        let (_, yaml) = files.iter().find(|(file, _)| *file == name).expect("the kind has a CRD");
        page.push_str(&format!("\n## {kind}\n{}", sections(&mut tables, kind, yaml, "###")));
    }
    page
}

/// The tables of one CRD, under headings that begin with `level`.
fn sections(tables: &mut Tables, kind: &str, yaml: &str, level: &str) -> String {
    let definition: Value = serde_saphyr::from_str(yaml).expect("the generated YAML parses");
    let newest = definition["spec"]["versions"].as_array().and_then(|versions| versions.last()).expect("a version");
    let root = &newest["schema"]["openAPIV3Schema"];
    let spec = fields("spec", &root["properties"]["spec"]);

    let mut page = format!("\n{level} Spec\n\n");
    let mut rows = Vec::new();
    for Field { path, schema, is_required } in &spec {
        let default = match &schema["default"] {
            _ if *is_required => "required".to_owned(),
            // The rows of its fields show their defaults.
            Value::Object(_) => String::new(),
            value => code(value),
        };
        rows.push((path.clone(), vec![type_of(schema), default, description(schema).to_owned()]));
    }
    page.push_str(&tables.render(kind, &["field", "type", "default", "description"], &rows));

    page.push_str(&format!("\n{level} Validation\n\nThe API server rejects a resource with these messages.\n\n"));
    for schema in [root, &root["properties"]["spec"]].into_iter().chain(spec.iter().map(|field| field.schema)) {
        for rule in schema["x-kubernetes-validations"].as_array().into_iter().flatten() {
            page.push_str(&format!("- {}\n", rule["message"].as_str().expect("every rule has a message")));
        }
    }

    page.push_str(&format!("\n{level} Status\n\n"));
    page.push_str(&header(&["field", "type", "description"]));
    for Field { path, schema, .. } in fields("status", &root["properties"]["status"]) {
        page.push_str(&row(&[&format!("`{path}`"), &type_of(schema), description(schema)]));
    }
    page
}

/// Lists the fields below `parent`, depth first.
fn fields<'a>(prefix: &str, parent: &'a Value) -> Vec<Field<'a>> {
    let mut found = Vec::new();
    for (name, schema) in properties(parent) {
        let path = format!("{prefix}.{name}");
        let children = match schema.get("items") {
            Some(_) if path == CONDITIONS => Vec::new(),
            Some(items) => fields(&format!("{path}[]"), items),
            None => fields(&path, schema),
        };
        let mut required = parent["required"].as_array().into_iter().flatten();
        let is_required = required.any(|field| field.as_str() == Some(name.as_str()));
        found.push(Field { path, schema, is_required });
        found.extend(children);
    }
    found
}

fn description(schema: &Value) -> &str {
    schema["description"].as_str().expect("every field has a doc comment")
}
