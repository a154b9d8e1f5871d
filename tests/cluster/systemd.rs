//! An agent under systemd, in a unit with `Type=notify`.

use std::os::unix::net::UnixDatagram;

use lictor_tests::process::{START_LIMIT, next_address};

use crate::server;

#[test]
fn agent_notifies_systemd_of_ready_and_stopping() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("notify");
    let systemd = UnixDatagram::bind(&path).expect("a socket");
    systemd.set_read_timeout(Some(START_LIMIT)).expect("a limit");
    let receive = || {
        let mut message = [0; 64];
        let length = systemd.recv(&mut message).expect("a notification in time");
        String::from_utf8_lossy(&message[..length]).into_owned()
    };
    let mut agent = server(directory.path(), "s1", &next_address(), &["-bootstrap-expect=1".to_owned()]);
    agent.variable("NOTIFY_SOCKET", &path.display().to_string());
    agent.start();
    assert_eq!(receive(), "READY=1", "{}", agent.log_tail());
    assert!(agent.terminate().success());
    assert_eq!(receive(), "STOPPING=1");
}
