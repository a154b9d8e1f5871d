//! The documents by which tools install a chart: Flux, k3s, Argo CD, helmfile and Kustomize.

use serde_json::{Value, json};

use super::extract::is_distinctive;
use crate::migrate::sources::is_object;

/// The fields of a kustomization that change what a chart renders.
pub(super) const PATCH_FIELDS: [&str; 6] =
    ["patches", "patchesStrategicMerge", "patchesJson6902", "replacements", "components", "transformers"];

/// How a tool installs a chart named `consul`.
#[derive(Default)]
pub(super) struct Wrapper {
    pub name: String,
    pub namespace: Option<String>,
    pub version: String,
    /// Maps, or strings of YAML. Later ones win.
    pub inline: Vec<Value>,
    /// As for `helm --set`.
    pub parameters: Vec<(String, Value)>,
    pub references: Vec<String>,
    pub yields_to_files: bool,
    pub problems: Vec<String>,
}

/// `None` for a document that installs no such chart.
pub(super) fn of(document: &Value) -> Result<Option<Wrapper>, String> {
    let mut wrappers = Vec::new();
    match document["kind"].as_str().filter(|_| is_object(document)) {
        Some("HelmRelease" | "HelmChart") => wrappers.extend(of_flux(document)),
        Some("Application") => wrappers.extend(of_argo(document)),
        Some("ApplicationSet") => wrappers.extend(of_application_set(document)),
        Some("HelmChartInflationGenerator") => wrappers.extend(of_kustomize(document, &Value::Null)),
        _ => {
            wrappers.extend(items(&document["releases"]).filter_map(of_helmfile));
            wrappers.extend(items(&document["helmCharts"]).filter_map(|chart| of_kustomize(chart, document)));

            let generators = items(&document["helmChartInflationGenerator"]).map(from_old_generator);
            wrappers.extend(generators.filter_map(|chart| of_kustomize(&chart, document)));
        }
    }

    match wrappers.as_slice() {
        [one, other, ..] => Err(format!("found the releases {} and {}: convert one at a time", one.name, other.name)),
        _ => Ok(wrappers.pop()),
    }
}

/// Whether a HelmRelease or Application names no chart, as a patch of one does.
pub(super) fn is_patch(object: &Value) -> bool {
    let spec = &object["spec"];
    match object["kind"].as_str() {
        Some("HelmRelease" | "HelmChart") => chart_names(spec).iter().all(|name| !name.is_string()),
        Some("Application") => {
            spec["sources"].is_null() && ["chart", "path"].iter().all(|key| spec["source"][key].is_null())
        }
        _ => false,
    }
}

fn chart_names(spec: &Value) -> [&Value; 4] {
    [&spec["chart"]["spec"]["chart"], &spec["chart"]["name"], &spec["chart"], &spec["chartRef"]["name"]]
}

/// Also k3s' HelmChart.
fn of_flux(object: &Value) -> Option<Wrapper> {
    let spec = &object["spec"];
    if !chart_names(spec).into_iter().any(is_chart) && !is_distinctive(&spec["values"]) {
        return None;
    }

    // Flux lists the chart's own defaults among these.
    let files = items(&spec["chart"]["spec"]["valuesFiles"]).filter(|file| **file != "values.yaml");
    let set = spec["set"].as_object().into_iter().flatten();
    let mut wrapper = Wrapper {
        name: first_string([&spec["releaseName"], &object["metadata"]["name"]]).unwrap_or_default(),
        namespace: first_string([&spec["targetNamespace"], &object["metadata"]["namespace"]]),
        version: first_string([&spec["chart"]["spec"]["version"], &spec["chart"]["version"], &spec["version"]])
            .unwrap_or_default(),
        inline: vec![spec["valuesContent"].clone(), spec["values"].clone()],
        parameters: set.map(|(name, value)| (name.clone(), as_set(value))).collect(),
        references: names(items(&spec["valuesFrom"]).chain(items(&spec["valuesSecrets"])).chain(files)),
        ..Wrapper::default()
    };

    wrapper.check_origin(&[&spec["chart"], &spec["chartRef"], &spec["repo"]]);
    wrapper.check_patches(spec, &["postRenderers"]);
    Some(wrapper)
}

fn of_argo(object: &Value) -> Option<Wrapper> {
    let spec = &object["spec"];
    let is_local = |source: &Value| is_chart(&source["path"]) && source["helm"].is_object();
    let source = items(&spec["sources"])
        .chain([&spec["source"]])
        .find(|source| is_chart(&source["chart"]) || is_chart(&source["repoURL"]) || is_local(source))?;
    let helm = &source["helm"];

    let parameter = |parameter: &Value| {
        let value =
            if parameter["forceString"] == true { parameter["value"].clone() } else { as_set(&parameter["value"]) };
        (first_string([&parameter["name"]]).unwrap_or_default(), value)
    };
    let mut wrapper = Wrapper {
        name: first_string([&helm["releaseName"], &object["metadata"]["name"]]).unwrap_or_default(),
        namespace: first_string([&spec["destination"]["namespace"]]),
        // The revision of a local chart is that of the user's repository.
        version: first_string([&source["targetRevision"]]).filter(|_| !is_local(source)).unwrap_or_default(),
        inline: vec![helm.get("valuesObject").unwrap_or(&helm["values"]).clone()],
        parameters: items(&helm["parameters"]).map(parameter).collect(),
        references: names(items(&helm["valueFiles"]).chain(items(&helm["fileParameters"]))),
        ..Wrapper::default()
    };

    if is_local(source) && !is_chart(&source["repoURL"]) {
        wrapper.require_chart_values();
    } else if source["chart"].is_string() && wrapper.references.first().is_some_and(|file| file == "values.yaml") {
        // A path is relative to the packaged chart, so these are its own defaults.
        wrapper.references.remove(0);
    }
    wrapper.check_origin(&[&source["repoURL"], &source["chart"]]);
    wrapper.check_patches(source, &["plugin"]);
    Some(wrapper)
}

