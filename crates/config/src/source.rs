//! Reading sources: HCL and JSON files, directories of them, and fragments.

use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

use crate::environment::LOCAL_CONFIG;
use crate::{ConfigProblem, Flags};

/// Maximum size of a configuration file.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// At the start of a string, stands for the directory of the file.
const CONFIG_DIR: &str = "${config_dir}/";

/// A parsed source that is not validated yet.
pub(crate) struct Source {
    /// The source's path, for messages.
    pub(crate) name: String,
    /// The source's keys.
    pub(crate) root: Map<String, Value>,
}

#[derive(Clone, Copy)]
enum Format {
    Hcl,
    Json,
}

/// Reads all sources in Consul's order of increasing precedence: files and directories, flags, then fragments.
pub(crate) fn read_all(flags: &Flags, warnings: &mut Vec<String>, problems: &mut Vec<ConfigProblem>) -> Vec<Source> {
    let forced = match flags.config_format.as_deref() {
        None => None,
        Some("hcl") => Some(Format::Hcl),
        Some("json") => Some(Format::Json),
        Some(other) => {
            problems.push(ConfigProblem::Invalid(format!("-config-format {other:?} must be \"hcl\" or \"json\"")));
            None
        }
    };
    let environment = &flags.environment;
    // `-dev` would warn of a data directory that the user has not set.
    let mut sources: Vec<Source> = environment.before_files().filter(|_| !flags.dev).into_iter().collect();
    // As in Consul, recursors from flags come before those from files.
    let mut of_flags = flags.as_source();
    let first = of_flags.root.remove_entry("recursors").into_iter().collect();
    sources.push(Source { name: of_flags.name.clone(), root: first });
    let mut list = |path: &PathBuf| {
        files_at(path, forced.is_some()).inspect_err(|error| problems.push(unreadable(path, error))).unwrap_or_default()
    };
    let mut files = environment.config_dir().map(&mut list).unwrap_or_default();
    let named: Vec<PathBuf> = flags.config_paths.iter().flat_map(list).collect();
    // Flags often name the image's directory too. A file that is read twice would define its services twice.
    files.retain(|file| !named.iter().any(|other| is_same_file(file, other)));
    files.extend(named);

    let (before, after) = files.split_at(environment.files_before_local_config(&files));
    sources.extend(before.iter().filter_map(|file| read(file, forced, problems)));
    if let Some(text) = &environment.local_config {
        sources.extend(parse(LOCAL_CONFIG.into(), text, Format::Json, problems));
    }
    sources.extend(after.iter().filter_map(|file| read(file, forced, problems)));

    let of_files = sources.iter().rev().find_map(|source| source.root.get("data_dir")?.as_str().map(PathBuf::from));
    let is_overridden = flags.dev || flags.data_dir.is_some() || environment.data_dir.is_some();
    if let Some(of_files) = of_files.filter(|_| !is_overridden) {
        sources.extend(environment.volume_instead_of(&of_files, warnings));
    }

    sources.extend(environment.after_files());
    sources.push(of_flags);
    for (position, fragment) in flags.fragments.iter().enumerate() {
        sources.extend(parse(format!("-hcl fragment {}", position + 1), fragment, Format::Hcl, problems));
    }
    sources
}

