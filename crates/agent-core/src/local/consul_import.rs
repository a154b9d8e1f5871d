//! Imports the API-registered services and checks that a Consul agent persisted in the same data directory.
//!
//! The files are never modified, so a rollback to Consul still finds them.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use lictor_config::{CheckDefinition, ServiceDefinition};
use lictor_runtime::fs::{Fs, Open, read_all};
use lictor_types::{CheckStatus, Credential};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::journal::{PersistedCheck, PersistedService, Record};

/// A file in `services/`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Service {
    #[serde(default)]
    token: String,
    /// The instance as the catalog has it.
    service: Map<String, Value>,
    #[serde(default)]
    locally_registered_as_sidecar: bool,
}

/// A file in `checks/`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Check {
    #[serde(default)]
    token: String,
    check: About,
    /// The check definition; absent for maintenance checks.
    chk_type: Option<Value>,
}

/// The catalog fields of a check.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct About {
    #[serde(rename = "CheckID")]
    id: String,
    name: String,
    #[serde(default)]
    notes: String,
    #[serde(rename = "ServiceID", default)]
    service_id: String,
}

/// A file in `checks/state/`: the last update of a TTL check.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct State {
    #[serde(rename = "CheckID")]
    id: String,
    status: CheckStatus,
    #[serde(default)]
    output: String,
    /// In seconds since the epoch.
    expires: u64,
}

/// Reads all importable definitions and logs the files that are not. As after a Consul restart, a check is critical
/// until it has run, unless it has a TTL update that is still valid at `now`, in seconds since the epoch.
///
/// # Errors
/// An I/O error.
pub(super) fn read(disk: &dyn Fs, directory: &Path, now: u64) -> io::Result<Vec<Record>> {
    let checks = directory.join("checks");
    let states: Vec<State> = read_each(disk, &checks.join("state"), Ok)?;
    let lasting = states.into_iter().filter(|state| state.expires > now);
    let mut states: BTreeMap<String, State> = lasting.map(|state| (state.id.clone(), state)).collect();
    let mut records = read_each(disk, &directory.join("services"), service)?;
    records.extend(read_each(disk, &checks, |written| check(written, &mut states))?);
    Ok(records)
}

