//! Installs the plugin on a node: copies the binary and appends the plugin to the pod network's configuration list.
//!
//! Invariants
//! - Files change by atomic rename, so the runtime never reads a partial one.
//! - The binary exists whenever a list names the plugin. Otherwise no pod could start on the node. So the plugin is only
//!   chained if the pod network's own binary is beside it, which shows that the runtime searches that directory.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::{DNS, PLUGIN_NAME, POD_ANNOTATIONS};

/// The extensions of the files that container runtimes load.
const EXTENSIONS: [&str; 3] = ["conf", "conflist", "json"];
/// The types of Multus' thin and thick plugins.
const MULTUS: [&str; 2] = ["multus", "multus-shim"];

/// A node's CNI directories.
#[derive(Clone, Debug)]
pub struct Installer {
    /// Holds the plugin binaries, usually `/opt/cni/bin`.
    pub bin_dir: PathBuf,
    /// Holds the network configurations, usually `/etc/cni/net.d`.
    pub conf_dir: PathBuf,
}

/// Why the plugin is not installed, or not removed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InstallError {
    /// A file operation failed.
    #[error("failed to {operation} {}: {cause}", path.display())]
    Io {
        /// A verb.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
    /// The pod network's own plugin has not written its configuration.
    #[error("{} has no network configuration yet; if the node keeps it elsewhere, set the chart's cni.confDir", .0.display())]
    NoNetwork(PathBuf),
    /// The configuration is not a list that can take another plugin.
    #[error("{} is not a .conflist with a \"plugins\" array, so no plugin can be chained to it", .0.display())]
    NotAList(PathBuf),
    /// The configuration is that of Multus, which is no list.
    #[error("{} configures Multus, to which no plugin can be chained; set the chart's cni.multus to true", .0.display())]
    Multus(PathBuf),
    /// The binary directory lacks the pod network's own plugin, so it is not the one that the runtime searches.
    #[error(
        "the pod network's plugin {0:?} is not in the binary directory; set the chart's platform, or set cni.binDir to \
         the directory that holds it"
    )]
    WrongBinDir(String),
}

impl Installer {
    /// Copies `binary` into the binary directory, replacing any other version.
    ///
    /// # Errors
    /// A file operation fails.
    pub fn install_binary(&self, binary: &Path) -> Result<(), InstallError> {
        let mut source = File::open(binary).map_err(failed("open", binary))?;
        replace(&self.binary_path(), &mut source, Permissions::from_mode(0o755))
    }

    /// Appends the plugin to the active list if it is missing, and restores a deleted binary first. Returns the list's path
    /// if it changed.
    ///
    /// # Errors
    /// There is no list yet, the binary directory is not the runtime's, or a file operation fails.
    pub fn reconcile(&self, binary: &Path) -> Result<Option<PathBuf>, InstallError> {
        let mut list = self.active_list()?;
        if let Err(error) = self.check_bin_dir(&list) {
            // An earlier installer may have chained a binary that the runtime cannot find.
            self.remove_from_lists()?;
            return Err(error);
        }
        if !self.binary_path().exists() {
            self.install_binary(binary)?;
        }
        if list.has_plugin() {
            return Ok(None);
        }
        list.plugins.retain(|plugin| !is_ours(plugin));
        list.plugins.push(entry());
        list.write().map(Some)
    }

    /// Whether the runtime will call the plugin for new pods.
    ///
    /// # Errors
    /// The active list cannot be read, or the binary directory is not the runtime's.
    pub fn is_installed(&self) -> Result<bool, InstallError> {
        let list = self.active_list()?;
        self.check_bin_dir(&list)?;
        Ok(list.has_plugin() && self.binary_path().exists())
    }

    /// Restores a deleted binary. Multus needs nothing else on the node.
    ///
    /// # Errors
    /// The binary directory is not that of Multus, or a file operation fails.
    pub fn reconcile_for_multus(&self, binary: &Path) -> Result<(), InstallError> {
        if self.is_installed_for_multus()? { Ok(()) } else { self.install_binary(binary) }
    }

    /// Whether Multus will find the plugin.
    ///
    /// # Errors
    /// The binary directory is not that of Multus.
    pub fn is_installed_for_multus(&self) -> Result<bool, InstallError> {
        if !MULTUS.iter().any(|name| self.has_binary(name)) {
            return Err(InstallError::WrongBinDir(MULTUS[0].to_owned()));
        }
        Ok(self.binary_path().exists())
    }