/// Lists the files that `flags` currently names, directly or through a directory.
pub(crate) fn files(flags: &Flags) -> Vec<PathBuf> {
    // If a path is unreadable, watch the path itself.
    let files = |path: &PathBuf| files_at(path, flags.config_format.is_some()).unwrap_or_else(|_| vec![path.clone()]);
    flags.environment.config_dir().into_iter().chain(&flags.config_paths).flat_map(files).collect()
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

/// Returns the file itself, or a directory's files in lexical order, non-recursively. Skips hidden files and, unless
/// the format is forced, those without an HCL or JSON extension.
fn files_at(path: &Path, all: bool) -> std::io::Result<Vec<PathBuf>> {
    if !std::fs::metadata(path)?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in std::fs::read_dir(path)? {
        let file = entry?.path();
        let hidden = file.file_name().is_some_and(|name| name.to_string_lossy().starts_with('.'));
        // Follow symlinks, because the files of a mounted ConfigMap are links.
        let is_file = std::fs::metadata(&file).is_ok_and(|metadata| metadata.is_file());
        if is_file && !hidden && (all || format_of(&file).is_some()) {
            files.push(file);
        }
    }
    files.sort();
    Ok(files)
}

fn format_of(path: &Path) -> Option<Format> {
    match path.extension()?.to_str()? {
        "hcl" => Some(Format::Hcl),
        "json" => Some(Format::Json),
        _ => None,
    }
}

fn read(path: &Path, forced: Option<Format>, problems: &mut Vec<ConfigProblem>) -> Option<Source> {
    let file = path.display().to_string();
    let Some(format) = forced.or_else(|| format_of(path)) else {
        problems.push(ConfigProblem::Extension { file });
        return None;
    };
    let length = std::fs::metadata(path).map_or(0, |metadata| metadata.len());
    if length > FILE_BYTES_MAX {
        let reason = format!("file size of {length} bytes exceeds the limit of {FILE_BYTES_MAX}");
        problems.push(ConfigProblem::Unreadable { file, reason });
        return None;
    }
    match lictor_runtime::text::read(path) {
        Ok(text) => {
            let mut source = parse(file, &text, format, problems)?;
            let directory = path.parent().unwrap_or(path);
            source.root.values_mut().for_each(|value| expand_config_dir(value, directory));
            Some(source)
        }
        Err(error) => {
            problems.push(unreadable(path, &error));
            None
        }
    }
}

/// Replaces a leading [`CONFIG_DIR`] in every string, so that a directory of configuration and keys can be moved.
fn expand_config_dir(value: &mut Value, directory: &Path) {
    match value {
        Value::String(text) => {
            if let Some(relative) = text.strip_prefix(CONFIG_DIR) {
                *text = directory.join(relative).display().to_string();
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| expand_config_dir(item, directory)),
        Value::Object(fields) => fields.values_mut().for_each(|field| expand_config_dir(field, directory)),
        _ => {}
    }
}

/// Turns `80.0` into `80`. Consul reads both as one number, and some generators write only the first.
fn drop_zero_fractions(value: &mut Value) {
    match value {
        Value::Number(number) if number.is_f64() => {
            // A float is displayed without an exponent, and without a fraction of zero.
            if let Some(integer) = number.as_f64().and_then(|float| float.to_string().parse::<i64>().ok()) {
                *value = integer.into();
            }
        }
        Value::Array(items) => items.iter_mut().for_each(drop_zero_fractions),
        Value::Object(fields) => fields.values_mut().for_each(drop_zero_fractions),
        _ => {}
    }
}

fn unreadable(path: &Path, error: &std::io::Error) -> ConfigProblem {
    ConfigProblem::Unreadable { file: path.display().to_string(), reason: error.to_string() }
}

fn parse(name: String, text: &str, format: Format, problems: &mut Vec<ConfigProblem>) -> Option<Source> {
    let parsed = match format {
        Format::Hcl => crate::hcl::parse(text),
        // An empty file is an empty configuration in both formats.
        Format::Json if text.trim().is_empty() => Ok(Value::Object(Map::new())),
        Format::Json => serde_json::from_str(text).map_err(|error| error.to_string()),
    };
    match parsed {
        Ok(Value::Object(mut root)) => {
            root.values_mut().for_each(drop_zero_fractions);
            Some(Source { name, root })
        }
        // Generators write null for a file without settings.
        Ok(Value::Null) => Some(Source { name, root: Map::new() }),
        Ok(_) => {
            problems.push(ConfigProblem::Syntax { file: name, reason: "the top level must be an object".into() });
            None
        }
        Err(reason) => {
            problems.push(ConfigProblem::Syntax { file: name, reason });
            None
        }
    }
}
