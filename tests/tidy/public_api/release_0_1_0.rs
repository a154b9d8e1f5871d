//! The public paths of release 0.1.0 (commit 8a3edec).

use lictor_agent::agent::{
    Agent as _, AgentIdentity as _, CONSUL_VERSION as _, LICTOR_VERSION as _, derived_node_id as _, kept_node_id as _,
    node_id as _, tagged_addresses as _,
};
use lictor_agent::batches::{BatchLimits as _, send_in_batches as _};
use lictor_agent::client::{
    ClientAgent as _, ClientDeps as _, ClientError as _, ClientIdentity as _, compose as _, configured_identity as _,
    enter as _,
};
use lictor_agent::config::hcl::parse as _;
use lictor_agent::config::{
    AclConfig as _, Addresses as _, Autopilot as _, Block as _, CheckSettings as _, Config as _, ConfigErrors as _,
    ConfigProblem as _, DnsConfig as _, DownPolicy as _, Environment as _, Flags as _, GossipConfig as _,
    GossipEncryption as _, GossipKey as _, Host as _, HostAddress as _, HttpConfig as _, HttpHandler as _,
    IgnoredKey as _, Join as _, LimitMode as _, Limits as _, LogConfig as _, LogFile as _, Notice as _,
    Performance as _, PoolConfig as _, Ports as _, RaftLog as _, RequestLimits as _, Soa as _, Sockets as _,
    Telemetry as _, TlsFiles as _, UiConfig as _, UnixSockets as _, WITHOUT_EFFECT as _, WatchDefinition as _,
    WatchTarget as _, WithoutEffect as _,
};
use lictor_agent::datacenter::{Datacenter as _, SharedDatacenter as _, Standing as _, no_path as _};
use lictor_agent::dns::Strategy as _;
use lictor_agent::door_tls::{OwnCertificate as _, TlsInForce as _, Told as _};
use lictor_agent::doors::{Doors as _, open as _};
use lictor_agent::events::{Cursor as _, EVENTS_MAX as _, FOLLOW_WAIT as _, Ring as _, check as _, follow as _};
use lictor_agent::figures::{Figures as _, naming as _, show_certificate_end as _, tell as _};
use lictor_agent::follow::{Asker as _, retry_pause as _};
use lictor_agent::forward::{
    Forwarder as _, FoundServer as _, KEEPALIVE_INTERVAL as _, RpcPool as _, retry_spread as _,
};
use lictor_agent::http::{
    Answers as _, ConnectionLimits as _, HttpListener as _, LimitsInForce as _, UnixHttpListener as _, api as _,
    serve as _, serve_unix as _, serve_within as _,
};
use lictor_agent::https::{HttpsRequest as _, ask as _, machine_roots as _, roots_of as _};
use lictor_agent::kubernetes::{ApiServer as _, PodQuery as _, Pods as _};
use lictor_agent::local::{
    CHECKS_MAX as _, CheckDefinition as _, ConnectDefinition as _, Expiries as _, Group as _, Local as _,
    LocalSettings as _, NODE_MAINTENANCE as _, NodeFacts as _, SERVICE_MAINTENANCE as _, SERVICES_MAX as _,
    ServiceDefinition as _, ServiceHealth as _, SidecarPorts as _, Verdict as _, ask_url as _,
};
use lictor_agent::log_line::json_line as _;
use lictor_agent::orders::{Done as _, ORDERS_MAX as _, Order as _, Orders as _};
use lictor_agent::parking::{ELSEWHERE as _, Parking as _};
use lictor_agent::pools::{
    Keys as _, KeysError as _, PoolKind as _, Pools as _, ServersByDatacenter as _, as_member as _, as_user_event as _,
    follow_servers as _, node_of_wan as _,
};
use lictor_agent::programs::{Programs as _, end as _};
use lictor_agent::rate::{Exceeded as _, Rate as _};
use lictor_agent::relay::{PLACES as _, Relay as _, RelayQueue as _, Waiting as _, run as _};
use lictor_agent::reload::{Reloaded as _, reload as _};
use lictor_agent::renewal::{
    FilesInForce as _, Followed as _, LOOK_INTERVAL as _, Stamp as _, follow_authorities as _, follow_certificate as _,
    stamps as _,
};
use lictor_agent::rpc::login::{LOGIN_LIMIT as _, LoginError as _, login as _, read_frame as _, write_frame as _};
use lictor_agent::rpc::{
    CONCURRENT_CALLS_MAX as _, Handler as _, METHOD as _, REQUEST_BYTES_MAX as _, RpcConnection as _, RpcError as _,
    serve_connection as _,
};
use lictor_agent::session::{Granted as _, Proof as _, Session as _};
use lictor_agent::tokens::{AgentTokens as _, TokenKind as _};
use lictor_agent::turns::{
    SMALL_BYTES as _, Source as _, TURNS as _, WAITING_MAX as _, give_back as _, hold as _, hold_until_written as _,
    take as _,
};
use lictor_agent::{
    Agent as _, AgentIdentity as _, Config as _, Datacenter as _, SharedDatacenter as _, Standing as _,
};

