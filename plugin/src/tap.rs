//! `tap` and `top`: the live calls of some proxies. `kubectl lictor` and `lictor` differ only in how they reach them.
//!
//! Invariant
//! - A proxy is not trusted: its lines are limited in size, and what it sends is escaped before it is printed.

mod flags;
mod line;
pub(crate) mod pods;
mod session;
mod top;

pub(crate) use line::escape;

use std::io::{self, IsTerminal, Write};
use std::pin::pin;
use std::time::Duration;

use lictor_runtime::{Clock, SystemClock};
use tokio::time::{Instant, interval, sleep};

use crate::{Error, Note, Report, Result};
pub use flags::{CommonFlags, TapFlags, TopFlags};
use session::Sessions;
pub use session::{SOURCES_MAX, Source};
use top::Top;

/// How long `top` collects calls if it prints only one table.
const TOP_DURATION: Duration = Duration::from_secs(10);
const REDRAW_INTERVAL: Duration = Duration::from_secs(1);
/// Moves the cursor to the top left corner, and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[J";

/// Prints each matching call of `sources` to standard output.
///
/// # Errors
/// No proxy accepts a session, all have ended theirs, or the output cannot be written.
pub async fn tap(sources: Vec<Source<'_>>, flags: &TapFlags, note: Note) -> Result<Report> {
    print_calls(sources, flags, note, &mut io::stdout()).await.map(|()| Report::default())
}

/// Aggregates the matching calls of `sources`. A terminal shows the table while it grows.
///
/// # Errors
/// As for [`tap`].
pub async fn top(sources: Vec<Source<'_>>, flags: &TopFlags, note: Note) -> Result<Report> {
    let is_live = !flags.common.is_json() && io::stdout().is_terminal();
    let mut sessions = Sessions::open(sources, &flags.common.filter(), note).await?;
    let (began, mut top, mut redraws) = (Instant::now(), Top::default(), interval(REDRAW_INTERVAL));
    let mut expired = pin!(expiry(flags.common.duration.or((!is_live).then_some(TOP_DURATION))));
    let mut interrupted = pin!(tokio::signal::ctrl_c());
    let code = loop {
        tokio::select! {
            () = &mut expired => break 0,
            _ = &mut interrupted => break 0,
            next = sessions.next() => match next {
                Ok((_, mut call)) => {
                    flags.common.shorten_names(&mut call);
                    top.add(&call);
                }
                Err(error) => {
                    note(&error.to_string());
                    break 1;
                }
            },
            _ = redraws.tick(), if is_live => {
                write(&mut io::stdout(), &format!("{CLEAR}{}\n", top.text(flags, began.elapsed(), sessions.dropped)))?;
            }
        }
    };
    if is_live {
        write(&mut io::stdout(), CLEAR)?;
    }
    let render = if flags.common.is_json() { Top::json } else { Top::text };
    Ok(Report::text(render(&top, flags, began.elapsed(), sessions.dropped)).with_code(code))
}

async fn print_calls(sources: Vec<Source<'_>>, flags: &TapFlags, note: Note, out: &mut dyn Write) -> Result<()> {
    let mut sessions = Sessions::open(sources, &flags.common.filter(), note).await?;
    let mut expired = pin!(expiry(flags.common.duration));
    let format = if flags.common.is_json() { line::json } else { line::text };
    for _ in 0..flags.count.unwrap_or(u64::MAX) {
        let (proxy, mut call) = tokio::select! {
            biased;
            () = &mut expired => break,
            next = sessions.next() => next?,
        };
        flags.common.shorten_names(&mut call);
        let proxy = flags.common.proxy_name(&proxy);
        if !write(out, &format!("{}\n", format(SystemClock.now(), &proxy, &call)))? {
            break;
        }
    }
    Ok(())
}

async fn expiry(duration: Option<Duration>) {
    match duration {
        Some(duration) => sleep(duration).await,
        None => std::future::pending().await,
    }
}

/// Returns false if the reader has closed the pipe, as `head` does.
fn write(out: &mut dyn Write, text: &str) -> Result<bool> {
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        written => written.map(|()| true).map_err(Error::during("write the output")),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use lictor_proxy::telemetry::{Metrics, Rejection};
    use lictor_runtime::Stream;
    use lictor_types::traffic::{Direction, Edge};
    use serde_json::Value;
    use tokio::io::{AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    #[derive(Parser)]
    struct Arguments {
        #[command(flatten)]
        flags: TapFlags,
    }

    fn source(name: &str) -> (Source<'static>, DuplexStream) {
        let (near, far) = duplex(1 << 16);
        (Source::new(name, Box::pin(async { Ok(Box::new(near) as Stream) })), far)
    }

    async fn output(sources: Vec<Source<'_>>, arguments: &str) -> (Result<()>, String) {
        let (flags, mut out) = (Arguments::parse_from(arguments.split(' ')).flags, Vec::new());
        (print_calls(sources, &flags, |_| {}, &mut out).await, String::from_utf8(out).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn matching_calls_are_printed_although_another_proxy_fails() {
        let (metrics, (web, mut far), (gone, _)) = (Metrics::new(1, 1), source("web-1"), source("web-2"));
        let calling = async {
            loop {
                for peer in ["other", "api"] {
                    let edge = metrics.inbound.counters.edge(Edge::new("web", Direction::Inbound, peer, true));
                    edge.reject(Rejection::Denied, &"10.0.0.1:1");
                }
                sleep(Duration::from_millis(100)).await;
            }
        };
        let (result, text) = tokio::select! {
            printed = output(vec![gone, web], "tap --from api --count 2 -o json") => printed,
            () = metrics.tap().serve(&mut far, None) => panic!("the session has ended"),
            () = calling => unreachable!(),
        };
        let calls: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let fields = |call: &Value| ["Proxy", "Source", "Failure"].map(|name| call[name].as_str().unwrap().to_owned());
        assert_eq!(result, Ok(()));
        assert_eq!(calls.iter().map(fields).collect::<Vec<_>>(), [["web-1", "api", "denied"]; 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn refusal_endless_line_and_silence_are_errors() {
        let endless = format!("\"Started\"\n{}", "a".repeat(20_000));
        for (sent, expected) in [
            ("{\"Error\":\"permission denied\"}\n", "web-1: permission denied"),
            (endless.as_str(), "all sessions have ended"),
            ("", "web-1: no response within"),
        ] {
            let (web, mut far) = source("web-1");
            far.write_all(sent.as_bytes()).await.unwrap();
            let error = output(vec![web], "tap").await.0.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
