//! Compatibility with Consul's container image: the environment variables that Compose files and test suites set, and
//! the image's directories.
//!
//! Precedence follows the image. `CONSUL_LOCAL_CONFIG` sorts among the files of the configuration directory. Addresses
//! and directories override all files, and flags override them. The image's configuration directory is read before
//! any other path, and its data directory overrides that of a file only if it is a volume.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

use crate::source::Source;

/// Holds the flag `-bind=ADDRESS`, or the address alone.
const BIND: &str = "CONSUL_BIND";
/// Holds the flag `-client=ADDRESS`, or the address alone.
const CLIENT: &str = "CONSUL_CLIENT";
/// Names the data directory.
const DATA_DIR: &str = "CONSUL_DATA_DIR";
/// Names the directory of configuration files.
const CONFIG_DIR: &str = "CONSUL_CONFIG_DIR";
/// The data directory of Consul's image.
const IMAGE_DATA_DIR: &str = "/consul/data";
/// The configuration directory of Consul's image.
const IMAGE_CONFIG_DIR: &str = "/consul/config";
/// Names the network interface whose address is bound.
const BIND_INTERFACE: &str = "CONSUL_BIND_INTERFACE";
/// Names the network interface whose address becomes `client_addr`.
const CLIENT_INTERFACE: &str = "CONSUL_CLIENT_INTERFACE";
/// Holds a configuration, as JSON.
pub(crate) const LOCAL_CONFIG: &str = "CONSUL_LOCAL_CONFIG";
/// The file in the configuration directory to which Consul's image writes that variable.
const LOCAL_CONFIG_FILE: &str = "local.json";

/// The image's variables that are set, and its directories that exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment {
    /// `CONSUL_LOCAL_CONFIG`.
    pub local_config: Option<String>,
    /// `CONSUL_BIND`.
    pub bind: Option<String>,
    /// `CONSUL_CLIENT`.
    pub client: Option<String>,
    /// `CONSUL_DATA_DIR`.
    pub data_dir: Option<String>,
    /// `CONSUL_CONFIG_DIR`.
    pub config_dir: Option<PathBuf>,
    /// `/consul/data`.
    pub image_data_dir: Option<PathBuf>,
    /// `/consul/config`.
    pub image_config_dir: Option<PathBuf>,
    /// `CONSUL_BIND_INTERFACE`.
    pub bind_interface: Option<String>,
    /// `CONSUL_CLIENT_INTERFACE`.
    pub client_interface: Option<String>,
}

impl Environment {
    /// Reads each variable through `variable`, treating empty as unset, and checks directories through `is_directory`.
    pub fn read(variable: impl Fn(&str) -> Option<String>, is_directory: impl Fn(&Path) -> bool) -> Self {
        let set = |name| variable(name).filter(|text| !text.is_empty());
        let there = |path| Some(PathBuf::from(path)).filter(|path| is_directory(path));
        Self {
            bind: set(BIND),
            client: set(CLIENT),
            data_dir: set(DATA_DIR),
            config_dir: set(CONFIG_DIR).map(PathBuf::from),
            image_data_dir: there(IMAGE_DATA_DIR),
            image_config_dir: there(IMAGE_CONFIG_DIR),
            local_config: set(LOCAL_CONFIG),
            bind_interface: set(BIND_INTERFACE),
            client_interface: set(CLIENT_INTERFACE),
        }
    }

    /// Returns the source with the lowest precedence.
    pub(crate) fn before_files(&self) -> Option<Source> {
        let directory = self.image_data_dir.as_ref()?;
        Some(source(IMAGE_DATA_DIR, "data_dir", directory.display().to_string()))
    }

    /// Returns the source that keeps the data on the image's volume although a file names `of_files`, as Consul's image
    /// does. The data would otherwise be lost with the container. A directory that has an agent's data stays in use.
    pub(crate) fn volume_instead_of(&self, of_files: &Path, warnings: &mut Vec<String>) -> Option<Source> {
        let volume = self.image_data_dir.as_deref().filter(|directory| is_mount_point(directory))?;
        let has_data = ["node-id", "raft"].iter().any(|name| of_files.join(name).exists());
        if has_data || of_files.starts_with(volume) {
            return None;
        }

        warnings.push(format!(
            "data_dir {} has no effect: as in Consul's image, the volume at {IMAGE_DATA_DIR} holds the data unless \
             -data-dir or {DATA_DIR} names another directory",
            of_files.display()
        ));
        self.before_files()
    }

