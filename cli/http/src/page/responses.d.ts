// The responses of the server, as far as the web UI reads them. Only the type checker uses this file.

/** `page/api/cluster`: see `cluster.rs`. */
export interface Cluster {
    now_ms: number;
    status: NodeStatus;
    outlook: { text: string; prediction: Prediction | null };
    verdict: Verdict;
    logs: Log[];
    replicas: Replica[];
    /** Where the other nodes that respond serve the web UI. */
    other_nodes: { node_id: number; address: string }[];
    samples: Samples;
    events: NodeEvent[];
}

export type Level = "ok" | "attention" | "at_risk" | "down";

/** How the cluster is, and why: see `cli/health/src/verdict.rs`. */
export interface Verdict {
    /** `null` if no problem is known, but a leader is missing. */
    level: Level | null;
    text: string;
    causes: Cause[];
}

export interface Cause {
    kind: string;
    level: Level;
    text: string;
    advice: string;
    page: string;
}

/** What the next failure would do to all logs: see `cli/health/src/outlook.rs`. */
export interface Prediction {
    spare_nodes: number;
    pause_ms: number | null;
    lost_with_leader: number;
    lost_with_cluster: number | null;
}

export interface LogStatus {
    role?: string;
    log_bytes?: number;
    archive?: Archive | null;
    tiering?: Tiering;
}

/** The top level describes log 1, and `logs` the other logs. */
export interface NodeStatus extends LogStatus {
    node_id: number;
    version: string;
    build_commit?: string | null;
    disk_free_bytes?: number | null;
    disk_total_bytes?: number | null;
    logs?: LogStatus[];
}

export interface Archive {
    packed: number;
    bytes: number;
    plain_bytes: number;
    could_save_bytes: number | null;
}

export interface Log {
    log: number;
    /** The prefix of the log's streams. */
    folder: string | null;
    leader: number | null;
    epoch: number | null;
    commit_lsn: number | null;
    log_bytes: number | null;
    streams: LogStreams | null;
    backup: Backup | null;
    tiering: Tiering | null;
    append_p50_ms: number | null;
    append_p99_ms: number | null;
}

export interface Backup {
    url: string;
    state: "restorable" | "unreachable" | "broken" | null;
    state_because: string | null;
    restorable: { first_lsn: number; first_ms: number | null; end_lsn: number; last_ms: number | null } | null;
    gaps: { first_lsn: number; end_lsn: number }[];
    forks?: { lineage_id: string; end_lsn: number; complete_until_ms: number }[];
    older_folders?: string[];
    age_ms: number | null;
    error: string | null;
    damage: string | null;
    verified_ms: number | null;
    listed_ms: number | null;
}

export interface Tiering {
    local_lsn: number;
    cold_bytes: number;
    waiting_bytes: number;
    full_in_ms: number | null;
}

export interface LogStreams {
    streams: number;
    bytes: number;
    dead_bytes: number;
    oldest_transaction?: Transaction | null;
}

/** The names are missing if the token may not see them. */
export interface Transaction {
    id?: string | null;
    age_ms: number;
    waiting?: string[];
}

export interface Replica {
    node_id: number;
    log: number;
    address: string | null;
    version: string | null;
    state: string;
    ready: boolean;
    behind_bytes: number | null;
    behind_ms: number | null;
    durable_lsn: number | null;
    compaction: Compaction | null;
}

export interface Compaction {
    on: boolean;
    horizon_lsn: number;
    erase_lsn: number;
    erased_lsn: number;
    segments_done: number;
    segments_total: number;
    written_bytes: number;
    freed_bytes: number;
    waits_because: string | null;
}

/** Oldest first. `null` is a moment without a value. */
export type Series = (number | null)[];

export interface Samples {
    end_ms: number;
    interval_ms: number;
    records: Series;
    bytes: Series;
    append_p50_ms: Series;
    append_p99_ms: Series;
}

export interface NodeEvent {
    time_ms: number;
    level: string;
    event: string;
    text: string;
}

