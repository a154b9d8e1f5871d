//! One call as a line of `tap`.

use std::fmt::Write;
use std::time::{SystemTime, UNIX_EPOCH};

use lictor_proxy::telemetry::Call;
use lictor_types::traffic::{Direction, OTHER_PEERS};
use serde_json::json;

/// `TIME PROXY in|out SOURCE -> DESTINATION METHOD PATH STATUS DURATION`, and what is unusual about the call.
pub(super) fn text(now: SystemTime, proxy: &str, call: &Call) -> String {
    let millis = unix_millis(now);
    let [hours, minutes, seconds] = [millis / 3_600_000 % 24, millis / 60_000 % 60, millis / 1000 % 60];
    let unnamed = call.host.as_ref().filter(|host| *host != OTHER_PEERS).unwrap_or(&call.peer_address);
    let or_address = |name: &str| if name.is_empty() { unnamed.clone() } else { name.to_owned() };
    let mut fields = vec![
        format!("{hours:02}:{minutes:02}:{seconds:02}.{:03}Z {proxy} {:3}", millis % 1000, direction(call.direction)),
        format!("{} -> {}", or_address(&call.source), or_address(&call.destination)),
    ];
    match &call.http {
        Some(http) => {
            let status = if http.status == 0 { "-".to_owned() } else { http.status.to_string() };
            fields.push(format!("{} {} {status}", http.method, http.path));
            fields.extend(http.grpc_status.map(|status| format!("grpc={status}")));
        }
        None => fields.push("TCP".into()),
    }
    fields.push(format!(
        "{} req={}B resp={}B",
        duration(call.duration_micros),
        call.request_bytes,
        call.response_bytes
    ));
    fields.extend((!call.failure.is_empty()).then(|| format!("failure={}", call.failure)));
    fields.extend(call.audited.then(|| "audited".to_owned()));
    if !call.is_mtls {
        fields.push(if call.host.is_some() { "egress" } else { "plaintext" }.to_owned());
    }
    escape(&fields.join(" "))
}

/// The call's fields, with `Time` in Unix milliseconds and `Proxy`.
pub(super) fn json(now: SystemTime, proxy: &str, call: &Call) -> String {
    let mut value = json!(call);
    (value["Time"], value["Proxy"]) = (unix_millis(now).into(), proxy.into());
    escape(&value.to_string())
}

pub(super) fn direction(direction: Direction) -> &'static str {
    if direction == Direction::Inbound { "in" } else { "out" }
}

pub(super) fn duration(micros: u64) -> String {
    if micros < 1_000_000 { format!("{:.1}ms", micros as f64 / 1e3) } else { format!("{:.2}s", micros as f64 / 1e6) }
}

/// Leaves only printable ASCII. JSON stays valid and keeps its meaning.
pub(crate) fn escape(line: &str) -> String {
    let mut escaped = String::with_capacity(line.len());
    for unit in line.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte @ b' '..=b'~') => escaped.push(char::from(byte)),
            // Writing to a string cannot fail.
            _ => _ = write!(escaped, "\\u{unit:04x}"),
        }
    }
    escaped
}

fn unix_millis(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::{Value, from_value};

    use super::*;

    #[test]
    fn lines_describe_the_call_and_hold_no_control_characters() {
        let (now, path) = (UNIX_EPOCH + Duration::from_millis(90_061_005), "/\u{1b}[2J\n\u{9b}");
        let request = json!({"Source": "api", "Destination": "web", "MTLS": true, "Audited": true, "DurationMicros": 1250,
            "ResponseBytes": 2, "HTTP": {"Method": "GET", "Path": path, "Status": 200}});
        let request: Call = from_value(request).unwrap();
        assert_eq!(
            text(now, "web-1", &request),
            r"01:01:01.005Z web-1 in  api -> web GET /\u001b[2J\u000a\u009b 200 1.2ms req=0B resp=2B audited"
        );
        let line = json(now, "web-1", &request);
        assert!(!line.contains(char::is_control), "{line:?}");
        assert_eq!(serde_json::from_str::<Value>(&line).unwrap()["HTTP"]["Path"], path);

        let plain =
            from_value(json!({"Destination": "web", "PeerAddress": "10.0.0.9:5", "Failure": "denied"})).unwrap();
        assert!(
            text(now, "web-1", &plain)
                .ends_with(" 10.0.0.9:5 -> web TCP 0.0ms req=0B resp=0B failure=denied plaintext")
        );
    }
}
