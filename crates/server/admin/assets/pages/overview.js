// The state of the cluster: its problems, load and members.

import * as api from '../api.js';
import { backupCard } from '../backups.js';
import { ERROR_COLOR, color, ringChart, timeChart } from '../charts.js';
import * as format from '../format.js';
import { findProblems } from '../problems.js';
import { Table, badge, card, empty, h, heading, icon, live, numberColumn, render, tile } from '../ui.js';

// As in the node's request history.
const SAMPLE_MILLIS = 2000;
const SAMPLES_MAX = 300;
const CHART_SAMPLES_MIN = 30;
const PROBLEMS_SHOWN = 5;
const OPERATIONS = [['read', 'Reads'], ['write', 'Writes'], ['range', 'Scans']];
const STATES = {
  N: ['good', 'Up'],
  J: ['active', 'Joining'],
  M: ['active', 'Moving'],
  L: ['active', 'Leaving'],
  D: ['warning', 'Drained'],
};

const isUp = (member) => member.status[0] === 'U';
const stateOf = (member) => {
  if (!isUp(member)) return ['critical', 'Down'];
  const [tone, label] = STATES[member.status[1]];
  return member.conditions.length ? ['warning', `${label}, unhealthy`] : [tone, label];
};
const requestsOf = (sample) => format.sum(OPERATIONS, ([name]) => sample[name].count);
const rate = (samples, countOf) =>
  samples.length ? format.sum(samples, (sample) => (countOf(sample) * 1000) / sample.elapsed_millis) : null;
const latency = (samples, name, quantile) => format.max(samples, (sample) => sample[name][quantile] || null);

/** The request samples of all nodes. Those of a node that goes down are kept until they age out. */
class History {
  #byNode = new Map();
  #fetchedAt = new Map();
  #end = 0;

