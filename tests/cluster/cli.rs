//! Every CLI command that calls an agent: exit codes and the output that scripts match on.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use lictor_tests::process::{START_LIMIT, lictor, next_address};
use lictor_tests::{TestCluster, eventually};

/// Twice the time that an agent may take to publish its coordinate.
const COORDINATE_LIMIT: Duration = Duration::from_secs(45);

/// Arguments, expected exit code, and substrings expected on stdout or stderr.
type Line = (&'static str, i32, &'static [&'static str]);

/// Run in order. `@` expands to the test's directory.
const LINES: &[Line] = &[
    ("version", 0, &["Consul v1.21.4"]),
    ("version -format=json", 0, &["\"Version\""]),
    ("keygen", 0, &["="]),
    ("validate @/good.hcl", 0, &["Configuration is valid!"]),
    ("validate @/bad.hcl", 1, &["Config validation failed", "no_such_key"]),
    ("info", 0, &["agent:", "build:", "consul:"]),
    ("members", 0, &["Node", "Address", "Status", "Type", "Build", "Protocol", "DC", "Partition", "Segment", "alive"]),
    ("members -detailed", 0, &["Tags", "role=consul"]),
    ("members -status=left", 2, &[]),
    ("members -format=json", 0, &["\"Name\": \"s1\""]),
    ("catalog datacenters", 0, &["dc1"]),
    ("catalog nodes", 0, &["Node", "ID", "Address", "DC", "s1"]),
    ("catalog nodes -detailed", 0, &["TaggedAddresses", "Meta", "lan="]),
    ("catalog nodes -service=consul", 0, &["s1"]),
    ("catalog nodes -near=_agent", 0, &["s1"]),
    ("catalog services", 0, &["consul"]),
    ("catalog services -tags", 0, &["consul"]),
    ("kv put a/b one", 0, &["Success! Data written to: a/b"]),
    ("kv put -flags=7 a/c two", 0, &["Success! Data written to: a/c"]),
    ("kv get a/b", 0, &["one"]),
    ("kv get -detailed a/c", 0, &["Flags            7", "ModifyIndex"]),
    ("kv get -keys a/", 0, &["a/b", "a/c"]),
    ("kv get -recurse a/", 0, &["a/b:one", "a/c:two"]),
    ("kv get -base64 a/b", 0, &["b25l"]),
    ("kv get nothing", 1, &["Error! No key exists at: nothing"]),
    ("kv put -cas -modify-index=1 a/b x", 1, &["Error! Did not write to a/b: CAS failed"]),
    ("kv export a/", 0, &["\"key\": \"a/b\"", "\"flags\": 7"]),
    ("kv import -prefix=copy/ [{\"key\":\"d\",\"flags\":0,\"value\":\"eA==\"}]", 0, &["Imported: copy/d"]),
    ("kv delete a/b", 0, &["Success! Deleted key: a/b"]),
    ("kv delete -recurse -dry-run a/", 0, &["Would delete"]),
    ("kv delete -recurse a/", 0, &["Success! Deleted keys with prefix: a/"]),
    ("kv put lictor/routes/gateway/edge/header table", 0, &["Success!"]),
    ("kv delete -recurse lictor", 0, &["Success! Deleted keys with prefix: lictor"]),
    ("kv get -recurse lictor/routes/", 0, &["header:table"]),
    ("services register -name=web -port=80", 0, &["Registered service: web"]),
    ("catalog services", 0, &["web"]),
    ("services deregister -id=web", 0, &["Deregistered service: web"]),
    ("maint", 0, &[]),
    ("maint -enable -reason=work", 0, &["Node maintenance is now enabled"]),
    ("maint -disable", 0, &["Node maintenance is now disabled"]),
    ("event -name=deploy v2", 0, &["Event ID: "]),
    ("lock -child-exit-code locks/a exit 3", 2, &["Error running handler: exit status: 3"]),
    ("lock locks/a exit 3", 0, &["Error running handler: exit status: 3"]),
    // Each command must clean up for the next: a semaphore with another limit, then a lock.
    ("lock -child-exit-code -n=2 locks/s exit 0", 0, &[]),
    ("lock -child-exit-code -n=3 locks/s exit 0", 0, &[]),
    ("lock -child-exit-code locks/s exit 0", 0, &[]),
    ("session create -name=job -ttl=30s -lock-delay=1s", 0, &["-"]),
    ("session list", 0, &["ID", "Behavior", "LockDelay", "job", "s1", "release", "30s", "1s", "serfHealth"]),
    ("session node s1", 0, &["job"]),
    ("session list -format=json", 0, &["\"Name\": \"job\""]),
    ("session read adf4238a-882b-9ddc-4a9d-5b6758e4159e", 1, &["No session exists with id"]),
    ("session renew adf4238a-882b-9ddc-4a9d-5b6758e4159e", 1, &["No session exists with id"]),
    ("session destroy adf4238a-882b-9ddc-4a9d-5b6758e4159e", 0, &["destroyed"]),
    ("catalog nodes -format=json", 0, &["\"Node\": \"s1\""]),
    ("operator raft list-peers -format=json", 0, &["\"Leader\": true"]),
    ("info -format=json", 0, &["\"agent\""]),
    ("kv get -format=json locks/a", 1, &["No key exists"]),
    ("config write @/entry.hcl", 0, &["Config entry written: service-defaults/web"]),
    ("config read -kind=service-defaults -name=web", 0, &["\"Protocol\": \"http\""]),
    ("config list -kind=service-defaults", 0, &["web"]),
    ("config delete -kind=service-defaults -name=web", 0, &["Config entry deleted: service-defaults/web"]),
    ("force-leave -wan nobody", 1, &["No node found with name 'nobody.dc1'"]),
    ("watch -type=services", 0, &["\"consul\""]),
    ("watch -type=foo", 1, &["Unsupported watch type: foo"]),
    ("rtt s1 s1", 0, &["rtt: ", "using LAN coordinates"]),
    ("rtt s1 nobody", 1, &["Could not find a coordinate for node \"nobody\""]),
    ("rtt -wan s1.dc1 s1.dc1", 0, &["rtt: ", "using WAN coordinates"]),
    ("keyring -list", 1, &["Keyring is empty (encryption not enabled)"]),
    ("keyring -list -install=x", 1, &["Only a single action is allowed"]),
    (
        "operator raft list-peers",
        0,
        &["Node", "ID", "State", "Voter", "RaftProtocol", "Commit Index", "Trails Leader By"],
    ),
    ("operator raft remove-peer", 1, &["an address or id is required"]),
    ("operator autopilot get-config", 0, &["CleanupDeadServers = true"]),
    ("operator autopilot set-config -max-trailing-logs=300", 0, &["Configuration updated!"]),
    ("operator autopilot state", 0, &["Healthy:", "Failure Tolerance:", "Voters:", "Servers:"]),
    ("operator usage instances", 0, &["Billable Service Instances Total: ", "Connect Services"]),
    ("operator usage instances -billable", 0, &["Billable Services"]),
    ("operator usage instances -connect -all-datacenters", 0, &["Datacenter", "Total"]),
    ("operator usage instances -format=json", 0, &["\"ServiceInstances\""]),
    ("snapshot save @/backup.snap", 0, &["Saved and verified snapshot to index "]),
    ("snapshot inspect @/backup.snap", 0, &["ID", "Index", "Term"]),
    ("snapshot restore @/backup.snap", 0, &["Restored snapshot"]),
    // The target is a directory: the save fails and leaves no temporary file.
    ("snapshot save @", 1, &["Error renaming snapshot file to "]),
    ("snapshot inspect @.unverified", 1, &["Error opening snapshot file: "]),
    ("connect ca get-config", 0, &["Provider"]),
    ("connect expose -ingress-gateway=edge -service=web -port=8080", 0, &["for \"edge\" -> \"web\""]),
    ("connect proxy -sidecar-for=nobody", 1, &["No sidecar proxy registered for nobody"]),
    ("intention create -deny web db", 0, &["Created: web => db (deny)"]),
    ("intention check web db", 1, &["Denied"]),
    ("intention list", 0, &["web", "db"]),
    ("intention get web db", 0, &["web", "db", "deny"]),
    ("intention get ec0181b4-c33c-84bf-8f41-f925bc7f1725", 0, &["web", "db", "deny"]),
    ("intention match db", 0, &["web => db (deny)"]),
    ("intention create -replace -meta=why=test default/web db", 0, &[]),
    ("intention get web db", 0, &["Meta[why]:", "test", "allow"]),
    ("intention delete web db", 0, &["Intention deleted."]),
    ("acl policy list", 1, &["Failed to retrieve the policy list: ", "ACL support disabled"]),
    ("debug -duration=1s -interval=5s -output=@/found", 0, &["Saved debug archive: "]),
    ("debug -http-addr=127.0.0.1:1 -output=@/nothing", 1, &["Error querying target agent: cannot reach"]),
    ("reload", 0, &["Configuration reload triggered"]),
    ("join 127.255.255.254", 1, &["Error"]),
    ("force-leave nobody", 1, &["No node found with name 'nobody'"]),
    ("completion bash", 0, &["_lictor"]),
    ("man @/man", 0, &["Wrote "]),
    ("no-such-verb", 1, &["no-such-verb"]),
    ("leave", 0, &["Graceful leave complete"]),
];

/// Commands run with ACLs enabled, using the bootstrap token.
const LINES_WITH_TOKENS: &[Line] = &[
    ("acl bootstrap", 1, &["ACL bootstrap no longer allowed"]),
    ("acl policy create -name=reader -rules=operator=\"read\"", 0, &["Name:", "reader", "operator=\"read\""]),
    ("acl policy list", 0, &["global-management", "reader"]),
    ("acl policy read -name=reader", 0, &["operator=\"read\""]),
    ("acl policy update -name=reader -description=sees", 0, &["sees", "operator=\"read\""]),
    ("acl role create -name=ops -policy-name=reader", 0, &["ops", "reader"]),
    ("acl role list", 0, &["ops"]),
    ("acl role read -name=ops", 0, &["reader"]),
    ("acl role update -name=ops -description=people", 0, &["people"]),
    ("acl role update -name=ops -append-templated-policy=builtin/node -var=name:n1", 0, &["builtin/node Name: n1"]),
    ("acl role update -name=ops -replace-templated-policy-file=@/template.hcl", 0, &["builtin/service Name: web"]),
    (
        "acl token create -policy-name=reader -accessor=6a1253d2-1785-24fd-91c2-f8e78c745511",
        0,
        &["AccessorID:", "6a1253d2-1785-24fd-91c2-f8e78c745511", "SecretID:", "reader"],
    ),
    ("acl token create -templated-policy-file=@/template.hcl", 0, &["builtin/service Name: web"]),
    ("acl token list", 0, &["6a1253d2-1785-24fd-91c2-f8e78c745511", "Anonymous Token"]),
    ("acl token read -id=6a12", 0, &["reader"]),
    ("acl token read -id=anonymous", 0, &["00000000-0000-0000-0000-000000000002", "Anonymous Token"]),
    ("acl policy read -id=global-management", 0, &["00000000-0000-0000-0000-000000000001"]),
    ("acl token read -self", 0, &["global-management"]),
    ("acl token update -id=6a12 -role-name=ops", 0, &["ops"]),
    ("acl token clone -id=6a12 -description=copy", 0, &["copy"]),
    ("acl token delete -id=6a12", 0, &["deleted successfully"]),
    ("acl set-agent-token dns 00000000-0000-0000-0000-000000000002", 0, &["set successfully"]),
    ("acl templated-policy list", 0, &["builtin/service"]),
    ("acl templated-policy preview -name=builtin/service -var=name:web", 0, &["web-sidecar-proxy"]),
    ("acl templated-policy preview -file=@/template.hcl", 0, &["web-sidecar-proxy"]),
    ("acl auth-method list", 0, &[]),
    ("acl auth-method read -name=none", 1, &["none"]),
    ("acl binding-rule list", 0, &[]),
    ("acl role delete -name=ops", 0, &["deleted successfully"]),
    ("acl policy delete -name=reader", 0, &["deleted successfully"]),
    ("login -method=none -type=jwt -bearer-token-file=@/good.hcl -token-sink-file=@/sink", 1, &["Error logging in"]),
    ("logout", 1, &["Error destroying token"]),
];

fn run(line: &str, directory: &Path, address: &str, token: &str) -> (Option<i32>, String) {
    let directory = directory.display().to_string();
    let output = Command::new(lictor())
        .args(line.split(' ').map(|argument| argument.replace('@', &directory)))
        .env("CONSUL_HTTP_ADDR", format!("{address}:8500"))
        .env("CONSUL_HTTP_TOKEN", token)
        .output()
        .expect("lictor starts");
    let printed = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&printed).into_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_return_expected_exit_codes_and_output() {
    let cluster = TestCluster::start(1).await;
    let (directory, address) = (cluster.directory.path(), &cluster.servers[0].address);
    eventually("the server publishes its coordinate", COORDINATE_LIMIT, || async {
        let (code, printed) = run("rtt s1 s1", directory, address, "");
        if code == Some(0) { Ok(()) } else { Err(printed) }
    })
    .await;
    assert_commands(LINES, directory, address, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acl_commands_return_expected_exit_codes_and_output() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let acl = "-hcl=acl { enabled = true default_policy = \"deny\" }".to_owned();
    let mut agent = crate::server(directory.path(), "s1", &next_address(), &["-bootstrap-expect=1".to_owned(), acl]);
    agent.start();
    let first = eventually("the first token", START_LIMIT, || async {
        let (code, printed) = run("acl bootstrap", directory.path(), &agent.address, "");
        let secret = printed.lines().find_map(|line| line.strip_prefix("SecretID:")).map(|it| it.trim().to_owned());
        secret.filter(|_| code == Some(0)).ok_or(printed)
    })
    .await;
    assert_commands(LINES_WITH_TOKENS, directory.path(), &agent.address, &first);
}

fn assert_commands(lines: &[Line], directory: &Path, address: &str, token: &str) {
    let file = |name: &str, text: &str| std::fs::write(directory.join(name), text).expect("a file");
    file("good.hcl", "data_dir = \"/d\"\nbind_addr = \"127.0.0.1\"\n");
    file("bad.hcl", "data_dir = \"/d\"\nno_such_key = 1\n");
    file("entry.hcl", "Kind = \"service-defaults\"\nName = \"web\"\nProtocol = \"http\"\n");
    file("template.hcl", "TemplatedPolicy \"builtin/service\" { Name = \"web\" }\n");
    let mut wrong = Vec::new();
    for (line, code, fragments) in lines {
        let (ended, printed) = run(line, directory, address, token);
        let missing: Vec<&&str> = fragments.iter().filter(|fragment| !printed.contains(**fragment)).collect();
        if ended != Some(*code) || !missing.is_empty() {
            wrong.push(format!("`{line}` exited with {ended:?} and not {code}, without {missing:?}:\n{printed}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
