// The conformance suite of the Durable Streams protocol, for vitest. SERVER_URL is the address of a running server.

import { runConformanceTests } from "@durable-streams/server-conformance-tests";

runConformanceTests({ baseUrl: process.env.SERVER_URL, longPollTimeoutMs: 500 });
