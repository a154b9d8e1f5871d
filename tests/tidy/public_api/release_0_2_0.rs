//! The public paths that release 0.2.0 (commit db16e002) added.

use lictor_agent::config::ca::{KEY_TYPE as _, PROVIDER as _, from_request as _};
use lictor_agent::config::config_entry::{set as _, settle_action as _, undecodable as _};
use lictor_agent::config::decode::{
    Names as _, PEERS as _, decode as _, field as _, from_value as _, known_fields as _, parse as _, text_field as _,
};
use lictor_agent::config::process::{Programs as _, end as _};
use lictor_agent::config::registration::sidecar::{SidecarPorts as _, sidecar_id as _, wrong as _};
use lictor_agent::config::registration::target::{HttpTarget as _, forbidden as _, split_host_port as _};
use lictor_agent::config::registration::validate::INTERVAL_MIN as _;
use lictor_agent::config::registration::{CheckDefinition as _, ConnectDefinition as _, ServiceDefinition as _};
use lictor_agent::config::reserved::{CONSUL_SERVICE as _, NODE_MAINTENANCE as _, SERVICE_MAINTENANCE as _};
use lictor_agent::config::{
    CheckDefinition as _, Cidr as _, ConnectDefinition as _, IgnoredKeyRule as _, InitialTokens as _, PodQuery as _,
    Programs as _, START_COMMAND as _, ServiceDefinition as _, SidecarPorts as _, Strategy as _, derived_node_id as _,
    gossip_address as _, not_in_dns as _, uuid_of as _,
};
use lictor_agent::datacenter::{StateVersion as _, is_no_path as _, unexpected_answer as _};
use lictor_agent::dns::handler::DnsHandler as _;
use lictor_agent::dns::resolve::{Transport as _, reply_with as _};
use lictor_agent::dns::{DnsHandler as _, DnsListener as _, serve as _};
use lictor_agent::door_tls::{ActiveTls as _, GRPC as _, HTTPS as _, OnCertificateChange as _, TlsListener as _};
use lictor_agent::doors::Listeners as _;
use lictor_agent::events::filter as _;
use lictor_agent::figures::AgentMetrics as _;
use lictor_agent::follow::QueryWatcher as _;
use lictor_agent::http::ActiveLimits as _;
use lictor_agent::https::get as _;
use lictor_agent::listeners::{Listeners as _, open as _};
use lictor_agent::local::{unknown_check as _, unknown_service as _};
use lictor_agent::log_line::{module as _, moment as _};
use lictor_agent::orders::{ControlChannel as _, ControlRequest as _};
use lictor_agent::parking::BlockingLimit as _;
use lictor_agent::pools::as_coordinate as _;
use lictor_agent::rate::TokenBucket as _;
use lictor_agent::relay::{WriteBatcher as _, WriteQueue as _};
use lictor_agent::rpc::innermost as _;
use lictor_agent::turns::resume as _;
use lictor_agent_core::acl::cache::Verdict as _;
use lictor_agent_core::acl::resolver::{AclResolver as _, SERVER_TIMEOUT as _};
use lictor_agent_core::agent::{
    Agent as _, AgentIdentity as _, CONSUL_VERSION as _, LICTOR_VERSION as _, kept_node_id as _, node_id as _,
    tagged_addresses as _,
};
use lictor_agent_core::client_address::ClientAddress as _;
use lictor_agent_core::control::{ControlChannel as _, ControlRequest as _, Done as _, ORDERS_MAX as _};
use lictor_agent_core::events::{
    Cursor as _, EVENTS_MAX as _, FOLLOW_WAIT as _, Ring as _, check as _, filter as _, follow as _,
};
use lictor_agent_core::http_client::{HttpsRequest as _, ask as _, get as _, machine_roots as _, roots_of as _};
use lictor_agent_core::kubernetes::{ApiServer as _, Pods as _};
use lictor_agent_core::leaf_certs::{Current as _, Leaf as _, LeafCerts as _, current as _};
use lictor_agent_core::listener_tls::{
    ActiveTls as _, GRPC as _, HTTPS as _, OnCertificateChange as _, OwnCertificate as _, TlsListener as _,
};
use lictor_agent_core::local::{
    CHECKS_MAX as _, Expiries as _, Group as _, Local as _, LocalSettings as _, NodeFacts as _, SERVICES_MAX as _,
    ServiceHealth as _, Verdict as _, ask_url as _, unknown_check as _, unknown_service as _,
};
use lictor_agent_core::log_format::{json_line as _, module as _, moment as _};
use lictor_agent_core::metrics::{AgentMetrics as _, naming as _, show_certificate_end as _, tell as _};
use lictor_agent_core::prepared_query::finish as _;
use lictor_agent_core::proxy::plans::{PlanWatcher as _, registration as _};
use lictor_agent_core::proxy::testing::{chain as _, edge as _, leaf as _, proxy as _, read as _, settled as _};
use lictor_agent_core::proxy::{ProxyWatcher as _, WatchContext as _, WatchRequest as _};
use lictor_agent_core::reload::{Reloaded as _, reload as _};
use lictor_agent_core::serf::{
    Keys as _, KeysError as _, PoolKind as _, Pools as _, ServersByDatacenter as _, as_coordinate as _, as_member as _,
    as_user_event as _, follow_servers as _, node_of_wan as _,
};
use lictor_agent_core::testing::{ACLS as _, agent as _};
use lictor_agent_core::tls_reload::{
    FilesInForce as _, Followed as _, LOOK_INTERVAL as _, Stamp as _, follow_authorities as _, follow_certificate as _,
    stamps as _,
};
use lictor_agent_core::tokens::{AgentTokens as _, TokenKind as _};
use lictor_agent_core::{Agent as _, AgentIdentity as _};
use lictor_client::encode_id as _;
use lictor_config::ca::{KEY_TYPE as _, PROVIDER as _, from_request as _};
use lictor_config::config_entry::{set as _, settle_action as _, undecodable as _};
use lictor_config::decode::{
    Names as _, PEERS as _, decode as _, field as _, from_value as _, known_fields as _, parse as _, text_field as _,
};
use lictor_config::hcl::parse as _;
use lictor_config::process::{Programs as _, end as _};
use lictor_config::registration::sidecar::{SidecarPorts as _, sidecar_id as _, wrong as _};
use lictor_config::registration::target::{HttpTarget as _, forbidden as _, split_host_port as _};
use lictor_config::registration::validate::INTERVAL_MIN as _;
use lictor_config::registration::{CheckDefinition as _, ConnectDefinition as _, ServiceDefinition as _};
use lictor_config::reserved::{CONSUL_SERVICE as _, NODE_MAINTENANCE as _, SERVICE_MAINTENANCE as _};
use lictor_config::{
    AclConfig as _, Addresses as _, Autopilot as _, CheckDefinition as _, CheckSettings as _, Cidr as _, Config as _,
    ConfigErrors as _, ConfigProblem as _, ConnectDefinition as _, DnsConfig as _, DownPolicy as _, Environment as _,
    Flags as _, GossipConfig as _, GossipEncryption as _, GossipKey as _, Host as _, HostAddress as _, HttpConfig as _,
    HttpHandler as _, IgnoredKey as _, IgnoredKeyRule as _, InitialTokens as _, Join as _, LimitMode as _, Limits as _,
    LogConfig as _, LogFile as _, Notice as _, Performance as _, PodQuery as _, PoolConfig as _, Ports as _,
    Programs as _, RaftLog as _, RequestLimits as _, START_COMMAND as _, ServiceDefinition as _, SidecarPorts as _,
    Soa as _, Sockets as _, Strategy as _, Telemetry as _, TlsFiles as _, UiConfig as _, UnixSockets as _,
    WITHOUT_EFFECT as _, WatchDefinition as _, WatchTarget as _, derived_node_id as _, gossip_address as _,
    not_in_dns as _, uuid_of as _,
};
use lictor_crds::backup::{
    ConsulBackup as _, ConsulBackupSchedule as _, ConsulBackupScheduleSpec as _, ConsulBackupScheduleStatus as _,
    ConsulBackupSpec as _, ConsulBackupStatus as _, ConsulRestore as _, ConsulRestoreSpec as _,
    ConsulRestoreStatus as _, FilePolicy as _, LastBackup as _, Phase as _, Pvc as _, RestoreFrom as _, Retain as _,
    S3 as _, SCHEDULE_LABEL as _, Source as _, Store as _,
};
use lictor_crds::datacenter::{
    Acl as _, Advertise as _, Binding as _, CatalogSync as _, Config as _, ConsulDatacenter as _,
    ConsulDatacenterSpec as _, ConsulDatacenterStatus as _, DEFAULT_DATACENTER as _, DEFAULT_REPLICAS as _,
    DEFAULT_STORAGE_SIZE as _, Decision as _, DeletionPolicy as _, Dns as _, Expose as _, FederatedDatacenter as _,
    Federation as _, Gossip as _, GossipPhase as _, GossipStatus as _, ImagePullPolicy as _, Inject as _,
    IssuerRef as _, Member as _, Mode as _, Monitoring as _, Naming as _, NodePortAddress as _, Primary as _,
    Profile as _, Quorum as _, Recovery as _, RecoveryPhase as _, RecoveryStatus as _, Redirect as _, Resources as _,
    Secondary as _, Servers as _, ServiceType as _, Storage as _, SyncProgress as _, SyncStatus as _,
    SyncedServiceType as _, Tls as _, TlsPhase as _, TlsStatus as _, ToCatalog as _, ToKubernetes as _, Trust as _,
    UpdatePolicy as _,
};
use lictor_crds::policy::{
    CONSUL_GROUP as _, Field as _, Fields as _, Handling as _, Kind as _, LICTOR_GROUP as _, REVISION_ANNOTATION as _,
    Shape as _, VERSION as _,
};
use lictor_crds::{DIRECTORIES as _, files as _};
use lictor_dns::handler::DnsHandler as _;
use lictor_dns::resolve::{Transport as _, reply_with as _};
use lictor_dns::{DnsHandler as _, DnsListener as _, serve as _};
use lictor_envoy::{
    DeltaStream as _, LinkedServiceSnapshot as _, PassthroughSnapshot as _, ProxySnapshot as _, UpstreamSnapshot as _,
};
use lictor_filter::{charge as _, may_be_slow as _};
use lictor_gossip::GossipMetrics as _;
use lictor_gossip::figures::GossipMetrics as _;
use lictor_gossip::metrics::{GossipMetrics as _, Timed as _};
use lictor_gossip::wire::serf::StateEntry as _;
use lictor_grpc::router as _;
use lictor_http_api::{
    ActiveLimits as _, Answers as _, ConnectionLimits as _, HttpListener as _, UnixHttpListener as _, api as _,
    serve as _, serve_unix as _, serve_within as _,
};
use lictor_identity::authority_error::CaError as _;
use lictor_identity::ca_error::CaError as _;
use lictor_identity::cert_info::{CertInfo as _, certificate_facts as _};
use lictor_identity::facts::CertInfo as _;
use lictor_identity::insecure::{anybody as _, client as _};
use lictor_identity::mesh_authority::{CaShape as _, MeshCa as _, MeshCaParts as _};
use lictor_identity::mesh_ca::{
    CERTIFICATE_END as _, CaShape as _, INTERMEDIATE_LIFETIME as _, LEAF_LIFETIME as _, LeafChain as _,
    MIN_LEAF_LIFETIME as _, MeshCa as _, MeshCaParts as _, RootPair as _, SignError as _,
};
use lictor_identity::server_authority::{ServerCa as _, ServerCaRequest as _};
use lictor_identity::server_ca::{
    HttpsCertificate as _, IssuedCertificate as _, ServerCa as _, ServerCaRequest as _, ServerCertificateRequest as _,
    server_name as _,
};
use lictor_identity::trust::{add_file as _, explain as _, system_roots as _, verifier as _};
use lictor_identity::well_known::{JOIN_TOKEN as _, material as _};
use lictor_identity::{
    CaError as _, CaShape as _, CertInfo as _, MeshCa as _, MeshCaParts as _, ServerCa as _, ServerCaRequest as _,
};
use lictor_operator::admission::{
    CachedNamespace as _, CachedService as _, CachedServicePort as _, Review as _, Surroundings as _, TargetPort as _,
    Verdict as _, review as _,
};
use lictor_operator::migrate::{
    Finding as _, Manifest as _, Outcome as _, ReadError as _, Report as _, check as _, parse as _, pod_of as _,
    read_cluster as _, read_cluster_of as _, read_files as _, read_paths as _,
};
use lictor_operator::shared::{
    DNS_DOMAIN as _, HEALTH_PORT as _, HTTP_PORT as _, INJECTED_LABEL as _, Names as _, SIDECAR as _,
    assume_domain as _, datacenter_of as _, parse_bool as _, with_deadline as _,
};
use lictor_operator::{ClusterError as _, SnapshotInfo as _, backup_job as _, detect_cluster as _, self_test as _};
use lictor_plugin::{Error as _, FILE_NAME as _, Note as _, Report as _, run as _};
use lictor_pod::{
    Action as _, CONFIG_VARIABLE as _, ContainerProbes as _, Graceful as _, HOLD_PATH as _, HttpGet as _, Metrics as _,
    POD_READY_CHECK as _, PodConfig as _, Probe as _, READINESS_CHECK as _, Readiness as _,
};
use lictor_proxy_config::endpoint::{Endpoint as _, View as _, address as _, endpoints as _};
use lictor_proxy_config::{
    AccessLog as _, Backend as _, Balancing as _, DEFAULT_LOG_FIELDS as _, Destination as _, Endpoint as _,
    EscapedSlashes as _, ExposedPath as _, HashInput as _, HashPolicy as _, HeaderChanges as _, InboundPlan as _,
    InboundSettings as _, Leaf as _, Limits as _, LinkedServiceSnapshot as _, LogFormat as _, LogSink as _, Match as _,
    Normalization as _, OutlierDetection as _, Parameter as _, PassthroughSnapshot as _, Protocol as _,
    ProxySnapshot as _, Resolver as _, Retry as _, Rewrite as _, Route as _, Settings as _, Split as _, Target as _,
    Underscores as _, UpstreamPlan as _, UpstreamSettings as _, UpstreamSnapshot as _, resolvers as _, routes as _,
};
use lictor_redirect::cni::{InstallError as _, Installer as _, PLUGIN_NAME as _, Request as _, handle as _};
use lictor_redirect::iptables::{Family as _, update_nat as _};
use lictor_redirect::{
    Backend as _, CONFIG_ANNOTATION as _, CONFIG_VARIABLE as _, DNS_PORT as _, Error as _, OUTBOUND_PORT as _,
    PLAIN_INBOUND_PORT as _, PROXY_UID as _, RULES_MISSING_EXIT_CODE as _, RedirectConfig as _, apply as _,
    enter_network_namespace as _, verify as _,
};
use lictor_regex::{Budget as _, Error as _, Regex as _, compile as _, compile_charged as _};
use lictor_rpc::batches::{BatchLimits as _, send_in_batches as _};
use lictor_rpc::blocking_query::{QueryWatcher as _, retry_pause as _};
use lictor_rpc::connection::{
    CONCURRENT_CALLS_MAX as _, Handler as _, METHOD as _, REQUEST_BYTES_MAX as _, RpcConnection as _, RpcError as _,
    innermost as _, serve_connection as _,
};
use lictor_rpc::datacenter::{
    Datacenter as _, SharedDatacenter as _, StateVersion as _, is_no_path as _, no_path as _, unexpected_answer as _,
};
use lictor_rpc::enrollment::{Granted as _, Proof as _, Session as _};
use lictor_rpc::forward::{Forwarder as _, FoundServer as _, KEEPALIVE_INTERVAL as _, RpcPool as _, retry_spread as _};
use lictor_rpc::limits::blocking_limit::{BlockingLimit as _, ELSEWHERE as _};
use lictor_rpc::limits::fair_queue::{
    SMALL_BYTES as _, Source as _, TURNS as _, WAITING_MAX as _, give_back as _, hold as _, hold_until_written as _,
    resume as _, take as _,
};
use lictor_rpc::limits::offload::run as _;
use lictor_rpc::limits::token_bucket::{Exceeded as _, TokenBucket as _};
use lictor_rpc::login::{LOGIN_LIMIT as _, LoginError as _, login as _, read_frame as _, write_frame as _};
use lictor_rpc::relay::{
    Delivered as _, HEADER as _, Hop as _, METHOD as _, RelayRequest as _, RelayResponse as _, mark as _, observe as _,
};
use lictor_rpc::request_ids::RequestIds as _;
use lictor_rpc::testing::{FakeDatacenter as _, Requests as _, Responder as _, at as _, node as _, row as _};
use lictor_rpc::wan_addresses::{AtWanAddresses as _, instances as _};
use lictor_rpc::write_batcher::{PLACES as _, Waiting as _, WriteBatcher as _, WriteQueue as _, run as _};
use lictor_rpc::{Datacenter as _, SharedDatacenter as _, StateVersion as _};
use lictor_runtime::backoff::Backoff as _;
use lictor_runtime::block::Cidr as _;
use lictor_runtime::bug::InjectionGuard as _;
use lictor_runtime::cidr::Cidr as _;
use lictor_runtime::conn_limit::{ConnLimit as _, ConnPermit as _};
use lictor_runtime::error_chain::{causes as _, format as _};
use lictor_runtime::fault_injection::{Bug as _, InjectionGuard as _};
use lictor_runtime::log_stream::{LISTENERS_MAX as _, Line as _, Listener as _, Missed as _, tell as _, wanted as _};
use lictor_runtime::places::{ConnLimit as _, ConnPermit as _};
use lictor_runtime::retry::Backoff as _;
use lictor_runtime::text::{decode as _, normalize as _, read as _};
use lictor_runtime::{Backoff as _, Cidr as _, ConnLimit as _, ConnPermit as _};
use lictor_server::acl_rule_warnings as _;
use lictor_server::boot::{WrapTransport as _, run_server_through as _};
use lictor_server::equality::{StateHashSettings as _, StateHasher as _};
use lictor_server::figures::ServerMetrics as _;
use lictor_server::fsm::Fsm as _;
use lictor_server::leader::state_hash::Comparisons as _;
use lictor_server::metrics::ServerMetrics as _;
use lictor_server::raft::HEARTBEAT_LOG_TARGET as _;
use lictor_server::recovery_log::{RECORD as _, Recovery as _, last as _};
use lictor_server::replica::Fsm as _;
use lictor_server::state_hash::{StateHashSettings as _, StateHasher as _};
use lictor_sidecar::{PlanSource as _, PodSettings as _, ProxyGroup as _, TcpPlans as _, Workers as _};
use lictor_state::access::LeaderTask as _;
use lictor_state::snapshot_chunks::{Parts as _, SectionSize as _};
use lictor_types::acl::service_account_role as _;
use lictor_types::address_table::{
    Cursor as _, EndpointGroup as _, ExtraPort as _, HEADER_KEY as _, Header as _, MeshPod as _, POD_UID_META as _,
    PREFIX as _, Page as _, PodService as _, Row as _, ServicePort as _, row_key as _,
};
use lictor_types::authority::{CaRecord as _, CaReplacement as _, CaSettings as _};
use lictor_types::autopilot::PeerStatus as _;
use lictor_types::ca::{
    CaRecord as _, CaReplacement as _, CaRoot as _, CaRoots as _, CaSettings as _, GivenRoot as _,
    LeafCertificate as _, RetiredRoot as _, SignedIntermediate as _,
};
use lictor_types::check::ExposedCheck as _;
use lictor_types::error::{ApiError as _, ErrorKind as _};
use lictor_types::freshness::QueryOptions as _;
use lictor_types::intention::ID_META_KEY as _;
use lictor_types::name::{CheckId as _, NodeName as _, ServiceId as _, ServiceName as _};
use lictor_types::query::SampleQuery as _;
use lictor_types::query_options::{Block as _, Consistency as _, QueryOptions as _};
use lictor_types::refusal::{ApiError as _, ErrorKind as _};
use lictor_types::rpc::LogMetrics as _;
use lictor_types::transaction::{RowVerb as _, TransactionKvVerb as _};
use lictor_types::{ApiError as _, CaRecord as _, QueryOptions as _};
