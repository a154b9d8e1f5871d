//! Tests of mTLS at the application's own ports.

use super::*;

/// A pod of `web` whose inbound port is closed, as if a NetworkPolicy rejected it.
const GUARDED_POD: &str = "127.0.1.7";

impl Mesh {
    fn redirected_inbound(&self, inbound_port: u16) -> Arc<RedirectedInbound> {
        let mut inbound = self.inbound.clone();
        inbound.ports.declared = [self.extra_port].into();

        let plain = Arc::new(PlainInbound {
            services: vec![(self.web.name.clone(), self.web.port)],
            policy: self.policy.subscribe(),
            connections: Connections::limited_to(10),
            counters: Arc::default(),
            tasks: self.tasks.clone(),
            application: ip(BY_MTLS).into(),
            logged: Mutex::default(),
        });
        RedirectedInbound::new([(inbound_port, Entrance::new(inbound))].into(), plain)
    }

    fn publish_guarded(&self) {
        let pod = MeshPod { address: ip(GUARDED_POD), ..self.pod(&[self.extra_port]) };
        self.servers.set_response(Query::PodAt(ip(GUARDED_POD)), Answer::Pod(Some(pod.clone())));
        self.publish_with(GUARDED_POD, &Row::Pod(pod), |options| options.default_service = Some(self.web.clone()));
    }

    /// Calls `named` of a guarded pod, whose sidecar has `inbound_port` and sees the connection arrive at `arrives_at`.
    async fn call_guarded(&self, named: u16, arrives_at: u16, inbound_port: u16) -> Option<String> {
        let listener = TcpListener::bind((ip(GUARDED_POD), named)).await.unwrap();
        let dialled = SocketAddr::new(ip(GUARDED_POD), arrives_at);
        let serving = self.redirected_inbound(inbound_port).serve_with(listener, move |_| Some(dialled));

        self.publish_guarded();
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
async fn client_hello_for_an_unknown_inbound_port_is_reset() {
    let mesh = Mesh::start().await;

    assert_eq!(mesh.call_guarded(mesh.web.port, mesh.web.port, 1).await, None);
}

#[tokio::test]
async fn late_client_hello_at_a_permissive_port_is_still_recognized() {
    let mesh = Mesh::start().await;
    let redirected = TcpListener::bind((ip(GUARDED_POD), mesh.web.port)).await.unwrap();
    let silent_application = TcpListener::bind((ip("127.0.1.8"), mesh.web.port)).await.unwrap();
    let dialled = silent_application.local_addr().unwrap();

    let inbound = mesh.redirected_inbound(mesh.web.inbound_port);
    mesh.tasks.spawn(async move {
        let (stream, caller) = redirected.accept().await.unwrap();
        inbound.pass_on(stream, caller, dialled, Some(Duration::ZERO)).await;
    });

    mesh.publish_guarded();
    assert_eq!(mesh.call(GUARDED_POD).await.as_deref(), Some(BY_MTLS));
}