/** `page/api/tree`: see `tree.rs`. An entry without a stream is a prefix. */
export interface TreePage {
    entries: { name: string; stream: StreamSummary | null; sums: Sums }[];
    /** Set if only this many streams were sorted. */
    sorted_max?: number | null;
    next: string | null;
}

export interface StreamSummary {
    log: number;
    created_ms: number;
    closed: boolean;
    content_type: string | null;
}

export interface Sums {
    records: number;
    bytes: number;
    consumers: number;
    lag_max: number | null;
    is_partial: boolean;
}

/** `page/api/disk`: see `disk.rs`. */
export interface DiskUsage {
    entries: UsageEntry[];
    other_streams: number;
    other_bytes: number;
    replicas: ReplicaUsage[];
    missing: string[];
}

export interface UsageEntry {
    name: string;
    /** The name for Kafka's clients, if the entry is a topic that has one. */
    topic?: string | null;
    kind: string;
    streams: number;
    bytes: number;
}

export interface ReplicaUsage {
    node_id: number;
    log: number;
    living_bytes: number;
    /** Only a tiered log has it. */
    cold_bytes?: number;
    dead_bytes: number;
    file_bytes: number;
    copy_bytes: number;
    free_bytes: number | null;
    total_bytes: number | null;
    hold: { text: string } | null;
    /** The arguments of the command that frees the dead records. */
    remedy: string[] | null;
}

/** `page/api/lag`: see `streams.rs`. */
export interface LagPage {
    consumers: RankedConsumer[];
    total: number;
    next: string | null;
}

export interface Consumer {
    name: string;
    next: number;
    lag: number;
    time_ms: number;
    /** Only if a Kafka client has committed a text with its offset. */
    metadata?: string;
}

export interface RankedConsumer extends Consumer {
    /** `null` for a consumer of a whole log. */
    stream: string | null;
    log: number;
    first: number;
    end: number;
}

/** `page/api/consumers`: see `streams.rs`. */
export interface StreamDetails {
    topic: string | null;
    may_change: boolean;
    log: number;
    log_limits: LogLimits;
    first: number;
    end: number;
    /** The number of offsets in holes. */
    removed: number;
    keys: { lag_seconds: number; tombstone_seconds: number } | null;
    settings: {
        content_type?: string;
        retain_bytes?: number;
        retain_seconds?: number;
        expire_idle_seconds?: number;
        expire_at_ms?: number;
    };
    overruled: string | null;
    branch_offset: number | null;
    consumers: Consumer[];
    claims: [claim: Claim, left_ms: number][];
}

export interface Claim {
    consumer: string;
    from: number;
    to: number;
    attempt: number;
}

/** An element of `page/api/topics`. For topics and groups, see `cli/kafka/src/operator`. */
export interface TopicSummary {
    name: string;
    log: number;
    partitions: number;
    missing_partitions: number[];
    records: number;
    /** Whether `records` is an upper bound. */
    may_count_markers?: boolean;
    bytes: number;
    retain_seconds: number | null;
    retain_bytes: number | null;
}

/** `page/api/topic`. */
export interface Topic extends TopicSummary {
    streams: Partition[];
    settings: Record<string, string>;
    warnings: string[];
    oldest_transaction?: Transaction;
    may_change: boolean;
    may_append: boolean;
    log_limits: LogLimits;
}

/** They apply to all streams of the log. */
export interface LogLimits {
    retain_seconds: number | null;
    retain_bytes: number | null;
}

/** `page/api/preview-topic` and `page/api/preview-stream`. */
export interface ChangePreview {
    /** It differs after the topic or the stream was created again. */
    id: number | null;
    partitions: number;
    removal: Removal;
    age: LimitChange;
    size: LimitChange;
    groups: string[];
    warnings: string[];
}

export interface Removal {
    records: number;
    bytes: number;
    records_before: number;
    is_estimate: boolean;
    uncounted_records: number;
}

/** The different limits that apply to the partitions. */
export interface LimitChange {
    before: (number | null)[];
    after: (number | null)[];
}

/** A request for `page/api/search`, without its position. */
export interface SearchQuery {
    source: { topic: string } | { stream: string };
    key?: string;
    text?: string;
    from_ms?: number;
    until_ms?: number;
}

