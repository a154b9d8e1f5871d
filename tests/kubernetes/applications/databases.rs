//! PostgreSQL, which trusts local clients, and MariaDB, which counts connections that close before the handshake.

use serde_json::{Value, json};

use super::{
    SHOP, allow_shopper,
    packages::{self, MARIADB, POSTGRESQL},
    require_parts, service,
};
use crate::{
    Fixture,
    harness::{Harness, Outcome, Process},
    seconds,
};

/// Like the official image: `initdb` trusts the Unix socket, 127.0.0.1 and ::1, and one more line covers the rest.
pub(crate) const POSTGRESQL_SCRIPT: &str = "PATH=/usr/lib/postgresql/15/bin PGDATA=/data/store; export PATH PGDATA
    echo right >/data/password
    initdb --username=postgres --pwfile=/data/password --no-sync --no-instructions
    echo 'host all all all scram-sha-256' >>$PGDATA/pg_hba.conf
    exec postgres -c listen_addresses='*' -c unix_socket_directories=/data";
/// Without accounts the server needs no installation. The handshake is the same.
const MARIADB_SCRIPT: &str = "exec /usr/sbin/mariadbd --no-defaults --datadir=/data --tmpdir=/data --socket=/data/socket \
    --skip-grant-tables --skip-name-resolve --skip-innodb --default-storage-engine=Aria --log-warnings=2";
/// Long enough for several rounds of the sidecar's health checks.
const MARIADB_UPTIME_SECONDS: u32 = 12;

pub(crate) fn postgresql_rejects_a_wrong_password(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    harness.with_objects(postgresql_objects(harness)?, || check_postgresql(harness))
}

pub(super) fn postgresql_objects(harness: &Harness) -> Outcome<Vec<Value>> {
    let pod = packages::pod("postgres", POSTGRESQL.container(harness, POSTGRESQL_SCRIPT)?);
    Ok(vec![service("postgres", &[("postgresql", 5432, 5432)]), allow_shopper("postgres"), pod])
}

pub(super) fn check_postgresql(harness: &Harness) -> Outcome {
    let log_in = |from: &Process, host: &str, password: &str| {
        let server = format!("host={host} user=postgres password={password} connect_timeout=5");
        let query = "select 'client ' || host(inet_client_addr())";
        POSTGRESQL.client(harness, from, &["usr/lib/postgresql/15/bin/psql", "-XwAt", "-c", query, &server])
    };
    let (shopper, host) = (harness.shopper()?, format!("postgres.{SHOP}"));
    let client =
        harness.eventually("the right password to log in", seconds(60), || log_in(&shopper, &host, "right"))?;
    match log_in(&shopper, &host, "wrong") {
        Ok(output) => return Err(format!("a wrong password logged in as the superuser: {output}")),
        Err(error) => require_parts("the error of psql", &error, &["password authentication failed"])?,
    }
    // The control: this server does trust 127.0.0.1.
    log_in(&harness.process_of(SHOP, "postgres")?, "127.0.0.1", "wrong")?;
    harness.log(&format!("summary: PostgreSQL rejected a wrong password of the mesh {}", client.trim()));
    Ok(())
}

/// The pod has a readiness probe of its own, so its sidecar has no reason to connect.
pub(crate) fn mariadb_logs_no_aborted_connection(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let mut container = MARIADB.container(harness, MARIADB_SCRIPT)?;
    let probe = ["mariadb", "--socket=/data/socket", "--execute=select 1"];
    container["readinessProbe"] = json!({"exec": {"command": probe}, "periodSeconds": 2, "timeoutSeconds": 10});
    let objects = vec![
        service("mariadb", &[("mysql", 3306, 3306)]),
        allow_shopper("mariadb"),
        packages::pod("mariadb", container),
    ];
    harness.with_objects(objects, || {
        let (shopper, host) = (harness.shopper()?, format!("--host=mariadb.{SHOP}"));
        let status = |name: &str| {
            let query =
                format!("select variable_value from information_schema.global_status where variable_name = '{name}'");
            let output =
                MARIADB.client(harness, &shopper, &["usr/bin/mariadb", "--no-defaults", &host, "-Ne", &query])?;
            output.trim().parse::<u32>().map_err(|_| format!("{name} is {output:?}"))
        };
        let log = || harness.kubectl(&["logs", "-n", SHOP, "mariadb", "-c", "server"]);
        harness.eventually("MariaDB to have run for a while", seconds(60), || match status("UPTIME")? {
            uptime if uptime >= MARIADB_UPTIME_SECONDS => Ok(()),
            uptime => Err(format!("its uptime is {uptime} s")),
        })?;
        let (aborted, lines) = (status("ABORTED_CONNECTS")?, log()?);
        if aborted > 0 || lines.contains("Aborted connection") {
            return Err(format!("MariaDB counts {aborted} aborted connections; its log:\n{lines}"));
        }
        // The control: this server does log a connection that closes before the handshake.
        let server = harness.process_of(SHOP, "mariadb")?;
        harness.run_in_pod(&server, seconds(10), &["bash", "-c", ": </dev/tcp/127.0.0.1/3306"])?;
        harness.eventually("MariaDB to log a bare connection", seconds(10), || {
            require_parts("the log", &log()?, &["Aborted connection"])
        })
    })
}
