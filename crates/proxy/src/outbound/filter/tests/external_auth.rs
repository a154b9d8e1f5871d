//! External authorization. The gRPC messages are spelled by their field numbers, independently of the proxy's types.

use super::*;

/// A length-delimited protobuf field.
fn field(number: u8, content: impl AsRef<[u8]>) -> Vec<u8> {
    let content = content.as_ref();
    [&[number << 3 | 2, u8::try_from(content.len()).ok().filter(|it| *it < 128).unwrap()], content].concat()
}

/// The first length-delimited field at `path` in `message`.
fn find<'a>(mut message: &'a [u8], path: &[u64]) -> &'a [u8] {
    let Some((number, rest)) = path.split_first() else { return message };
    loop {
        let [key, value] = [(); 2].map(|()| prost::encoding::decode_varint(&mut message).unwrap());
        let (content, after) = message.split_at(if key & 7 == 2 { value as usize } else { 0 });
        if key >> 3 == *number {
            return find(content, rest);
        }
        message = after;
    }
}

pub(super) fn over_http(request: &Request<Bytes>) -> Response<Bytes> {
    let status = header(request, "authorization").parse().unwrap_or(200);
    let response = Response::builder().status(status).header("x-user", "ann").header("x-other", "1");
    let response = response.header("set-cookie", "a=1").header("set-cookie", "b=2");
    response.header("content-type", "text/html").header("location", "/login").body("page".into()).unwrap()
}

fn over_grpc(request: &Request<Bytes>) -> Response<Bytes> {
    let option = |name: &str, value: &str| field(1, [field(1, name), field(2, value)].concat());
    let appended = [option("x-list", "2"), field(2, [8, 1])].concat();
    let allowed = [field(2, option("x-user", "ann")), field(2, appended), field(5, "x-secret"), field(5, "host")];
    // The status 302 is the varint AE 02.
    let denied = [field(1, [8, 0xae, 2]), field(2, option("location", "/login")), field(3, "page")];
    let message = match find(&request.body()[5..], &[1, 4, 2, 4]) {
        b"/allow?q" => [field(1, b""), field(3, allowed.concat())].concat(),
        b"/redirect" => [field(1, [8, 7]), field(2, denied.concat())].concat(),
        b"/429" => [field(1, [8, 7]), field(2, [field(1, [8, 0xad, 3]), field(3, "100%\n")].concat())].concat(),
        b"/401" => [field(1, [8, 7]), field(2, field(1, [8, 0x91, 3]))].concat(),
        b"/200" => [field(1, [8, 7]), field(2, [field(1, [8, 0xc8, 1]), field(3, "page")].concat())].concat(),
        path if path.starts_with(b"/query") => {
            field(3, [field(7, [field(1, "user"), field(2, "a&b%20c")].concat()), field(8, "api_key")].concat())
        }
        [b'/', action] => {
            let edit = |name: &str| field(6, [option(name, "2"), vec![24, action - b'0']].concat());
            field(3, [edit("x-old"), edit("x-new"), edit("content-length")].concat())
        }
        b"/deny" => field(1, [8, 16]),
        b"/garbage" => vec![0xff],
        _ => Vec::new(),
    };
    let frame = [&[0, 0, 0, 0, message.len() as u8], &message[..]].concat();
    Response::builder().header("content-type", "application/grpc").body(frame.into()).unwrap()
}

async fn start(mut settings: Value, respond: fn(&Request<Bytes>) -> Response<Bytes>) -> (Gateway, Backend) {
    settings["backend"] = "auth".into();
    let gateway = Gateway::with(json!([filter("ExternalAuth", settings)])).await;
    let auth = Backend::start(&gateway.table, "auth", &gateway.tasks, respond).await;
    (gateway, auth)
}

#[tokio::test]
async fn http_service_sees_listed_headers_and_sets_listed_ones() {
    let settings =
        json!({"path_prefix": "/check/", "request_headers": ["Cookie"], "response_headers": ["x-user", "x-role"]});
    let (mut gateway, mut auth) = start(settings, over_http).await;
    let request = "POST /a?q\nauthorization: 200\ncookie: c\nx-user: forged\nx-role: forged\ncontent-length: 4";
    assert_eq!(gateway.send_body(request, "body").await.status, 200);
    let call = auth.next().await;
    assert_eq!(format!("{} {}", call.method(), call.uri()), "POST /check/a?q");
    let names = ["host", "authorization", "cookie", "content-length", "x-user"];
    assert_eq!(names.map(|it| header(&call, it)), ["shop.test:1234", "200", "c", "0", ""]);
    let request = gateway.main.next().await;
    assert_eq!(["x-user", "x-role", "x-other"].map(|it| header(&request, it)), ["ann", "", ""]);
    assert_eq!(request.body(), "body");
}

#[tokio::test]
async fn only_200_allows_and_a_failure_denies() {
    let (gateway, _auth) = start(json!({}), over_http).await;
    let failed = "403  the authorization service failed";
    for (status, expected) in [
        (302, "302 /login page"),
        (401, "401 /login page"),
        (202, "403  the authorization service denied the request"),
        (500, failed),
    ] {
        let reply = gateway.send(&format!("GET /\nauthorization: {status}")).await;
        assert_eq!(format!("{} {} {}", reply.status, reply.header("location"), reply.body), expected);
    }
    gateway.apply(testing::plain_backend("auth", &[]));
    let reply = gateway.send("GET /").await;
    assert_eq!(format!("{}  {}", reply.status, reply.body), failed);
    assert!(gateway.main.0.is_empty());
}