    /// Returns the directory, if any, that is read before the paths in the flags.
    pub(crate) fn config_dir(&self) -> Option<&PathBuf> {
        self.config_dir.as_ref().or(self.image_config_dir.as_ref())
    }

    /// Returns how many of `files` precede `CONSUL_LOCAL_CONFIG`, which sorts as its file would.
    pub(crate) fn files_before_local_config(&self, files: &[PathBuf]) -> usize {
        let directory = self.config_dir().map(PathBuf::as_path);
        let is_before =
            |file: &&PathBuf| file.parent() == directory && file.file_name() < Some(LOCAL_CONFIG_FILE.as_ref());
        files.iter().take_while(is_before).count()
    }

    /// Returns one source for each address or directory variable.
    pub(crate) fn after_files(&self) -> Vec<Source> {
        let of_interface = |variable, key, interface: &Option<String>| {
            Some(source(variable, key, format!("{{{{ GetInterfaceIP \"{}\" }}}}", interface.as_ref()?)))
        };
        let of_flag = |variable, key, flag: &str, text: &Option<String>| {
            let text = text.as_ref()?.trim_start_matches('-');
            Some(source(variable, key, text.strip_prefix(flag).unwrap_or(text).to_owned()))
        };
        let bind = of_flag(BIND, "bind_addr", "bind=", &self.bind);
        let client = of_flag(CLIENT, "client_addr", "client=", &self.client);
        let sources = [
            bind.or_else(|| of_interface(BIND_INTERFACE, "bind_addr", &self.bind_interface)),
            client.or_else(|| of_interface(CLIENT_INTERFACE, "client_addr", &self.client_interface)),
            self.data_dir.clone().map(|directory| source(DATA_DIR, "data_dir", directory)),
        ];
        sources.into_iter().flatten().collect()
    }
}

fn is_mount_point(directory: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    device(directory).zip(directory.parent().and_then(device)).is_some_and(|(own, parent)| own != parent)
}