    /// Removes the plugin from every list, including those that another file now precedes.
    ///
    /// # Errors
    /// A file operation fails.
    pub fn remove_from_lists(&self) -> Result<(), InstallError> {
        for path in self.configurations()? {
            match List::read(path) {
                Ok(mut list) if list.plugins.iter().any(is_ours) => {
                    list.plugins.retain(|plugin| !is_ours(plugin));
                    list.write()?;
                }
                Ok(_) | Err(InstallError::NotAList(_) | InstallError::Multus(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Deletes the binary. CRI-O and Multus cannot then tear down the pods that were created with the plugin.
    ///
    /// # Errors
    /// The file exists and cannot be deleted.
    pub fn remove_binary(&self) -> Result<(), InstallError> {
        let path = self.binary_path();
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("delete", &path)(error)),
            _ => Ok(()),
        }
    }

    fn check_bin_dir(&self, list: &List) -> Result<(), InstallError> {
        let first = list.plugins[0]["type"].as_str().unwrap_or_default();
        if self.has_binary(first) { Ok(()) } else { Err(InstallError::WrongBinDir(first.to_owned())) }
    }

    /// A link counts without its target: those of k3s lead out of the mounted directory.
    fn has_binary(&self, name: &str) -> bool {
        self.bin_dir.join(name).symlink_metadata().is_ok_and(|it| !it.is_dir())
    }

    fn binary_path(&self) -> PathBuf {
        self.bin_dir.join(PLUGIN_NAME)
    }

    /// Runtimes use the first file by name.
    fn active_list(&self) -> Result<List, InstallError> {
        let first = self.configurations()?.into_iter().min();
        List::read(first.ok_or_else(|| InstallError::NoNetwork(self.conf_dir.clone()))?)
    }

    fn configurations(&self) -> Result<Vec<PathBuf>, InstallError> {
        let paths = fs::read_dir(&self.conf_dir).and_then(|entries| entries.map(|it| Ok(it?.path())).collect());
        let mut paths: Vec<PathBuf> = paths.map_err(failed("list", &self.conf_dir))?;
        paths.retain(|path| path.is_file() && EXTENSIONS.iter().any(|it| path.extension() == Some(it.as_ref())));
        Ok(paths)
    }
}

/// A parsed `.conflist`.
struct List {
    path: PathBuf,
    /// The document without its plugins.
    document: Value,
    plugins: Vec<Value>,
}

impl List {
    fn read(path: PathBuf) -> Result<Self, InstallError> {
        let bytes = fs::read(&path).map_err(failed("read", &path))?;
        let Ok(mut document) = serde_json::from_slice::<Value>(&bytes) else {
            return Err(InstallError::NotAList(path));
        };
        match document.get_mut("plugins").map(Value::take) {
            Some(Value::Array(plugins)) if !plugins.is_empty() => Ok(Self { path, document, plugins }),
            _ if MULTUS.iter().any(|name| document["type"] == *name) => Err(InstallError::Multus(path)),
            _ => Err(InstallError::NotAList(path)),
        }
    }

    /// Any position after the first will do. Insisting on the last would fight with other installers.
    fn has_plugin(&self) -> bool {
        self.plugins[1..].contains(&entry())
    }

    fn write(mut self) -> Result<PathBuf, InstallError> {
        self.document["plugins"] = Value::Array(self.plugins);
        let permissions = fs::metadata(&self.path).map_err(failed("read", &self.path))?.permissions();
        replace(&self.path, &mut format!("{:#}\n", self.document).as_bytes(), permissions)?;
        Ok(self.path)
    }
}

fn entry() -> Value {
    json!({"type": PLUGIN_NAME, "capabilities": {POD_ANNOTATIONS: true, DNS: true}})
}

fn is_ours(plugin: &Value) -> bool {
    plugin["type"] == PLUGIN_NAME
}

fn replace(path: &Path, content: &mut dyn Read, permissions: Permissions) -> Result<(), InstallError> {
    // Runtimes ignore this extension.
    let temporary = path.with_extension("lictor-tmp");
    let write = || {
        let mut file = File::create(&temporary)?;
        // Before the content: a list may hold credentials.
        file.set_permissions(permissions)?;
        io::copy(content, &mut file)?;
        file.sync_all()?;
        // A binary that is open for writing cannot be executed.
        drop(file);
        fs::rename(&temporary, path)
    };
    write().map_err(|error| {
        // The write's error is the one to report.
        let _ = fs::remove_file(&temporary);
        failed("write", path)(error)
    })
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> InstallError {
    move |cause| InstallError::Io { operation, path: path.to_owned(), cause }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = r#"{"cniVersion":"1.0.0","name":"pods","plugins":[{"type":"bridge","mtu":1450}]}"#;

    struct Node {
        installer: Installer,
        source: PathBuf,
        _directory: tempfile::TempDir,
    }

    impl Node {
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let [bin_dir, conf_dir, source] = ["bin", "net.d", "lictor"].map(|name| directory.path().join(name));
            fs::create_dir(&bin_dir).unwrap();
            fs::create_dir(&conf_dir).unwrap();
            // Like k3s' links, as the installer's container sees them.
            std::os::unix::fs::symlink("../absent/cni", bin_dir.join("bridge")).unwrap();
            fs::write(&source, "binary").unwrap();
            Self { installer: Installer { bin_dir, conf_dir }, source, _directory: directory }
        }

        fn write(&self, name: &str, text: &str) -> PathBuf {
            let path = self.installer.conf_dir.join(name);
            fs::write(&path, text).unwrap();
            path
        }

        fn reconcile(&self) -> Result<Option<PathBuf>, String> {
            self.installer.reconcile(&self.source).map_err(|error| error.to_string())
        }
    }

    fn read(path: &Path) -> Value {
        serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
    }

    #[test]
    fn plugin_is_chained_to_the_first_list_and_again_after_a_rewrite() {
        let node = Node::new();
        node.write("05-kubeconfig", "not a configuration");
        let (first, second) = (node.write("10-pods.conflist", LIST), node.write("99-other.conflist", LIST));
        fs::set_permissions(&first, Permissions::from_mode(0o600)).unwrap();
        for _ in 0..2 {
            assert!(!node.installer.is_installed().unwrap());
            assert_eq!(node.reconcile(), Ok(Some(first.clone())));
            assert_eq!(node.reconcile(), Ok(None));
            assert!(node.installer.is_installed().unwrap());
            assert_eq!(read(&first)["plugins"], json!([{"type": "bridge", "mtu": 1450}, entry()]));
            node.write("10-pods.conflist", LIST);
        }
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&first), mode(&node.installer.binary_path())), (0o600, 0o755));
        assert_eq!(fs::read_to_string(second).unwrap(), LIST);
    }