#[tokio::test]
async fn body_reaches_service_and_backend_unless_it_is_too_large() {
    let (mut gateway, mut auth) = start(json!({"body_bytes": 4}), over_http).await;
    assert_eq!([gateway.post("12345").await.status, gateway.post_chunks(&["123", "45"]).await.status], [413, 413]);
    assert_eq!(gateway.post_chunks(&["ab", "cd"]).await.status, 200);
    let request = gateway.main.next().await;
    assert_eq!([auth.next().await.body(), request.body()], ["abcd"; 2]);
    assert_eq!(["x-other", "content-type"].map(|it| header(&request, it)), ["1", ""], "all but the response's own");
}

#[tokio::test]
async fn grpc_service_gets_the_attributes_and_edits_the_request() {
    let (mut gateway, mut auth) = start(json!({"is_grpc": true, "body_bytes": 4}), over_grpc).await;
    let request = "PUT /allow?q\nx-user: forged\nx-list: 1\nx-secret: s\ncontent-length: 4";
    assert_eq!(gateway.send_body(request, "body").await.status, 200);
    let call = auth.next().await;
    assert_eq!(call.uri().path(), "/envoy.service.auth.v3.Authorization/Check");
    let at = |path: &[u64]| str::from_utf8(find(&call.body()[5..], path)).unwrap().to_owned();
    assert_eq!([2, 5, 6, 11].map(|number| at(&[1, 4, 2, number])), ["PUT", "shop.test:1234", "http", "body"]);
    assert_eq!(at(&[1, 1, 1, 1, 2]), "127.0.0.1");
    let entry = field(3, [field(1, "x-secret"), field(2, "s")].concat());
    assert!(call.body().windows(entry.len()).any(|it| it == entry));
    let request = gateway.main.next().await;
    let names = ["x-user", "x-list", "x-secret", "host"];
    assert_eq!(names.map(|it| header(&request, it)), ["ann", "1|2", "", "shop.test:1234"]);
}

#[tokio::test]
async fn grpc_denial_reaches_the_client_and_an_unclear_response_denies() {
    let (gateway, _auth) = start(json!({"is_grpc": true}), over_grpc).await;
    let failed = "403  the authorization service failed";
    for (path, expected) in
        [("/redirect", "302 /login page"), ("/deny", "403  "), ("/garbage", failed), ("/empty", failed)]
    {
        let reply = gateway.send(&format!("GET {path}")).await;
        assert_eq!(format!("{} {} {}", reply.status, reply.header("location"), reply.body), expected);
    }
    assert!(gateway.main.0.is_empty());
}

#[tokio::test]
async fn cookies_of_an_allowance_reach_the_client_even_if_the_backend_fails() {
    for settings in [json!({}), json!({"response_headers": ["x-user"]})] {
        let (mut gateway, _auth) = start(settings, over_http).await;
        assert_eq!(gateway.send("GET /").await.header("set-cookie"), "a=1|b=2");
        assert_eq!(header(&gateway.main.next().await, "set-cookie"), "");
        gateway.apply(testing::plain_backend("main", &[]));
        let reply = gateway.send("GET /").await;
        assert_eq!((reply.status, &*reply.header("set-cookie")), (503, "a=1|b=2"));
    }
}

#[tokio::test]
async fn grpc_service_edits_the_query_and_the_response() {
    let (mut gateway, _auth) = start(json!({"is_grpc": true}), over_grpc).await;
    gateway.send("GET /query?api_key=1&a=%2F&api%5Fkey=2&user=root&us%65r&b").await;
    assert_eq!(gateway.main.next().await.uri(), "/query?a=%2F&b&user=a%26b%20c");
    for (action, expected) in [["1|2", "2"], ["1", "2"], ["2", "2"], ["2", ""]].into_iter().enumerate() {
        let reply = gateway.send(&format!("GET /{action}")).await;
        assert_eq!(["x-old", "x-new"].map(|it| reply.header(it)), expected, "append_action {action}");
        assert_eq!(reply.body, "ok");
    }
}

#[tokio::test]
async fn grpc_service_gets_the_time() {
    let (gateway, mut auth) = start(json!({"is_grpc": true}), over_grpc).await;
    let clock = client().clock;
    let before = clock.unix_millis() / 1000;
    gateway.send("GET /deny").await;
    let call = auth.next().await;
    let seconds = prost::encoding::decode_varint(&mut &find(&call.body()[5..], &[1, 4, 1])[1..]).unwrap();
    assert!((before..=clock.unix_millis() / 1000).contains(&seconds));
}

#[tokio::test]
async fn denied_client_gets_the_services_status_or_its_grpc_code() {
    let (gateway, _auth) = start(json!({"is_grpc": true}), over_grpc).await;
    for (path, expected) in [("/429", "14 100%25%0A"), ("/401", "16 the "), ("/deny", "7 the "), ("/200", "2 page")] {
        let reply = gateway.send(&format!("POST {path}\ncontent-type: application/grpc")).await;
        let status = format!("{} {}", reply.header("grpc-status"), reply.header("grpc-message"));
        assert!(reply.status == 200 && status.starts_with(expected), "{path}: {status}");
    }
    let reply = gateway.send("GET /200").await;
    assert_eq!((reply.status, &*reply.body), (200, "page"));
    assert!(gateway.main.0.is_empty());
}