fn source(name: &str, key: &str, value: String) -> Source {
    Source { name: name.to_owned(), root: Map::from_iter([(key.to_owned(), Value::from(value))]) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, ConfigErrors, Flags, Host, HostAddress};

    fn load(environment: Environment, change: impl FnOnce(&mut Flags)) -> Result<Config, ConfigErrors> {
        let address = HostAddress {
            interface: "eth1".into(),
            address: [127, 0, 0, 9].into(),
            prefix: 8,
            is_up: true,
            is_default: false,
        };
        let host = Host { name: "n1".into(), addresses: vec![address], ..Host::default() };
        let mut flags = Flags { environment, fragments: vec!["data_dir = \"/data\"".into()], ..Flags::default() };
        change(&mut flags);
        Config::load(&flags, &host)
    }

    #[test]
    fn flags_override_image_variables() {
        let set = |name: &str| match name {
            LOCAL_CONFIG => {
                Some("{\"datacenter\": \"dc7\", \"bind_addr\": \"127.0.0.1\", \"log_level\": \"warn\"}".to_owned())
            }
            BIND_INTERFACE => Some("eth1".into()),
            _ => Some(String::new()),
        };
        let environment = Environment::read(set, |_| false);
        assert_eq!(environment.client_interface, None, "empty is none");
        let config = load(environment.clone(), |_| {}).unwrap();
        assert_eq!((config.datacenter.as_str(), config.addresses.bind.to_string().as_str()), ("dc7", "127.0.0.9"));
        let config = load(environment, |flags| {
            flags.bind = Some("127.0.0.2".into());
            flags.fragments.push("datacenter = \"dc8\"".into());
        });
        let config = config.unwrap();
        assert_eq!((config.datacenter.as_str(), config.addresses.bind.to_string().as_str()), ("dc8", "127.0.0.2"));
        assert_eq!(config.log.level, "WARN");
    }

    #[test]
    fn image_directories_are_used_by_default() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = directory.path().join(name);
            std::fs::create_dir_all(&path).unwrap();
            std::fs::write(path.join("a.json"), text).unwrap();
            path
        };
        let of_image = write("image", r#"{"datacenter": "image"}"#);
        let named = write("named", r#"{"datacenter": "named", "data_dir": "/of/a/file"}"#);
        let load = |environment: &Environment, paths: &[&PathBuf]| {
            let config_paths = paths.iter().map(|path| (*path).clone()).collect();
            let flags = Flags { environment: environment.clone(), config_paths, ..Flags::default() };
            let config = Config::load(&flags, &Host { name: "n1".into(), ..Host::default() }).unwrap();
            (config.datacenter, config.data_dir.unwrap().display().to_string(), config.addresses)
        };
        let set = |name: &str| match name {
            BIND => Some("-bind=127.0.0.3".to_owned()),
            CLIENT => Some("127.0.0.4".to_owned()),
            _ => None,
        };
        let environment = Environment::read(set, |path| path == Path::new("/consul/data"));
        let environment = Environment { image_config_dir: Some(of_image.clone()), ..environment };
        let (datacenter, data_dir, addresses) = load(&environment, &[]);
        assert_eq!((datacenter.as_str(), data_dir.as_str()), ("image", "/consul/data"));
        assert_eq!(
            (addresses.bind.to_string(), addresses.http[0].to_string()),
            ("127.0.0.3".into(), "127.0.0.4:8500".into())
        );
        let (datacenter, data_dir, _) = load(&environment, &[&named]);
        assert_eq!(
            (datacenter.as_str(), data_dir.as_str()),
            ("named", "/of/a/file"),
            "explicit directories override the image's"
        );
        let environment =
            Environment { config_dir: Some(of_image), data_dir: Some("/of/a/variable".into()), ..environment };
        let (datacenter, data_dir, _) = load(&environment, &[&named]);
        assert_eq!((datacenter.as_str(), data_dir.as_str()), ("named", "/of/a/variable"));
        assert_eq!(load(&environment, &[]).0, "image");
        let environment = Environment { local_config: Some(r#"{"datacenter": "local"}"#.into()), ..environment };
        assert_eq!([load(&environment, &[]).0, load(&environment, &[&named]).0], ["local", "named"]);
    }

    #[test]
    fn image_directory_is_read_once_beside_the_named_files() {
        let directory = tempfile::tempdir().unwrap();
        let (of_image, more) = (directory.path().join("image"), directory.path().join("more.json"));
        std::fs::create_dir(&of_image).unwrap();
        std::fs::write(of_image.join("a.hcl"), "acl { enabled = true } recursors = [\"192.0.2.1\"] datacenter = \"a\"")
            .unwrap();
        std::fs::write(&more, r#"{"datacenter": "more", "bind_addr": "127.0.0.1"}"#).unwrap();
        let environment = Environment { image_config_dir: Some(of_image.clone()), ..Environment::default() };

        for named in [vec![], vec![of_image.join(".")], vec![of_image.join("a.hcl")]] {
            let config =
                load(environment.clone(), |flags| flags.config_paths = [named, vec![more.clone()]].concat()).unwrap();

            assert_eq!((config.acl.enabled, config.dns.recursors.len(), config.datacenter.as_str()), (true, 1, "more"));
        }
    }

    #[test]
    fn errors_name_the_variable() {
        let environment = |local_config: &str, interface: &str| {
            let given = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
            Environment {
                local_config: given(local_config),
                bind_interface: Some("eth1".into()),
                client_interface: given(interface),
                ..Environment::default()
            }
        };
        for (local_config, interface, wrong) in [
            ("{", "", "CONSUL_LOCAL_CONFIG"),
            ("{\"no_such_key\": 1}", "", "CONSUL_LOCAL_CONFIG"),
            ("", "eth9", "client_addr: {{ GetInterfaceIP \"eth9\" }}: this machine has no such address"),
        ] {
            let problem = load(environment(local_config, interface), |_| {}).unwrap_err().to_string();
            assert!(problem.contains(wrong), "{problem}");
        }
    }
}