use lictor_client::stream::{Reply as _, SentBody as _, body as _};
use lictor_client::{
    Client as _, ClientCertificate as _, ClientError as _, ClientSettings as _, ResponseMeta as _, encode_path as _,
};

use lictor_envoy::{
    Conversation as _, ExposedCheck as _, Kind as _, Leaf as _, LinkedPicture as _, PassedOnPicture as _, Picture as _,
    Refused as _, Resources as _, UpstreamPicture as _, resources as _,
};

use lictor_filter::config_rows::service_defaults as _;
use lictor_filter::rows::{
    check as _, check_service_node as _, intention as _, member as _, node as _, service as _, service_node as _,
};
use lictor_filter::{
    DEPTH_MAX as _, EXPRESSION_BYTES_MAX as _, Fields as _, Filter as _, FilterError as _, MATCHES_MAX as _,
    REGEX_BYTES_MAX as _, VALUE_BYTES_MAX as _,
};

use lictor_gossip::config::{Config as _, Timing as _};
use lictor_gossip::core::{
    Core as _, EventError as _, ExchangeId as _, KeyOperation as _, KeyReport as _, LONGEST_QUERY as _, MAX_EVENT as _,
    MAX_OUTPUTS as _, MAX_QUERY as _, MAX_RUNNING as _, Output as _, QueryError as _, QueryOptions as _, Question as _,
};
use lictor_gossip::driver::{Answer as _, Answers as _, Gossip as _, GossipError as _, Settings as _, StartError as _};
use lictor_gossip::event::{Change as _, Event as _, Member as _};
use lictor_gossip::figures::{Figures as _, Timed as _};
use lictor_gossip::keyring::{ENCRYPTION_OVERHEAD as _, KeyError as _, Keyring as _, decode_key as _};
use lictor_gossip::record::{Record as _, RecordPool as _};
use lictor_gossip::snapshot::Snapshot as _;
use lictor_gossip::wire::consul::ConsulEvent as _;
use lictor_gossip::wire::envelope::{Envelope as _, unfold as _};
use lictor_gossip::wire::kind::{
    ACK as _, ALIVE as _, CHECKSUM as _, COMPOUND as _, COMPRESS as _, DEAD as _, ENCRYPT as _, ERROR as _,
    INDIRECT_PING as _, LABEL as _, NACK as _, PING as _, PUSH_PULL as _, SUSPECT as _, USER as _,
};
use lictor_gossip::wire::msgpack::MAX_DEPTH as _;
use lictor_gossip::wire::serf::kind::{
    CONFLICT_RESPONSE as _, JOIN as _, KEY_REQUEST as _, KEY_RESPONSE as _, LEAVE as _, PUSH_PULL as _, QUERY as _,
    QUERY_RESPONSE as _, RELAY as _, USER_EVENT as _,
};
use lictor_gossip::wire::serf::{
    AtOnce as _, Clocks as _, FLAG_ACK as _, FLAG_NO_BROADCAST as _, Filter as _, Intent as _, KeyResponse as _,
    Known as _, MAX_EVENTS_AT_ONCE as _, Query as _, QueryResponse as _, UserEvent as _, WireCoordinate as _,
    decode_coordinate as _, decode_key_request as _, decode_relay as _, encode_conflict_response as _,
    encode_coordinate as _, encode_key_request as _, encode_relay as _, read_push_pull as _,
};
use lictor_gossip::wire::stream::{Assembler as _, PushPull as _, decode_user as _};
use lictor_gossip::wire::swim::{
    Accusation as _, Ack as _, Alive as _, IndirectPing as _, Life as _, MemberState as _, Ping as _,
    decode_error as _, decode_nack as _, encode_error as _, encode_nack as _,
};
use lictor_gossip::wire::tags::{Tags as _, decode as _, encode as _};
use lictor_gossip::wire::{
    MAX_INFLATED_PACKET as _, MAX_INFLATED_STREAM as _, MAX_LABEL as _, MAX_LAMPORT as _, MAX_META as _, MAX_NAME as _,
    MAX_NESTING as _, MAX_STATES as _, MAX_STREAM as _, Versions as _, WireError as _,
};
use lictor_gossip::{
    Answer as _, Answers as _, Change as _, Config as _, Coordinate as _, Core as _, DIMENSIONS as _, Event as _,
    ExchangeId as _, Figures as _, Gossip as _, GossipError as _, KeyOperation as _, KeyReport as _, Keyring as _,
    Member as _, Output as _, QueryError as _, QueryOptions as _, Question as _, Record as _, RecordPool as _,
    Settings as _, StartError as _, Status as _, Tags as _, Timed as _, Timing as _, push_pull_interval as _,
    retransmit_limit as _, suspicion_timeout as _,
};

