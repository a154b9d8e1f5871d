//! Loads the kubeconfig by kubectl's rules.
//!
//! `Kubeconfig::read` differs: it fails on a missing file, and an empty `current-context` hides those of later files.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};

/// Merges the files that `KUBECONFIG` lists, or reads `~/.kube/config`. The first file that sets a value wins.
pub(super) fn merged(list: Option<OsString>, home: Option<&Path>) -> Result<Kubeconfig, KubeconfigError> {
    let paths: Vec<PathBuf> = match list.filter(|list| !list.is_empty()) {
        Some(list) => std::env::split_paths(&list).filter(|path| !path.as_os_str().is_empty()).collect(),
        None => home.map(|home| home.join(".kube/config")).into_iter().collect(),
    };
    paths.iter().try_fold(Kubeconfig::default(), |merged, path| match Kubeconfig::read_from(path) {
        Ok(file) => {
            let current_context = file.current_context.filter(|name| !name.is_empty());
            merged.merge(Kubeconfig { current_context, kind: None, api_version: None, ..file })
        }
        Err(KubeconfigError::ReadConfig(error, _)) if error.kind() == ErrorKind::NotFound => Ok(merged),
        Err(error) => Err(error),
    })
}

/// The `proxy-url` of the selected cluster. `Config::proxy_url` mixes it with `HTTPS_PROXY`, which has exceptions.
pub(super) fn proxy_url(file: &Kubeconfig, options: &KubeConfigOptions) -> Option<String> {
    let of_context = || {
        let name = options.context.as_ref().or(file.current_context.as_ref())?;
        Some(&file.contexts.iter().find(|it| it.name == *name)?.context.as_ref()?.cluster)
    };
    let name = options.cluster.as_ref().or_else(of_context)?;
    file.clusters.iter().find(|it| it.name == *name)?.cluster.as_ref()?.proxy_url.clone().filter(|url| !url.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_files_and_empty_contexts_are_skipped_and_the_first_value_wins() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, yaml: &str| {
            let path = directory.path().join(name);
            std::fs::write(&path, yaml).unwrap();
            path
        };
        let with_proxy = |name: &str| {
            let clusters = format!("[{{name: c, cluster: {{proxy-url: 'http://{name}'}}}}]");
            let contexts = format!("[{{name: {name}, context: {{cluster: c}}}}]");
            write(name, &format!("kind: Config\ncurrent-context: {name}\ncontexts: {contexts}\nclusters: {clusters}"))
        };
        let load = |paths: &[PathBuf]| merged(Some(std::env::join_paths(paths).unwrap()), None);
        let empty = write("empty", "kind: ''\ncurrent-context: ''");
        let file = load(&[directory.path().join("absent"), PathBuf::new(), empty, with_proxy("a"), with_proxy("b")]);
        let file = file.unwrap();
        assert_eq!((file.current_context.as_deref(), file.contexts.len()), (Some("a"), 2));
        assert_eq!(proxy_url(&file, &KubeConfigOptions::default()).as_deref(), Some("http://a"));
        assert!(matches!(load(&[write("invalid", "["), with_proxy("a")]), Err(KubeconfigError::Parse(_))));

        std::fs::create_dir(directory.path().join(".kube")).unwrap();
        write(".kube/config", "current-context: home");
        let file = merged(Some(OsString::new()), Some(directory.path())).unwrap();
        assert_eq!(file.current_context.as_deref(), Some("home"));
    }
}