  async refresh() {
    const now = performance.now();
    const gap = format.max([...this.#fetchedAt.values()], (at) => now - at) ?? Infinity;
    const count = Math.min(SAMPLES_MAX, Math.ceil(gap / SAMPLE_MILLIS) + 3);
    const nodes = (await api.allNodes('requesthistory', { count })).filter((node) => node.result?.length);
    this.#fetchedAt = new Map(nodes.map((node) => [node.host_id, now]));
    // End at the last tick that every node has reported, or the total would dip.
    this.#end = -format.max(nodes, (node) => -node.result.at(-1).at_millis);
    for (const { host_id: id, result } of nodes) {
      const samples = [...(this.#byNode.get(id) ?? []), ...result.map((sample) => [sample.at_millis, sample])];
      this.#byNode.set(id, new Map([...new Map(samples)].slice(-SAMPLES_MAX)));
    }
  }

  /** Returns `[time, samples]` for each tick, of one node or of all. */
  ticks(hostId) {
    if (!this.#end) return [];
    const nodes = [...this.#byNode].filter(([id]) => !hostId || id === hostId);
    const ticks = Array.from({ length: SAMPLES_MAX }, (_, index) => {
      const at = this.#end - (SAMPLES_MAX - 1 - index) * SAMPLE_MILLIS;
      return [at, nodes.flatMap(([, samples]) => samples.get(at) ?? [])];
    });
    return ticks.slice(Math.min(ticks.findIndex(([, samples]) => samples.length), SAMPLES_MAX - CHART_SAMPLES_MIN));
  }

  /** Returns the samples of the last `count` ticks. */
  recent(count, hostId) {
    return this.ticks(hostId).slice(-count).map(([, samples]) => samples).filter((samples) => samples.length);
  }

  /** Returns the mean rate of the last ten seconds. */
  rate(countOf, hostId) {
    const ticks = this.recent(5, hostId);
    return ticks.length ? format.sum(ticks, (samples) => rate(samples, countOf)) / ticks.length : null;
  }
}

/** The latest `info` of the nodes. A node that did not respond to the last request has none. */
class NodeInfos {
  #byNode = new Map();

  async refresh() {
    const current = new Map();
    try {
      for (const { host_id: id, result } of await api.allNodes('info')) {
        if (result) current.set(id, { ...result, cpu: cpuShare(this.#byNode.get(id), result) });
      }
    } finally {
      this.#byNode = current;
    }
  }

  get(member) {
    return isUp(member) ? this.#byNode.get(member.host_id) : undefined;
  }
}

/** Returns the cores that a node used between two of its `info` results, or null. */
function cpuShare(before, after) {
  if (before?.generation_no !== after.generation_no) return null;
  const increase = (name) => (after.resources[name] ?? NaN) - (before.resources[name] ?? NaN);
  const share = increase('cpu_millis') / increase('uptime_millis');
  return Number.isFinite(share) ? share : null;
}

function problemRow({ tone, title, detail, target }) {
  // The elements of a problem are reused by every refresh.
  const copy = [detail].flat(Infinity).map((part) => (part instanceof Node ? part.cloneNode(true) : part));
  const content = [icon(tone), h('div', h('strong', title), h('div.muted', copy))];
  return h('li', target
    ? h(`a.problem.${tone}`, { href: target }, content, h('span.more', h('span', 'Investigate')))
    : h(`div.problem.${tone}`, content));
}

function nodeTable() {
  const locationOf = (node) => `${node.datacenter} / ${node.rack}`;
  const name = (_, node) => h('div.node', { title: `Host id ${node.host_id}` },
    h('span.swatch', { style: { background: node.color } }),
    h('div', node.name, node.configuredName && h('div.muted', node.configuredName),
      h('div.muted', locationOf(node), node.host_id === api.session.host_id && ' · this node')));
  return new Table([
    { title: 'Node', value: (node) => `${locationOf(node)} ${node.name}`, format: name },
    { title: 'Status', value: (node) => stateOf(node)[1], format: (_, node) => badge(...stateOf(node)) },
    numberColumn('Requests/s', (node) => node.rate, format.count, 'Requests that the node coordinates'),
    numberColumn('CPU', (node) => node.info?.cpu, format.percent, 'Of the process; 100% is one core'),
    numberColumn('Memory', (node) => node.info?.resources.resident_bytes, format.bytes, 'Resident memory of the process'),
    numberColumn('Memtables', (node) => node.info?.memtable_bytes, format.bytes),
    numberColumn('On disk', (node) => node.info?.load, format.bytes),
    numberColumn('Free disk', (node) => node.info?.resources.disk_free_bytes, format.bytes,
      'On the file system of the data directory'),
    numberColumn('Ring share', (node) => node.share, format.percent, 'Before replication'),
    numberColumn('Uptime', (node) => node.info?.uptime_seconds, format.seconds),
    { title: 'Version', value: (node) => node.info?.version ?? '–' },
  ], { placeholder: () => empty('The cluster has no members yet') });
}

/** Returns the parts of a node's memory in bytes, or undefined if it has not reported them. */
function memoryOf({ info }) {
  const memory = info?.resources.memory;
  if (!memory) return undefined;
  const known = info.memtable_bytes + memory.filter_bytes + memory.index_bytes + memory.data_bytes;
  const resident = Math.max(info.resources.resident_bytes ?? 0, known);
  return { ...memory, memtables: info.memtable_bytes, other: resident - known, rest: Math.max(memory.limit_bytes - resident, 0) };
}

function memoryTable() {
  const column = (title, part, help) => numberColumn(title, (node) => memoryOf(node)?.[part], format.bytes, help);
  return new Table([
    { title: 'Node', value: (node) => node.name },
    column('Limit', 'limit_bytes', 'The setting memory_limit: by default the memory of the machine or cgroup'),
    column('Unflushed writes', 'memtables', 'The memtables'),
    column('Filters', 'filter_bytes', 'Bloom filters in the block cache'),
    column('Indexes', 'index_bytes', 'Partition and row indexes in the block cache'),
    column('Cached data', 'data_bytes', 'Rows, secondary indexes and vector graphs in the block cache'),
    column('Other', 'other', 'The program, connections, requests, background jobs and the list of SSTables'),
    column('Left for page cache', 'rest', 'The operating system keeps recently read parts of the files here'),
  ], { placeholder: () => empty('The cluster has no members yet') });
}

const TRAFFIC_KINDS = [['write', 'Writes'], ['read', 'Reads'], ['paxos', 'Paxos'], ['hint', 'Hints'],
  ['repair', 'Repair'], ['streaming', 'Streaming'], ['other', 'Other']];

/** Sums what `nodes` have sent, with a row for each pair of racks. */
function trafficOf(nodes) {
  const links = new Map();
  for (const { datacenter, rack, info } of nodes) {
    for (const sent of info?.traffic?.filter((each) => each.rack) ?? []) {
      const [from, to] = [`${datacenter} / ${rack}`, `${sent.data_center} / ${sent.rack}`];
      const key = JSON.stringify([from, to]);
      const link = links.get(key) ?? { from, to: from === to ? 'Same rack' : to, total: 0 };
      link[sent.kind] = (link[sent.kind] ?? 0) + sent.bytes;
      link.total += sent.bytes;
      links.set(key, link);
    }
  }
  return [...links.values()];
}

function trafficTable() {
  return new Table([
    { title: 'From', value: (link) => link.from },
    { title: 'To', value: (link) => link.to },
    ...TRAFFIC_KINDS.map(([kind, title]) => numberColumn(title, (link) => link[kind], format.bytes)),
    numberColumn('Total', (link) => link.total, format.bytes),
  ], { placeholder: () => empty('No node has sent anything to another') });
}

export function overviewPage({ signal }) {
  const history = new History();
  const infos = new NodeInfos();
  let [members, tokens, problems, showsAll] = [[], [], null, false];
  const [tiles, list, ring, nodes] = [h('div.tiles'), h('ul.problems'), h('div.ring-box'), nodeTable()];
  const [memory, traffic] = [memoryTable(), trafficTable()];
  const lines = OPERATIONS.map(([, label], index) => ({ label, stroke: color(index) }));
  const throughput = timeChart(signal, [...lines, { label: 'Errors', stroke: ERROR_COLOR }], format.count, 10);
  const latencies = timeChart(signal, lines, format.micros, 100);
  const scope = h('select', { 'aria-label': 'Node shown in the charts', onchange: drawCharts });
  const range = h('select', { 'aria-label': 'Time range', onchange: drawCharts },
    [10, 5, 1].map((minutes) =>
      h('option', { value: (minutes * 60_000) / SAMPLE_MILLIS }, `Last ${format.plural(minutes, 'minute')}`)));
  const quantile = h('select', { 'aria-label': 'Percentile', onchange: drawCharts },
    h('option', { value: 'p99_micros' }, '99th percentile'), h('option', { value: 'p50_micros' }, 'Median'));

  function drawCharts() {
    const ticks = history.ticks(scope.value).slice(-range.value);
    const column = (valueOf) => ticks.map(([, samples]) => valueOf(samples));
    const times = ticks.map(([at]) => at / 1000);
    throughput.update([times,
      ...OPERATIONS.map(([name]) => column((samples) => rate(samples, (sample) => sample[name].count))),
      column((samples) => rate(samples, (sample) => sample.errors))]);
    latencies.update([times,
      ...OPERATIONS.map(([name]) => column((samples) => latency(samples, name, quantile.value)))]);
  }

  function drawProblems() {
    const all = [...problems];
    if (!all.length) {
      all.push({ tone: 'good', title: 'No problems found',
        detail: 'Checked nodes, disks, hints, repair, tasks, errors, tombstones and partitions.' });
    }
    const onclick = () => {
      showsAll = true;
      drawProblems();
    };
    const hidden = showsAll ? [] : all.splice(PROBLEMS_SHOWN);
    render(list, all.map(problemRow),
      hidden.length > 0 && h('li.rest', h('button', { onclick }, `Show ${hidden.length} more`)));
  }

  function drawCluster() {
    const endpoint = ({ address, port }) => `${address}:${port}`;
    const shares = new Map();
    tokens.forEach((token, index) => {
      const length = (token.token - tokens.at(index - 1).token) / 2 ** 64;
      shares.set(endpoint(token), (shares.get(endpoint(token)) ?? 0) + (index ? length : length + 1));
    });
    const rows = members.map((member, index) => ({
      ...member,
      load: infos.get(member)?.load ?? member.load,
      color: isUp(member) ? color(index) : ERROR_COLOR,
      info: infos.get(member),
      rate: infos.get(member) ? history.rate(requestsOf, member.host_id) : null,
      share: shares.get(endpoint(member)),
    }));
    nodes.update(rows);
    memory.update(rows);
    traffic.update(trafficOf(rows));
    render(scope, h('option', { value: '' }, 'All nodes'),
      rows.map((node) => h('option', { value: node.host_id }, node.name)));
    const colors = new Map(rows.map((node) => [endpoint(node), node.color]));
    render(ring, ringChart(tokens, (token) => colors.get(endpoint(token)), format.count(tokens.length), 'tokens'));

    const down = members.filter((member) => !isUp(member)).length;
    const [recent, errors] = [history.recent(5).flat(), history.rate((sample) => sample.errors)];
    const latencyTile = (label, name) => tile(label, format.micros(latency(recent, name, 'p99_micros')), 'p99, slowest node');
    render(tiles,
      tile('Nodes up', `${members.length - down} of ${members.length}`, down ? `${down} down` : 'All up', down ? 'critical' : 'good'),
      tile('Requests', format.count(history.rate(requestsOf)), 'per second'),
      tile('Errors', format.count(errors), 'per second', errors ? 'warning' : ''),
      latencyTile('Read latency', 'read'),
      latencyTile('Write latency', 'write'),
      tile('On disk', format.bytes(format.sum(rows, (node) => node.load ?? 0)), 'all replicas'));
  }

  // The page waits only for this node. Requests to all nodes, which wait for the slowest, run apart.
  async function refresh() {
    [members, tokens] = await Promise.all([api.members(), api.admin('ring')]);
    drawCluster();
  }

  async function refreshLoad() {
    await Promise.all([history.refresh(), infos.refresh()]);
    drawCluster();
    drawCharts();
  }

  async function refreshProblems() {
    problems = await findProblems();
    drawProblems();
  }

  return [
    heading('Overview', 'The health and load of the whole cluster.'),
    live(signal, SAMPLE_MILLIS, refresh,
      tiles,
      h('div.columns.main-side',
        card('Needs attention', '', live(signal, 4000, refreshProblems, list)),
        card('Token ring', '', ring)),
      live(signal, SAMPLE_MILLIS, refreshLoad,
        h('div.columns',
          card('Throughput', ['per second', scope, range], throughput.element),
          card('Latency', ['slowest node', quantile], latencies.element))),
      card('Nodes', '', nodes.element),
      card('Memory', '', memory.element),
      card('Traffic by rack', 'since each node started; compressed bytes count in whole MiB', traffic.element),
      backupCard(signal)),
  ];
}