use lictor_identity::authority_error::AuthorityError as _;
use lictor_identity::credentials::{Credential as _, Credentials as _, CredentialsPublisher as _};
use lictor_identity::csr::{RequestError as _, SigningRequest as _, requested_id as _};
use lictor_identity::facts::{CertificateFacts as _, certificate_facts as _};
use lictor_identity::files::{
    FileError as _, authority_files as _, read_keyed_chain as _, read_roots as _, read_seal_key as _,
};
use lictor_identity::loopback::{LOCK_LIMIT as _, LoopbackError as _, LoopbackMaterial as _, state_base as _};
use lictor_identity::material::{KeyedChain as _, MaterialError as _, Roots as _, provider as _};
use lictor_identity::mesh_authority::{
    AuthorityShape as _, CERTIFICATE_END as _, INTERMEDIATE_LIFETIME as _, LEAF_LIFETIME as _, LeafChain as _,
    MIN_LEAF_LIFETIME as _, MeshAuthority as _, MeshAuthorityParts as _, RootPair as _, SignError as _,
};
use lictor_identity::peers::{PeerError as _, RpcTrust as _, peer_spiffe_id as _};
use lictor_identity::renewal::{RENEWAL_PAUSE as _, renewal_moment as _};
use lictor_identity::seal::{SealError as _, SealKey as _};
use lictor_identity::server_authority::{
    HttpsCertificate as _, IssuedCertificate as _, ServerAuthority as _, ServerAuthorityRequest as _,
    ServerCertificateRequest as _, server_name as _,
};
use lictor_identity::spiffe::{Segment as _, SpiffeError as _, SpiffeId as _, TrustDomain as _};
use lictor_identity::tls::{SpokenTls as _, Tls as _, cipher_suites as _, mesh_server_name as _};
use lictor_identity::transport::{
    CONNECT_LIMIT as _, HANDSHAKE_LIMIT as _, MAX_HANDSHAKES as _, RpcMaterial as _, TlsTransport as _,
};
use lictor_identity::unverified::{anybody as _, client as _};
use lictor_identity::{
    AuthorityError as _, AuthorityShape as _, CertificateFacts as _, Credential as _, Credentials as _,
    CredentialsPublisher as _, FileError as _, HttpsCertificate as _, IssuedCertificate as _, KeyedChain as _,
    LeafChain as _, LoopbackError as _, LoopbackMaterial as _, MaterialError as _, MeshAuthority as _,
    MeshAuthorityParts as _, PeerError as _, RequestError as _, RootPair as _, Roots as _, RpcMaterial as _,
    RpcTrust as _, SealError as _, SealKey as _, ServerAuthority as _, ServerAuthorityRequest as _,
    ServerCertificateRequest as _, SignError as _, SigningRequest as _, SpiffeError as _, SpiffeId as _,
    SpokenTls as _, Tls as _, TlsTransport as _, TrustDomain as _, certificate_facts as _, mesh_server_name as _,
    peer_spiffe_id as _, renewal_moment as _, requested_id as _, server_name as _,
};

