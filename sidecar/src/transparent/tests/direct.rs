//! Tests of connections at the application's own ports, with and without the mesh's ClientHello.

use super::*;

/// A pod of `web` whose inbound port is closed, as if a NetworkPolicy rejected it.
const GUARDED_POD: &str = "127.0.1.7";

impl Mesh {
    /// The inbound side of `web`, which passes plain connections on to `application`.
    fn redirected_inbound(&self, inbound_port: u16, application: &str) -> Arc<RedirectedInbound> {
        let mut inbound = self.inbound.clone();
        inbound.ports.declared = [self.extra_port].into();

        let plain = Arc::new(PlainInbound {
            services: vec![(self.web.name.clone(), self.web.port)],
            policy: self.policy.subscribe(),
            connections: Connections::limited_to(10),
            counters: Arc::default(),
            tasks: self.tasks.clone(),
            application: ip(application).into(),
            logged: Mutex::default(),
        });
        RedirectedInbound::new([(inbound_port, Entrance::new(inbound))].into(), plain)
    }

    /// Calls `named` of a guarded pod, whose sidecar has `inbound_port` and sees the connection arrive at `arrives_at`.
    async fn call_guarded(&self, named: u16, arrives_at: u16, inbound_port: u16) -> Option<String> {
        let listener = TcpListener::bind((ip(GUARDED_POD), named)).await.unwrap();
        let dialled = SocketAddr::new(ip(GUARDED_POD), arrives_at);
        let serving = self.redirected_inbound(inbound_port, BY_MTLS).serve_with(listener, move |_| Some(dialled));

        let pod = MeshPod { address: ip(GUARDED_POD), ..self.pod(&[self.extra_port]) };
        self.servers.set_response(Query::PodAt(ip(GUARDED_POD)), Answer::Pod(Some(pod.clone())));
        self.publish_with(GUARDED_POD, &Row::Pod(pod), |options| options.default_service = Some(self.web.clone()));

        tokio::select! {
            () = serving => None,
            reached = self.call_port(GUARDED_POD, named) => reached,
        }
    }
}

#[tokio::test]
async fn mtls_at_the_applications_port_reaches_that_port() {
    let mesh = Mesh::start().await;

    for port in [mesh.web.port, mesh.extra_port] {
        assert_eq!(mesh.call_guarded(port, port, mesh.web.inbound_port).await, Some(format!("{BY_MTLS}:{port}")));
    }
}

#[tokio::test]
async fn caller_that_dials_one_port_and_names_another_is_reset() {
    let mesh = Mesh::start().await;

    assert_eq!(mesh.call_guarded(mesh.extra_port, mesh.web.port, mesh.web.inbound_port).await, None);
    assert_eq!(mesh.call_guarded(mesh.web.port, mesh.extra_port, mesh.web.inbound_port).await, None);
}

#[tokio::test]
async fn client_hello_for_an_unknown_inbound_port_is_reset_in_permissive_mode_too() {
    let mesh = Mesh::start().await;
    set_entry(&mesh.policy, ConfigKind::ProxyDefaults, "global", json!({"MutualTLSMode": "permissive"}));

    assert_eq!(mesh.call_guarded(mesh.web.port, mesh.web.port, 1).await, None);
}

#[tokio::test]
async fn permissive_port_passes_other_bytes_on_unchanged_and_a_strict_one_passes_none() {
    let mesh = Mesh::start().await;
    let application = TcpListener::bind((ip(GUARDED_POD), 0)).await.unwrap();
    let dialled = application.local_addr().unwrap();
    let listener = TcpListener::bind((ip(GUARDED_POD), 0)).await.unwrap();
    let redirected = listener.local_addr().unwrap();
    mesh.tasks.spawn(mesh.redirected_inbound(1, GUARDED_POD).serve_with(listener, move |_| Some(dialled)));

    // Nothing, plain text, the start of a TLS record, and a whole record that is no ClientHello.
    let openings: [&[u8]; 4] = [b"", b"PING\r\n", b"\x16\x03\x01\x02", b"\x16\x03\x01\x00\x04\x02\x00\x00\x00"];
    for opening in openings {
        let mut client = TcpStream::connect(redirected).await.unwrap();
        client.write_all(opening).await.unwrap();
        assert_eq!(response(&mut client).await, None, "{opening:?}");
    }

    set_entry(&mesh.policy, ConfigKind::ProxyDefaults, "global", json!({"MutualTLSMode": "permissive"}));
    for opening in openings {
        let mut client = TcpStream::connect(redirected).await.unwrap();
        client.write_all(opening).await.unwrap();

        let (mut served, _) = timeout(LIMIT, application.accept()).await.unwrap().unwrap();
        let mut received = vec![0; opening.len()];
        timeout(LIMIT, served.read_exact(&mut received)).await.unwrap().unwrap();
        assert_eq!(received, opening);
    }
}
