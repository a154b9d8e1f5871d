//! The saved state, on real files.

use data_encoding::HEXLOWER;
use lictor_rpc::enrollment::LoginStore;
use lictor_rpc::stream::TopicStore;
use lictor_runtime::SystemRng;
use lictor_types::Credential;
use lictor_types::rpc::LoginGrant;
use tempfile::TempDir;

use super::*;

const SECRET: &str = "the private key";

struct Pod {
    config: StateConfig,
    _root: TempDir,
}

impl Pod {
    /// A pod whose first sidecar has started.
    fn new() -> (Self, Arc<SavedState>) {
        let root = tempfile::tempdir().unwrap();
        let mut config = StateConfig::default();
        config.directory = root.path().join("state");
        config.key_files = vec![root.path().join("token"), root.path().join("other")];
        let pod = Self { config, _root: root };
        pod.rotate(0, "first");
        pod.rotate(1, "second");

        let state = pod.restart();
        let grant = LoginGrant {
            token: Credential::new(SECRET),
            chain_pem: String::new(),
            roots_pem: String::new(),
            trust_domain: String::new(),
            datacenter: "dc1".into(),
            servers: Vec::new(),
            default_intention_allow: true,
        };
        state.save_login(&grant, SECRET, None);
        state.write("agent-journal", b"registrations");
        assert!(state.obstacle().unwrap().contains("incomplete"));
        state.mark_started();
        assert_eq!((state.has_resumed(), state.obstacle()), (false, None));
        (pod, state)
    }

    fn rotate(&self, position: usize, content: &str) {
        fs::write(&self.config.key_files[position], content).unwrap();
    }

    fn restart(&self) -> Arc<SavedState> {
        SavedState::open(self.config.clone(), &SystemRng).unwrap()
    }
}

#[test]
fn files_reveal_nothing_and_any_one_key_file_opens_them() {
    let (pod, _) = Pod::new();
    for file in fs::read_dir(&pod.config.directory).unwrap() {
        assert!(!String::from_utf8_lossy(&fs::read(file.unwrap().path()).unwrap()).contains(SECRET));
    }

    for position in [0, 1] {
        pod.rotate(position, "rotated while no sidecar ran");
        assert_eq!(pod.restart().login().unwrap().key_pem, SECRET);
    }

    pod.rotate(0, "another pod's");
    pod.rotate(1, "another pod's");
    let state = pod.restart();
    assert!(!state.has_resumed() && state.names("agent-").is_empty());
}

/// The file has one line for each record: its name and its bytes.
#[test]
fn state_of_version_1_opens() {
    let (pod, state) = Pod::new();
    let web = "web".parse().unwrap();
    let golden = lictor_reference::golden::read("sidecar/golden/state-1.txt", || {
        state.save_leaf(&web, &SavedLeaf { chain_pem: "chain".into(), key_pem: SECRET.into(), root_id: "root".into() });
        state.save_table(&SavedTable { header: vec![1].into(), rows: vec![([10, 0, 0, 1].into(), vec![2].into())] });
        state.save(b"topic", b"value");

        let line =
            |name: String| format!("{name} {}", HEXLOWER.encode(&fs::read(pod.config.directory.join(&name)).unwrap()));
        Vec::from_iter(state.names("").into_iter().map(line)).join("\n")
    });
    for (name, digits) in golden.lines().map(|line| line.split_once(' ').unwrap()) {
        fs::write(pod.config.directory.join(name), HEXLOWER.decode(digits.as_bytes()).unwrap()).unwrap();
    }

    let next = pod.restart();
    assert!(next.has_resumed());
    assert_eq!(next.login().unwrap().grant.token, Credential::new(SECRET));
    assert_eq!(next.leaf(&web).unwrap().root_id, "root");
    assert_eq!(next.table().unwrap().rows, [([10, 0, 0, 1].into(), vec![2].into())]);
    assert_eq!(next.load(), [b"value"]);
}

#[test]
fn record_under_another_name_is_not_read() {
    let (pod, _) = Pod::new();
    fs::copy(pod.config.directory.join("agent-journal"), pod.config.directory.join(STARTED)).unwrap();

    assert!(!pod.restart().has_resumed());
}

#[test]
fn leave_ends_the_login_and_not_the_registrations() {
    let (pod, state) = Pod::new();
    state.mark_left();

    let next = pod.restart();
    assert!(!next.has_resumed() && next.login().is_none());
    assert_eq!(next.read("agent-journal").unwrap(), b"registrations");
}

#[test]
fn failed_write_leaves_no_older_value() {
    let too_large = |_: &Pod, state: &SavedState| state.write("topic-large", &vec![0; BYTES_MAX]);
    let unwritable = |pod: &Pod, _: &SavedState| fs::create_dir(pod.config.directory.join(TEMPORARY)).unwrap();

    for fault in [too_large, unwritable] {
        let (pod, state) = Pod::new();
        fault(&pod, &state);
        state.save_default_intention(false);

        assert!(state.obstacle().unwrap().contains("its state is not saved"));
        let next = pod.restart();
        assert!(!next.has_resumed() && next.login().is_none());
    }
}