use lictor_runtime::block::Block as _;
use lictor_runtime::bug::{Bug as _, WhilePlanted as _};
use lictor_runtime::clock::{Clock as _, SimulatedClock as _, SystemClock as _};
use lictor_runtime::fs::{
    Crash as _, Fault as _, File as _, Fs as _, MemoryFs as _, Open as _, RealFs as _, Step as _, read_all as _,
    read_exact_at as _, write_whole as _,
};
use lictor_runtime::listen::{AcceptFailures as _, listen as _};
use lictor_runtime::logs::{LISTENERS_MAX as _, Line as _, Listener as _, Missed as _, tell as _, wanted as _};
use lictor_runtime::metrics::{
    Change as _, Changes as _, Counter as _, Dialect as _, Gauge as _, INTERVAL as _, Metrics as _, Naming as _,
    PrefixFilter as _, Sample as _, Summary as _,
};
use lictor_runtime::places::{Place as _, Places as _};
use lictor_runtime::random::{Rng as _, SeededRng as _, SystemRng as _, shuffle as _};
use lictor_runtime::resolver::{MAX_CACHED as _, Provider as _, RESOLVE_LIMIT as _, Resolver as _, is_query as _};
use lictor_runtime::retry::RetryPause as _;
use lictor_runtime::tasks::{Tasks as _, TasksExecutor as _};
use lictor_runtime::transport::{
    ALPN_LOGIN as _, ALPN_RAFT as _, ALPN_RPC as _, Accepted as _, Boxed as _, Duplex as _, PeerIdentity as _,
    SharedTransport as _, Stream as _, Transport as _, Within as _,
};
use lictor_runtime::{
    AcceptFailures as _, Block as _, Bug as _, Clock as _, PeerIdentity as _, Place as _, Places as _, Resolver as _,
    RetryPause as _, Rng as _, SeededRng as _, Stream as _, SystemClock as _, SystemRng as _, Tasks as _,
    TasksExecutor as _, Transport as _, Within as _, listen as _, shuffle as _,
};

use lictor_state::access::{Authorized as _, Authorizer as _, Duty as _, Rules as _};
use lictor_state::parts::{Parts as _, SectionSize as _};
use lictor_state::published::Published as _;
use lictor_state::watches::{Watch as _, Watches as _};
use lictor_state::{
    Answered as _, Applied as _, Changes as _, Checks as _, Dates as _, SnapshotError as _, Store as _,
    TurnedCritical as _, check_acl_row as _, registered_nodes as _, section_name as _,
};

