//! `sample`: the workloads that tests and the examples put behind sidecars. `USAGE` lists its behaviours.
//!
//! The workloads are unaware of Lictor and speak plain HTTP or TCP. They handle SIGTERM and SIGINT explicitly, because
//! PID 1 of a container has no default action for either.

mod arguments;
mod client;
mod http;
mod observe;
mod servers;
mod witness;
mod writer;

use std::{
    env, io,
    net::TcpListener,
    num::NonZeroU32,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use arguments::Arguments;
use client::{Load, Target};
use http::Reply;
use servers::Server;
use tokio::signal::unix::{SignalKind, signal};

/// The pause between the calls of `client`.
const CLIENT_INTERVAL: Duration = Duration::from_secs(2);
const USAGE: &str = "usage: sample api PORT
       sample web PORT --api IP:PORT
       sample shop PORT --name NAME [--call URL]...
       sample db PORT
       sample writer PORT --agent http://IP:PORT [--token-env NAME] [--prefix KEY/] [--writers N]
       sample witness PORT
       sample observe CALL [--call CALL]...
       sample get URL [--method METHOD] [--data TEXT]
       sample client URL
       sample load URL [--rate PER-SECOND] [--count N] [--reuse REQUESTS-PER-CONNECTION]
servers also take: [--listen IP] [--warm-up SECONDS] [--linger SECONDS]";

fn main() -> ExitCode {
    run().unwrap_or_else(|message| {
        eprintln!("sample: {message}\n{USAGE}");
        ExitCode::from(2)
    })
}

fn run() -> Result<ExitCode, String> {
    let arguments = Arguments::parse(env::args().skip(1))?;
    match arguments.behaviour.as_str() {
        "get" => return get(&arguments),
        "client" => client(arguments.subject.parse()?)?,
        "load" => load(&arguments)?,
        "witness" => witness::run(arguments.listen()?.port())?,
        "observe" => observe::run(arguments.all("--call").chain([arguments.subject.as_str()])),
        _ => serve(&arguments, server(&arguments)?)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Makes one call. Exits with 1 if it fails.
fn get(arguments: &Arguments) -> Result<ExitCode, String> {
    let data = arguments.flag("--data");
    let method = arguments.flag("--method").unwrap_or(if data.is_some() { "POST" } else { "GET" });
    let outcome = arguments.subject.parse::<Target>()?.call(method, data.unwrap_or_default());
    let code = if outcome.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    println!("{}", outcome.unwrap_or_else(|reason| format!("FAILED: {reason}")));
    Ok(code)
}

/// Calls its target forever and listens on no port.
fn client(target: Target) -> Result<(), String> {
    thread::spawn(move || {
        loop {
            println!("{}", target.call("GET", "").unwrap_or_else(|reason| format!("FAILED: {reason}")));
            thread::sleep(CLIENT_INTERVAL);
        }
    });
    wait_for_signal()
}

fn load(arguments: &Arguments) -> Result<(), String> {
    static STOP: AtomicBool = AtomicBool::new(false);
    let number = |name, default| arguments.parsed(name, default).map(NonZeroU32::get);
    let (rate, reuse) = (number("--rate", NonZeroU32::MIN)?, number("--reuse", NonZeroU32::MIN)?);
    let load = Load { target: arguments.subject.parse()?, rate, reuse, count: number("--count", NonZeroU32::MAX)? };
    thread::spawn(|| STOP.store(wait_for_signal().is_ok(), Ordering::Relaxed));
    println!("{}", load.run(&STOP));
    Ok(())
}

fn server(arguments: &Arguments) -> Result<Server, String> {
    let warm_up = Duration::from_secs(arguments.parsed("--warm-up", 0)?);
    Ok(match arguments.behaviour.as_str() {
        "api" => servers::http(warm_up, servers::api),
        "web" => {
            let upstream = arguments.address("--api")?;
            servers::http(warm_up, move |request| servers::web(&request, upstream))
        }
        "shop" => {
            let name = arguments.flag("--name").ok_or("--name is missing")?.to_owned();
            let dependencies: Vec<Target> = arguments.all("--call").map(str::parse).collect::<Result<_, _>>()?;
            servers::http(warm_up, move |request| servers::shop(&request, &name, &dependencies))
        }
        "db" => Arc::new(servers::db),
        "writer" => {
            let token = arguments.flag("--token-env");
            let token = token.map(|name| env::var(name).map_err(|_| format!("the environment has no {name}")));
            writer::start(writer::Settings {
                agent: arguments.address("--agent")?,
                token: token.transpose()?,
                prefix: arguments.flag("--prefix").unwrap_or("sample/").to_owned(),
                writers: arguments.parsed("--writers", 4)?,
            });
            servers::http(warm_up, |_| Reply::text(200, format!("writer on {}\n", servers::pod())))
        }
        other => return Err(format!("there is no behaviour {other:?}")),
    })
}

/// Serves until a signal, and for `--linger` after it. Open connections are not drained.
fn serve(arguments: &Arguments, server: Server) -> Result<(), String> {
    let (listen, linger) = (arguments.listen()?, Duration::from_secs(arguments.parsed("--linger", 0)?));
    let listener = TcpListener::bind(listen).map_err(|error| format!("cannot listen on {listen}: {error}"))?;
    let address = listener.local_addr().map_err(|error| error.to_string())?;
    println!("{} listens on {address}", arguments.behaviour);
    thread::spawn(move || servers::accept(&listener, &server));
    wait_for_signal()?;
    thread::sleep(linger);
    Ok(())
}

/// Waits for SIGTERM or SIGINT.
fn wait_for_signal() -> Result<(), String> {
    let wait = async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        tokio::select! {
            _ = terminate.recv() => io::Result::Ok(()),
            _ = interrupt.recv() => Ok(()),
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.and_then(|runtime| runtime.block_on(wait)).map_err(|error| format!("cannot watch for signals: {error}"))
}