/** `page/api/search`: see `search/mod.rs`. The web UI only sends `ends` and `cursor` back. */
export interface SearchStep {
    records: Preview[];
    searched: number;
    lost: number;
    offsets_left: number;
    /** The first offset of each partition of this step. */
    starts: Record<number, number>;
    has_open_transaction: boolean;
    /** Only the first step has them. */
    ends: object[];
    cursor: object | null;
}

export interface Preview {
    partition: number;
    offset: number;
    timestamp: number;
    label: string | null;
    /** Its start in base64, as is that of the body. */
    key: string | null;
    key_bytes: number;
    body: string;
    body_bytes: number;
}

export interface Partition {
    partition: number;
    stream: string;
    first: number;
    next: number;
    removed_records: number;
    bytes: number;
    retain_seconds: number | null;
    retain_bytes: number | null;
}

/** `page/api/groups`. */
export interface GroupList {
    groups: GroupRow[];
    omitted: number;
    unknown_members: string | null;
}

export interface GroupRow {
    name: string;
    state: string;
    members: number;
    streams: number;
    lag: number;
    commit_ms: number | null;
}

/** `page/api/group`. */
export interface Group {
    name: string;
    state: string;
    lag: number;
    members: GroupMember[];
    offsets: GroupOffset[];
    omitted: number;
    unknown_members: string | null;
    may_change: boolean;
}

export interface GroupMember {
    id: string;
    instance_id: string | null;
    client_id: string;
    host: string;
    streams: string[];
}

export interface GroupOffset {
    stream: string;
    topic: string | null;
    partition: number | null;
    offset: number | null;
    end: number;
    lag: number;
    commit_ms: number | null;
    member: string | null;
}

/** `page/api/seek-group` and `page/api/preview-delete-group`. */
export interface GroupChange {
    offsets: { stream: string; topic: string | null; partition: number | null; before: number | null; after: number | null }[];
    /** In a dry run, why the change itself would be refused. */
    refusal?: string;
    omitted: number;
}

/** `page/api/clients`. */
export interface ClientList {
    clients: Client[];
    omitted: number;
    missing: string[];
}

export interface Client {
    node_id: number;
    frontend: string;
    token: string | null;
    client_id: string;
    address: string;
    connections: number;
    requests_per_second: number;
    errors_per_second: number;
    received_bytes_per_second: number;
    sent_bytes_per_second: number;
    idle_ms: number;
}

/** `page/api/tokens`. */
export interface TokenList {
    tokens: TokenEntry[];
    /** Why the tokens that the cluster stores are missing. */
    unavailable: string | null;
    quotas: Quota[];
}

export interface TokenEntry {
    name: string;
    source: "file" | "cluster";
    is_suspended: boolean;
    /** Each as the flag of `cairnlog token` that grants it. */
    permissions: string[];
    expires: string | null;
    rate_in: number | null;
    rate_out: number | null;
    received_bytes: number;
    sent_bytes: number;
    throttled_ms: number;
}

export interface Quota {
    prefix: string;
    limit_bytes: number;
    used_bytes: number;
}

/** An element of `v1/streams`. */
export interface Stream {
    name: string;
    created_at: string;
    first_seq_num: number;
    next_seq_num: number;
    bytes: number;
    closed: boolean;
    content_type: string | null;
}

/** `v1/streams/NAME/records`. */
export interface RecordBatch {
    records?: StreamRecord[];
    tail?: { seq_num: number };
    open_transaction?: { seq_num: number };
}

/** A record that is too long for a response has only its offset. */
export interface StreamRecord {
    seq_num: number;
    timestamp?: number;
    /** In base64, as are the names and values of headers. */
    body?: string;
    headers?: [name: string, value: string][];
    /** The indexes in `headers` whose values are null. */
    null_headers?: number[];
    tombstone?: boolean;
}

export interface ErrorBody {
    message?: string;
    next_seq_num?: number;
    tail?: { seq_num: number };
    open_transaction?: { seq_num: number };
}