use lictor_types::access::{Access as _, Level as _, Requirement as _, Resource as _, Rule as _};
use lictor_types::acl::templates::{TEMPLATES as _, Template as _};
use lictor_types::acl::{
    AclBootstrap as _, AclDelete as _, AclKind as _, AclLogin as _, AclQuery as _, AclRow as _, AclSet as _,
    AclWhich as _, AuthMethod as _, BindingRule as _, GLOBAL_MANAGEMENT as _, GLOBAL_READ_ONLY as _, Link as _,
    NodeIdentity as _, Policy as _, Role as _, ServiceIdentity as _, TemplateVariables as _, TemplatedPolicy as _,
};
use lictor_types::archive::{
    PIECE_BYTES_MAX as _, RestoreCommit as _, RestorePart as _, RestoreWrite as _, SnapshotOpen as _,
    SnapshotOpened as _, SnapshotPiece as _, SnapshotRead as _, TransferId as _, Usage as _,
};
use lictor_types::authority::{
    AuthorityRecord as _, AuthorityReplacement as _, AuthoritySettings as _, CaRoot as _, CaRoots as _, GivenRoot as _,
    LeafCertificate as _, RetiredRoot as _, SignedIntermediate as _,
};
use lictor_types::autopilot::{
    AutopilotConfig as _, AutopilotSet as _, AutopilotState as _, RaftPeer as _, RaftPeers as _, ServerHealth as _,
    Standing as _,
};
use lictor_types::check::{
    CheckDefinition as _, CheckDetails as _, CheckStatus as _, HealthCheck as _, SERF_HEALTH as _,
};
use lictor_types::command::{
    BoundedRegistration as _, BoundedSession as _, ClusterIdentity as _, Command as _, Deregistration as _,
    Effect as _, Envelope as _, IntentionDelete as _, IntentionUpsert as _, IntentionsDelete as _, IntentionsSet as _,
    KvCommand as _, KvVerb as _, LoginRenewal as _, NameRight as _, NodeLogin as _, Outcome as _, Registration as _,
    RequestId as _, ServiceClaim as _,
};
use lictor_types::config_entry::{
    BODY_BYTES_MAX as _, CIPHER_SUITES as _, ConfigEntry as _, ConfigEntryDelete as _, ConfigEntryKey as _,
    ConfigEntrySet as _, ConfigKind as _, DEFAULT_PROTOCOL as _, MESH_NAME as _, PROXY_DEFAULTS_NAME as _, fold as _,
    is_intentions as _,
};
use lictor_types::coordinate::{Coordinate as _, DIMENSIONS as _, DatacenterMap as _, NodeCoordinate as _};
use lictor_types::discovery_chain::{
    ChainAnswer as _, ChainNode as _, ChainQuery as _, ChainResolver as _, ChainRoute as _, ChainSplit as _,
    ChainStep as _, ChainTarget as _, CompiledChain as _, DEFAULT as _,
};
use lictor_types::duration::optional::{deserialize as _, serialize as _};
use lictor_types::duration::{format as _, parse as _, text as _};
use lictor_types::encoding::{DecodeError as _, decode as _, encode as _};
use lictor_types::event::{
    EVENT_VERSION as _, EventBatch as _, FollowEvents as _, PAYLOAD_BYTES_MAX as _, UserEvent as _, index_of as _,
};
use lictor_types::freshness::{Block as _, Consistency as _, Freshness as _};
use lictor_types::gateway::{
    GatewayService as _, KIND_API_GATEWAY as _, KIND_INGRESS_GATEWAY as _, KIND_MESH_GATEWAY as _,
    KIND_TERMINATING_GATEWAY as _, Locality as _, VIRTUAL_LAST as _, VIRTUAL_NETWORK as _, VIRTUAL_TAG as _,
    VirtualAddress as _, VirtualAddressesSet as _, is_gateway as _,
};
use lictor_types::index::{Index as _, Timestamp as _};
use lictor_types::intention::{
    Action as _, HeaderPermission as _, HttpPermission as _, Intention as _, IntentionPermission as _,
    ServiceIntentions as _, SourceIntention as _, WILDCARD as _, decide as _, id_of as _, precedence as _,
};
use lictor_types::json::base64_or_null::{deserialize as _, serialize as _};
use lictor_types::json::optional_text::{deserialize as _, serialize as _};
use lictor_types::json::{Opaque as _, OpaqueList as _, filled_list as _, filled_text as _, null_is_default as _};
use lictor_types::keyring::{KEYRING_WAIT as _, KeyringAnswer as _, KeyringOperation as _, KeyringRequest as _};
use lictor_types::kv::{KEY_BYTES_MAX as _, KvEntry as _, VALUE_BYTES_MAX as _};
use lictor_types::member::{
    Member as _, MemberStatus as _, PROTOCOLS as _, READ_REPLICA_TAG as _, RECONNECT_TIMEOUT_TAG as _,
    reconnect_timeout as _,
};
use lictor_types::name::{NAME_BYTES_MAX as _, NameError as _};
use lictor_types::node::Node as _;
use lictor_types::ports::ServicePort as _;
use lictor_types::prepared_query::{
    FailedOver as _, HIDDEN_TOKEN as _, NAME_PREFIX_MATCH as _, NEAR_ADDRESS as _, NEAR_AGENT as _, PreparedQuery as _,
    PreparedQueryDelete as _, PreparedQueryExecute as _, PreparedQueryFound as _, PreparedQuerySet as _,
    PreparedService as _, QueryDns as _, QueryFailover as _, QueryFailoverTarget as _, QueryTemplate as _,
};
use lictor_types::query::{
    AddressNames as _, Answer as _, ExportedService as _, IntentionMatch as _, IntentionQuery as _, KeysQuery as _,
    NodeContents as _, Overview as _, Query as _, Read as _, ServiceQuery as _, StateQuery as _,
};
use lictor_types::refusal::{Refusal as _, RefusalKind as _};
use lictor_types::rows::{Rows as _, RowsMark as _};
use lictor_types::rpc::{
    CreateJoinToken as _, Credential as _, ForceLeave as _, LogFigures as _, Login as _, LoginGrant as _,
    LoginHello as _, LoginReply as _, Operation as _, Probe as _, RELAYED_MAX as _, RaftServer as _, ReadRequest as _,
    RelayedWrite as _, Replication as _, Report as _, Request as _, RequestBody as _, Response as _,
    ServerAddress as _, SignLeaf as _, StateHash as _, Status as _, WriteRequest as _,
};
use lictor_types::selection::{Merge as _, Near as _, Selection as _};
use lictor_types::service::{
    CheckServiceNode as _, ConnectProxy as _, KIND_CONNECT_PROXY as _, NodeService as _, NodeServices as _,
    ServiceAddress as _, ServiceConnect as _, ServiceNode as _, Upstream as _, Weights as _, check_address as _,
    validate_meta as _,
};
use lictor_types::session::{
    CHECKS_MAX as _, LOCK_DELAY_DEFAULT as _, LOCK_DELAY_MAX as _, ServiceCheck as _, Session as _,
    SessionBehavior as _, SessionDestroy as _, TTL_MAX as _, TTL_MIN as _,
};
use lictor_types::shared::Shared as _;
use lictor_types::token::{
    ANONYMOUS_ACCESSOR as _, ANONYMOUS_SECRET as _, ANY_SERVICE as _, HIDDEN_SECRET as _, JoinToken as _, Token as _,
};
use lictor_types::transaction::{
    CheckOperation as _, KvOperation as _, NodeOperation as _, OPERATIONS_MAX as _, ServiceOperation as _,
    Transaction as _, TransactionError as _, TransactionOperation as _, TransactionOutcome as _,
    TransactionResult as _,
};
use lictor_types::{
    Access as _, Action as _, Answer as _, AuthorityRecord as _, Block as _, CaRoot as _, CaRoots as _, CheckId as _,
    CheckServiceNode as _, CheckStatus as _, Command as _, ConfigEntry as _, ConfigKind as _, Consistency as _,
    Coordinate as _, Credential as _, DatacenterMap as _, Deregistration as _, Envelope as _, Freshness as _,
    HealthCheck as _, Index as _, Intention as _, KvEntry as _, KvVerb as _, LeafCertificate as _, Locality as _,
    Member as _, MemberStatus as _, Merge as _, Near as _, Node as _, NodeCoordinate as _, NodeName as _,
    NodeService as _, Operation as _, Outcome as _, Query as _, Read as _, Refusal as _, Registration as _,
    Report as _, RequestId as _, Requirement as _, Resource as _, Rows as _, RowsMark as _, Selection as _,
    ServiceId as _, ServiceIntentions as _, ServiceName as _, ServiceNode as _, Session as _, Shared as _,
    SourceIntention as _, Timestamp as _, Token as _, Transaction as _, VirtualAddressesSet as _,
};

