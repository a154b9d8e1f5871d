//! Reads manifests from files.

use std::io::Read;
use std::path::{Path, PathBuf};

use lictor_runtime::text;
use serde_json::Value;

use super::documents::{self, Documents};
use super::values::Layer;
use super::{Manifest, ReadError};

/// Maximum depth of directories, which also ends a loop of symbolic links.
const DEPTH_MAX: usize = 32;
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
/// The extensions of files from which other tools make manifests or values.
const TEMPLATES: [&str; 9] = ["tf", "tftpl", "tpl", "tmpl", "gotmpl", "template", "j2", "jsonnet", "cue"];
/// What `helm get values -o json` prints for a release without any. Such a file is read as this string.
pub(super) const NULL_FILE: &str = "null";

/// Selects documents. A template is passed as null.
type Filter = fn(&Value) -> bool;

/// Parses a stream of YAML or JSON documents. `source` names it in the report.
pub fn parse(source: &str, bytes: &[u8]) -> Vec<Manifest> {
    parse_with(source, bytes, is_object)
}

/// Reads a file, or all `.yaml`, `.yml` and `.json` files below a directory except hidden ones.
///
/// # Errors
/// A file or directory cannot be read. A file that cannot be parsed is a finding instead.
pub fn read_files(path: &Path) -> Result<Vec<Manifest>, ReadError> {
    read_path(path, 0, is_object)
}

/// Reads each path as [`read_files`] does, and stdin for `-`.
///
/// # Errors
/// A path cannot be read, or there is no object in any.
pub fn read_paths(paths: &[PathBuf]) -> Result<Vec<Manifest>, ReadError> {
    read_all(paths, is_object)
}

/// Like [`read_paths`], but also returns the documents that are no Kubernetes objects.
///
/// # Errors
/// A path cannot be read, or nothing in any can be checked.
pub fn read_documents(paths: &[PathBuf]) -> Result<Vec<Manifest>, ReadError> {
    let manifests = read_all(paths, |_| true)?;
    let is_skipped = |it: &Manifest| it.object().is_ok_and(|it| !is_object(it) && matches!(Layer::of(it), Ok(None)));
    if manifests.iter().all(is_skipped) { Err(ReadError::Empty) } else { Ok(manifests) }
}

/// Like [`read_documents`], whatever the documents are.
///
/// # Errors
/// A path cannot be read, or there is no document in any.
#[doc(hidden)]
pub fn read_values(paths: &[PathBuf]) -> Result<Vec<Manifest>, ReadError> {
    read_all(paths, |_| true)
}

pub(super) fn is_object(document: &Value) -> bool {
    document["apiVersion"].is_string() && document["kind"].is_string()
}

pub(super) fn parse_with(source: &str, bytes: &[u8], filter: Filter) -> Vec<Manifest> {
    let manifest = |object, warning| Manifest { source: source.to_owned(), object, warning };
    let parse = |content: &str| match content.trim() {
        // Other empty documents are dropped, but this one may be the values of a release.
        NULL_FILE => Ok(Documents { values: vec![NULL_FILE.into()], warning: None }),
        _ => documents::parse(content),
    };

    match text::decode(bytes).map_err(|error| error.to_string()).and_then(|content| parse(&content)) {
        Ok(Documents { values, mut warning }) => {
            let documents = values.into_iter().flat_map(flatten).filter(|it| !it.is_null() && filter(it));
            documents.map(|document| manifest(Ok(document), warning.take())).collect()
        }
        Err(problem) => vec![manifest(Err(problem), None)],
    }
}

/// The parser limits the depth.
fn flatten(mut document: Value) -> Vec<Value> {
    let api_version = document["apiVersion"].clone();
    let item_kind = document["kind"].as_str().and_then(|kind| kind.strip_suffix("List")).unwrap_or_default().to_owned();
    let Some(items) = document.get_mut("items").and_then(Value::as_array_mut) else { return vec![document] };

    // In the API server's own lists, such as a StatefulSetList, the items have no kind.
    if !item_kind.is_empty() {
        for item in items.iter_mut().filter_map(Value::as_object_mut) {
            item.entry("apiVersion").or_insert_with(|| api_version.clone());
            item.entry("kind").or_insert_with(|| item_kind.as_str().into());
        }
    }
    items.drain(..).flat_map(flatten).collect()
}

fn read_all(paths: &[PathBuf], filter: Filter) -> Result<Vec<Manifest>, ReadError> {
    let mut manifests = Vec::new();
    for path in paths {
        if path.as_os_str() == "-" {
            let mut bytes = Vec::new();
            std::io::stdin()
                .read_to_end(&mut bytes)
                .map_err(|source| ReadError::File { path: "stdin".into(), source })?;
            manifests.extend(parse_with("stdin", &bytes, filter));
        } else {
            manifests.extend(read_path(path, 0, filter)?);
        }
    }
    if manifests.is_empty() { Err(ReadError::Empty) } else { Ok(manifests) }
}

fn read_path(path: &Path, depth: usize, filter: Filter) -> Result<Vec<Manifest>, ReadError> {
    let failed = |source| ReadError::File { path: path.to_owned(), source };
    if !path.is_dir() {
        let (source, bytes) = (path.display().to_string(), std::fs::read(path).map_err(failed)?);
        let manifests = parse_with(&source, &bytes, filter);

        // A repository has JSON with comments for other tools, which kubectl would not apply either.
        let is_foreign =
            depth > 0 && source.ends_with(".json") && !String::from_utf8_lossy(&bytes).contains("apiVersion");
        if is_foreign && manifests.iter().any(|manifest| manifest.object.is_err()) {
            let unread = Manifest { source, object: Ok(Value::from("")), warning: None };
            return Ok(Vec::from_iter(Some(unread).filter(|_| filter(&Value::Null))));
        }
        return Ok(manifests);
    }
    if depth > DEPTH_MAX {
        return Err(failed(std::io::Error::other(format!("directories are nested more than {DEPTH_MAX} deep"))));
    }
    let entries = std::fs::read_dir(path).map_err(failed)?.map(|entry| Ok(entry?.path()));
    let mut paths: Vec<PathBuf> = entries.collect::<Result<_, _>>().map_err(failed)?;
    paths.sort();
    let mut manifests = Vec::new();
    for path in paths {
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        if name.starts_with('.') {
            continue;
        }
        let extension = name.rsplit_once('.').map_or("", |(_, extension)| extension);
        if EXTENSIONS.contains(&extension) || name == "kustomization" || path.is_dir() {
            manifests.extend(read_path(&path, depth + 1, filter)?);
        } else if TEMPLATES.contains(&extension) && filter(&Value::Null) {
            manifests.push(Manifest { source: path.display().to_string(), object: Ok(Value::Null), warning: None });
        }
    }
    Ok(manifests)
}