fn of_application_set(object: &Value) -> Option<Wrapper> {
    let mut wrapper = of_argo(&object["spec"]["template"])?;
    wrapper.check_patches(&object["spec"], &["templatePatch"]);

    // Its generators fill these in for each cluster.
    if wrapper.name.contains("{{") {
        wrapper.name = first_string([&object["metadata"]["name"]]).unwrap_or_default();
    }
    wrapper.namespace.take_if(|namespace| namespace.contains("{{"));
    Some(wrapper)
}

fn of_helmfile(release: &Value) -> Option<Wrapper> {
    if !is_chart(&release["chart"]) {
        return None;
    }

    let (inline, files): (Vec<_>, Vec<_>) = items(&release["values"]).partition(|values| values.is_object());
    let parameter = |set: &Value| (first_string([&set["name"]]).unwrap_or_default(), as_set(&set["value"]));
    let mut wrapper = Wrapper {
        name: first_string([&release["name"]]).unwrap_or_default(),
        namespace: first_string([&release["namespace"]]),
        version: first_string([&release["version"]]).unwrap_or_default(),
        inline: inline.into_iter().cloned().collect(),
        parameters: items(&release["set"]).map(parameter).collect(),
        // Its list has files and maps in any order.
        yields_to_files: files.is_empty() || !items(&release["values"]).last()?.is_object(),
        references: names(files.into_iter().chain(items(&release["secrets"]))),
        ..Wrapper::default()
    };

    wrapper.check_origin(&[&release["chart"]]);
    wrapper.check_patches(
        release,
        &["inherit", "valuesTemplate", "setTemplate", "setString", "jsonPatches", "strategicMergePatches"],
    );
    if items(&release["set"]).any(|set| set["value"].is_null()) {
        wrapper.problems.push("has a set without a value, which is not read".to_owned());
    }
    Some(wrapper)
}

fn of_kustomize(chart: &Value, kustomization: &Value) -> Option<Wrapper> {
    if !is_chart(&chart["name"]) {
        return None;
    }

    let mut wrapper = Wrapper {
        name: first_string([&chart["releaseName"], &chart["name"]]).unwrap_or_default(),
        namespace: first_string([&chart["namespace"], &kustomization["namespace"]]),
        version: first_string([&chart["version"]]).unwrap_or_default(),
        inline: vec![chart["valuesInline"].clone()],
        yields_to_files: chart["valuesMerge"] == "merge" || chart["additionalValuesFiles"].is_array(),
        references: names(items(&chart["additionalValuesFiles"]).chain([&chart["valuesFile"]])),
        ..Wrapper::default()
    };

    wrapper.check_origin(&[&chart["repo"]]);
    wrapper.check_patches(kustomization, &PATCH_FIELDS);
    wrapper.check_patches(chart, &["extraArgs"]);
    Some(wrapper)
}

/// An item of the deprecated `helmChartInflationGenerator`, as one of `helmCharts`.
fn from_old_generator(old: &Value) -> Value {
    json!({
        "name": old["chartName"],
        "repo": old["chartRepoUrl"],
        "version": old["chartVersion"],
        "releaseName": old["releaseName"],
        "namespace": old["releaseNamespace"],
        "valuesFile": old["values"],
        "valuesInline": old["valuesLocal"],
        "valuesMerge": old["valuesMerge"],
        "extraArgs": old["extraArgs"],
    })
}

impl Wrapper {
    /// A chart in the user's own repository may have any defaults.
    fn require_chart_values(&mut self) {
        if !self.references.iter().any(|name| name == "values.yaml") {
            self.references.insert(0, "values.yaml".to_owned());
        }
    }

    fn check_origin(&mut self, fields: &[&Value]) {
        if fields.iter().any(|field| field.to_string().contains("bitnami")) {
            self.problems.push("installs Bitnami's chart, whose values are not those of HashiCorp's".to_owned());
        }
    }

    fn check_patches(&mut self, settings: &Value, fields: &[&str]) {
        for field in fields.iter().filter(|field| !settings[field].is_null()) {
            self.problems.push(format!("has {field}, which is not read: apply it to the values, and remove it"));
        }
    }
}

fn is_chart(name: &Value) -> bool {
    let last = name.as_str().and_then(|name| name.trim_end_matches(".git").rsplit('/').next());
    matches!(last, Some("consul" | "consul-helm" | "consul-k8s"))
}

/// `helm --set` reads booleans.
pub(super) fn as_set(value: &Value) -> Value {
    let flag = value.as_str().and_then(|text| text.to_ascii_lowercase().parse::<bool>().ok());
    flag.map_or_else(|| value.clone(), Value::Bool)
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn first_string<const N: usize>(values: [&Value; N]) -> Option<String> {
    values.into_iter().find_map(Value::as_str).map(str::to_owned)
}

/// Of files, or of objects.
fn names<'a>(references: impl Iterator<Item = &'a Value>) -> Vec<String> {
    references.filter_map(|reference| first_string([reference, &reference["name"]])).collect()
}
