//! Logs and snapshots written by release 0.1.0. Later releases must decode them, and replaying each log must produce
//! the snapshot next to it.
//!
//! The logs cover every command variant and the snapshots cover every section. Add a folder when you add either.
//! `LICTOR_BLESS=1` writes a folder's files once and never overwrites them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Once;

use lictor_state::{Store, section_name};
use lictor_types::archive::{RestoreCommit, RestorePart};
use lictor_types::command::ClusterIdentity;
use lictor_types::{Command, Envelope, encoding};
use minicbor::bytes::ByteVec;
use minicbor::{Decoder, Encoder};

use super::Runner;

/// An encoded log and the state it produced.
type Written = (Vec<ByteVec>, Store);

/// A golden folder and its generator.
type Folder = (&'static str, fn() -> Written);

/// All golden folders.
const FOLDERS: [Folder; 10] = [
    ("release-0.1.0", write),
    ("release-0.1.0-access", write_access),
    ("service-release", write_service_release),
    ("peering", super::peering::write),
    ("issuer", super::issuer::write),
    ("history", super::history::write),
    ("history-details", super::history::write_details),
    ("written-ca-config", super::issuer::write_ca_config),
    ("extended-reply", super::issuer::write_with_request_id),
    (REAPED_PREFIXES, write_reaped_prefixes),
];

/// Its log starts after the servers have turned that feature on.
const REAPED_PREFIXES: &str = "reaped-prefixes";

/// An upper bound on command and section numbers.
const NUMBERS: u32 = 1_000;

/// Covers ACLs, CA rotation and the sections that the first log leaves empty.
const ACCESS: &str = r#"
time 1767225600
set old/key 1
delete old/key
register {"Node":"n1","Address":"10.0.0.1","Service":{"Service":"db","Port":5432,"Connect":{"Native":true}}}
register {"Node":"n1","Address":"10.0.0.1","Service":{"Service":"web","Port":80,"Connect":{"Native":true}}}
deregister n1 service=db
make policy p1 name=readers rights=key:app/*:read,service:web:write
make policy p3 name=elsewhere rights=key:app/*:write datacenters=dc1
make policy p2 name=dropped
remove policy p2
make role r1 name=team policies=readers services=web
make method m1
make rule b1 method=m1 name=web
make token t1 roles=team
make token t2 services=db method=m1
change token t1 policies=readers,elsewhere roles=team
remove token t2
bootstrap root
ca-create one
ca-replace two follows=one retired=one
time 1767226600
set app/a 1
"#;

/// The scripts that run before and after the first restore.
const BEGINNING: &str = r#"
time 1767225600
set before/restore 1
"#;
const LINES: &str = r#"
time 1767225700
set app/a one flags=7
set app/b two
set app/a uno cas=7
set app/gone 1
delete app/gone
set tree/x 1
delete-tree tree/
ca-create one
ca-configure leaf=3600 csr=20
claim web for team-a
register {"Node":"n1","ID":"11111111-2222-3333-4444-555555555555","Address":"10.0.0.1","TaggedAddresses":{"lan":"10.0.0.1"},"NodeMeta":{"rack":"a"},"Locality":{"Region":"r","Zone":"z"},"Service":{"ID":"web1","Service":"web","Port":80,"Tags":["v1"],"Meta":{"v":"1"},"Weights":{"Passing":3,"Warning":1}},"Check":{"CheckID":"web","Name":"web","ServiceID":"web1","Status":"passing","Output":"ok","Definition":{"HTTP":"http://10.0.0.1/","Interval":"10s"}}}
register {"Node":"n1","Address":"10.0.0.1","Check":{"CheckID":"mood","Name":"mood","Status":"warning"},"SkipNodeUpdate":true}
register {"Node":"n2","Address":"10.0.0.2","Service":{"Service":"db","Port":5432,"Connect":{"Native":true}}}
register {"Node":"n2","Address":"10.0.0.2","Service":{"Service":"web-proxy","Kind":"connect-proxy","Port":20000,"Proxy":{"DestinationServiceName":"web","Upstreams":[{"DestinationName":"db","LocalBindPort":9191}]}}}
register {"Node":"n3","Address":"10.0.0.3","Service":{"Service":"gone"}}
deregister n3 service=gone
place n1 1
place n2 5
config {"Kind":"proxy-defaults","Config":{"protocol":"http"},"MeshGateway":{"Mode":"local"}}
config {"Kind":"service-defaults","Name":"web","Protocol":"http","Meta":{"team":"a"}}
config {"Kind":"service-resolver","Name":"web","DefaultSubset":"v1","ConnectTimeout":"15s","Subsets":{"v1":{"Filter":"Service.Meta.v == 1"}}}
config {"Kind":"service-splitter","Name":"web","Splits":[{"Weight":100,"ServiceSubset":"v1"}]}
config {"Kind":"terminating-gateway","Name":"tgw","Services":[{"Name":"legacy"},{"Name":"*"}]}
config {"Kind":"service-defaults","Name":"out","Destination":{"Addresses":["10.9.9.9"],"Port":443}}
config {"Kind":"service-defaults","Name":"dropped","Protocol":"tcp"}
unconfig service-defaults dropped
virtual-ips web are=10.1.2.3
allow web to db
deny * to db
allow web to gone
forget web to gone
set-entry {"Kind":"service-intentions","Name":"api","Sources":[{"Name":"web","Action":"allow","Description":"why"}],"Meta":{"a":"b"}}
set-entry {"Name":"short","Sources":[{"Name":"web","Action":"deny"}]}
delete-entry short
create-query {"ID":"33333333-0000-4000-8000-000000000001","Name":"all","Service":{"Service":"web","Tags":["v1"],"Failover":{"NearestN":2,"Datacenters":["dc2"]}},"DNS":{"TTL":"10s"}}
create-query {"ID":"33333333-0000-4000-8000-000000000002","Name":"short","Service":{"Service":"db"}}
update-query {"ID":"33333333-0000-4000-8000-000000000001","Name":"all","Service":{"Service":"web","OnlyPassing":true}}
delete-query 33333333-0000-4000-8000-000000000002
set-autopilot quorum=3 keep-dead
token web services=web secret=web-secret expires=1999999999
token boss management
token brief services=db
delete-token brief
join-token open services=web reusable expires=1999999999
join-token once services=db expires=1999999999
use-join-token once
login pod-token as pod-1 named id=44444444-0000-4000-8000-000000000001 expires=1999999999
renew pod-1 expires=1999999998
create-session s-held ttl=30s delay=15 checks=mood
create-session s-delayed delay=60 ttl=40s
create-session s-deletes deletes
create-session s-short ttl=2s least=1
create-session s-destroyed
destroy s-destroyed
lock locks/held holder session=s-held
lock locks/delayed holder session=s-delayed
lock locks/freed holder session=s-held
unlock locks/freed nobody session=s-held
expire s-delayed s-short
lock locks/deleted holder session=s-deletes
txn set app/c 3 ; lock locks/second holder session=s-held ; service-set n1 late port=81 ; health-set n1 late status=critical service=late ; node-set n4 10.0.0.4
txn set app/never 1 ; check-not-exists app/a
as web-secret
register {"Node":"n2","Service":{"ID":"web2","Service":"web","Port":80},"SkipNodeUpdate":true}
as system
request 77
set app/once 1
request 77
set app/once 1
"#;

fn golden(folder: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("golden").join(folder)
}

/// Writes missing folders if `LICTOR_BLESS` is set.
fn bless() {
    let missing = FOLDERS.iter().filter(|(folder, _)| !golden(folder).exists());
    for (folder, write) in missing.filter(|_| std::env::var_os("LICTOR_BLESS").is_some()) {
        let (log, store) = write();
        std::fs::create_dir_all(golden(folder)).unwrap();
        std::fs::write(golden(folder).join("log.cbor"), encoding::encode(&log)).unwrap();
        std::fs::write(golden(folder).join("snapshot.cbor"), store.snapshot()).unwrap();
    }
}

fn read(folder: &str, name: &str) -> Vec<u8> {
    static BLESSED: Once = Once::new();
    BLESSED.call_once(bless);
    std::fs::read(golden(folder).join(name)).expect("a golden file")
}

fn read_log(folder: &str) -> Vec<ByteVec> {
    encoding::decode(&read(folder, "log.cbor")).unwrap()
}

fn part(id: u8, bytes: Vec<u8>) -> Command {
    Command::RestorePart(RestorePart { id: [id; 16], sequence: 0, bytes, continues: false })
}

/// Runs each line and returns it with its output.
fn lines(runner: &mut Runner, text: &str) -> Vec<String> {
    let run_line =
        |line: &str| runner.line(line).into_iter().map(|result| format!("{line}\n    {result}")).collect::<Vec<_>>();
    text.lines().filter(|line| !line.is_empty()).flat_map(run_line).collect()
}

fn written(runner: Runner, output: &[String]) -> Written {
    println!("{}", output.join("\n"));
    let store = Store::clone(&runner.published.load());
    (runner.log.into_iter().map(Into::into).collect(), store)
}

/// The first log as release 0.1.0 wrote it.
fn write() -> Written {
    let mut runner = Runner::default();
    let mut output = lines(&mut runner, BEGINNING);
    let other = runner.published.load().snapshot();
    let identity =
        ClusterIdentity { cluster_id: "55555555-0000-4000-8000-000000000001".into(), seal_key_id: "k".into() };
    for command in [
        part(1, other.clone()),
        Command::RestoreCommit(RestoreCommit { id: [1; 16], parts: 1 }),
        Command::ClusterInitialize(identity),
        Command::ServerRemoved("gone".into()),
    ] {
        output.extend(runner.apply(command));
    }
    output.extend(lines(&mut runner, LINES));
    for command in [part(2, other.clone()), Command::RestoreAbort([2; 16]), Command::StateCompare, part(3, other)] {
        output.extend(runner.apply(command));
    }
    written(runner, &output)
}

fn write_access() -> Written {
    let mut runner = Runner::default();
    let output = lines(&mut runner, ACCESS);
    written(runner, &output)
}

/// The one command that is newer than release 0.1.0.
fn write_service_release() -> Written {
    let mut runner = Runner::default();
    let output = lines(&mut runner, "claim web for shop\nclaim db for shop\nrelease-claim web for shop");
    written(runner, &output)
}

fn write_reaped_prefixes() -> Written {
    let mut runner = Runner::default();
    runner.published.replace(initial_store(REAPED_PREFIXES));

    let script = "time 1767225600\nset app/kept 1\nset app/gone 1\ndelete app/gone\ntime 1767229200\nset other 1";
    let output = lines(&mut runner, script);
    written(runner, &output)
}

fn initial_store(folder: &str) -> Store {
    let mut store = Store::new();
    if folder == REAPED_PREFIXES {
        store.begin_reaped_prefixes();
    }
    store
}

#[test]
fn logs_of_release_0_1_0_replay_to_their_snapshots() {
    for (folder, _) in FOLDERS {
        let mut store = initial_store(folder);
        for entry in read_log(folder) {
            match encoding::decode(&entry) {
                Ok(envelope) => store.apply_stamped(&envelope, encoding::decode_extra(&entry)),
                Err(_) => store.apply_extended(&encoding::decode(&entry).unwrap()),
            };
        }
        let restored = Store::restore(&read(folder, "snapshot.cbor")).unwrap();
        assert_eq!(restored.index(), store.index(), "{folder}");
        // The snapshots differ in the wording of cached errors.
        assert_eq!(restored.hash(), store.hash(), "{folder}");
        assert_eq!(restored.for_archive().snapshot(), store.for_archive().snapshot(), "{folder}");
    }
}

/// A command's variant number in the log.
fn kind(command: &Command) -> u32 {
    let bytes = encoding::encode(command);
    let mut decoder = Decoder::new(&bytes);
    decoder.array().unwrap();
    decoder.u32().unwrap()
}

/// The non-empty sections of a snapshot.
fn sections(snapshot: &[u8]) -> Vec<u32> {
    let mut decoder = Decoder::new(snapshot);
    let count = decoder.map().unwrap().unwrap();
    let section = |_| {
        let (number, begin) = (decoder.u32().unwrap(), decoder.position());
        decoder.skip().unwrap();
        // An empty array, null, and 0.
        let is_empty = [[0x80], [0xf6], [0x00]].iter().any(|empty| snapshot[begin..decoder.position()] == *empty);
        (!is_empty).then_some(number)
    };
    (0..count).filter_map(section).collect()
}

#[test]
fn golden_files_cover_every_command_and_section() {
    // A known variant fails with end of input after its number.
    let is_kind = |number: &u32| {
        let mut command = Encoder::new(Vec::new());
        command.array(2).unwrap().u32(*number).unwrap();
        minicbor::decode::<Command>(command.writer()).is_err_and(|error| error.is_end_of_input())
    };
    // An unknown section accepts any value, and no known section accepts a float.
    let is_section = |number: &u32| {
        let mut snapshot = Encoder::new(Vec::new());
        snapshot.map(1).unwrap().u32(*number).unwrap().f32(0.5).unwrap();
        Store::restore(snapshot.writer()).is_err()
    };
    let folders = || FOLDERS.iter().map(|(folder, _)| *folder);
    let envelopes = folders().flat_map(read_log).filter_map(|entry| encoding::decode::<Envelope>(&entry).ok());
    let kinds: BTreeSet<u32> = envelopes.map(|envelope| kind(&envelope.command)).collect();
    let with_rows: BTreeSet<u32> = folders().flat_map(|folder| sections(&read(folder, "snapshot.cbor"))).collect();
    assert_eq!(
        (0..NUMBERS).filter(is_kind).collect::<BTreeSet<_>>(),
        kinds,
        "kinds of commands, and those in the logs"
    );
    assert_eq!((0..NUMBERS).filter(is_section).collect::<BTreeSet<_>>(), with_rows, "sections, and those with rows");
    assert!(with_rows.iter().all(|section| section_name(*section).is_some()), "a section has a name for people");
}

/// Restores a golden snapshot, runs `lines` and returns their output.
fn output_after_restore(folder: &str, lines: &[&str]) -> Vec<String> {
    let store = Store::restore(&read(folder, "snapshot.cbor")).unwrap();
    let mut runner = Runner { time: 1_767_225_701_000, requests: 5_000, ..Runner::default() };
    runner.published.replace(store);
    let outputs = lines.iter().map(|line| (line, runner.line(line)));
    outputs
        .filter(|(_, output)| !output.is_empty())
        .map(|(line, output)| format!("{line}: {}", output.join(" / ")))
        .collect()
}

/// Locks, lock-delays, ACLs and queries still work on the snapshots of release 0.1.0.
#[test]
fn server_resumes_from_snapshots_of_release_0_1_0() {
    let lines = [
        "get app/a",
        "create-session fresh",
        "lock locks/delayed mine session=fresh",
        "lock locks/held mine session=fresh",
        "lock locks/freed mine session=fresh",
        "session s-held",
        "virtual web",
        "virtual db",
        "query 33333333-0000-4000-8000-000000000001",
        "config-entry service-defaults web",
        "health web",
        "coordinates",
        "autopilot",
        "entry db",
        "ca-settings",
    ];
    assert_eq!(output_after_restore("release-0.1.0", &lines), EXPECTED.trim().lines().collect::<Vec<_>>());
    let lines = [
        "as t1",
        "get app/a",
        "set app/a 2",
        "as root",
        "acl policy",
        "acl role",
        "acl token",
        "acl method",
        "acl rule",
        "as system",
        "bootstrap another",
        "roots",
    ];
    assert_eq!(output_after_restore("release-0.1.0-access", &lines), EXPECTED_ACL.trim().lines().collect::<Vec<_>>());
    let removed = Store::restore(&read("release-0.1.0", "snapshot.cbor")).unwrap();
    assert!(removed.is_removed_server("gone"));
}

const EXPECTED_ACL: &str = r#"
get app/a: [21] app/a = 1 @21/21
set app/a 2: denied: Permission denied: token with AccessorID 'accessor-of-t1' lacks permission 'key:write' on "app/a"
acl policy: [18] 00000000-0000-0000-0000-000000000001 global-management @1/1 /     00000000-0000-0000-0000-000000000002 builtin/global-read-only @1/1 /     p1 readers @7/7 /     p3 elsewhere @8/8
acl role: [18] r1 team policies=readers @11/11
acl token: [18] accessor-of-root <sealed> policies=global-management @18/18 /     accessor-of-t1 <sealed> policies=readers,elsewhere roles=team @14/16
acl method: [18] m1 jwt with its config @12/12
acl rule: [18] b1 of m1: service web @13/13
bootstrap another: @22 refused 403: Permission denied: ACL bootstrap no longer allowed (reset index: 18)
roots: [20] two one
"#;

const EXPECTED: &str = r#"
get app/a: [9] app/a = uno @7/9
create-session fresh: @75 applied
lock locks/delayed mine session=fresh: @76 not applied
lock locks/held mine session=fresh: @77 not applied
lock locks/freed mine session=fresh: @78 applied
session s-held: [55] s-held on n1 checks=mood ttl=30s delay=15s @55/55
virtual web: [33] web 240.0.0.2 manual=10.1.2.3 @20/33
virtual db: [19] db 240.0.0.1 manual= @19/19
query 33333333-0000-4000-8000-000000000001: [44] 33333333-0000-4000-8000-000000000001 "all" for web tags= @41/43
config-entry service-defaults web: [26] service-defaults/web {"Expose":{},"MeshGateway":{},"Protocol":"http","TransparentProxy":{}} @26/26
health web: [69] n1 web1 (web) :80 tags=v1 @17/17 checks: mood=warning, web=passing /     n2 web2 (web) :80 tags= @69/69 checks: 
coordinates: [24] n1 [0.001, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0] /     n2 [0.005, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0]
autopilot: [45] cleanup false contact 200 trailing 250 quorum 3 stabilization 10000 create 45 modify 45
entry db: [35] db: web Allow (9), * Deny (8) @34/35
ca-settings: [15] leaf=3600s csr=20/s @15
"#;