/// Reads every file in a directory, each of which holds one definition.
fn read_each<T: DeserializeOwned, R>(
    disk: &dyn Fs,
    directory: &Path,
    mut take: impl FnMut(T) -> Result<R, String>,
) -> io::Result<Vec<R>> {
    let names = match disk.list(directory) {
        Ok(names) => names,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut taken = Vec::new();
    // Definition files are named by a hash; skip everything else.
    for name in names.iter().filter(|name| name.bytes().all(|byte| byte.is_ascii_hexdigit())) {
        let path = directory.join(name);
        let bytes = disk.open(&path, Open::Existing).and_then(|file| read_all(&*file));
        let written = bytes.and_then(|bytes| serde_json::from_slice(&bytes).map_err(io::Error::from));
        match written.map_err(|error| error.to_string()).and_then(&mut take) {
            Ok(it) => taken.push(it),
            Err(problem) => {
                tracing::error!(path = %path.display(), problem, "skipping a Consul definition that failed to import");
            }
        }
    }
    Ok(taken)
}

fn service(written: Service) -> Result<Record, String> {
    let Service { token, mut service, locally_registered_as_sidecar } = written;
    for of_the_catalog in ["CreateIndex", "ModifyIndex", "PeerName"] {
        service.remove(of_the_catalog);
    }
    let name = service.remove("Service").unwrap_or_default();
    service.insert("Name".into(), name);
    let mut definition = ServiceDefinition::parse(&Value::Object(service))?;
    definition.token = Credential::new(token);
    definition.locally_registered_as_sidecar = locally_registered_as_sidecar;
    Ok(Record::Service(Box::new(PersistedService { definition })))
}

fn check(written: Check, states: &mut BTreeMap<String, State>) -> Result<Record, String> {
    let Check { token, check: About { id, name, notes, service_id }, chk_type } = written;
    let run = chk_type.as_ref().map(CheckDefinition::parse).transpose()?.unwrap_or_default();
    let (status, output) =
        states.remove(&id).map_or((CheckStatus::Critical, String::new()), |state| (state.status, state.output));
    let token = Credential::new(token);
    let definition = CheckDefinition { id, name, notes, service_id, token, ..run };
    Ok(Record::Check(Box::new(PersistedCheck { definition, status, output })))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use lictor_runtime::fs::{MemoryFs, write_whole};

    use super::*;
    use crate::local::journal::{JournalStore, PersistedState};

    const NOW: u64 = 1_798_016_345;

    /// Files written by Consul 1.8.7, with empty check fields removed.
    const FILES: [(&str, &str); 8] = [
        (
            "services/5f474ed76a525bcddc180ee47eeee133",
            r#"{"Token":"secret","Service":{"ID":"api/1","Service":"api","Tags":["a","b"],"Address":"10.1.2.3","TaggedAddresses":
                {"wan":{"Address":"1.2.3.4","Port":5}},"Meta":{"k":"v"},"Port":99,"Weights":{"Passing":7,"Warning":1},
                "EnableTagOverride":true,"Proxy":{"MeshGateway":{},"Expose":{}},"Connect":{},"CreateIndex":0,"ModifyIndex":0},
                "Source":"remote"}"#,
        ),
        (
            "services/a6c73af776a688563b79be09eaa1fbe2",
            r#"{"Token":"secret","Service":{"Kind":"connect-proxy","ID":"api/1-sidecar-proxy","Service":"api-sidecar-proxy",
                "Tags":null,"Address":"","Meta":null,"Port":21000,"Weights":{"Passing":1,"Warning":1},"EnableTagOverride":false,
                "Proxy":{"DestinationServiceName":"api","DestinationServiceID":"api/1","LocalServiceAddress":"127.0.0.1",
                "LocalServicePort":99,"Config":{"x":1},"Upstreams":[{"DestinationType":"service","DestinationName":"db",
                "Datacenter":"","LocalBindPort":9191,"Config":null,"MeshGateway":{}}],"MeshGateway":{},"Expose":{}},"Connect":{},
                "CreateIndex":0,"ModifyIndex":0},"Source":"remote","LocallyRegisteredAsSidecar":true}"#,
        ),
        ("services/bad0", "{"),
        (
            "checks/1dd618f39515bde45d38251a5abd3571",
            r#"{"Check":{"Node":"p1","CheckID":"service:api/1:2","Name":"up","Status":"passing","Notes":"","Output":"",
                "ServiceID":"api/1","ServiceName":"api","ServiceTags":["a","b"],"Type":"http","Definition":{},"CreateIndex":0,
                "ModifyIndex":0},"ChkType":{"CheckID":"","Name":"","Status":"","Notes":"","ScriptArgs":null,
                "HTTP":"http://127.0.0.1:1/","Header":{"A":["b"]},"Interval":30000000000,"Timeout":2000000000,"TTL":0,
                "ProxyHTTP":"","DeregisterCriticalServiceAfter":5400000000000,"OutputMaxSize":0},"Token":"secret",
                "Source":"remote"}"#,
        ),
        (
            "checks/1e7342845e24eb3b5b3554490da1c128",
            r#"{"Check":{"CheckID":"nc","Name":"node","Status":"critical","Notes":"hm","ServiceID":"","ServiceTags":null},
                "ChkType":{"CheckID":"nc","Name":"node","Interval":0,"TTL":72000000000000},"Token":"","Source":"remote"}"#,
        ),
        (
            "checks/e5b8f5ee703685797dee971addc24b9f",
            r#"{"Check":{"CheckID":"_node_maintenance","Name":"Node Maintenance Mode","Status":"critical","Notes":"y",
                "ServiceID":""},"ChkType":null,"Token":"","Source":"local"}"#,
        ),
        (
            "checks/state/1e7342845e24eb3b5b3554490da1c128",
            r#"{"CheckID":"nc","Output":"fine","Status":"passing","Expires":1798088345}"#,
        ),
        ("services/configs", ""),
    ];

    fn taken_over(now: u64) -> (JournalStore, PersistedState) {
        let disk = MemoryFs::new();
        let data = Path::new("/data");
        for directory in ["services", "checks", "checks/state"] {
            disk.create_dir_all(&data.join(directory)).unwrap();
        }
        for (name, text) in FILES {
            write_whole(&disk, &data.join(name), text.as_bytes()).unwrap();
        }
        let store = JournalStore::open(Arc::new(disk), data, "id").unwrap();
        store.inherit(now * 1000).unwrap();
        let persisted = store.load().unwrap();
        (store, persisted)
    }

    #[test]
    fn consul_registrations_are_imported() {
        let (_, persisted) = taken_over(NOW);
        let services: Vec<&ServiceDefinition> = persisted.services.iter().map(|it| &it.definition).collect();
        assert_eq!(services.iter().map(|it| it.id_text()).collect::<Vec<_>>(), ["api/1", "api/1-sidecar-proxy"]);
        assert_eq!((services[0].name.as_str(), services[0].port, &*services[0].token.secret), ("api", 99, "secret"));
        assert!(services[1].locally_registered_as_sidecar && services[1].proxy.upstreams.len() == 1);
        let checks: Vec<_> =
            persisted.checks.iter().map(|it| (it.definition.id_text(), it.status, &*it.output)).collect();
        let critical = CheckStatus::Critical;
        let expected = [
            ("_node_maintenance", critical, ""),
            ("nc", CheckStatus::Passing, "fine"),
            ("service:api/1:2", critical, ""),
        ];
        assert_eq!(checks, expected);
        assert_eq!(
            (persisted.checks[2].definition.kind(), &*persisted.checks[2].definition.service_id),
            ("http", "api/1")
        );
        assert_eq!(persisted.alive, Some(NOW * 1000));
    }

    #[test]
    fn expired_ttl_is_imported_as_critical() {
        let (_, persisted) = taken_over(1_798_088_345);
        assert!(persisted.checks.iter().all(|it| it.status == CheckStatus::Critical));
    }

    #[test]
    fn import_runs_once() {
        let (store, _) = taken_over(NOW);
        store.append(&[Record::ServiceGone("api/1".into())]).unwrap();
        store.inherit(NOW * 1000).unwrap();
        assert_eq!(store.load().unwrap().services.len(), 1);
    }
}
