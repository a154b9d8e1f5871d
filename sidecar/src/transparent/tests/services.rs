//! Routes on Services.

use lictor_rpc::stream::{Event, Records, Topic};
use lictor_types::route_table::Scope;

use super::*;

const GET: &[u8] = b"GET /old HTTP/1.1\r\nHost: anything\r\n\r\n";

fn scope() -> Scope {
    Scope::service("shop", "web")
}

/// A route on `listener` that redirects `path` to `/NAME`.
fn redirect(name: &str, listener: String, path: &str) -> (String, Value) {
    let filters = json!([{"type": "Redirect", "path": {"Full": format!("/{name}")}, "status": 302}]);
    let rules = json!([{"matches": [{"PathPrefix": path}], "filters": filters}]);
    let id = format!("HTTPRoute/shop/{name}");
    (format!("route/{id}"), json!({"id": id, "attachments": [{"listener": listener}], "rules": rules}))
}

impl Mesh {
    /// Publishes the Service of `web` with these rows in its scope.
    fn publish_routes(&self, rows: &[(String, Value)]) {
        let header = ("header".to_owned(), json!({}));
        let encoded = rows.iter().chain([&header]).map(|(name, row)| (name.clone().into(), row.to_string().into()));
        self.servers.topics.set(Topic::Routes(scope()), Event::Value(encoded.collect::<Records>().into()));
        let service = self.service(vec![self.group(self.web.port)]);
        self.publish_with(CLUSTER_IP, &service, |options| options.route_scope = Some(scope()));
    }

    async fn dial_service(&self) -> TcpStream {
        let (client, accepted, caller) = connection().await;
        let dialled = SocketAddr::new(ip(CLUSTER_IP), self.web.port);
        self.tasks.spawn_to_end(Arc::clone(&self.redirected).proxy(accepted, caller, dialled));
        client
    }
}

/// The head of the response to [`GET`].
async fn get(client: &mut TcpStream) -> String {
    client.write_all(GET).await.unwrap();
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(timeout(LIMIT, client.read_u8()).await.expect("a response arrives").unwrap().into());
    }
    head
}

#[tokio::test]
async fn first_call_follows_the_routes_of_its_own_namespace_and_else_the_producers() {
    let mesh = Mesh::start().await;
    let port = mesh.web.port;
    let producer = redirect("producer", port.to_string(), "/old");
    let foreign = redirect("foreign", format!("{port}/blog"), "/old");
    mesh.publish_routes(&[producer.clone(), foreign]);
    let mut client = mesh.dial_service().await;
    let head = get(&mut client).await;
    assert!(head.contains(&format!("http://anything:{port}/producer")), "{head}");

    mesh.publish_routes(&[producer, redirect("consumer", format!("{port}/apps"), "/other")]);
    assert_eq!(response(&mut client).await.as_deref(), Some(""), "the connection closes between requests");
    let head = get(&mut mesh.dial_service().await).await;
    assert!(head.starts_with("HTTP/1.1 404"), "the consumer's routes replace the producer's: {head}");
}

#[tokio::test]
async fn port_without_routes_goes_to_the_endpoints() {
    let mesh = Mesh::start().await;
    mesh.publish_routes(&[redirect("other-port", "1".into(), "/")]);
    assert_eq!(mesh.call(CLUSTER_IP).await.as_deref(), Some(BY_MTLS));
}

#[tokio::test]
async fn connection_closes_when_the_service_loses_its_routes() {
    let mesh = Mesh::start().await;
    mesh.publish_routes(&[redirect("only", mesh.web.port.to_string(), "/")]);
    let mut client = mesh.dial_service().await;
    assert!(get(&mut client).await.starts_with("HTTP/1.1 302"));
    mesh.publish_service(vec![mesh.group(mesh.web.port)]);
    assert_eq!(response(&mut client).await.as_deref(), Some(""));
    assert_eq!(mesh.call(CLUSTER_IP).await.as_deref(), Some(BY_MTLS));
}

#[tokio::test]
async fn tcp_route_leaves_the_mesh_only_if_the_mesh_entry_allows_it() {
    let mesh = Mesh::start().await;
    let endpoints = json!({"type": "Endpoints", "value": [{"port": mesh.web.port, "addresses": [EXTERNAL]}]});
    let attachments = json!([{"listener": mesh.web.port.to_string()}]);
    let rules = json!([{"backends": [{"backend": "outside", "weight": 1}]}]);
    mesh.publish_routes(&[
        ("backend/outside".into(), json!({"id": "outside", "target": endpoints})),
        ("route/tcp".into(), json!({"id": "tcp", "kind": "Tcp", "attachments": attachments, "rules": rules})),
    ]);
    assert_eq!(mesh.call(CLUSTER_IP).await.as_deref(), Some(EXTERNAL));
    set_entry(&mesh.policy, ConfigKind::Mesh, "mesh", json!({"TransparentProxy": {"MeshDestinationsOnly": true}}));
    assert_eq!(mesh.call(CLUSTER_IP).await, None);
}