use lictor_crds::{
    Binding as _, ConsulDatacenter as _, ConsulDatacenterSpec as _, ConsulDatacenterStatus as _,
    DEFAULT_DATACENTER as _, DEFAULT_REPLICAS as _, DEFAULT_STORAGE_SIZE as _, DeletionPolicy as _,
    ImagePullPolicy as _, Inject as _, Member as _, Quorum as _, Resources as _, Servers as _, Storage as _,
    YAML_FILE as _, yaml as _,
};

use lictor_fuzz::{INPUT_BYTES_MAX as _, SEEDS_MAX as _, Target as _, mutated as _, of_hex as _, outcome as _};

use lictor_operator::{InjectorError as _, OperatorError as _, OperatorSettings as _, SettingsError as _, run as _};

use lictor_server::archive::Archives as _;
use lictor_server::archive::consul::{Carried as _, Tally as _, read as _};
use lictor_server::archive::container::{
    ArchiveError as _, Contents as _, Meta as _, Origin as _, PART_BYTES as _, read as _, verify as _, write as _,
};
use lictor_server::boot::{
    RunningAgent as _, Server as _, ServerDeps as _, StartError as _, run_agent as _, state_base as _,
};
use lictor_server::bootstrap::find_cluster as _;
use lictor_server::core::{Core as _, CoreDeps as _, CoreSettings as _};
use lictor_server::datacenter::{ServerDatacenter as _, ServerSettings as _};
use lictor_server::equality::{EqualitySettings as _, Looks as _};
use lictor_server::figures::ServerFigures as _;
use lictor_server::leader::coordinates::CoordinateBatch as _;
use lictor_server::leader::equality::Comparisons as _;
use lictor_server::leader::establish::Founding as _;
use lictor_server::leader::members::{FAILED_AFTER as _, MemberTable as _, SESSION_OVER_AFTER as _};
use lictor_server::leader::sessions::SessionTimers as _;
use lictor_server::leader::{Founding as _, run as _};
use lictor_server::login::kubernetes::{Binding as _, KubernetesLogin as _, KubernetesLoginConfig as _, Pod as _};
use lictor_server::login::{KubernetesLogin as _, LoginMethods as _};
use lictor_server::material::{MaterialError as _, ServerMaterial as _, loopback as _};
use lictor_server::raft::{
    Consensus as _, DataDirectory as _, DataDirectoryError as _, Dependencies as _, Drive as _, FormerVoters as _,
    Holding as _, InitializeError as _, Leader as _, LogError as _, LogOptions as _, Member as _, Membership as _,
    MembershipError as _, ProposeError as _, ReadError as _, RecoverError as _, Role as _, RoleCounters as _,
    ServeError as _, Server as _, ServerId as _, ServerIdError as _, ServerProgress as _, Settings as _,
    SnapshotView as _, StartError as _, StateMachine as _, Status as _, Survivor as _, seed_randomness as _,
};
use lictor_server::recover::{RecoveryError as _, StoppedServer as _};
use lictor_server::recoveries::{RECORD as _, Recovery as _, last as _};
use lictor_server::replica::Replica as _;
use lictor_server::rpc::serve as _;
use lictor_server::wan::Dial as _;
use lictor_server::{RunningAgent as _, Server as _, StartError as _, run_agent as _};

use lictor_sidecar::{
    DEFAULT_DRAIN_LIMIT as _, Proxy as _, ProxySettings as _, ServiceCheck as _, ServiceSpec as _, SettingsError as _,
    Sidecar as _, SidecarAddresses as _, SidecarSettings as _, StartError as _, UpstreamSpec as _,
};
