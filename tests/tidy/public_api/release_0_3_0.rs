//! The public paths that release 0.3.0 (commit 15059d9e) added.

use lictor_agent_core::jwt::{Algorithm as _, Claims as _, KeySet as _, Unverified as _, audiences as _, scalar as _};
use lictor_agent_core::proxy::ingress_upstreams as _;
use lictor_agent_core::reload::reload_extended as _;
use lictor_client::one_shot::{
    ConnectError as _, Connection as _, ExchangeError as _, TlsError as _, connect as _, handshake as _,
    handshake_with as _, resolve as _, tls as _, tls_config as _,
};
use lictor_config::{Extensions as _, NamespaceLimits as _, process as _};
use lictor_crds::backups::{
    ConsulBackup as _, ConsulBackupSchedule as _, ConsulBackupScheduleSpec as _, ConsulBackupScheduleStatus as _,
    ConsulBackupSpec as _, ConsulBackupStatus as _, ConsulRestore as _, ConsulRestoreSpec as _,
    ConsulRestoreStatus as _, FilePolicy as _, LastBackup as _, Phase as _, Pvc as _, RestoreFrom as _, Retain as _,
    S3 as _, SCHEDULE_LABEL as _, Source as _, Store as _,
};
use lictor_crds::gateways::Kind as _;
use lictor_crds::policy::{AUDIT as _, ENFORCE as _, INTENTIONS_MODE as _, NO_NAMESPACE as _};
use lictor_crds::v1alpha1::{
    Acl as _, Advertise as _, Binding as _, CONFIRM_ANNOTATION as _, CatalogSync as _, ClassicGateway as _,
    Config as _, ConsulDatacenter as _, ConsulDatacenterSpec as _, ConsulDatacenterStatus as _,
    DEFAULT_DATACENTER as _, DEFAULT_REPLICAS as _, DEFAULT_STORAGE_SIZE as _, Decision as _, DeletionPolicy as _,
    Dns as _, Expose as _, FederatedDatacenter as _, Federation as _, GatewayParametersSpec as _, GatewayService as _,
    Gateways as _, Gossip as _, GossipPhase as _, GossipStatus as _, ImagePullPolicy as _, Inject as _, IssuerRef as _,
    Member as _, Mode as _, Monitoring as _, Naming as _, NodePortAddress as _, Primary as _, Profile as _,
    Quorum as _, Recovery as _, RecoveryPhase as _, RecoveryStatus as _, Redirect as _, Resources as _, Secondary as _,
    Servers as _, ServiceType as _, StatePhase as _, StateStatus as _, Storage as _, SyncProgress as _,
    SyncStatus as _, SyncedServiceType as _, Tls as _, TlsPhase as _, TlsStatus as _, ToCatalog as _,
    ToKubernetes as _, Trust as _, UpdatePolicy as _,
};
use lictor_fuzz::random::{one_of as _, random_bytes as _, random_cases as _};
use lictor_gateway::{ClassicGateway as _, GatewaySettings as _, start as _};
use lictor_gateway_api::{
    CONSUL_CONTROLLER as _, CONTROLLER as _, Call as _, Changes as _, Endpoints as _, FEATURES as _, Kind as _,
    MESH_FEATURES as _, Model as _, Namespace as _, ObjectKey as _, PlainCertificate as _, Problem as _,
    Reference as _, RowChange as _, Workload as _, WorkloadState as _,
};
use lictor_http_api::web_ui as _;
use lictor_operator::admission::{AdmissionContext as _, review_pod as _};
use lictor_operator::shared::typed as _;
use lictor_operator::{in_memory as _, is_daemon_set_deleted as _};
use lictor_plugin::tap::{
    CommonFlags as _, SOURCES_MAX as _, Source as _, TapFlags as _, TopFlags as _, tap as _, top as _,
};
use lictor_plugin::traffic::{Command as _, EdgesFlags as _, StatFlags as _};
use lictor_pod::failures::{Cause as _, Failure as _, PATH as _};
use lictor_pod::gateway::{
    ACCEPT_SECONDS as _, CHECK as _, GatewayKind as _, HEALTH_PORT as _, KEY_FILE as _, NAME_LABEL as _,
    OWNER_LABEL as _, READY_PATH as _, STARTED_PATH as _, TERMINATING_PORT as _, TERMINATION_GRACE_SECONDS as _,
    check_output as _, revision_of as _,
};
use lictor_pod::listeners::{Listener as _, PATH as _};
use lictor_pod::{ANY_PORT_META as _, MOVED_DNS_PORT as _, MOVED_HTTP_PORT as _};
use lictor_proxy::edge::dry_run::{admit as _, listener as _};
use lictor_proxy::edge::{CertificateError as _, Edge as _, ListenerFailure as _, connection_limit as _};
use lictor_proxy::inbound::dry_run::{match_permission as _, match_route as _};
use lictor_proxy::inbound::{
    Acceptor as _, ApplicationAddresses as _, Drain as _, ExternalPlan as _, Inbound as _, Intentions as _,
    LinkedService as _, MAX_CONNECTIONS as _, MESH_SOURCE as _, MeshPorts as _, Origination as _, Phase as _,
    PortHealth as _, PublishedPorts as _, Reach as _, SourceError as _, Terminating as _, destination_prefix as _,
};
use lictor_proxy::io::copy::{Duplex as _, End as _, Traffic as _, copy as _};
use lictor_proxy::io::socket::{
    BindError as _, BoundPort as _, LOOPBACK as _, bind as _, bind_each_family as _, dial as _, end_on_drop as _,
    original_destination as _, prepare as _, reset_on_drop as _,
};
use lictor_proxy::io::{
    ConnectionGuard as _, Connections as _, Stream as _, follow_memory_limit as _, set_allocator_purge as _,
};
use lictor_proxy::outbound::{
    Affinity as _, Attempt as _, Catalog as _, ConnectError as _, Dialer as _, Dialled as _, Endpoint as _,
    Evidence as _, MAX_CONNECTIONS as _, OnDemand as _, Outbound as _, Pacing as _, Recent as _, Registered as _,
    Remote as _, Reselect as _, RouteContext as _, RouteTable as _, RoutedPort as _, Selected as _, ServiceCall as _,
    ServiceRoutes as _, TRY_LIMIT as _, Upstream as _, dial_tap as _, dry_run as _, race as _,
};
use lictor_proxy::telemetry::tap::{
    ALPN as _, Filter as _, LINE_MAX as _, Message as _, PATH as _, Tap as _, UPGRADE as _, identity_for as _,
};
use lictor_proxy::telemetry::{
    Call as _, Counters as _, DirectionMetrics as _, EdgeMetrics as _, FailureCause as _, HttpCall as _, Metrics as _,
    OpenConnection as _, RecentFailure as _, RecentFailures as _, Rejection as _, count as _, spawn_connection as _,
};
use lictor_proxy::{
    PlanSource as _, Proxy as _, ProxyDeps as _, ProxyGroup as _, ProxySettings as _, SettingsError as _,
    StartError as _, TcpPlans as _, UnixSockets as _, UpstreamSpec as _, Workers as _, name_and_port as _,
};
use lictor_proxy_config::{ChecksPlan as _, Tracing as _, TransparentPlan as _};
use lictor_redirect::name_servers as _;
use lictor_route_table::{
    AddressList as _, AppProtocol as _, Attachment as _, Backend as _, BackendRef as _, BackendTarget as _,
    BackendTls as _, Certificate as _, ClientValidation as _, Cors as _, EndpointGroup as _, ExternalAuth as _,
    Filter as _, Header as _, Invalid as _, Jwt as _, JwtClaim as _, Listener as _, ListenerProtocol as _,
    MeshEndpoint as _, Mirror as _, PathChange as _, RateLimit as _, RateLimitKey as _, Redirect as _, Rewrite as _,
    Route as _, RouteKind as _, Row as _, RowError as _, Rule as _, SessionPersistence as _, SubjectAltName as _,
    compile_regex as _,
};
use lictor_rpc::forward::keepalive_batch::{
    BatchReport as _, BatchResponse as _, Keepalive as _, KeepaliveBatch as _, METHOD as _,
};
use lictor_rpc::limits::blocking_limit::{WATCHES as _, is_server_full as _};
use lictor_rpc::stream::patch::{Deltas as _, History as _, Patch as _, Records as _};
use lictor_rpc::stream::wire::{
    Request as _, Requests as _, Response as _, Responses as _, SUBSCRIPTIONS_MAX as _, Subscribe as _,
    TOPIC_BYTES_MAX as _, Update as _,
};
use lictor_rpc::stream::{
    Event as _, Records as _, ScopeChanges as _, ScopeFollower as _, Subscription as _, Topic as _,
};
use lictor_rpc::traffic::{
    METHOD as _, TrafficCall as _, TrafficReporter as _, TrafficRequest as _, TrafficResponse as _, disabled as _,
    flatten as _, is_not_kept as _, unsupported as _,
};
use lictor_runtime::memory_limit::{cgroup_limit as _, detect as _, read_bytes as _};
use lictor_runtime::metrics::prometheus::{Encoder as _, Family as _, Histogram as _, Labels as _};
use lictor_sidecar::{
    GatewayHost as _, GatewayRole as _, GatewayStatus as _, ServeGateway as _, SimulatedSidecar as _, renew_leaf as _,
};
use lictor_state::access::{Audience as _, RESTRICTED_LOGIN as _};
use lictor_state::watches::Pacer as _;
use lictor_state::{AddressReader as _, RowChange as _, StoredScope as _};
use lictor_types::address_table::{
    ANY_PORT_META as _, AddressEntry as _, COMPLETE_ROWS_MAX as _, ExtendedHeader as _, GATEWAY_META as _,
    PREFETCH_MAX as _, PREFETCH_PREFIX as _, RowOptions as _, prefetch_key as _,
};
use lictor_types::features::{
    NAMESPACED_NAMING as _, RESTRICTED_TOKENS as _, ROUTE_TABLE as _, has as _, reported as _,
};
use lictor_types::gateway::destinations_query as _;
use lictor_types::intention::AUDIT_SOURCE as _;
use lictor_types::intention_jwt::{
    JwtRequirement as _, RequiredClaim as _, RequiredProvider as _, require as _, split as _,
};
use lictor_types::namespaced::{join as _, split as _};
use lictor_types::route_table::{FOLLOWS_ROUTES_META as _, HEADER_ROW as _, PREFIX as _, Scope as _, ScopeOwner as _};
use lictor_types::traffic::{
    Counts as _, Direction as _, Edge as _, Gap as _, GapKind as _, GroupBy as _, HIDDEN_PEER as _, Histogram as _,
    Metrics as _, OTHER_PEERS as _, Observation as _, ObservedEdge as _, Point as _, RECENT_WINDOW as _,
    REPORT_INTERVAL as _, Reporter as _, Row as _, STEP as _, SUMMARY_EDGES_MAX as _, Summary as _, Table as _,
    TrafficQuery as _, WINDOW_MAX as _, Workload as _,
};