    #[test]
    fn removal_restores_every_list_and_leaves_no_file() {
        let node = Node::new();
        let old = node.write("10-old.conflist", LIST);
        node.reconcile().unwrap();
        let new = node.write("05-new.conflist", LIST);
        assert_eq!(node.reconcile(), Ok(Some(new.clone())));
        node.write("99-loopback.conf", r#"{"type":"loopback"}"#);
        node.installer.remove_from_lists().unwrap();
        node.installer.remove_binary().unwrap();
        let original: Value = serde_json::from_str(LIST).unwrap();
        assert_eq!([read(&old), read(&new)], [original.clone(), original]);
        let count = |directory: &Path| fs::read_dir(directory).unwrap().count();
        assert_eq!((count(&node.installer.bin_dir), count(&node.installer.conf_dir)), (1, 3));
    }

    #[test]
    fn wrong_binary_directory_is_reported_and_the_list_is_left_working() {
        let node = Node::new();
        let list = node.write("10-pods.conflist", LIST);
        node.reconcile().unwrap();
        fs::remove_file(node.installer.bin_dir.join("bridge")).unwrap();
        assert!(matches!(node.installer.is_installed(), Err(InstallError::WrongBinDir(_))));
        for _ in 0..2 {
            assert!(node.reconcile().unwrap_err().contains("\"bridge\" is not in the binary directory"));
            assert_eq!(read(&list), serde_json::from_str::<Value>(LIST).unwrap());
        }
    }

    #[test]
    fn multus_needs_only_the_binary_beside_its_own() {
        let node = Node::new();
        node.write("00-multus.conf", r#"{"type":"multus-shim"}"#);
        assert!(node.reconcile().unwrap_err().contains("cni.multus"));
        assert!(matches!(node.installer.reconcile_for_multus(&node.source), Err(InstallError::WrongBinDir(_))));
        fs::write(node.installer.bin_dir.join("multus-shim"), "").unwrap();
        assert!(!node.installer.is_installed_for_multus().unwrap());
        node.installer.reconcile_for_multus(&node.source).unwrap();
        assert!(node.installer.is_installed_for_multus().unwrap());
    }

    #[test]
    fn missing_partial_or_single_plugin_configuration_is_reported_and_untouched() {
        let node = Node::new();
        assert!(node.reconcile().unwrap_err().contains("no network configuration yet"));
        for (name, text) in [("20-pods.conflist", &LIST[..30]), ("10-pods.conf", r#"{"type":"bridge"}"#)] {
            let path = node.write(name, text);
            assert!(node.reconcile().unwrap_err().contains(&format!("{name} is not a .conflist")));
            assert_eq!(fs::read_to_string(path).unwrap(), text);
        }
    }
}
