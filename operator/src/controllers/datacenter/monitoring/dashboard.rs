//! Lays out the panels of `dashboard.yaml` as a Grafana dashboard. Pure.

use serde::Deserialize;
use serde_json::{Value, json};

use crate::k8s::digest::digest;
use crate::k8s::names::Names;
use crate::metrics::DATACENTER_LABEL;

/// Width of Grafana's grid.
const COLUMNS: usize = 24;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Section {
    title: String,
    /// The panels of a line share its width equally.
    lines: Vec<Vec<Panel>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Panel {
    /// Shows the current value instead of a graph.
    #[serde(default)]
    stat: bool,
    title: String,
    unit: String,
    #[serde(default)]
    legend: String,
    query: String,
}

/// The dashboard of one datacenter, in Grafana's JSON model.
pub(super) fn dashboard(names: &Names) -> Value {
    let sections: Vec<Section> = super::template(include_str!("dashboard.yaml"), names);
    let (mut panels, mut y) = (Vec::new(), 0);
    for Section { title, lines } in sections {
        let position = json!({ "x": 0, "y": y, "w": COLUMNS, "h": 1 });
        panels
            .push(json!({ "id": panels.len() + 1, "type": "row", "title": title, "gridPos": position, "panels": [] }));
        y += 1;
        for line in lines {
            let (width, height) = (COLUMNS / line.len(), if line.iter().all(|panel| panel.stat) { 4 } else { 8 });
            for (index, panel) in line.iter().enumerate() {
                let position = json!({ "x": index * width, "y": y, "w": width, "h": height });
                panels.push(panel.to_json(panels.len() + 1, position));
            }
            y += height;
        }
    }
    let name = names.full_name();
    let namespaces =
        format!(r#"label_values(up{{job=~"lictor-sidecar|lictor-gateway", {DATACENTER_LABEL}="{name}"}}, namespace)"#);
    json!({
        // Grafana limits a UID to 40 characters.
        "uid": format!("lictor-{}", digest(&json!(name))),
        "title": format!("Lictor {name}"),
        "tags": ["lictor"],
        "schemaVersion": 39,
        "refresh": "30s",
        "graphTooltip": 1,
        "time": { "from": "now-1h", "to": "now" },
        "templating": { "list": [
            { "name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus" },
            {
                "name": "namespace", "label": "Mesh namespace", "type": "query", "datasource": datasource(),
                "query": namespaces, "refresh": 2, "sort": 1, "multi": true, "includeAll": true, "allValue": ".*",
                "current": { "text": "All", "value": "$__all" },
            },
        ] },
        "panels": panels,
    })
}

impl Panel {
    fn to_json(&self, id: usize, position: Value) -> Value {
        let Self { stat, title, unit, legend, query } = self;
        // A stat shows only the present, so that a series that has ended is not mistaken for a current one.
        let target = json!({ "refId": "A", "expr": query, "legendFormat": legend, "instant": stat, "range": !stat });
        let options = if *stat {
            let string = if legend.is_empty() { "value" } else { "name" };
            json!({ "colorMode": "none", "graphMode": "none", "textMode": string })
        } else {
            json!({ "tooltip": { "mode": "multi", "sort": "desc" } })
        };
        json!({
            "id": id,
            "type": if *stat { "stat" } else { "timeseries" },
            "title": title,
            "gridPos": position,
            "datasource": datasource(),
            "fieldConfig": { "defaults": { "unit": unit }, "overrides": [] },
            "options": options,
            "targets": [target],
        })
    }
}

fn datasource() -> Value {
    json!({ "type": "prometheus", "uid": "${datasource}" })
}
