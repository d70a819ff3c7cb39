// Requests to the node that served the page. The endpoints are described in src/console/api.rs.

/** A failed request. `kind` is one of src/console/error.rs, or `unreachable`. */
export class ApiError extends Error {
  constructor(kind, message) {
    super(message);
    this.kind = kind;
  }
}

/** Emits `reachable`, `unreachable` and `expired`, whose `detail` is the browser's new session, if any. */
export const events = new EventTarget();

/** The session that this tab shows. All tabs share one cookie, so the browser may have another by now. */
export let session = null;

const TIMEOUT_MILLIS = 10_000;
// Longer than the default timeout of TRUNCATE.
const CQL_TIMEOUT_MILLIS = 130_000;

async function send(path, body, identity) {
  let response, text;
  try {
    response = await fetch(`api/${path}`, {
      method: 'POST',
      headers: {
        'Content-Type': 'application/json',
        'X-Helenus-Console': '1',
        ...(identity && { 'X-Helenus-Identity': identity }),
      },
      body: JSON.stringify(body ?? {}),
      signal: AbortSignal.timeout(path === 'cql' ? CQL_TIMEOUT_MILLIS : TIMEOUT_MILLIS),
    });
    text = await response.text();
  } catch {
    response = null;
  }
  const isJson = response?.headers.get('Content-Type') === 'application/json';
  // A reverse proxy reports a dead node with a page of its own.
  if (!response || (response.status >= 500 && !isJson)) {
    events.dispatchEvent(new Event('unreachable'));
    throw new ApiError('unreachable', `The node at ${location.host} is not responding.`);
  }
  events.dispatchEvent(new Event('reachable'));
  if (!isJson) throw new ApiError('failed', text);
  const result = JSON.parse(text);
  if (!response.ok) throw new ApiError(result.kind, result.message);
  return result;
}

let pendingSession = null;

/** Resumes the session or, without authentication, starts one. Concurrent calls share a request. */
function fetchSession() {
  pendingSession ??= send('session').finally(() => (pendingSession = null));
  return pendingSession;
}

/** Makes the browser's session that of this tab. */
export async function openSession() {
  session = await fetchSession();
}

export async function logIn(role, password) {
  session = await send('login', { role, password });
}

/** Ends the browser's session, even if another tab has started it. */
export const logOut = () => send('logout');

/**
 * Sends a request as the role, and to the node, that this tab shows. If it fails with `no_session`,
 * the request did not run and is safe to repeat.
 */
export async function call(path, body) {
  const { identity } = session;
  try {
    return await send(path, body, identity);
  } catch (error) {
    if (error.kind !== 'no_session') throw error;
  }
  let current = null;
  try {
    current = await fetchSession();
  } catch (error) {
    if (error.kind !== 'no_session') throw error;
  }
  // The user may have logged in again while the request was under way.
  if (session.identity === identity) {
    if (current?.identity === identity) {
      session = current;
      return send(path, body, identity);
    }
    events.dispatchEvent(new CustomEvent('expired', { detail: current }));
  }
  throw new ApiError('no_session', 'The session has ended.');
}

export const admin = (command, options) => call('admin', { command, ...options });

let nodeNames = new Map();

/** Returns the result of `status`. A member's `name` becomes the one that it has in traces. */
export async function members() {
  const list = await admin('status');
  for (const member of list) {
    const { address, port } = member;
    const isShared = list.some((other) => other !== member && other.address === address);
    member.configuredName = member.name ?? false;
    member.name = isShared ? `${address.includes(':') ? `[${address}]` : address}:${port}` : address;
  }
  nodeNames = new Map(list.map((member) => [member.host_id, member.name]));
  return list;
}

export const nodeName = ({ host_id: id, address }) => nodeNames.get(id) ?? address;

/** Runs a command on every member. Each entry has `address`, `host_id`, and `result` or `error`. */
export async function allNodes(command, options) {
  const nodes = await admin('allnodes', { inner: { command, ...options } });
  if (nodes.some((node) => !nodeNames.has(node.host_id))) await members();
  return nodes;
}

/** Returns the lists that `select` finds in the results of `allNodes`, each item with its `node`. */
export function collect(nodes, select = (result) => result) {
  const items = (node) => select(node.result).map((item) => ({ ...item, node: nodeName(node) }));
  return nodes.filter((node) => !node.error).flatMap(items);
}

/** Returns the names of the nodes for which `allNodes` has no result. */
export const missing = (nodes) => nodes.filter((node) => node.error).map(nodeName);

/** Returns the result of `statementstats`. Each statement gains `tombstonesPerCall` and `isHeavy`. */
export async function statementStats() {
  const report = await admin('statementstats', { cluster: true });
  for (const statement of report.statements) {
    statement.tombstonesPerCall = statement.tombstones / (statement.calls || 1);
    statement.isHeavy = statement.tombstonesPerCall >= report.heavy_tombstones_per_call;
  }
  return report;
}

export const topPartitions = () => admin('toppartitions', { names: [], count: 10, cluster: true });
